"""Voice agents of both frameworks with stand-ins for their models, and a caller who holds one call with them."""

import contextlib
import dataclasses
import json
import tempfile

import numpy
import psutil
from backend import signed
from livekit import rtc
from media import KEY, SAMPLE_RATE, SECRET, Client, together, until
from test_agents import HERE, PYTHON, Worker

CALLER_HERTZ, AGENT_HERTZ = 400, 660
SCRIPT = "Where is my order 4711?", "Thank you, goodbye."
# The kind of each item, and its words or its tool.
TRANSCRIPT = [
    ("agent", "Hello, how can I help?"),
    ("user", SCRIPT[0]),
    ("tool_call", "find_order"),
    ("tool_result", "find_order"),
    ("agent", "Your order arrives on Monday."),
    ("user", SCRIPT[1]),
    ("agent", "Goodbye."),
]
SENTENCE = (12_000 * numpy.sin(numpy.arange(SAMPLE_RATE * 6 // 10) * 2 * numpy.pi * CALLER_HERTZ / SAMPLE_RATE)).astype(numpy.int16)
TIMEOUT = 90
PROGRAMS = {"python": [PYTHON, HERE / "talking_worker.py"], "node": ["node", HERE.parent / "js/agents/talking_worker.mjs"]}


class Talker(Worker):
    """A worker whose jobs hold the call of `TRANSCRIPT`, and upload it."""

    programs = PROGRAMS

    @contextlib.asynccontextmanager
    async def running(self, url, name, key=KEY, secret=SECRET, token=None, uploads_url=None):
        """With a `token`, the worker has no API key."""
        self.name = name
        access = {"LIVEKIT_TOKEN": token} if token else {"LIVEKIT_API_KEY": key, "LIVEKIT_API_SECRET": secret}
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
            variables = {"LIVEKIT_OBSERVABILITY_URL": uploads_url or url, "LIVEKIT_AGENTS_PRELOAD_LOCAL_INFERENCE": "0", "TMPDIR": scratch}
            async with super().running(url, name, access | variables):
                yield self


@dataclasses.dataclass
class Call:
    session: str
    job: str


async def converse(worker, url, room, model_delay=0.1, tool_delay=0.1, project=None, during=None, at_end=None):
    """Holds the call as `anna`, and returns once the job's process has ended. The delays apply to her question about the order.

    The coroutine function `during` gets her client after the greeting, and `at_end` before she leaves."""
    dispatch = {"agentName": worker.name, "metadata": json.dumps({"model_delay": model_delay, "tool_delay": tool_delay})}
    jwt = (project.signed if project else signed)(sub="anna", video={"roomJoin": True, "room": room}, roomConfig={"agents": [dispatch]})
    async with together(Client(url, room, "anna", jwt=jwt)) as (anna,):
        microphone = rtc.AudioSource(SAMPLE_RATE, 1)
        options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE)
        await anna.room.local_participant.publish_track(rtc.LocalAudioTrack.create_audio_track("voice", microphone), options)
        (job,) = await until(lambda: worker.events("began", room), TIMEOUT, "the job begins")

        async def listen(what):
            def has_spoken():
                heard = anna.pitches.get(f"agent-{job['job']}", [])
                return any(abs(pitch - AGENT_HERTZ) < 20 for pitch in heard) and not any(heard[-2:])

            await until(has_spoken, TIMEOUT, f"the agent answers {what}")
            anna.pitches.clear()

        await listen("the call")
        call = Call(await anna.room.sid, job["job"])
        if during:
            await during(anna)
        for sentence in SCRIPT:
            await microphone.capture_frame(rtc.AudioFrame(SENTENCE.tobytes(), SAMPLE_RATE, 1, len(SENTENCE)))
            await listen(repr(sentence))
        if at_end:
            await at_end(anna)
    await until(lambda: not psutil.pid_exists(job["pid"]), TIMEOUT, "the job's process ends")
    return call
