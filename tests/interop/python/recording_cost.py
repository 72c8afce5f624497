"""Measures the CPU time and memory of recorded calls: one Flotilla node, then LiveKit's server with `sdk_recorder.py`.

Each call has two Go SDK participants that speak continuously and receive each other. They are not counted.
Each file is stereo Ogg Opus at 128 kbit/s, with one participant on each channel.
"""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import pathlib
import sys
import tempfile
import time

import av
import numpy
import psutil
from backend import server_api
from differential import servers
from driver import PYTHON
from livekit import api
from media import SAMPLE_RATE, token, until
from recordings import Audio
from test_go import compile_go
from whip import publishing

WARM_UP_SECONDS, CLIP_SECONDS = 5, 10


def write_clip(path):
    """Encodes a synthetic voice at 32 kbit/s: a varying pitch, a moving formant, noise, and four syllables a second."""
    angle = 2 * numpy.pi * numpy.arange(CLIP_SECONDS * SAMPLE_RATE) / SAMPLE_RATE
    pitch, formant = 150 + 40 * numpy.sin(0.7 * angle), 1300 + 800 * numpy.sin(1.9 * angle)
    phase = 2 * numpy.pi * pitch.cumsum() / SAMPLE_RATE
    wave = sum(numpy.sin(n * phase) / n * (1 + 4 * numpy.exp(-(((n * pitch - formant) / 250) ** 2))) for n in range(1, 30))
    wave = (wave + numpy.random.default_rng(1).normal(0, 0.1, len(wave))) * (2500 + 1500 * numpy.sin(4 * angle))
    frame = av.AudioFrame.from_ndarray(wave.astype(numpy.int16)[None], "s16", "mono")
    frame.pts, frame.sample_rate = 0, SAMPLE_RATE
    with av.open(os.devnull, "w", "null") as output:
        encoder = output.add_stream("libopus", SAMPLE_RATE, {"b": "32000", "application": "voip"}, layout="mono")
        path.write_text(json.dumps([base64.b64encode(packet).decode() for packet in encoder.encode(frame)]))
    return path


@contextlib.asynccontextmanager
async def record_on_node(server, rooms, _folder):
    """Yields the ids of the processes to measure, by name."""
    mix = {"audio_only": True, "audio_mixing": api.AudioMixing.DUAL_CHANNEL_ALTERNATE}
    async with server_api(server.urls[0]) as backend:
        started = []
        for room in rooms:
            request = api.RoomCompositeEgressRequest(room_name=room, file_outputs=[{"filepath": f"{room}.ogg"}], **mix)
            started.append(await backend.egress.start_room_composite_egress(request))
        yield {"Flotilla": server.pids[0]}
        for egress in started:
            await backend.egress.stop_egress(api.StopEgressRequest(egress_id=egress.egress_id))
    events = server.webhooks.values()
    await until(lambda: sum(one["event"] == "egress_ended" for one in events) == len(rooms), 30, "all recordings end")


@contextlib.asynccontextmanager
async def record_with_sdk(server, rooms, folder):
    tokens = [token(room, "recorder", hidden=True) for room in rooms]
    async with publishing([sys.executable, PYTHON / "sdk_recorder.py", server.urls[0], folder, *tokens]) as program:
        yield {"LiveKit's server": server.pids[0], "Python program": program.pid}


async def usage(pid, seconds):
    """Returns a process's CPU seconds and its mean RSS in MiB."""
    process, sizes, start = psutil.Process(pid), [], time.monotonic()
    before = sum(process.cpu_times()[:2])
    for second in range(1, seconds + 1):
        await asyncio.sleep(start + second - time.monotonic())
        sizes.append(process.memory_info().rss / 2**20)
    return numpy.array([sum(process.cpu_times()[:2]) - before, numpy.mean(sizes)])


def check_file(path, seconds):
    """Returns a file's kbit/s, and the audible fraction of its worse channel in the last `seconds`."""
    audio = Audio(path)
    assert len(audio.channels) == 2, f"{path} is not stereo"
    assert audio.seconds > WARM_UP_SECONDS + seconds - 2, f"{path} has only {audio.seconds} s"
    samples = audio.channels[:, -seconds * SAMPLE_RATE :]
    audible = (samples.reshape(2, -1, SAMPLE_RATE // 50).std(axis=2) > 0.005).mean(axis=1).min()
    assert audible > 0.9, f"only {audible:.0%} of a channel of {path} is audible"
    assert abs(numpy.corrcoef(samples)[0, 1]) < 0.5, f"the channels of {path} have the same speaker"
    return path.stat().st_size * 8 / 1000 / audio.seconds, audible


async def measure(start, record, options):
    """Returns the usage of each process by name."""
    rooms = [f"call-{number}" for number in range(options.calls)]
    speakers = compile_go(["build", "-buildvcs=false"], "./speakers", "interop-speakers")
    tokens = [token(room, identity) for room in rooms for identity in "ab"]
    with tempfile.TemporaryDirectory() as folder:
        clip = write_clip(pathlib.Path(folder, "clip.json"))
        async with (
            start({"recording": {"directory": folder, "max_per_node": options.calls}}) as server,
            publishing([speakers, server.urls[0], clip, *tokens]),
            record(server, rooms, folder) as pids,
        ):
            await asyncio.sleep(WARM_UP_SECONDS)
            used = await asyncio.gather(*(usage(pid, options.seconds) for pid in pids.values()))
        kbps, audible = zip(*(check_file(pathlib.Path(folder, f"{room}.ogg"), options.seconds) for room in rooms))
    print(f"{server.name}: {len(rooms)} files decode, at {numpy.mean(kbps):.0f} kbit/s. The worst channel is {min(audible):.1%} audible.")
    return dict(zip(pids, used))


async def compare(options):
    ours = await measure(lambda settings: servers.flotilla(settings, nodes=1), record_on_node, options)
    theirs = await measure(servers.livekit, record_with_sdk, options)
    total = sum(theirs.values())
    print(f"\n| {options.calls} calls for {options.seconds} s | CPU | mean RSS |\n|---|---|---|")
    for name, (cpu, rss) in (ours | theirs | {"LiveKit's server and the program": total}).items():
        print(f"| {name} | {cpu:.2f} s | {rss:.0f} MiB |")
    cpu, rss = ours["Flotilla"] / total
    print(f"\nRatio of Flotilla to both: {cpu:.2f} for CPU, {rss:.2f} for RSS.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("livekit", help="binary of LiveKit's server")
    parser.add_argument("--calls", type=int, default=20, help="simultaneous calls")
    parser.add_argument("--seconds", type=int, default=20, help="length of the measurement")
    parsed = parser.parse_args()
    os.environ["LIVEKIT_SERVER"] = parsed.livekit
    servers.OUTPUT.mkdir(parents=True, exist_ok=True)
    asyncio.run(compare(parsed))
