"""Helpers for recordings: an S3 server, a sender with exact timing, a lossy uplink, and decoders."""

import asyncio
import contextlib
import io
import itertools
import json
import pathlib
import random
import socket
import subprocess
import sys
import time

import aiohttp.web
import av
import minio
import numpy
import urllib3
import yarl
from aiohttp.test_utils import TestServer
from cluster import Cluster, free_port
from driver import JS
from livekit import api, rtc
from media import SAMPLE_RATE, read_counter

WEED = pathlib.Path(sys.prefix) / "seaweedfs" / "bin" / "weed"
BUCKET, S3_SECRET = "calls", "secret-of-the-test-store"
IDENTITIES = {"admin": ["Admin", "Read", "Write", "List"], "recorder": ["Read", "Write", "List"], "writer": ["Write"]}
# The resolution of all audio measurements in seconds. Test tones are multiples of 200 Hz, so they fit a window.
WINDOW = 0.005


class S3:
    """A SeaweedFS process with one bucket. `tests/setup.sh long` installs it."""

    def __init__(self, folder):
        self.folder, self.process = folder, None
        self.ports = {f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
        self.address = f"127.0.0.1:{self.ports['s3.port']}"
        http = urllib3.PoolManager(timeout=20, retries=False)
        self.client = minio.Minio(self.address, "admin", S3_SECRET, secure=False, region="us-east-1", http_client=http)
        identities = [
            {"name": name, "credentials": [{"accessKey": name, "secretKey": S3_SECRET}], "actions": actions}
            for name, actions in IDENTITIES.items()
        ]
        (folder / "s3.json").write_text(json.dumps({"identities": identities}))

    def start(self):
        flags = "-dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3 -s3.config=s3.json -s3.port.iceberg=0 -master.telemetry=false"
        flags += " -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0"
        command = [WEED, "server", *flags.split(), *(f"-{name}={port}" for name, port in self.ports.items())]
        with (self.folder / "log.txt").open("a") as log:
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)
        Cluster.wait(self.is_ready, 90, "the S3 server stores objects")

    def is_ready(self):
        with contextlib.suppress(minio.error.MinioException, urllib3.exceptions.HTTPError):
            if not self.client.bucket_exists(BUCKET):
                self.client.make_bucket(BUCKET)
            # After the first write, the next can wait 20 s for new volumes.
            return [self.client.put_object(BUCKET, "ready", io.BytesIO(b"yes"), 3) for _ in range(3)]

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    @contextlib.asynccontextmanager
    async def down(self):
        self.kill()
        try:
            yield
        finally:
            await asyncio.to_thread(self.start)

    def upload(self, key="recorder", secret=S3_SECRET):
        return api.S3Upload(bucket=BUCKET, endpoint=f"http://{self.address}", force_path_style=True, access_key=key, secret=secret)

    @contextlib.asynccontextmanager
    async def with_rules(self, refusal, headers=None, afterwards=None):
        """Yields the endpoint of a proxy. `refusal` maps a request and its body to a status, or to `None` if it may pass.

        The proxy adds `headers` to each response. The coroutine `afterwards` can delay a response, or replace its status."""

        async def handle(request):
            body = await request.read()
            if status := refusal(request, body):
                return aiohttp.web.Response(status=status)
            url = yarl.URL(f"http://{self.address}{request.raw_path}", encoded=True)
            async with session.request(request.method, url, headers=request.headers, data=body) as answer:
                if status := afterwards and await afterwards(request):
                    return aiohttp.web.Response(status=status)
                return aiohttp.web.Response(status=answer.status, headers={**answer.headers, **(headers or {})}, body=await answer.read())

        application = aiohttp.web.Application(client_max_size=1 << 24)
        application.router.add_route("*", "/{path:.*}", handle)
        async with aiohttp.ClientSession(skip_auto_headers=["Content-Type"]) as session, TestServer(application) as server:
            yield f"http://127.0.0.1:{server.port}"

    def names(self, room):
        return sorted(one.object_name for one in self.client.list_objects(BUCKET, f"{room}/", recursive=True) if not one.is_dir)

    def read(self, name):
        return self.client.get_object(BUCKET, name).data

    def objects(self, room):
        return {name: self.read(name) for name in self.names(room)}

    def download(self, info, folder):
        """Returns the path of a copy of an egress's only file. Nothing but the manifest may lie beside it."""
        (file,) = info.file_results
        assert set(self.names(info.room_name)) == {file.filename, f"{info.room_name}/{info.egress_id}.json"}
        path = folder / file.filename.replace("/", "-")
        assert path.write_bytes(self.read(file.filename)) == file.size
        return path


