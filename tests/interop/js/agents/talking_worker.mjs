// A voice agent of `@livekit/agents` whose models are stand-ins. It behaves like ../../python/talking_worker.py.
//
// usage: talking_worker.mjs start
// The framework reads LIVEKIT_URL, LIVEKIT_OBSERVABILITY_URL, LIVEKIT_AGENT_NAME, and LIVEKIT_TOKEN or the API key and its secret.

import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { ServerOptions, cli, defineAgent, llm, log, stt, tts, voice } from '@livekit/agents';
import { AudioFrame } from '@livekit/rtc-node';

import { RATE, isLoud, tone } from './tones.mjs';

const SENTENCES = ['Where is my order 4711?', 'Thank you, goodbye.'];
const SILENCE_SECONDS = 0.2;
const USUAL_DELAY = 0.1;

/** Takes each sound for the caller's next sentence. */
class Ears extends stt.STT {
  label = 'stand-in';

  stream({ connOptions } = {}) {
    return new Listening(this, undefined, connOptions);
  }
}

class Listening extends stt.SpeechStream {
  label = 'stand-in';

  async run() {
    const { START_OF_SPEECH, FINAL_TRANSCRIPT, END_OF_SPEECH } = stt.SpeechEventType;
    const sentences = [...SENTENCES];
    let loudAt;
    let silence = 0;
    for await (const frame of this.input) {
      if (!frame.data) continue;
      silence += frame.samplesPerChannel / frame.sampleRate;
      if (isLoud(frame)) {
        if (!loudAt) this.queue.put({ type: START_OF_SPEECH });
        [loudAt, silence] = [Date.now(), 0];
      } else if (loudAt && silence >= SILENCE_SECONDS) {
        const words = { language: 'en', text: sentences.shift() ?? 'Hello?', startTime: 0, endTime: 0, confidence: 1 };
        this.queue.put({ type: FINAL_TRANSCRIPT, alternatives: [words], speechEndTime: loudAt });
        this.queue.put({ type: END_OF_SPEECH, speechEndTime: loudAt });
        loudAt = undefined;
      }
    }
  }
}

class Model extends llm.LLM {
  constructor(delay) {
    super();
    this.delay = delay;
  }

  label() {
    return 'stand-in';
  }

  chat(request) {
    return Object.assign(new Reply(this, request), { delay: this.delay });
  }
}

class Reply extends llm.LLMStream {
  async run() {
    const last = this.chatCtx.items.at(-1);
    let [reply, delay] = [{ content: 'Goodbye.' }, USUAL_DELAY];
    if (last.type === 'function_call_output') {
      reply = { content: `Your order arrives on ${JSON.parse(last.output)}.` };
    } else if (last.textContent === SENTENCES[0]) {
      const call = llm.FunctionCall.create({ name: 'find_order', args: '{"number":"4711"}', callId: 'call-1' });
      [reply, delay] = [{ toolCalls: [call] }, this.delay];
    }
    await sleep(1000 * delay);
    const id = randomUUID();
    this.queue.put({ id, delta: { role: 'assistant', ...reply } });
    this.queue.put({ id, usage: { promptTokens: 20, promptCachedTokens: 0, completionTokens: 5, totalTokens: 25 } });
  }
}

class Voice extends tts.TTS {
  label = 'stand-in';

  synthesize(text, connOptions, abortSignal) {
    return new Sentence(text, this, connOptions, abortSignal);
  }
}

class Sentence extends tts.ChunkedStream {
  label = 'stand-in';

  async run() {
    await sleep(1000 * USUAL_DELAY);
    const [id, samples] = [randomUUID(), tone(660, 0.6)];
    const frame = new AudioFrame(samples, RATE, 1, samples.length);
    this.queue.put({ requestId: id, segmentId: id, frame, final: true });
  }
}

export default defineAgent({
  async entry(context) {
    const { id, room, metadata } = context.job;
    const { model_delay = USUAL_DELAY, tool_delay = USUAL_DELAY } = JSON.parse(metadata || '{}');
    console.log(JSON.stringify({ event: 'began', pid: process.pid, job: id, room: room.name, session: room.sid }));

    const findOrder = llm.tool({
      name: 'find_order',
      description: 'Returns the day on which an order arrives.',
      parameters: { type: 'object', properties: { number: { type: 'string' } }, required: ['number'] },
      async execute({ number }) {
        log().warn(`order ${number} is late`);
        await sleep(1000 * tool_delay);
        return 'Monday';
      },
    });
    const session = new voice.AgentSession({
      stt: new Ears({ streaming: true, interimResults: false }),
      llm: new Model(model_delay),
      tts: new Voice(RATE, 1, { streaming: false }),
      vad: null,
      aecWarmupDuration: null,
      turnHandling: {
        turnDetection: 'stt',
        endpointing: { minDelay: 300 },
        interruption: { mode: 'vad' },
        preemptiveGeneration: { enabled: false },
      },
    });
    session.on(voice.AgentSessionEventTypes.Close, () => context.shutdown());
    const agent = new voice.Agent({ instructions: 'Help with orders.', tools: [findOrder] });
    await session.start({ agent, room: context.room });
    session.say('Hello, how can I help?');
  },
});

if (process.argv[1] === import.meta.filename) {
  // The bundled turn detector is not used, and takes 450 MB.
  process.env.LIVEKIT_AGENTS_PRELOAD_LOCAL_INFERENCE = '0';
  cli.runApp(
    new ServerOptions({
      agent: import.meta.filename,
      host: '127.0.0.1',
      port: Number(process.env.HEALTH_PORT),
      loadFunc: async () => 0.1,
      numIdleProcesses: 0,
      initializeProcessTimeout: 120_000,
    }),
  );
}
