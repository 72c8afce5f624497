// livekit-client in Chromium, in an application that unpublishes its microphone at each mute.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { newRoom, nodes, received, speak } from './call.mjs';

/** Runs in a page. Publishes and unpublishes `count` times, and returns how many of these transceivers remain. */
async function cycle(count) {
  const { room } = window.call;
  const [track] = (await navigator.mediaDevices.getUserMedia({ audio: true })).getAudioTracks();
  const senders = new Set();
  while (senders.size < count) {
    const publication = await room.localParticipant.publishTrack(track.clone(), { source: 'microphone' });
    senders.add(publication.track.sender);
    await room.localParticipant.unpublishTrack(publication.track);
    if (window.call.hasReconnected) throw new Error(`a reconnect in cycle ${senders.size}`);
  }
  const own = room.engine.pcManager.publisher.getTransceivers().filter(({ sender }) => senders.has(sender));
  return own.filter(({ direction }) => direction !== 'stopped').length;
}

function watchReconnects() {
  for (const event of ['resuming', 'restarting']) window.call.room.engine.on(event, () => (window.call.hasReconnected = true));
}

for (const single of [true, false]) {
  for (const [name, count, stops] of [
    ['unpublishing stops the transceiver', 3, true],
    ['300 stopped sections', 300, true],
    ['300 inactive sections', 300, false],
  ]) {
    test(`${name}, ${single ? 'one connection' : 'two connections'}`, { timeout: 45_000 + 3000 * count }, async (context) => {
      const { enter } = newRoom(context);
      const speaker = await enter(nodes[0], 'speaker', { single });
      const listener = await enter(nodes[1], 'listener', { single });
      for (const page of [speaker, listener]) await page.evaluate(watchReconnects);
      // Older SDKs stop no transceiver, whatever the server's protocol.
      if (!stops) await speaker.evaluate(() => void (RTCRtpTransceiver.prototype.stop = () => {}));
      const remaining = await speaker.evaluate(cycle, count);
      // The SDK keeps the last transceiver of each kind.
      assert.ok(stops ? remaining <= 1 : remaining === count, `${remaining} transceivers remain`);
      await speak(speaker);
      await received(listener, 'tone');
      for (const page of [speaker, listener]) assert.ok(await page.evaluate(() => !window.call.hasReconnected));
    });
  }
}
