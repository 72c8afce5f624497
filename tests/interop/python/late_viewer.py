"""Measures a late viewer's time from `connect` to its first decoded picture, with Flotilla and with LiveKit's server.

FFmpeg publishes to one node of each server over WHIP, and ignores PLI. The viewers use the Python SDK.
They join one at a time, at evenly spread times after a key frame.
Their tokens are new, so Flotilla has `ingress.whip_instant_picture`.
"""

import argparse
import asyncio
import os
import statistics
import time

from differential import servers
from media import Client, together, token, until
from whip import INSTANT_PICTURE, ffmpeg

ROOM, FPS = "late", 25


async def measure(server, options):
    """Returns each viewer's seconds to the first picture, and to a picture that is less than a second old."""
    url, period, times = server.urls[0], options.gop / FPS, []
    arguments = token(ROOM, "ffmpeg"), f"--gop={options.gop}", f"--kbps={options.kbps}"
    async with ffmpeg(f"{url}/whip/v1", *arguments) as encoder:
        start = float(encoder.first_line)
        for number in range(options.viewers):
            phase = (number + 0.5) * period / options.viewers
            await asyncio.sleep((start + phase - time.monotonic()) % period)
            begun = time.monotonic()
            async with together(Client(url, ROOM, f"viewer-{number}")) as (viewer,):
                counters = await until(lambda: viewer.counters.get("ffmpeg"), 3 * period, "the first picture")
                first = time.monotonic() - begun
                await until(lambda: start + counters[-1] / FPS > time.monotonic() - 1, 3 * period, "a recent picture")
                times.append((first, time.monotonic() - begun))
    return times


async def compare(options):
    async with servers.flotilla(INSTANT_PICTURE, nodes=1) as flotilla, servers.livekit({}) as livekit:
        ours, theirs = await asyncio.gather(measure(flotilla, options), measure(livekit, options))
    print("| joins after a key frame | Flotilla: first picture | recent picture | LiveKit: first picture | recent picture |")
    print("|---|---|---|---|---|")
    step = options.gop / FPS / options.viewers
    rows = {f"{(at + 0.5) * step:.1f} s": a + b for at, (a, b) in enumerate(zip(ours, theirs))}
    means = rows["mean"] = [statistics.mean(column) for column in zip(*rows.values())]
    for name, row in rows.items():
        print(f"| {name} | {' | '.join(f'{seconds:.2f} s' for seconds in row)} |")
    first, recent = means[0] / means[2], means[1] / means[3]
    print(f"\nRatio of the means: {first:.2f} for the first picture, {recent:.2f} for a recent one.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("livekit", help="binary of LiveKit's server")
    parser.add_argument("--viewers", type=int, default=10, help="joins for each server")
    parser.add_argument("--gop", type=int, default=250, help="frames from one key frame to the next")
    parser.add_argument("--kbps", type=int, default=1500, help="video bitrate")
    parsed = parser.parse_args()
    os.environ["LIVEKIT_SERVER"] = parsed.livekit
    servers.OUTPUT.mkdir(parents=True, exist_ok=True)
    asyncio.run(compare(parsed))
