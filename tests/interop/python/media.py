"""Test media that survives lossy codecs, and a client that publishes and verifies it.

Video frames carry a counter in black and white blocks, which reveals missing frames.
Audio is a pure tone, which identifies the sender. Speech is a rising tone, whose pitch reveals missing parts.
"""

import asyncio
import contextlib
import time

import numpy
from launcher import KEY, SECRET
from livekit import api, rtc
from livekit.rtc import _ffi_client as ffi_client

SAMPLE_RATE = 48_000
COUNTER_BITS = 16
SPEECH_HERTZ, SPEECH_HERTZ_PER_SECOND = 400, 500
# Seconds that complete speech may seem to lack, because decoders fade in and jitter buffers skip.
SPEECH_GAP_MAX = 0.08


def token(room, identity, **grants):
    """Returns a join token from LiveKit's server SDK."""
    video = api.VideoGrants(room_join=True, room=room, **grants)
    return api.AccessToken(KEY, SECRET).with_identity(identity).with_grants(video).to_jwt()


async def until(condition, seconds, what):
    """Polls `condition` and returns its first truthy value. The timeout error includes `what`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        value = condition()
        if value:
            return value
        await asyncio.sleep(0.02)
    raise AssertionError(f"timed out after {seconds} s: {what}")


def draw_counter(count, width, height):
    """Returns a grey I420 frame with one block per bit of `count`, most significant bit on the left."""
    luma = numpy.full((height, width), 128, dtype=numpy.uint8)
    block = width // COUNTER_BITS
    top, bottom = height // 4, height * 3 // 4
    for bit in range(COUNTER_BITS):
        value = 235 if count >> (COUNTER_BITS - 1 - bit) & 1 else 16
        luma[top:bottom, bit * block : (bit + 1) * block] = value
    chroma = numpy.full(width * height // 2, 128, dtype=numpy.uint8)
    data = numpy.concatenate([luma.reshape(-1), chroma]).tobytes()
    return rtc.VideoFrame(width, height, rtc.VideoBufferType.I420, data)


def read_counter(frame):
    """Decodes the frame number that `draw_counter` drew, at any resolution. Returns None if it is unreadable."""
    i420 = frame.convert(rtc.VideoBufferType.I420)
    width, height = i420.width, i420.height
    luma = numpy.frombuffer(i420.data, dtype=numpy.uint8)[: width * height].reshape(height, width)
    block = width / COUNTER_BITS
    count = 0
    for bit in range(COUNTER_BITS):
        centre = int((bit + 0.5) * block)
        patch = luma[height * 2 // 5 : height * 3 // 5, centre - 1 : centre + 2].mean()
        if 90 < patch < 160:
            return None
        count = count << 1 | (patch > 128)
    return count


def speech(seconds):
    """Returns a rising tone as one audio frame."""
    at = numpy.arange(seconds * SAMPLE_RATE) / SAMPLE_RATE
    wave = 12_000 * numpy.sin(2 * numpy.pi * at * (SPEECH_HERTZ + SPEECH_HERTZ_PER_SECOND * at / 2))
    return rtc.AudioFrame(wave.astype(numpy.int16).tobytes(), SAMPLE_RATE, 1, len(at))


def speech_gaps(heard, seconds):
    """Returns the seconds between the parts of `speech(seconds)` in the 16-bit samples `heard`, from its start to its end."""
    samples, size = numpy.frombuffer(heard, numpy.int16), SAMPLE_RATE // 50
    windows = (one for one in samples[: len(samples) // size * size].reshape(-1, size) if one.std() > 1_000)
    pitches = (5 * numpy.abs(numpy.fft.rfft(one * numpy.hanning(size), SAMPLE_RATE // 5)).argmax() for one in windows)
    times = sorted((pitch - SPEECH_HERTZ) / SPEECH_HERTZ_PER_SECOND for pitch in pitches)
    return numpy.diff([0, *(at for at in times if 0 <= at <= seconds), seconds]).round(2).tolist()


@contextlib.contextmanager
def without_sdk_logs():
    """Stops the SDK from passing each debug line of libwebrtc to Python, which is most of the CPU time of a join."""

    def capture(enabled):
        initialize = ffi_client.FfiClient.instance._ffi_lib.livekit_ffi_initialize
        initialize(ffi_client.ffi_event_callback, enabled, b"python", rtc.__version__.encode())

    capture(False)
    try:
        yield
    finally:
        capture(True)


class BufferedVideoStream(rtc.VideoStream):
    """A video stream with a 256-frame queue, so the SDK drops no frames on a busy machine."""

    def _create_owned_stream(self):
        client = ffi_client.FfiClient.instance
        request_now = client.request

        def request(req):
            req.new_video_stream.queue_size_frames = 256
            return request_now(req)

        client.request = request
        try:
            return super()._create_owned_stream()
        finally:
            del client.request


class Client:
    """A Python SDK participant that records the events, media and data it receives."""

    def __init__(self, url, room_name, identity, **grants):
        self.url, self.room_name, self.identity = url, room_name, identity
        self.grants = grants
        self.room = rtc.Room()
        self.tasks = []
        self.events = []
        self.pitches = {}
        self.counters = {}
        self.sizes = {}
        self.data = []
        self.room.on("track_subscribed", self._subscribed)
        self.room.on("data_received", lambda packet: self.data.append(packet))
        for name in (
            "participant_connected",
            "participant_disconnected",
            "track_published",
            "track_unpublished",
            "track_muted",
            "track_unmuted",
            "participant_metadata_changed",
            "participant_name_changed",
            "participant_attributes_changed",
            "room_metadata_changed",
            "active_speakers_changed",
            "reconnecting",
            "reconnected",
            "disconnected",
            "participant_permissions_changed",
        ):
            self.room.on(name, lambda *args, name=name: self.events.append((name, args)))

    async def connect(self, auto_subscribe=True, single=None, **more):
        options = rtc.RoomOptions(auto_subscribe=auto_subscribe, single_peer_connection=single, **more)
        jwt = self.grants.pop("jwt", None) or token(self.room_name, self.identity, **self.grants)
        await self.room.connect(self.url, jwt, options)
        return self

    async def close(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        # The SDK has no timeout of its own for this.
        with contextlib.suppress(Exception):
            await asyncio.wait_for(self.room.disconnect(), 20)

    def named(self, name):
        """Returns the arguments of every recorded event with this name."""
        return [args for event, args in self.events if event == name]

    async def publish_tone(self, hertz, label=rtc.TrackSource.SOURCE_MICROPHONE):
        """Publishes a pure tone. `label` is the track's source."""
        source = rtc.AudioSource(SAMPLE_RATE, 1)
        track = rtc.LocalAudioTrack.create_audio_track("tone", source)
        options = rtc.TrackPublishOptions(source=label)
        publication = await self.room.local_participant.publish_track(track, options)
        self.tasks.append(asyncio.create_task(self._tone(source, hertz)))
        return publication

    async def _tone(self, source, hertz):
        samples = SAMPLE_RATE // 100
        position = 0
        while True:
            phase = (numpy.arange(samples) + position) * (2 * numpy.pi * hertz / SAMPLE_RATE)
            wave = (numpy.sin(phase) * 12_000).astype(numpy.int16)
            await source.capture_frame(rtc.AudioFrame(wave.tobytes(), SAMPLE_RATE, 1, samples))
            position += samples

    async def publish_counter(self, width=320, height=180, fps=15, simulcast=False, codec=None, rotation=0, **more):
        """Publishes a camera track of numbered frames. `self.sent` counts them."""
        source = rtc.VideoSource(width, height)
        track = rtc.LocalVideoTrack.create_video_track("counter", source)
        options = rtc.TrackPublishOptions(
            source=rtc.TrackSource.SOURCE_CAMERA,
            simulcast=simulcast,
            video_codec=codec if codec is not None else rtc.VideoCodec.VP8,
            **more,
        )
        publication = await self.room.local_participant.publish_track(track, options)
        self.sent = 0
        self.tasks.append(asyncio.create_task(self._count(source, width, height, fps, rotation)))
        return publication

    async def _count(self, source, width, height, fps, rotation):
        start = time.monotonic()
        while True:
            source.capture_frame(draw_counter(self.sent % (1 << COUNTER_BITS), width, height), rotation=rotation)
            self.sent += 1
            await asyncio.sleep(max(0.0, start + self.sent / fps - time.monotonic()))

    def _subscribed(self, track, publication, participant):
        if track.kind == rtc.TrackKind.KIND_AUDIO:
            self.tasks.append(asyncio.create_task(self._listen(track, participant.identity)))
        else:
            self.tasks.append(asyncio.create_task(self._watch(track, participant.identity)))

    async def _listen(self, track, identity):
        window = []
        async for event in rtc.AudioStream(track, sample_rate=SAMPLE_RATE, num_channels=1):
            window.append(numpy.frombuffer(event.frame.data, dtype=numpy.int16))
            if sum(map(len, window)) < SAMPLE_RATE // 5:
                continue
            audio = numpy.concatenate(window).astype(float)
            window = []
            if numpy.sqrt((audio**2).mean()) < 200:
                self.pitches.setdefault(identity, []).append(0.0)
                continue
            spectrum = numpy.abs(numpy.fft.rfft(audio * numpy.hanning(len(audio))))
            pitch = float(spectrum.argmax() * SAMPLE_RATE / len(audio))
            self.pitches.setdefault(identity, []).append(pitch)

    async def _watch(self, track, identity):
        async for event in BufferedVideoStream(track):
            self.sizes[identity] = (event.frame.width, event.frame.height)
            count = read_counter(event.frame)
            if count is not None:
                self.counters.setdefault(identity, []).append(count)

    def hears(self, identity, hertz):
        """Returns whether the latest audio from `identity` has this frequency."""
        heard = self.pitches.get(identity, [])
        return bool(heard) and abs(heard[-1] - hertz) < 12

    def sees_motion(self, identity, frames=5):
        """Returns whether at least `frames` distinct video frames have arrived from `identity`."""
        return len(set(self.counters.get(identity, []))) >= frames


@contextlib.asynccontextmanager
async def together(*clients, **options):
    """Connects the clients concurrently, and disconnects them on exit."""
    try:
        await asyncio.gather(*(client.connect(**options) for client in clients))
        yield clients
    finally:
        await asyncio.gather(*(client.close() for client in clients))
