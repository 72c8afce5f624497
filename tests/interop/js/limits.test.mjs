// livekit-client in Chromium, in a cluster that enables only H.264 and permits one video subscription.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { join, nodes, publishVideo, received } from './call.mjs';
import { until } from './chromium.mjs';

const H264 = { used: 'video/H264', announced: 'video/H264' };

for (const single of [true, false]) {
  test(`codec and subscription limits hold, ${single ? 'one connection' : 'two connections'}`, { timeout: 110_000 }, async () => {
    const room = `limits-${Date.now()}`;
    const publisher = await join(nodes[0], room, 'publisher', { single });
    const subscriber = await join(nodes[1], room, 'subscriber', { single });
    await publishVideo(publisher, 'one', 'camera', 'vp8');
    assert.deepEqual(await received(subscriber, 'one'), H264);
    await publishVideo(publisher, 'two', 'screen_share', 'vp9');
    await subscriber.evaluate(() => {
      const { call } = window;
      call.track = (name) => call.room.remoteParticipants.get('publisher').getTrackPublicationByName(name);
      call.messages = 0;
      call.room.on(call.sdk.RoomEvent.DataReceived, () => call.messages++);
    });
    await until(subscriber, () => !!window.call.track('two'), null, 30, 'the second track is announced');

    // An application may open many data channels of its own.
    await publisher.evaluate(() => {
      for (let index = 0; index < 20; index++) {
        const channel = window.call.room.engine.pcManager.createPublisherDataChannel(`own-${index}`, {});
        channel.onopen = () => channel.send('raw');
      }
    });
    await until(subscriber, () => window.call.messages === 20, null, 30, 'a message of each channel');

    // Node 2 would have served the first subscriber before this one.
    const later = await join(nodes[1], room, 'later', { single });
    await received(later, 'one');
    assert.equal(await subscriber.evaluate(() => !!window.call.track('two').track), false);
    await subscriber.evaluate(() => window.call.track('one').setSubscribed(false));
    assert.deepEqual(await received(subscriber, 'two'), H264);
    await Promise.all([publisher, subscriber, later].map((page) => page.close()));
  });
}
