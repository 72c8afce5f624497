"""The table of guarantees by kind of client in SECURITY.md. A row is a function, and a column is a class.

Each column has its own room, in which the client under test exchanges video with an SDK client, the host.
The columns share one cluster and run concurrently. Nodes 1 to 3 are in one region, and nodes 4 and 5 in another.
"""

import asyncio
import contextlib
import itertools
import time

import aiohttp
import pytest
from backend import server_api
from balancer import Balancer
from cluster import Cluster
from livekit import api, rtc
from media import Client, together, token, until, without_sdk_logs
from test_audience import TIMEOUT, await_count, await_disconnect, call, sid, until_equal
from whip import VP8, libdatachannel, libdatachannel_player, offer, participants, send, write_clip

pytestmark = pytest.mark.alone("saturates the CPU")

Reason = rtc.DisconnectReason
AUDIENCE_AFTER = 3
VIDEO = {"width": 160, "height": 90, "fps": 5}
# The host and the server API use a node that is no client's home before the drain.
API_NODE = 3


class VideoClient(Client):
    """Ignores the encoder's audio, whose analysis needs much CPU time."""

    async def _listen(self, track, identity):
        pass


class Switch(Balancer):
    """Leads to the node that was added last. A health check could time out on a busy machine."""

    async def is_healthy(self, port):
        return port == list(self.open)[-1]


class Column:
    """A kind of client. A subclass defines `connect`, `join_status`, `ends` and `follows_drain`."""

    # The node that the client reaches, its home, and another node of that region.
    entry, home, spare = 1, 1, 2
    publishes, subscribes, is_viewer = True, True, False
    # The publication of a client that can unmute it.
    video = None
    # Video has stopped after this many seconds without a frame.
    silence = 0.75

    def __init__(self, room, identity):
        self.room, self.cluster, self.identity = room, room.cluster, identity
        self.jwt = token(room.name, identity, can_publish=self.publishes)
        self.enter = room.client_cleanup.enter_async_context

    async def listed_sid(self):
        return getattr((await self.room.listed()).get(self.identity), "sid", None)

    async def find_home(self):
        """Returns the client's home according to the log, or None for a viewer."""
        return (await asyncio.to_thread(self.cluster.homes, self.room.name, self.spare)).get(self.identity)

    async def assert_kind(self):
        assert await self.find_home() == (None if self.is_viewer else self.home)
        assert await self.listed_sid()

    def sent(self):
        """Returns the number of the client's frames that the host has decoded."""
        return len(self.room.host.counters.get(self.identity, []))

    def directions(self):
        return [self.sent] * self.publishes + ([self.received] if self.subscribes else [])


class Logged(Column):
    """The Python SDK, connected to its home."""

    async def connect(self, node):
        balancer = Switch([self.cluster.node(node).port])
        await balancer.start()
        self.sdk = Client(balancer.url, self.room.name, self.identity, jwt=self.jwt)
        await self.enter(together(self.sdk))
        balancer.add(self.cluster.node(self.spare).port)
        if self.publishes:
            self.video = await self.sdk.publish_counter(**VIDEO)

    def received(self):
        return len(self.sdk.counters.get("host", []))

    async def join_status(self, node):
        url = f"{self.cluster.url(node)}/rtc?protocol=16&access_token={self.jwt}"
        try:
            async with aiohttp.ClientSession() as http, http.ws_connect(url):
                return 101
        except aiohttp.WSServerHandshakeError as refusal:
            return refusal.status

    async def ends(self, reason):
        await await_disconnect(self.sdk, reason)

    async def follows_drain(self, former_sid):
        await until(lambda: self.sdk.named("reconnected"), TIMEOUT, "the client resumes")
        assert await self.find_home() != self.entry
        assert sid(self.sdk) == await self.listed_sid() == former_sid
        for client, other in (self.sdk, "host"), (self.room.host, self.identity):
            losses = client.named("participant_disconnected") + client.named("track_unpublished")
            assert other not in [participant.identity for *_, participant in losses]


class Forwarded(Logged):
    home = 2


class Viewer(Logged):
    publishes, is_viewer = False, True


class OtherRegion(Logged):
    entry, home, spare = 4, 4, 5


class Http(Column):
    """libdatachannel. It has no signal connection, so it learns no reason for the end of its session."""

    async def connect(self, node):
        process = await self.enter(self.start(self.cluster.url(node) + self.path))
        self.lines = []

        async def read():
            async for line in process.stdout:
                self.lines.append(line.decode().strip())

        self.reader = asyncio.create_task(read())

    async def join_status(self, node):
        return (await send("POST", self.cluster.url(node) + self.path, self.jwt, self.offer)).status

    async def ends(self, _reason):
        await until(lambda: "closed" in self.lines, TIMEOUT, "the connection closes")


class Whip(Http):
    path, offer, subscribes = "/whip/v1", offer(), False

    def start(self, url):
        return libdatachannel(url, self.jwt, self.room.table.clip)

    async def follows_drain(self, former_sid):
        await until(lambda: self.room.host.named("reconnected"), TIMEOUT, "the host leaves the drained node")
        assert (await self.find_home(), await self.listed_sid()) == (self.home, former_sid)


