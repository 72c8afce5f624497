"""The clients of a scenario: a bare WebSocket, and the Python SDK behind a proxy that can add signal requests."""

import asyncio
import base64
import contextlib
import itertools
import time

import aiohttp
from aiohttp import web
from cluster import free_port
from livekit import rtc as sdk
from livekit.protocol import models, rtc
from media import Client, until
from yarl import URL

from . import protocol
from .run import TIMEOUT

# The signal responses that directly answer a request.
ANSWERS = {
    "request_response",
    "track_published",
    "subscription_response",
    "pong",
    "publish_data_track_response",
    "unpublish_data_track_response",
    "store_data_blob_response",
    "get_data_blob_response",
}
# The number of these SDK events depends on timing.
PERIODIC = {"connection_quality_changed", "active_speakers_changed", "room_updated", "token_refreshed"}


async def take(queue, kind, condition):
    """Waits for an item `(kind, value)` that meets `condition`. Removes the item, and returns its value."""
    found = await until(lambda: [item for item in queue if item[0] == kind and condition(item[1])], TIMEOUT, kind)
    queue.remove(found[0])
    return found[0][1]


class Socket:
    """A WebSocket of the signal or worker protocol. `received` holds the `(kind, value)` items not yet taken."""

    def __init__(self, run, sends=rtc.SignalRequest, receives=rtc.SignalResponse):
        self.run, self.sends, self.receives = run, sends, receives
        self.received = []

    async def connect(self, path, authorization):
        """Connects to the next node. Raises `aiohttp.WSServerHandshakeError` if the server refuses."""
        url = URL(next(self.run.client_urls) + path, encoded=True)
        self.socket = await self.run.http.ws_connect(url, headers={"Authorization": authorization} if authorization else {})
        return self.socket

    async def open(self, path, jwt):
        await self.connect(path, jwt and f"Bearer {jwt}")
        self.run.cleanup.callback(asyncio.create_task(self.read(self.socket)).cancel)
        return self

    async def read(self, socket, forward=None):
        async for frame in socket:
            if frame.type != aiohttp.WSMsgType.BINARY:
                continue
            self.received += [(field.name, value) for field, value in self.receives.FromString(frame.data).ListFields()]
            if forward:
                with contextlib.suppress(ConnectionError):
                    await forward(frame.data)
        self.received.append(("closed", True))

    async def send(self, **fields):
        message = self.sends(**fields)
        self.run.sent |= protocol.variants(message)
        await self.socket.send_bytes(message.SerializeToString())

    async def next(self, kind, condition=lambda _: True):
        return await take(self.received, kind, condition)


class Signal(Socket):
    """A participant's signal connection."""

    barriers = itertools.count(1_000_000)

    async def barrier(self, may_close=False):
        """Waits until the server has handled all earlier requests, by means of an empty metadata update."""
        number = next(self.barriers)
        await self.send(update_metadata={"request_id": number})

        def is_answered():
            return any(kind == "request_response" and value.request_id == number for kind, value in self.received)

        await until(lambda: is_answered() or (may_close and ("closed", True) in self.received), TIMEOUT, "the barrier")
        if is_answered():
            await self.next("request_response", lambda response: response.request_id == number)

    def take_all(self, kinds):
        taken = [{kind: value} for kind, value in self.received if kind in kinds]
        self.received[:] = [item for item in self.received if item[0] not in kinds]
        return taken

    async def ask(self, case, /, wait=False, **request):
        """Sends a request, and observes its answers, which may be none. With `wait`, at least one must arrive."""
        self.take_all(ANSWERS)
        await self.send(**request)
        if wait:
            await until(lambda: any(kind in ANSWERS for kind, _ in self.received), TIMEOUT, f"an answer to {request}")
        await self.barrier()
        return self.run.observe(f"{next(iter(request))} {case}", self.take_all(ANSWERS), without=["message"])

    async def sees(self, identity, condition=lambda _: True):
        """Returns the first update of a participant that meets `condition`, and waits for it if necessary."""

        def matching():
            updated = (one for kind, update in self.received if kind == "update" for one in update.participants)
            return [one for one in updated if one.identity == identity and condition(one)]

        return (await until(matching, TIMEOUT, f"an update of {identity}"))[0]

    async def joined(self, condition=lambda _: True):
        self.join = await self.next("join", condition)
        self.sid, self.identity = self.join.participant.sid, self.join.participant.identity
        self.run.names[self.sid] = self.identity
        return self


