"""Encodes numbered frames and a tone with FFmpeg's libraries, and publishes them with its WHIP muxer.

It publishes until its standard input closes. Without a URL, it prints one group of pictures as JSON instead.
It runs in the agents' environment, with the PyAV of that environment.
"""

import argparse
import base64
import itertools
import json
import os
import select
import sys
import time

import av
import numpy
from media import COUNTER_BITS, SAMPLE_RATE, draw_counter

FPS, HERTZ = 25, 440
SAMPLES = SAMPLE_RATE // 50


def add_streams(output, options):
    x264 = {"preset": "superfast", "tune": "zerolatency", "g": str(options.gop), "bf": "0", "sc_threshold": "0"}
    x264 |= {"b": f"{options.kbps}k", "maxrate": f"{options.kbps}k", "bufsize": f"{options.kbps}k", "threads": "1"}
    video = output.add_stream("libx264", FPS, x264, width=options.width, height=options.width * 9 // 16, pix_fmt="yuv420p")
    return video, output.add_stream("libopus", SAMPLE_RATE, layout="stereo", bit_rate=64_000)


def encode(video, audio, count):
    """Returns the packets of one picture and its audio. Noise above the counter uses up the bitrate."""
    planes = numpy.array(draw_counter(count % (1 << COUNTER_BITS), video.width, video.height).data, numpy.uint8)
    planes = planes.reshape(-1, video.width)
    planes[:32] = numpy.random.randint(0, 256, (32, video.width))
    picture = av.VideoFrame.from_ndarray(planes, "yuv420p")
    picture.pts = count
    packets = video.encode(picture)
    for start in range(count * SAMPLE_RATE // FPS, (count + 1) * SAMPLE_RATE // FPS, SAMPLES):
        wave = numpy.sin(numpy.arange(start, start + SAMPLES) * (2 * numpy.pi * HERTZ / SAMPLE_RATE)) * 12_000
        sound = av.AudioFrame.from_ndarray(wave.astype(numpy.int16).repeat(2)[None], "s16", "stereo")
        sound.pts, sound.sample_rate = start, SAMPLE_RATE
        packets += audio.encode(sound)
    return packets


def publish(options):
    muxer = {"authorization": options.bearer, "whip_flags": options.flags}
    with av.open(options.url, "w", "whip", {name: value for name, value in muxer.items() if value}) as output:
        streams = add_streams(output, options)
        output.start_encoding()
        start = time.monotonic()
        print(start, flush=True)
        for count in itertools.count():
            if select.select([sys.stdin], [], [], max(0, start + count / FPS - time.monotonic()))[0]:
                return
            output.mux(encode(*streams, count))


def print_clip(options):
    with av.open(os.devnull, "w", "null") as output:
        streams, clip = add_streams(output, options), {"video": [], "audio": []}
        for count in range(options.gop):
            for packet in encode(*streams, count):
                clip[packet.stream.type].append(base64.b64encode(packet).decode())
    json.dump(clip, sys.stdout)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", nargs="?")
    parser.add_argument("bearer", nargs="?", help="join token or stream key")
    parser.add_argument("--gop", type=int, default=FPS, help="frames from one key frame to the next")
    parser.add_argument("--kbps", type=int, default=300, help="video bitrate")
    parser.add_argument("--width", type=int, default=320, help="picture width")
    parser.add_argument("--flags", help="the muxer's `whip_flags`")
    parsed = parser.parse_args()
    (publish if parsed.url else print_clip)(parsed)