class Whep(Http):
    path, offer, publishes = "/whep/v1", offer(VP8, direction="recvonly"), False

    def start(self, url):
        return libdatachannel_player(url, self.jwt)

    def received(self):
        return self.lines.count("frame")

    async def follows_drain(self, _former_sid):
        await self.ends(None)
        await self.connect(self.spare)
        assert await self.find_home() != self.entry


class WhepViewer(Whep):
    is_viewer = True


class Recorder(Column):
    """A node that records the host's video. Its file grows once a second, and its bytes stand for frames."""

    publishes, silence = False, 1.5

    async def connect(self, _node):
        self.folder = self.room.table.recordings / self.identity
        output = api.DirectFileOutput(filepath=f"{self.identity}/video")
        request = api.TrackEgressRequest(room_name=self.room.name, track_id=self.room.video.sid, file=output)
        self.identity = (await self.room.server.egress.start_track_egress(request)).egress_id
        await until_equal(self.status, api.EgressStatus.EGRESS_ACTIVE, "the status of the egress")

    async def status(self):
        (info,) = (await self.room.server.egress.list_egress(api.ListEgressRequest(egress_id=self.identity))).items
        return info.status

    def received(self):
        return sum(part.stat().st_size for part in self.folder.glob("*.webm"))

    async def ends(self, _reason):
        await until_equal(self.status, api.EgressStatus.EGRESS_COMPLETE, "the status of the egress")

    async def follows_drain(self, former_sid):
        await until((self.folder / "video-part2.webm").exists, TIMEOUT, "another node records")
        assert await self.find_home() != self.entry
        assert (await self.status(), await self.listed_sid()) == (api.EgressStatus.EGRESS_ACTIVE, former_sid)


COLUMNS = [Logged, Forwarded, Viewer, Whip, Whep, WhepViewer, Recorder, OtherRegion]


async def flows(*counters):
    """Waits until each counter has counted two new frames."""
    for count, before in [(count, count()) for count in counters]:
        await until(lambda: count() >= before + 2, TIMEOUT, f"frames are {count.__name__}")


async def stops(*counters):
    """Waits for the column's `silence`. Many short sleeps keep a stalled event loop from passing for silence."""

    async def new_frames():
        before = sum(count() for count in counters)
        for _ in range(round(counters[0].__self__.silence / 0.05)):
            await asyncio.sleep(0.05)
            if new := sum(count() for count in counters) - before:
                return new
        return 0

    await until_equal(new_frames, 0, f"the number of new frames {[count.__name__ for count in counters]}")


async def removal(room, client, **options):
    await room.call("RemoveParticipant", identity=client.identity, **options)
    await client.ends(Reason.PARTICIPANT_REMOVED)
    await stops(*client.directions())
    assert await client.listed_sid() is None
    await room.close_client()


async def revocation(room, client):
    await removal(room, client, revoke_token_ts=int(time.time()) + 1)
    for node in room.cluster.nodes:
        assert await client.join_status(node.number) == 401, f"node {node.number}"


async def withdrawn_permission(room, client):
    if client.publishes:
        seen = room.host.room.remote_participants[client.identity]
        await room.call("UpdateParticipant", identity=client.identity, permission={"can_subscribe": True})
        await until(lambda: not seen.track_publications, TIMEOUT, "the tracks are unpublished")
    if client.subscribes:
        await flows(client.received)
        await room.call("UpdateParticipant", identity=client.identity, permission={"can_subscribe": False})
    await stops(*client.directions())
    await room.close_client()


async def mute(room, client):
    listed = await room.listed()
    for identity in client.identity, "host":
        for track in listed[identity].tracks:
            await room.call("MutePublishedTrack", identity=identity, track_sid=track.sid, muted=True)
    await stops(*client.directions())
    assert await client.listed_sid() == listed[client.identity].sid
    if client.publishes and not client.video:
        await room.close_client()
        return
    for video in filter(None, (room.video, client.video)):
        video.track.unmute()
    await flows(*client.directions())


async def duplicate_identity(room, client):
    former_sid = await client.listed_sid()
    later = await room.connect_client(client.identity, client.spare)
    await client.ends(Reason.DUPLICATE_IDENTITY)
    await flows(*later.directions())
    assert await later.listed_sid() not in (None, former_sid)
    if client.subscribes:
        await stops(client.received)
    await room.close_client()


async def full_room(room, client):
    await await_count(room.cluster, room.name, room.size)
    for node in client.entry, client.spare:
        assert await room.column(room, "late").join_status(node) == 503, f"node {node}"
    assert "late" not in await room.listed()
    await flows(*client.directions())


async def room_deletion(room, client):
    await room.server.room.delete_room(api.DeleteRoomRequest(room=room.name))
    await client.ends(Reason.ROOM_DELETED)
    await stops(*client.directions())
    assert not await room.listed()
    await room.close()


async def drain(room, client):
    former_sid = await client.listed_sid()
    await room.table.drain(room.column, client.entry)
    await client.follows_drain(former_sid)
    await flows(*client.directions())


