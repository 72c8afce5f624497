// A worker of `@livekit/agents` that behaves like ../../python/worker.py.
//
// usage: worker.mjs start | worker.mjs connect --room ROOM
// The framework reads LIVEKIT_URL, LIVEKIT_API_KEY, LIVEKIT_API_SECRET and LIVEKIT_AGENT_NAME.

import { once } from 'node:events';
import { InferenceRunner, ServerOptions, cli, defineAgent, voice } from '@livekit/agents';
import { AudioFrame, AudioStream, RoomEvent } from '@livekit/rtc-node';

const RATE = 24_000;
const TONE = Int16Array.from({ length: RATE / 2 }, (_, at) => 12_000 * Math.sin((2 * Math.PI * 880 * at) / RATE));

async function* answer(track) {
  for await (const { data } of new AudioStream(track, { sampleRate: RATE, numChannels: 1, frameSizeMs: 500 })) {
    if (data.some((sample) => sample > 1_000)) yield new AudioFrame(TONE, RATE, 1, TONE.length);
  }
}

export default defineAgent({
  async entry(context) {
    const { id, room, metadata, attributes } = context.job;
    const emit = (event) =>
      console.log(JSON.stringify({ event, pid: process.pid, job: id, room: room.name, metadata, attributes }));
    const released = metadata === 'slow' && once(process, 'SIGUSR2');
    const subscribed = once(context.room, RoomEvent.TrackSubscribed);
    context.addShutdownCallback(async () => emit('ended'));
    emit('began');
    if (metadata === 'absent') return context.shutdown();
    await released;

    context.room.on(RoomEvent.DataReceived, () => context.shutdown());
    const session = new voice.AgentSession({ vad: null, turnHandling: { turnDetection: 'manual' } });
    const agent = new voice.Agent({ instructions: '' });
    await session.start({ agent, room: context.room, record: false, inputOptions: { audioEnabled: false } });
    const [track] = await subscribed;
    session.say('tone', { audio: ReadableStream.from(answer(track)) });
  },
});

if (process.argv[1] === import.meta.filename) {
  // Start no inference process for the bundled turn detector.
  InferenceRunner.registerRunner = () => {};
  cli.runApp(
    new ServerOptions({
      agent: import.meta.filename,
      host: '127.0.0.1',
      port: Number(process.env.HEALTH_PORT),
      loadFunc: async () => 0.1,
      numIdleProcesses: 1,
      shutdownProcessTimeout: 10_000,
      initializeProcessTimeout: 120_000,
    }),
  );
}