def join_query(**fields):
    client = {"sdk": "JS", "version": "2.15.0", "protocol": 16}
    request = rtc.JoinRequest(client_info=client, **fields).SerializeToString()
    wrapped = rtc.WrappedJoinRequest(join_request=request).SerializeToString()
    return "?join_request=" + base64.urlsafe_b64encode(wrapped).decode().replace("=", "%3D")


async def signal(run, identity, claims=None, **grants):
    """Joins without a peer connection. The servers remove such a participant after some time."""
    return await (await Signal(run).open("/rtc/v1" + join_query(), run.token(identity, claims, **grants))).joined()


async def device(run, identity):
    """Joins with the request of LiveKit's ESP32 SDK."""
    query = "?sdk=esp32&version=0.3.10&os=idf&os_version=v5.5&device_model=9&auto_subscribe=false&protocol=1"
    return await (await Signal(run).open("/rtc" + query, run.token(identity))).joined()


async def resume(run, sid, jwt):
    """Resumes a session on the next node. Returns the new connection, or None after a refusal."""
    try:
        client = await Signal(run).open("/rtc/v1" + join_query(reconnect=True, participant_sid=sid), jwt)
    except aiohttp.WSServerHandshakeError as refusal:
        assert refusal.status == 401, refusal
        return None
    kinds = await until(lambda: {kind for kind, _ in client.received} & {"reconnect", "leave"}, TIMEOUT, "an answer")
    return client if "reconnect" in kinds else None


async def upgrade_status(run, path, jwt):
    """Opens a WebSocket on the next node, and returns the HTTP status."""
    try:
        await Socket(run).open(path, jwt)
    except aiohttp.WSServerHandshakeError as refusal:
        return refusal.status
    return 101


def described(value):
    """Returns the properties of an SDK event's argument."""
    if isinstance(value, sdk.Participant):
        return value.identity
    if isinstance(value, sdk.TrackPublication):
        return {name: getattr(value, name) for name in ("name", "kind", "source", "width", "height")}
    if isinstance(value, sdk.Track):
        return value.name
    if isinstance(value, sdk.RemoteDataTrack):
        return [value.info.name, value.publisher_identity]
    if isinstance(value, (sdk.DataPacket, sdk.SipDTMF, sdk.TranscriptionSegment)):
        return {name: described(item) for name, item in vars(value).items()}
    if isinstance(value, (list, tuple)):
        return [described(item) for item in value]
    return value.decode() if isinstance(value, bytes) else value


