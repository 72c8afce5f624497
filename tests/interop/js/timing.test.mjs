// Playout delay, synchronised streams and absolute capture time with livekit-client, across two nodes.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { RoomServiceClient } from 'livekit-server-sdk';

import { newRoom, nodes, received, speak } from './call.mjs';
import { until } from './chromium.mjs';
import { decodes, eventually, publishPicture, seen } from './picture.mjs';

const PICTURE = { videoCodec: 'vp8', height: 180, fps: 15, simulcast: false };
const timeout = 90_000;

/** Starts a call with video. `settings` are those of `CreateRoom`, and `options` apply to the viewer. */
async function call(context, settings, options) {
  const { room, enter } = newRoom(context);
  if (settings) await new RoomServiceClient(nodes[2].url, 'devkey', 'secret').createRoom({ name: room, ...settings });
  const publisher = await enter(nodes[0], 'publisher', { extension: options?.extension });
  const viewer = await enter(nodes[1], 'viewer', options);
  await publishPicture(publisher, PICTURE);
  return { publisher, viewer };
}

/** Waits until frames spend between `least` and `most` milliseconds in the jitter buffer. */
function delays(viewer, least, most) {
  const measure = async () => {
    const [before, after] = [await seen(viewer), await decodes(viewer, 'vp8', 180, 10)];
    const frames = after.jitterBufferEmittedCount - before.jitterBufferEmittedCount;
    return (1000 * (after.jitterBufferDelay - before.jitterBufferDelay)) / frames;
  };
  return eventually(`a delay of ${least} to ${most} ms`, measure, (delay) => delay >= least && delay <= most, 15);
}

/** Returns the publisher's sid, and the sid and stream id of each of its tracks. */
const streams = (viewer) =>
  viewer.evaluate(() => {
    const { sid, trackPublications } = window.call.room.remoteParticipants.get('publisher');
    const tracks = [...trackPublications.values()].map((one) => ({ sid: one.trackSid, stream: one.track.mediaStream.id }));
    return { sid, tracks };
  });

for (const single of [true, false]) {
  const mode = single ? 'one connection' : 'two connections';

  test(`playout delay, ${mode}`, { timeout }, async (context) => {
    const { viewer } = await call(context, { minPlayoutDelay: 800, maxPlayoutDelay: 2000 }, { single });
    await delays(viewer, 700, 900);
  });

  test(`synchronised streams, ${mode}`, { timeout }, async (context) => {
    const { publisher, viewer } = await call(context, { minPlayoutDelay: 800, syncStreams: true }, { single });
    const check = async () => {
      await received(viewer, 'tone');
      await delays(viewer, 700, 1200);
      const { sid, tracks } = await streams(viewer);
      assert.deepEqual(tracks.map((track) => track.stream), [`${sid}|camera`, `${sid}|camera`]);
    };
    await speak(publisher);
    await check();
    await publisher.evaluate(async () => {
      const { localParticipant } = window.call.room;
      for (const { track } of localParticipant.getTrackPublications()) await localParticipant.unpublishTrack(track);
    });
    const isEmpty = () => window.call.room.remoteParticipants.get('publisher').trackPublications.size === 0;
    await until(viewer, isEmpty, null, 20, 'the tracks are unpublished');
    await speak(publisher);
    await publishPicture(publisher, PICTURE);
    await check();
  });

  test(`capture time, ${mode}`, { timeout }, async (context) => {
    const extension = 'http://www.webrtc.org/experiments/rtp-hdrext/abs-capture-time';
    const { publisher, viewer } = await call(context, null, { single, extension });
    await speak(publisher);
    await received(viewer, 'tone');
    await decodes(viewer, 'vp8', 180);
    const ages = () => {
      const publications = [...window.call.room.remoteParticipants.get('publisher').trackPublications.values()];
      const sources = publications.map(({ track }) => track.receiver.getSynchronizationSources()[0]);
      // Both pages have the same clock. The capture time counts from 1900, as in NTP.
      return sources.map((source) => source?.timestamp - (source?.captureTimestamp - 2_208_988_800_000));
    };
    const areRecent = (all) => all.length === 2 && all.every((age) => Math.abs(age) < 2000);
    await eventually('both tracks have a recent capture time', () => viewer.evaluate(ages), areRecent, 10);
  });
}

test('Firefox obeys a playout delay', { timeout }, async (context) => {
  const { viewer } = await call(context, { minPlayoutDelay: 800 }, { firefox: true });
  await delays(viewer, 700, 900);
});

test('Firefox gets neither synchronised streams nor their delay', { timeout }, async (context) => {
  const { viewer } = await call(context, { minPlayoutDelay: 800, syncStreams: true }, { firefox: true });
  await decodes(viewer, 'vp8', 180, 30);
  await delays(viewer, 0, 400);
  const { sid, tracks } = await streams(viewer);
  assert.equal(tracks[0].stream, `${sid}|${tracks[0].sid}`);
});

// This test needs a cluster with `room.playout_delay` and `room.sync_streams`.
test('configured defaults', { timeout }, async (context) => {
  const { viewer } = await call(context);
  await delays(viewer, 700, 900);
  const { sid, tracks } = await streams(viewer);
  assert.equal(tracks[0].stream, `${sid}|camera`);
});