# A row closes the client or the room if the next row cannot use it. The drain is last, because it affects all rooms.
ROWS = [full_room, room_deletion, removal, revocation, withdrawn_permission, duplicate_identity, mute, drain]
# A recorder does not join with a token.
NOT_APPLICABLE = {(row, Recorder) for row in (full_room, revocation, duplicate_identity)}


class Room:
    """The room of one column."""

    def __init__(self, table, column):
        self.table, self.cluster, self.column = table, table.cluster, column
        self.size = 1 + (AUDIENCE_AFTER if column.is_viewer else 1)
        self.cleanup, self.client_cleanup = contextlib.AsyncExitStack(), contextlib.AsyncExitStack()
        self.host = self.video = self.client = None

    async def check(self, row):
        """Runs a row with a client that is of the column's kind, and whose video flows."""
        limit = self.size if row in (full_room, room_deletion) else 0
        if not self.host or limit != self.limit:
            await self.close()
            await self.open(f"{self.column.__name__}-{row.__name__}", limit)
        client = self.client or await self.connect_client(row.__name__, self.column.entry)
        await asyncio.gather(flows(*client.directions()), client.assert_kind())
        await row(self, client)

    async def open(self, prefix, limit):
        """Connects all participants but the client under test."""
        url, enter = self.cluster.url(API_NODE), self.cleanup.enter_async_context
        self.name, self.limit = self.cluster.room_on(self.column.home, prefix), limit
        self.server = await enter(server_api(url))
        await self.server.room.create_room(api.CreateRoomRequest(name=self.name, max_participants=limit))
        (self.host,) = await enter(together(VideoClient(url, self.name, "host")))
        guests = (Client(url, self.name, f"guest-{number}") for number in range(self.size - 2))
        await enter(together(*guests, auto_subscribe=False))

        async def can_be_played():
            host = (await self.listed())["host"]
            return host.state == api.ParticipantInfo.ACTIVE and any(track.mime_type for track in host.tracks)

        if self.column.subscribes:
            self.video = await self.host.publish_counter(**VIDEO)
            await until_equal(can_be_played, True, "whether the host's video can be played")

    async def connect_client(self, identity, node):
        self.client = self.column(self, identity)
        await self.client.connect(node)
        return self.client

    async def close_client(self):
        self.client = None
        await self.client_cleanup.aclose()

    async def close(self):
        self.host = None
        await self.close_client()
        await self.cleanup.aclose()

    async def call(self, method, **body):
        status, response = await call(self.cluster, API_NODE, self.name, method, **body)
        assert status == 200, (method, response)

    async def listed(self):
        return await participants(self.cluster.url(API_NODE), self.name)


class Table:
    def __init__(self, cluster, clip, recordings):
        self.cluster, self.clip, self.recordings = cluster, clip, recordings
        self.busy, self.drains, self.failures = set(COLUMNS), {}, {}

    async def run(self, cells):
        """Runs these pairs of a row and a column. Returns the exception, or None, by pair."""
        await asyncio.gather(*(self.run_column(one, [row for row in ROWS if (row, one) in cells]) for one in COLUMNS))
        return self.failures

    async def run_column(self, column, rows):
        room = Room(self, column)
        for row in rows:
            try:
                await room.check(row)
                self.failures[row, column] = None
            except Exception as failure:
                self.failures[row, column] = failure
                await room.close()
        await room.close()
        self.busy.discard(column)

    async def drain(self, column, node):
        """Drains a node, once each other column has ended or waits here too."""
        self.busy.discard(column)
        await until(lambda: not self.busy, len(ROWS) * TIMEOUT, "the other columns are ready")
        if node not in self.drains:
            command = "node", "drain", "--config", str(self.cluster.node(node).config)
            self.drains[node] = asyncio.create_task(asyncio.to_thread(self.cluster.cli, *command))
        await self.drains[node]


@pytest.fixture(scope="module")
def failures(request, tmp_path_factory):
    """Runs the cells that pytest has selected."""
    selected = [item.callspec.params for item in request.session.items if item.module is request.module]
    regions, recordings = ["fra", "fra", "fra", "nyc", "nyc"], tmp_path_factory.mktemp("recordings")
    settings = {"room": {"audience_after": AUDIENCE_AFTER}, "recording": {"directory": str(recordings)}}
    with Cluster.running(regions=regions, settings=settings) as cluster, without_sdk_logs():
        table = Table(cluster, write_clip(tmp_path_factory.mktemp("guarantees")), recordings)
        yield asyncio.run(table.run([(one["row"], one["column"]) for one in selected]))
        # A graceful stop would drain each node in turn.
        for node in cluster.nodes:
            node.kill()
        if any(table.failures.values()):
            pytest.fail(f"a cell failed; the logs are in {cluster.folder}")


@pytest.mark.parametrize(("row", "column"), [cell for cell in itertools.product(ROWS, COLUMNS) if cell not in NOT_APPLICABLE])
def test_guarantee_holds(failures, row, column):
    if failure := failures[row, column]:
        raise failure
