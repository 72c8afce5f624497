// Adaptive stream and end-to-end encryption with livekit-client in Chromium.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';

import { join, nodes, publishVideo, received, speak } from './call.mjs';
import { until } from './chromium.mjs';

/** Waits until the page has a remote track, and stores it as `call.remote`. */
function subscribed(page) {
  const probe = () => {
    const [participant] = window.call.room.remoteParticipants.values();
    const [publication] = participant?.trackPublications.values() ?? [];
    return Boolean((window.call.remote = publication?.track));
  };
  return until(page, probe, null, 30, 'a track is subscribed');
}

/** Returns one counter of the remote track's RTP statistics. */
const count = (page, name) =>
  page.evaluate(async (name) => {
    const report = await window.call.remote.receiver.getStats();
    return [...report.values()].find((entry) => entry.type === 'inbound-rtp')?.[name] ?? 0;
  }, name);

/** Waits for a second in which the remote track's counter does not change. */
async function stops(page, name) {
  let previous;
  for (let second = 0; second < 15; second += 1) {
    const current = await count(page, name);
    if (current === previous) return;
    previous = current;
    await setTimeout(1000);
  }
  assert.fail(`${name} still grows after 15 s`);
}

for (const single of [true, false]) {
  const mode = single ? 'one connection' : 'two connections';

  test(`adaptive stream pauses video until it is attached, ${mode}`, { timeout: 90_000 }, async (context) => {
    const room = `adaptive-${Date.now()}`;
    const publisher = await join(nodes[0], room, 'publisher', { single });
    await publishVideo(publisher, 'camera', 'camera', 'vp8');
    const viewer = await join(nodes[1], room, 'viewer', { single, adaptive: true });
    context.after(() => Promise.all([publisher.close(), viewer.close()]));
    await subscribed(viewer);
    await until(viewer, () => window.call.remote.lastVisible === false, null, 15, 'the SDK disables the track');
    await stops(viewer, 'framesReceived');
    const paused = await count(viewer, 'framesDecoded');
    await viewer.evaluate(() => void document.body.append(window.call.remote.attach()));
    while ((await count(viewer, 'framesDecoded')) < paused + 5) await setTimeout(100, null, { signal: context.signal });
  });
}

test('a muted, encrypted microphone causes no encryption error', { timeout: 90_000 }, async (context) => {
  const room = `encrypted-${Date.now()}`;
  const options = { single: true, keyOwners: ['speaker', 'newcomer'] };
  const setMuted = (muted) => {
    const publication = window.call.room.localParticipant.getTrackPublication('microphone');
    return (muted ? publication.mute() : publication.unmute()).then(() => {});
  };
  const speaker = await join(nodes[0], room, 'speaker', options);
  await speak(speaker);
  await speaker.evaluate(setMuted, true);
  const newcomer = await join(nodes[1], room, 'newcomer', options);
  context.after(() => Promise.all([speaker.close(), newcomer.close()]));
  await subscribed(newcomer);
  // The server sends packets of its own during the first second of a muted subscription.
  await setTimeout(1500);
  await speaker.evaluate(setMuted, false);
  await received(newcomer, 'tone');
  assert.deepEqual(await newcomer.evaluate(() => window.call.encryptionErrors), []);
});