async def speak(client, hertz, is_on=None, drift=0):
    """Publishes a tone with DTX, and returns its track.

    `is_on` selects the Unix times of the tone. The source then has no queue, so each sample is sent at its time.
    Its clock is too fast by the fraction `drift`."""
    source = rtc.AudioSource(SAMPLE_RATE, 1, queue_size_ms=0 if is_on else 1000)
    track = rtc.LocalAudioTrack.create_audio_track("tone", source)
    options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE, dtx=True, red=False)
    await client.room.local_participant.publish_track(track, options)

    async def send():
        start, size = time.time(), SAMPLE_RATE // (100 if is_on else 2)
        for position in itertools.count(0, size):
            at = numpy.arange(position, position + size) / (SAMPLE_RATE * (1 + drift))
            wave = 10_000 * numpy.sin(2 * numpy.pi * hertz * at)
            if is_on:
                wave *= is_on(start + at)
                await asyncio.sleep(start + at[-1] - time.time())
            await source.capture_frame(rtc.AudioFrame(wave.astype(numpy.int16).tobytes(), SAMPLE_RATE, 1, size))

    client.tasks.append(asyncio.create_task(send()))
    return track


@contextlib.asynccontextmanager
async def lossy_uplink(node, loss, delays, upstream=None, held_until=lambda now: now):
    """Yields a node's URL behind a proxy, and a list that says for each RTP packet whether it was dropped.

    Not every kernel has netem. The proxy instead puts its own UDP port into the node's candidates.
    `upstream` gets the proxy's socket for each address of the client.
    `held_until` maps the Unix time at which a packet is sent to the end of its stall."""
    loop, chance, dropped = asyncio.get_running_loop(), random.Random(1), []
    upstream = {} if upstream is None else upstream
    port, udp_port = free_port(), free_port(socket.SOCK_DGRAM)
    sockets = contextlib.ExitStack()

    def listen(port, receive):
        udp = sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind(("127.0.0.1", port))
        loop.add_reader(udp, lambda: receive(*udp.recvfrom(2048)))
        sockets.callback(loop.remove_reader, udp)
        return udp

    def forward(packet, client):
        if client not in upstream:
            upstream[client] = own = listen(0, lambda response, _: upstream.get(client) is own and front.sendto(response, client))
        if packet[0] >> 6 == 2 and not 200 <= packet[1] <= 207:
            dropped.append(chance.random() < loss)
            if dropped[-1]:
                return
        now = time.time()
        loop.call_later(held_until(now) - now + chance.uniform(*delays), deliver, upstream[client], packet)

    def deliver(udp, packet):
        with contextlib.suppress(OSError):
            udp.sendto(packet, ("127.0.0.1", node.udp_port))

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data.replace(b" %d typ" % node.udp_port, b" %d typ" % udp_port))

    async def signal(reader, writer):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node.port)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    with sockets, contextlib.closing(await asyncio.start_server(signal, "127.0.0.1", port)):
        front = listen(udp_port, forward)
        yield f"http://127.0.0.1:{port}", dropped


class Audio:
    """The Opus track of a file, decoded by FFmpeg. Its timestamps must agree with the number of its samples."""

    def __init__(self, path):
        with av.open(str(path)) as file:
            assert pathlib.Path(path).suffix[1:] in file.format.name and file.streams.audio[0].cctx.rate == SAMPLE_RATE
            self.channels = numpy.concatenate([frame.to_ndarray() for frame in file.decode(audio=0)], axis=1)
            self.seconds = self.channels.shape[1] / SAMPLE_RATE
            assert abs(file.duration / av.time_base - self.seconds) < 0.05, (file.duration, self.seconds)

    def has(self, hertz, channel=0):
        """Returns for each window whether it has this tone."""
        samples, size = self.channels[channel], round(WINDOW * SAMPLE_RATE)
        tone = numpy.exp(2j * numpy.pi * hertz * numpy.arange(size) / SAMPLE_RATE).astype(numpy.complex64)
        return numpy.abs(samples[: len(samples) // size * size].reshape(-1, size) @ tone) * 2 / size > 0.1

    def heard(self, hertz, channel=0):
        """Returns the total seconds of this tone."""
        return float(self.has(hertz, channel).sum() * WINDOW)

    def beeps(self, hertz, channel, pause=0.5):
        """Returns the start and the end of each beep in seconds. A longer `pause` separates two beeps."""
        times = numpy.flatnonzero(self.has(hertz, channel)) * WINDOW
        return [(one[0], one[-1] + WINDOW) for one in numpy.split(times, numpy.flatnonzero(numpy.diff(times) > pause) + 1) if len(one)]


def video_frames(path):
    """Returns the time, width and counter of each frame. FFmpeg must decode every packet."""
    frames, packets = [], 0
    with av.open(str(path)) as file:
        file.streams.video[0].codec_context.options = {"err_detect": "explode"}
        for packet in file.demux(video=0):
            packets += packet.size > 0
            for frame in packet.decode():
                assert not frame.is_corrupt
                planes = frame.to_ndarray(width=320, height=180, format="yuv420p").tobytes()
                frames.append((frame.time, frame.width, read_counter(rtc.VideoFrame(320, 180, rtc.VideoBufferType.I420, planes))))
    assert len(frames) == packets
    return frames


def play_in_chromium(*paths):
    """Returns for each file the `seconds` played, the video `frames`, and the seconds of audio `decoded`."""
    return json.loads(subprocess.check_output(["node", JS / "play_file.mjs", *paths], timeout=180))


def seek_in_browsers(*paths):
    """Returns for each browser and file the `duration`, the `position` after a seek to two thirds, and the bytes `loaded`."""
    return json.loads(subprocess.check_output(["node", JS / "seek_file.mjs", *paths], timeout=300))
