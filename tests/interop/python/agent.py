"""A long-running participant on the Python SDK, driven over JSON lines; `jepsen` and driver.py start it.

usage: agent.py
stdin   {"do": "join", "url": …, "token": …, "hears": null or [IDENTITY, …], "pause": MS} | {"do": "leave"} | {"do": "quit"}
        {"do": "simulate", "scenario": "force-tcp"} | {"do": "stream", "bytes": COUNT}
        A join with "camera": false publishes no video.
stdout  events and arrival times, in CLOCK_MONOTONIC milliseconds; arrival times are batched every 250 ms

The audio is a fixed cycle of eight 20 ms tones. A receiver records the time of each step in that cycle.
Packet loss concealment repeats the last tone, so it does not count as received audio.
Video frames carry a counter, and a receiver records the time of each change.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import sys
import time

import numpy
from livekit import rtc
from media import COUNTER_BITS, SAMPLE_RATE, draw_counter

TONES = [400 + 200 * index for index in range(8)]
SLOT_MS = 20
WINDOW = SAMPLE_RATE // 100
LOUD = 300
FRAME_MS = 100
WIDTH, HEIGHT, FPS = 160, 120, 10
FLUSH_INTERVAL = 0.25
EVENTS = [
    "participant_connected",
    "participant_disconnected",
    "track_published",
    "track_unpublished",
    "track_subscribed",
    "track_unsubscribed",
    "local_track_republished",
    "reconnecting",
    "reconnected",
    "disconnected",
    "connection_state_changed",
]

_time = numpy.arange(WINDOW) / SAMPLE_RATE
BASIS = numpy.stack([numpy.exp(-2j * numpy.pi * tone * _time) for tone in TONES], axis=1).astype(numpy.complex64)


def now_ms():
    return time.monotonic() * 1000


class ToneTracker:
    """Detects progress in a publisher's test audio, which is a repeating sequence of eight tones."""

    def __init__(self):
        self.last = None

    def advances(self, samples, at):
        """Returns the times at which the test audio changed to its next tone. `at` is the time of the last sample."""
        windows = samples.reshape(-1, WINDOW)
        loud = numpy.sqrt((windows**2).mean(axis=1)) >= LOUD
        tones = numpy.abs(windows @ BASIS).argmax(axis=1)
        moved = []
        for index, (is_loud, tone) in enumerate(zip(loud.tolist(), tones.tolist(), strict=True)):
            before, self.last = self.last, tone if is_loud else None
            if is_loud and before is not None and (tone - before) % len(TONES) in (1, 2):
                moved.append(round(at - 10 * (len(windows) - 1 - index), 1))
        return moved