class Peer(Signal):
    """A participant on the Python SDK. Each of its signal connections goes to the next node."""

    async def start(self, jwt, decodes=False, rtt=0, subscribed=None, **options):
        """`rtt` is the signal connection's round trip in seconds. `subscribed` also gets the tracks of the join."""
        self.rtt = rtt
        port, self.events, self.forwards_requests = free_port(), [], True
        runner = web.ServerRunner(web.Server(self.proxy, max_line_size=1 << 16), shutdown_timeout=0.1)
        await runner.setup()
        self.run.cleanup.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", port).start()
        self.client = Client(f"http://127.0.0.1:{port}", None, None, jwt=jwt)
        self.room = self.client.room
        if not decodes:
            self.room.off("track_subscribed", self.client._subscribed)
        if subscribed:
            self.room.on("track_subscribed", subscribed)
        for name in set(sdk.room.EventTypes.__args__) - PERIODIC:
            self.room.on(name, lambda *arguments, name=name: self.record(name, arguments))
        self.run.cleanup.push_async_callback(self.client.close)
        await self.client.connect(**options)
        self.local = self.room.local_participant
        # The SDK may have needed several attempts.
        await self.joined(lambda join: join.participant.sid == self.local.sid)
        await self.info(lambda one: one.sid == self.sid and one.state == models.ParticipantInfo.ACTIVE)
        return self

    def record(self, name, arguments):
        if name in ("participant_name_changed", "participant_metadata_changed"):
            # The previous value, as the SDK reports it, depends on how the server groups its updates.
            arguments = arguments[::2]
        self.events.append((name, described(arguments)))

    async def proxy(self, request):
        try:
            upstream = await self.connect(request.raw_path, request.headers.get("Authorization"))
        except aiohttp.WSServerHandshakeError as refusal:
            return web.Response(status=refusal.status)
        downstream = web.WebSocketResponse()
        await downstream.prepare(request)
        to_server, to_client = self.delayed(upstream.send_bytes), self.delayed(downstream.send_bytes)

        async def responses():
            await self.read(upstream, to_client)
            await downstream.close()

        self.run.cleanup.callback(asyncio.create_task(responses()).cancel)
        with contextlib.suppress(ConnectionError):
            async for frame in downstream:
                self.run.sent |= protocol.variants(rtc.SignalRequest.FromString(frame.data))
                if self.forwards_requests:
                    await to_server(self.rewritten(frame.data))
        await upstream.close()
        return downstream

    def rewritten(self, request):
        """Returns the bytes that the server gets for a request of the SDK."""
        return request

    def delayed(self, send):
        """Returns `send` with a delay of half the round trip."""
        if not self.rtt:
            return send
        queue = asyncio.Queue()

        async def deliver():
            with contextlib.suppress(ConnectionError):
                while True:
                    due, data = await queue.get()
                    await asyncio.sleep(due - time.monotonic())
                    await send(data)

        self.run.cleanup.callback(asyncio.create_task(deliver()).cancel)
        return lambda data: queue.put((time.monotonic() + self.rtt / 2, data))

    async def stop_requests(self):
        """Discards the SDK's further requests. LiveKit can drop its leave message if a request is in flight."""
        self.forwards_requests = False
        await self.barrier()

    async def info(self, condition=lambda _: True):
        """Waits until the API's record of this participant meets `condition`, and returns the record."""
        return await self.run.poll("GetParticipant", condition, room=self.join.room.name, identity=self.identity)

    async def publish(self, kind="audio"):
        """Publishes "audio", a "tone" or "video", waits until the API lists the track, and returns its sid."""
        if kind == "audio":
            track = await self.publish_sparse_audio()
        else:
            track = await (self.client.publish_tone(440) if kind == "tone" else self.client.publish_counter(fps=5))
        self.run.names[track.sid] = f"{kind} of {self.identity}"
        await self.info(lambda one: one.is_publisher and any(own.sid == track.sid and own.mime_type for own in one.tracks))
        return track.sid

    async def publish_sparse_audio(self):
        """Sends five audio packets a second, which takes a tenth of the CPU time of a tone."""
        source = sdk.AudioSource(48_000, 1, queue_size_ms=0)
        track = sdk.LocalAudioTrack.create_audio_track("audio", source)
        publication = await self.local.publish_track(track, sdk.TrackPublishOptions(source="SOURCE_MICROPHONE", dtx=False))

        async def send():
            while True:
                await source.capture_frame(sdk.AudioFrame.create(48_000, 1, 480))
                await asyncio.sleep(0.1)

        self.client.tasks.append(asyncio.create_task(send()))
        return publication

    async def event(self, name, case=""):
        """Waits for the next SDK event of this name, and observes its arguments."""
        arguments = await take(self.events, name, lambda _: True)
        return self.run.observe(f"{self.identity} {name} {case}".strip(), arguments)

    async def data_until(self, barrier, count=1):
        """Waits for `count` packets with the payload `barrier`. Returns the other packets, by payload."""
        for _ in range(count):
            await take(self.events, "data_received", lambda arguments: arguments[0]["data"] == barrier)
        packets = [arguments[0] for name, arguments in self.events if name == "data_received"]
        return {packet["data"]: [one for one in packets if one["data"] == packet["data"]] for packet in packets}

    async def other_events(self, case=""):
        """Observes the SDK events not yet taken, by name. A change of the room's metadata serves as barrier."""
        label = f"{self.identity} other events {case}".strip()
        await self.run.api("UpdateRoomMetadata", metadata=label)
        await take(self.events, "room_metadata_changed", lambda arguments: arguments[1] == label)
        names = {name for name, _ in self.events} - {"room_metadata_changed"}
        self.run.observe(label, {name: sorted((one for of, one in self.events if of == name), key=repr) for name in names})
        self.events.clear()


async def peer(run, identity, claims=None, auto_subscribe=True, single=None, decodes=False, **grants):
    """Joins with the Python SDK, and waits until the participant is active. With `decodes`, it checks media."""
    return await Peer(run).start(run.token(identity, claims, **grants), decodes, auto_subscribe=auto_subscribe, single=single)
