"""Records calls of two participants with the Python SDK, as stereo Ogg Opus. `recording_cost.py` measures it.

It prints a line once it has joined all rooms, and completes the files when its input closes.
It pairs frames in their order of arrival, and handles no late joins or failures.
"""

import argparse
import asyncio
import sys

import av
import numpy
from livekit import rtc

SAMPLE_RATE = 48_000
# Long frames save calls into Python. The Opus packets still have 20 ms.
FRAME_MS = 100
# The bitrate and the complexity of Flotilla's mixer. FFmpeg's default complexity is 10, which costs more.
OPUS = {"b": "128000", "compression_level": "3"}


async def join(url, token):
    room, tracks = rtc.Room(), asyncio.Queue()
    room.on("track_subscribed", lambda track, *_: tracks.put_nowait(track))
    await room.connect(url, token)
    return room, [await tracks.get(), await tracks.get()]


async def record(room, tracks, folder, stop):
    streams = [rtc.AudioStream(track, sample_rate=SAMPLE_RATE, frame_size_ms=FRAME_MS) for track in tracks]
    with av.open(f"{folder}/{room.name}.ogg", "w", options={"flush_packets": "1"}) as file:
        encoder, position = file.add_stream("libopus", SAMPLE_RATE, OPUS, layout="stereo"), 0
        while not stop.is_set():
            channels = [numpy.frombuffer((await anext(stream)).frame.data, numpy.int16) for stream in streams]
            frame = av.AudioFrame.from_ndarray(numpy.column_stack(channels).reshape(1, -1), "s16", "stereo")
            frame.pts, frame.sample_rate = position, SAMPLE_RATE
            position += frame.samples
            file.mux(encoder.encode(frame))
        file.mux(encoder.encode(None))
    for stream in streams:
        await stream.aclose()
    await room.disconnect()


async def main(options):
    stop = asyncio.Event()
    calls = await asyncio.gather(*(join(options.url, token) for token in options.tokens))
    recordings = asyncio.gather(*(record(room, tracks, options.folder, stop) for room, tracks in calls))
    print("joined", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    stop.set()
    await recordings


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("folder")
    parser.add_argument("tokens", nargs="+", help="one join token for each room")
    asyncio.run(main(parser.parse_args()))
