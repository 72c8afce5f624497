"""A Pipecat bot that sends its caller's audio back. Its arguments are a URL, a token and a room."""

import asyncio
import sys

from pipecat.frames.frames import InputAudioRawFrame, OutputAudioRawFrame
from pipecat.pipeline.pipeline import Pipeline
from pipecat.pipeline.worker import PipelineWorker
from pipecat.processors.frame_processor import FrameProcessor
from pipecat.transports.livekit.transport import LiveKitParams, LiveKitTransport
from pipecat.workers.runner import WorkerRunner


class Echo(FrameProcessor):
    async def process_frame(self, frame, direction):
        await super().process_frame(frame, direction)
        if isinstance(frame, InputAudioRawFrame):
            frame = OutputAudioRawFrame(frame.audio, frame.sample_rate, frame.num_channels)
        await self.push_frame(frame, direction)


async def main(url, token, room):
    transport = LiveKitTransport(url, token, room, LiveKitParams(audio_in_enabled=True, audio_out_enabled=True))
    runner = WorkerRunner()

    # Bots from Pipecat's project template end on this event. Their own full reconnect raises it too, so they need a resume.
    @transport.event_handler("on_client_disconnected")
    async def end(*_):
        await runner.cancel()

    await runner.add_workers(PipelineWorker(Pipeline([transport.input(), Echo(), transport.output()])))
    await runner.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
