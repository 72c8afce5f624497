// The demo's caller. She waits for the greeting of talking_worker.mjs, asks about her order, and says goodbye.
//
// usage: caller.mjs, with LIVEKIT_URL and a join token in CALLER_TOKEN

import { once } from 'node:events';
import {
  AudioFrame,
  AudioSource,
  AudioStream,
  LocalAudioTrack,
  Room,
  RoomEvent,
  TrackPublishOptions,
  TrackSource,
} from '@livekit/rtc-node';

import { RATE, isLoud, tone } from './tones.mjs';

const FRAME_MS = 20;
const PAUSE_MS = 600;

const room = new Room();
const subscribed = once(room, RoomEvent.TrackSubscribed);
await room.connect(process.env.LIVEKIT_URL, process.env.CALLER_TOKEN);
const microphone = new AudioSource(RATE, 1);
const options = new TrackPublishOptions({ source: TrackSource.SOURCE_MICROPHONE });
await room.localParticipant.publishTrack(LocalAudioTrack.createAudioTrack('voice', microphone), options);

const [track] = await subscribed;
const sentenceSeconds = [1.2, 0.8];
let [hasHeard, silence] = [false, 0];
for await (const frame of new AudioStream(track, { sampleRate: RATE, numChannels: 1, frameSizeMs: FRAME_MS })) {
  silence += FRAME_MS;
  if (isLoud(frame)) [hasHeard, silence] = [true, 0];
  if (!hasHeard || silence < PAUSE_MS) continue;
  if (!sentenceSeconds.length) break;
  hasHeard = false;
  const samples = tone(400, sentenceSeconds.shift());
  await microphone.captureFrame(new AudioFrame(samples, RATE, 1, samples.length));
}
await room.disconnect();
process.exit();
