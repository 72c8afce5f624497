// A participant on livekit-client in Chromium that publishes or views simulcast at real bitrates.
//
// It speaks the JSON lines of ../python/agent.py. `join` also takes `single` and `allowPause`, and `publish` starts
// the camera and the microphone of tests/quality. Each decoded video frame is an event with its height.
// The event `full_rate` means that the encoder aims at 1.5 Mbit/s or more for the top layer.
// `speak` publishes only the microphone, `mute` mutes or unmutes it, and `stats` reports on the received audio.

import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';

import { CODECS, camera, microphone } from '../../quality/devices.mjs';
import { launch } from './chromium.mjs';

const SDK = new URL('node_modules/livekit-client/dist/livekit-client.umd.js', import.meta.url);

function report(name, more) {
  const at = Number(process.hrtime.bigint() / 1000n) / 1000;
  process.stdout.write(`${JSON.stringify({ kind: 'event', at, name, ...more })}\n`);
}

/** Runs in the page. */
async function join({ url, token, single, allowPause }) {
  const room = (window.room = new LivekitClient.Room({ singlePeerConnection: single }));
  room.on('connectionQualityChanged', (text, { identity }) => report('quality', { subject: identity, text }));
  room.on('trackStreamStateChanged', ({ kind }, text) => report('stream', { subject: kind, text }));
  for (const name of ['reconnecting', 'reconnected', 'disconnected']) room.on(name, () => report(name));
  room.on('trackSubscribed', async (track) => {
    if (track.kind === 'audio') return void track.attach();
    for await (const frame of new MediaStreamTrackProcessor({ track: track.mediaStreamTrack }).readable) {
      report('frame', { height: frame.displayHeight });
      frame.close();
    }
  });
  await room.connect(url, token, { subscriberAllowPause: allowPause, rtcConfig: { iceServers: [] } });
  report('joined');
}

/** Runs in the page. */
async function publish() {
  const stream = await navigator.mediaDevices.getUserMedia({
    video: { height: 720, resizeMode: 'none' },
    audio: { echoCancellation: false, noiseSuppression: false, autoGainControl: false, channelCount: 1 },
  });
  const { localParticipant } = window.room;
  await localParticipant.publishTrack(stream.getAudioTracks()[0], { source: 'microphone', forceStereo: false });
  const [video] = stream.getVideoTracks();
  const settings = video.getSettings();
  // The picture is a narrow strip. Report the full width, so that the SDK chooses its usual layers and bitrates.
  video.getSettings = () => ({ ...settings, width: 1280 });
  const options = { source: 'camera', degradationPreference: 'maintain-resolution' };
  const { track } = await localParticipant.publishTrack(video, options);
  report('published');
  const timer = setInterval(async () => {
    const streams = [...(await track.sender.getStats()).values()];
    if (!streams.some(({ targetBitrate }) => targetBitrate >= 1_500_000)) return;
    clearInterval(timer);
    report('full_rate');
  }, 250);
}

/** Runs in the page. */
async function speak({ red }) {
  const capture = { echoCancellation: false, noiseSuppression: false, autoGainControl: false, voiceIsolation: false, channelCount: 1 };
  await window.room.localParticipant.setMicrophoneEnabled(true, capture, { red, dtx: true, forceStereo: false });
  report('published');
}

/** Runs in the page. */
async function mute({ muted }) {
  await window.room.localParticipant.setMicrophoneEnabled(!muted);
  report(muted ? 'muted' : 'unmuted');
}

/** Runs in the page. `answer` is the node's last SDP answer. */
async function stats() {
  const [speaker] = window.room.remoteParticipants.values();
  const all = await speaker?.getTrackPublication('microphone')?.track?.getRTCStatsReport();
  const audio = [...(all?.values() ?? [])].find(({ type }) => type === 'inbound-rtp') ?? {};
  report('stats', { audio, answer: window.room.engine.pcManager.publisher.getRemoteDescription()?.sdp });
}

const folder = await mkdtemp(`${tmpdir()}/flotilla-camera-`);
await writeFile(`${folder}/camera.y4m`, camera(CODECS.vp8.width));
await writeFile(`${folder}/microphone.wav`, microphone());
const browser = await launch([
  `--use-file-for-fake-video-capture=${folder}/camera.y4m`,
  `--use-file-for-fake-audio-capture=${folder}/microphone.wav`,
  // Without this, Chromium sends fewer than three layers of a picture with so few pixels.
  '--force-fieldtrials=WebRTC-LegacySimulcastLayerLimit/Disabled/',
]);
try {
  // Serve the page on loopback, which is a secure context.
  const server = createServer((_request, response) => response.end('<!doctype html><title>camera</title>'));
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  const page = await browser.newPage();
  await page.exposeFunction('report', report);
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  await page.addScriptTag({ path: fileURLToPath(SDK) });
  report('ready');
  for await (const line of createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    if (command.do === 'quit') break;
    await page.evaluate({ join, publish, speak, mute, stats }[command.do], command);
  }
  await page.evaluate(() => window.room?.disconnect());
} catch (failure) {
  report('agent_failed', { text: String(failure) });
}
await browser.close();
await rm(folder, { recursive: true });
process.exit(0);
