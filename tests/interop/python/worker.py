"""A worker of `livekit-agents` without any model: its `AgentSession` answers any sound with a tone of 880 Hz.

usage: worker.py start
The framework reads LIVEKIT_URL, LIVEKIT_API_KEY and LIVEKIT_API_SECRET.

A job prints a line of JSON when it begins or ends, and finishes when it receives a data packet.
With the metadata `slow` it connects only after SIGUSR2. With `absent` it finishes without connecting.
With `greeting` it speaks first, and reports the longest gap in the first 6 s of the caller's speech.
"""

import asyncio
import contextlib
import json
import os
import signal

import numpy
from livekit import agents, rtc
from media import SAMPLE_RATE, speech, speech_gaps

RATE = 24_000
TONE = (12_000 * numpy.sin(numpy.arange(RATE // 2) * 2 * numpy.pi * 880 / RATE)).astype(numpy.int16)


async def answer(track):
    async for event in rtc.AudioStream(track, sample_rate=RATE, num_channels=1, frame_size_ms=500):
        if max(event.frame.data) > 1_000:
            yield rtc.AudioFrame(TONE.tobytes(), RATE, 1, len(TONE))


async def greet(context, session):
    """Speaks as early as the framework allows. Returns the audio that a model would get, until the caller leaves."""
    options = agents.room_io.RoomOptions(
        audio_input=agents.room_io.AudioInputOptions(sample_rate=SAMPLE_RATE),
        audio_output=agents.room_io.AudioOutputOptions(sample_rate=SAMPLE_RATE),
        text_output=False,
    )
    room, heard = agents.room_io.RoomIO(session, context.room, options=options), bytearray()
    left = asyncio.Event()
    context.room.on("participant_disconnected", lambda _: left.set())
    await room.start()
    await context.connect()
    await room.audio_output.capture_frame(speech(2))
    await left.wait()
    # The input has queued its frames.
    with contextlib.suppress(TimeoutError):
        while True:
            heard.extend((await asyncio.wait_for(anext(room.audio_input), 0.2)).data)
    return heard


async def entrypoint(context):
    job, released, tracks = context.job, asyncio.Event(), asyncio.Queue()

    async def emit(event, **more):
        line = {"event": event, "pid": os.getpid(), "job": job.id, "room": job.room.name, "metadata": job.metadata}
        os.write(1, json.dumps({**line, **more, "attributes": dict(job.attributes)}).encode() + b"\n")

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, released.set)
    context.add_shutdown_callback(lambda: emit("ended"))
    await emit("began")
    if job.metadata == "absent":
        return context.shutdown()
    if job.metadata == "slow":
        await released.wait()

    context.room.on("track_subscribed", lambda track, *_: tracks.put_nowait(track))
    context.room.on("data_received", lambda _: context.shutdown())
    session = agents.AgentSession(vad=None, turn_handling={"turn_detection": "manual"})
    if job.metadata == "greeting":
        gaps = await asyncio.to_thread(speech_gaps, await greet(context, session), 6)
        await emit("heard", gap=max(gaps))
        return context.shutdown()
    await session.start(agents.Agent(instructions=""), room=context.room, record=False)
    session.say("tone", audio=answer(await tracks.get()))


if __name__ == "__main__":
    # Report a fixed load. The default is the CPU load, which is high during tests.
    server = agents.AgentServer(
        host="127.0.0.1",
        port=0,
        http_proxy=None,
        load_fnc=lambda: 0.1,
        num_idle_processes=1,
        initialize_process_timeout=120,
    )
    server.rtc_session(entrypoint, agent_name=os.environ["LIVEKIT_AGENT_NAME"])
    agents.cli.run_app(server)