def read_counter(frame):
    """Decodes the number drawn in a video frame. Faster than `media.read_counter`, for hundreds of frames per
    second."""
    i420 = frame if frame.type == rtc.VideoBufferType.I420 else frame.convert(rtc.VideoBufferType.I420)
    width, height = i420.width, i420.height
    luma = numpy.frombuffer(i420.data, dtype=numpy.uint8)[: width * height].reshape(height, width)
    columns = luma[height * 2 // 5 : height * 3 // 5 : 4].mean(axis=0)
    centres = ((numpy.arange(COUNTER_BITS) + 0.5) * (width / COUNTER_BITS)).astype(int)
    levels = (columns[centres - 1] + columns[centres] + columns[centres + 1]) / 3
    if ((levels > 90) & (levels < 160)).any():
        return None
    return int("".join("1" if level > 128 else "0" for level in levels.tolist()), 2)


class Agent:
    """The participant that this process controls."""

    def __init__(self):
        self.room = None
        self.tasks = []
        self.stamps = {}
        self.data = {}
        self.sent, self.unsent = ([], []), []
        self.count = 0

    def emit(self, **line):
        sys.stdout.write(json.dumps(line, separators=(",", ":")) + "\n")
        sys.stdout.flush()

    def event(self, name, **more):
        self.emit(kind="event", at=round(now_ms(), 2), name=name, **more)

    async def join(self, url, token, hears, pause, camera):
        room = self.room = rtc.Room()
        for name in EVENTS:
            room.on(name, lambda *args, name=name: self.seen(name, args))
        room.on("track_subscribed", self.subscribed)
        if hears is not None:
            room.on("track_published", lambda publication, remote: self.choose(publication, remote, hears))
            room.on("reconnected", lambda: self.choose_all(room, hears))
        room.on("data_received", self.received)
        room.register_byte_stream_handler("file", lambda reader, _: self.tasks.append(asyncio.create_task(self.read_stream(reader))))
        try:
            await room.connect(url, token, rtc.RoomOptions(auto_subscribe=hears is None))
            if hears is not None:
                self.choose_all(room, hears)
            local = room.local_participant
            audio = rtc.AudioSource(SAMPLE_RATE, 1)
            await local.publish_track(
                rtc.LocalAudioTrack.create_audio_track("code", audio),
                rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE, dtx=False, red=False),
            )
            if camera:
                video = rtc.VideoSource(WIDTH, HEIGHT)
                await local.publish_track(
                    rtc.LocalVideoTrack.create_video_track("counter", video),
                    rtc.TrackPublishOptions(
                        source=rtc.TrackSource.SOURCE_CAMERA, simulcast=False, video_codec=rtc.VideoCodec.VP8
                    ),
                )
                self.tasks.append(asyncio.create_task(self.paint(video)))
        except Exception as failure:
            self.event("join_failed", text=repr(failure))
            return
        self.tasks += [
            asyncio.create_task(self.send_audio(audio)),
            asyncio.create_task(self.number_messages(room, pause / 1000)),
        ]
        self.event("joined", sid=local.sid)

    async def join_unlisted(self, url, token, pause, topic):
        """Joins without media, as a hidden participant or a viewer. Sends messages only if they have a `topic`."""
        room = self.room = rtc.Room()
        for name in EVENTS:
            room.on(name, lambda *args, name=name: self.seen(name, args))
        room.on("data_received", self.received)
        try:
            await room.connect(url, token, rtc.RoomOptions(auto_subscribe=False))
        except Exception as failure:
            self.event("join_failed", text=repr(failure))
            return
        if topic:
            self.tasks.append(asyncio.create_task(self.number_messages(room, pause / 1000, topic)))
        self.event("joined", sid=room.local_participant.sid)

    async def leave(self):
        tasks, self.tasks = self.tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self.room:
            with contextlib.suppress(Exception):
                await asyncio.wait_for(self.room.disconnect(), 5)
        self.room = None
        self.event("left")

    def choose_all(self, room, hears):
        for remote in room.remote_participants.values():
            for publication in remote.track_publications.values():
                self.choose(publication, remote, hears)

    @staticmethod
    def choose(publication, remote, hears):
        # A full reconnect resets subscriptions, so subscribe whenever the track is missing.
        if remote.identity in hears and publication.track is None:
            publication.set_subscribed(True)

    def seen(self, name, args):
        remote = next((a.identity for a in args if isinstance(a, rtc.RemoteParticipant)), None)
        text = next((str(a) for a in args if isinstance(a, (int, str))), None)
        sid = self.room.local_participant.sid if name == "reconnected" else None
        self.event(name, subject=remote, text=text, sid=sid)

    async def send_audio(self, source):
        cycle = numpy.concatenate(
            [
                numpy.sin(2 * numpy.pi * tone * numpy.arange(SLOT_MS * SAMPLE_RATE // 1000) / SAMPLE_RATE)
                for tone in TONES
            ]
        )
        # Send all eight test tones in one audio frame, because the overhead per FFI call dominates the CPU cost.
        turn = (cycle * 12_000).astype(numpy.int16)
        while True:
            await source.capture_frame(rtc.AudioFrame(turn.tobytes(), SAMPLE_RATE, 1, len(turn)))

    async def paint(self, source):
        begun, count = time.monotonic(), 0
        while True:
            source.capture_frame(draw_counter(count % (1 << COUNTER_BITS), WIDTH, HEIGHT))
            count += 1
            await asyncio.sleep(max(0.0, begun + count / FPS - time.monotonic()))

    async def number_messages(self, room, pause, topic="count"):
        while True:
            number, self.count = self.count, self.count + 1
            at = now_ms()
            try:
                await room.local_participant.publish_data(str(number), reliable=True, topic=topic)
                self.sent[0].append(number)
                self.sent[1].append(round(at, 1))
            except Exception:
                self.unsent.append(number)
            await asyncio.sleep(pause)

    def subscribed(self, track, _publication, participant):
        # The light clients of tests/scale send no tones, and analysing a hundred streams saturates the machine.
        if participant.identity.startswith("light-"):
            return
        follow = self.listen if track.kind == rtc.TrackKind.KIND_AUDIO else self.watch
        # Cancel the task that reads the replaced track. The SDK leaves the old stream open, and reading it costs
        # CPU time.
        name = f"{participant.identity} {track.kind}"
        for former in [task for task in self.tasks if task.get_name() == name]:
            former.cancel()
        self.tasks.append(asyncio.create_task(follow(track, participant.identity), name=name))

    async def listen(self, track, identity):
        tracker = ToneTracker()
        stamps = self.stamps.setdefault(("audio", identity), [])
        # Read long audio frames. Timing stays precise, because the jitter buffer outputs audio at a constant rate.
        stream = rtc.AudioStream(track, sample_rate=SAMPLE_RATE, num_channels=1, frame_size_ms=FRAME_MS)
        try:
            async for event in stream:
                samples = numpy.frombuffer(event.frame.data, dtype=numpy.int16).astype(numpy.float32)
                stamps.extend(tracker.advances(samples, now_ms()))
        finally:
            await stream.aclose()

    async def watch(self, track, identity):
        stamps = self.stamps.setdefault(("video", identity), [])
        last = None
        stream = rtc.VideoStream(track)
        try:
            async for event in stream:
                count = read_counter(event.frame)
                if count is not None and count != last:
                    last = count
                    stamps.append(round(now_ms(), 1))
        finally:
            await stream.aclose()

    def received(self, packet):
        # A sender that the SDK cannot name puts its name into the topic.
        topic, _, name = packet.topic.partition(":")
        if topic == "count" and (name or packet.participant):
            numbers, times = self.data.setdefault(name or packet.participant.identity, ([], []))
            numbers.append(int(packet.data))
            times.append(round(now_ms(), 1))

    async def send_stream(self, count):
        """Sends random bytes as a stream whose name is their SHA-256."""
        content = os.urandom(count)
        writer = await self.room.local_participant.stream_bytes(hashlib.sha256(content).hexdigest(), topic="file")
        await writer.write(content)
        await writer.aclose()

    async def read_stream(self, reader):
        self.event("stream_began")
        content = b"".join([chunk async for chunk in reader])
        self.event("stream_ended", bytes=len(content), whole=hashlib.sha256(content).hexdigest() == reader.info.name)

    def flush(self):
        for (media, identity), stamps in self.stamps.items():
            if stamps:
                self.emit(kind="stamps", media=media, sender=identity, at=stamps)
                stamps.clear()
        for identity, (numbers, times) in self.data.items():
            if numbers:
                self.emit(kind="data", sender=identity, n=numbers, at=times)
                numbers.clear()
                times.clear()
        if self.sent[0] or self.unsent:
            self.emit(kind="sent", n=self.sent[0], at=self.sent[1], failed=self.unsent)
            self.sent, self.unsent = ([], []), []


async def main():
    agent = Agent()

    async def flushing():
        while True:
            await asyncio.sleep(FLUSH_INTERVAL)
            agent.flush()

    flusher = asyncio.create_task(flushing())
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    agent.event("ready", text=rtc.__version__)
    async for line in reader:
        command = json.loads(line)
        if command["do"] == "join":
            await agent.join(command["url"], command["token"], command["hears"], command["pause"], command.get("camera", True))
        elif command["do"] == "join_unlisted":
            await agent.join_unlisted(command["url"], command["token"], command["pause"], command["topic"])
        elif command["do"] == "simulate":
            name = "SIMULATE_" + command["scenario"].upper().replace("-", "_")
            await agent.room.simulate_scenario(rtc.SimulateScenarioKind.Value(name))
        elif command["do"] == "stream":
            await agent.send_stream(command["bytes"])
        elif command["do"] == "leave":
            await agent.leave()
        else:
            break
    flusher.cancel()
    await agent.leave()
    agent.flush()


if __name__ == "__main__":
    asyncio.run(main())
