"""A worker of `livekit-agents` without any model: its agent answers each tone with the octave above.

usage: worker.py URL NAME
Prints a line of JSON when it registers, and when a job begins or ends.
"""

import asyncio
import json
import os
import sys
import time

import numpy
from livekit import agents, rtc

RATE = 48_000


def emit(name, **more):
    os.write(1, json.dumps({"name": name, "at": time.monotonic(), "pid": os.getpid(), **more}).encode() + b"\n")


async def answer(track, voice):
    async for event in rtc.AudioStream(track, sample_rate=RATE, num_channels=1, frame_size_ms=100):
        heard = numpy.frombuffer(event.frame.data, dtype=numpy.int16)
        turns = 2 * numpy.abs(numpy.fft.rfft(heard)).argmax()
        tone = 12_000 * numpy.sin(numpy.linspace(0, 2 * numpy.pi * turns, len(heard), endpoint=False))
        await voice.capture_frame(rtc.AudioFrame(tone.astype(numpy.int16).tobytes(), RATE, 1, len(tone)))


async def entrypoint(context):
    job = context.job
    emit("began", job=job.id, room=job.room.name, metadata=job.metadata, attributes=dict(job.attributes))
    voice, answers = rtc.AudioSource(RATE, 1), []

    async def end():
        emit("ended", job=job.id, room=job.room.name)
        for task in answers:
            task.cancel()

    context.add_shutdown_callback(end)
    context.room.on("track_subscribed", lambda track, *_: answers.append(asyncio.create_task(answer(track, voice))))
    await context.connect()
    await context.room.local_participant.publish_track(rtc.LocalAudioTrack.create_audio_track("voice", voice))


async def main(url, name):
    # Report a fixed load. The default is the CPU load, which is high during tests.
    server = agents.AgentServer(
        ws_url=url,
        api_key="devkey",
        api_secret="secret",
        host="127.0.0.1",
        port=0,
        http_proxy=None,
        load_fnc=lambda: 0.1,
        num_idle_processes=1,
        initialize_process_timeout=60,
    )
    server.rtc_session(entrypoint, agent_name=name)
    server.on("worker_registered", lambda _, server_info: emit("registered", node=server_info.node_id))
    await server.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
