"""A voice agent of `livekit-agents` whose models are stand-ins. It holds the call in talkers.py.

usage: talking_worker.py start
The framework reads LIVEKIT_URL, LIVEKIT_OBSERVABILITY_URL, and LIVEKIT_TOKEN or the API key and its secret.

A job's metadata is JSON with `model_delay` and `tool_delay`, the seconds that the question about the order takes.
A job prints a line of JSON when it begins, and ends when its caller leaves.
"""

import asyncio
import json
import logging
import os
import time

import numpy
from livekit import agents
from livekit.agents import llm, stt, tts

RATE = 24_000
VOICE = (12_000 * numpy.sin(numpy.arange(RATE * 6 // 10) * 2 * numpy.pi * 660 / RATE)).astype(numpy.int16)
SENTENCES = "Where is my order 4711?", "Thank you, goodbye."
LOUD, SILENCE_SECONDS, USUAL_DELAY = 1_000, 0.2, 0.1
OPTIONS = agents.DEFAULT_API_CONNECT_OPTIONS


class Ears(stt.STT):
    """Takes each sound for the caller's next sentence."""

    def __init__(self):
        super().__init__(capabilities=stt.STTCapabilities(streaming=True, interim_results=False))

    async def _recognize_impl(self, *_, **__):
        raise NotImplementedError

    def stream(self, *, conn_options=OPTIONS, **_):
        return Listening(stt=self, conn_options=conn_options)


class Listening(stt.RecognizeStream):
    async def _run(self):
        kinds, send = stt.SpeechEventType, self._event_ch.send_nowait
        sentences, loud_at, silence = iter(SENTENCES), None, 0
        async for frame in self._input_ch:
            if isinstance(frame, self._FlushSentinel):
                continue
            if max(frame.data) > LOUD:
                if not loud_at:
                    send(stt.SpeechEvent(kinds.START_OF_SPEECH))
                loud_at, silence = time.time(), 0
            elif loud_at and (silence := silence + frame.duration) >= SILENCE_SECONDS:
                words = stt.SpeechData(language="en", text=next(sentences, "Hello?"), confidence=1)
                send(stt.SpeechEvent(kinds.FINAL_TRANSCRIPT, alternatives=[words], speech_end_time=loud_at))
                send(stt.SpeechEvent(kinds.END_OF_SPEECH, speech_end_time=loud_at))
                loud_at = None


class Model(llm.LLM):
    def __init__(self, delay):
        super().__init__()
        self.delay = delay

    def chat(self, *, chat_ctx, tools=None, conn_options=OPTIONS, **_):
        return Reply(self, chat_ctx=chat_ctx, tools=tools or [], conn_options=conn_options)


class Reply(llm.LLMStream):
    async def _run(self):
        last, delay = self.chat_ctx.items[-1], USUAL_DELAY
        if last.type == "function_call_output":
            reply = {"content": f"Your order arrives on {last.output}."}
        elif last.text_content == SENTENCES[0]:
            reply = {"tool_calls": [llm.FunctionToolCall(name="find_order", arguments='{"number":"4711"}', call_id="call-1")]}
            delay = self._llm.delay
        else:
            reply = {"content": "Goodbye."}
        await asyncio.sleep(delay)
        request = agents.utils.shortuuid()
        self._event_ch.send_nowait(llm.ChatChunk(id=request, delta=llm.ChoiceDelta(role="assistant", **reply)))
        self._event_ch.send_nowait(llm.ChatChunk(id=request, usage=llm.CompletionUsage(prompt_tokens=20, completion_tokens=5, total_tokens=25)))


class Voice(tts.TTS):
    def __init__(self):
        super().__init__(capabilities=tts.TTSCapabilities(streaming=False), sample_rate=RATE, num_channels=1)

    def synthesize(self, text, *, conn_options=OPTIONS):
        return Sentence(tts=self, input_text=text, conn_options=conn_options)


class Sentence(tts.ChunkedStream):
    async def _run(self, output_emitter):
        await asyncio.sleep(USUAL_DELAY)
        output_emitter.initialize(request_id=agents.utils.shortuuid(), sample_rate=RATE, num_channels=1, mime_type="audio/pcm")
        output_emitter.push(VOICE.tobytes())
        output_emitter.flush()


async def entrypoint(context):
    job = context.job
    delays = json.loads(job.metadata or "{}")
    os.write(1, json.dumps({"event": "began", "pid": os.getpid(), "job": job.id, "room": job.room.name}).encode() + b"\n")

    @agents.function_tool
    async def find_order(number: str):
        """Returns the day on which an order arrives."""
        logging.getLogger("shop").warning("order %s is late", number)
        await asyncio.sleep(delays.get("tool_delay", USUAL_DELAY))
        return "Monday"

    turns = {
        "turn_detection": "stt",
        "endpointing": {"min_delay": 0.3},
        "interruption": {"mode": "vad"},
        "preemptive_generation": {"enabled": False},
    }
    model = Model(delays.get("model_delay", USUAL_DELAY))
    session = agents.AgentSession(stt=Ears(), llm=model, tts=Voice(), vad=None, turn_handling=turns, aec_warmup_duration=None)
    session.on("close", lambda _: context.shutdown())
    await session.start(agents.Agent(instructions="Help with orders.", tools=[find_order]), room=context.room)
    session.say("Hello, how can I help?")


if __name__ == "__main__":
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
