// Active speakers, participant lists and DTLS certificates with livekit-client in Chromium.

import { test } from 'node:test';

import { join, nodes, speak } from './call.mjs';
import { until } from './chromium.mjs';

/** Waits until a page lists these numbers of remote participants and active speakers. */
function lists(page, participants, speakers) {
  const probe = ({ participants, speakers }) => {
    const { remoteParticipants, activeSpeakers, state } = window.call.room;
    return state === 'connected' && remoteParticipants.size === participants && activeSpeakers.length === speakers;
  };
  return until(page, probe, { participants, speakers }, 20, `${participants} participants and ${speakers} speakers`);
}

/** Discards the server's signal messages, as a half-open TCP connection does. */
function dropSignalMessages() {
  window.call.room.engine.client.handleSignalResponse = () => {};
}

async function resumeAt(url) {
  const { room, sdk } = window.call;
  delete room.engine.client.handleSignalResponse;
  room.engine.url = url;
  const resumed = new Promise((resolve) => room.engine.once(sdk.EngineEvent.Resumed, resolve));
  await room.simulateScenario('signal-reconnect');
  await resumed;
}

const leave = () => window.call.room.disconnect();
const unpublish = () => window.call.room.localParticipant.unpublishTrack(window.call.track).then(() => {});
const fallSilent = () => window.call.tone.stop();

for (const [name, action, resumeNode] of [
  ['leaves', leave],
  ['unpublishes', unpublish],
  ['leaves before a resume', leave, nodes[1]],
  ['leaves before a takeover', leave, nodes[2]],
  ['falls silent before a takeover', fallSilent, nodes[2]],
]) {
  test(`a speaker that ${name} is no longer listed`, { timeout: 90_000 }, async (context) => {
    const room = `speakers-${Date.now()}`;
    const speaker = await join(nodes[0], room, 'speaker', { single: true });
    const listener = await join(nodes[1], room, 'listener', { single: true });
    context.after(() => Promise.all([speaker.close(), listener.close()]));
    await speak(speaker);
    await lists(listener, 1, 1);
    if (resumeNode) await listener.evaluate(dropSignalMessages);
    await speaker.evaluate(action);
    if (action !== leave) await lists(speaker, 1, 0);
    if (resumeNode) await listener.evaluate(resumeAt, resumeNode.url);
    await lists(listener, action === leave ? 0 : 1, 0);
  });
}

test('a client with an RSA certificate publishes', { timeout: 90_000 }, async () => {
  const page = await join(nodes[0], `rsa-${Date.now()}`, 'speaker', { single: true, rsa: true });
  await speak(page);
  await lists(page, 0, 1);
});
