// VP9 and AV1 from livekit-client in Chromium, as SVC and as simulcast. Subscribers are on another node.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { connect, createServer } from 'node:net';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';

import { newRoom, nodes } from './call.mjs';
import { HIGH, LOW, MEDIUM, decodes, eventually, publishPicture, request, seen, sent, switches } from './picture.mjs';

const CODECS = ['vp9', 'av1'];
const HEIGHTS = [144, 288, 576];
const EVERY_SWITCH = [LOW, HIGH, MEDIUM, LOW, MEDIUM, HIGH];
const timeout = 120_000;

/** Starts a publisher on the first node and a viewer on the second. `options` apply to the viewer. */
async function call(context, picture, options) {
  const { enter } = newRoom(context);
  const publisher = await enter(nodes[0], 'publisher', { keyOwners: options?.keyOwners });
  await publishPicture(publisher, picture);
  return { enter, publisher, viewer: await enter(nodes[1], 'viewer', options) };
}

const modes = async (publisher) => (await sent(publisher)).map((stream) => stream.scalabilityMode);

for (const videoCodec of CODECS) {
  for (const [name, options] of [
    ['one connection', { single: true }],
    ['two connections', { single: false }],
    ['Firefox', { firefox: true }],
  ]) {
    test(`switches of ${videoCodec} L3T3_KEY, ${name}`, { timeout }, async (context) => {
      const { publisher, viewer } = await call(context, { videoCodec }, options);
      await switches(viewer, videoCodec, HEIGHTS, EVERY_SWITCH);
      assert.deepEqual(await modes(publisher), ['L3T3_KEY']);
    });
  }

  test(`switches of ${videoCodec} L3T3`, { timeout }, async (context) => {
    const { publisher, viewer } = await call(context, { videoCodec, scalabilityMode: 'L3T3' });
    await switches(viewer, videoCodec, HEIGHTS, EVERY_SWITCH);
    assert.deepEqual(await modes(publisher), ['L3T3']);
  });

  test(`simulcast of ${videoCodec}`, { timeout }, async (context) => {
    const { publisher, viewer } = await call(context, { videoCodec, source: 'screen_share' });
    await switches(viewer, videoCodec, { [LOW]: 288, [HIGH]: 576 }, [LOW, HIGH]);
    assert.deepEqual(await modes(publisher), ['L1T3', 'L1T3']);
  });

  test(`camera simulcast of ${videoCodec}`, { timeout }, async (context) => {
    const { publisher, viewer } = await call(context, { videoCodec, simulcast: true, scalabilityMode: 'L1T3' });
    await eventually('the publisher sends three streams', () => modes(publisher), (now) => now.length === 3);
    await switches(viewer, videoCodec, [180, 360, 576], EVERY_SWITCH);
  });

  test(`frame rate limit of ${videoCodec}`, { timeout }, async (context) => {
    const { publisher, viewer } = await call(context, { videoCodec, fps: 12 });
    /** Returns the share of the publisher's pictures that the viewer decodes in two seconds. */
    const share = async () => {
      const count = async () => [(await seen(viewer)).framesDecoded, (await sent(publisher))[0].framesEncoded];
      const [before, , after] = [await count(), await setTimeout(2000), await count()];
      return (after[0] - before[0]) / (after[1] - before[1]);
    };
    const before = await decodes(viewer, videoCodec, 576);
    const full = await share();
    await request(viewer, 'setVideoFPS', 3);
    await eventually('only the lowest temporal layer arrives', share, (now) => now > 0 && now < 0.4 * full);
    await decodes(viewer, videoCodec, 576, 2);
    await request(viewer, 'setVideoFPS', 30);
    await eventually('all temporal layers arrive', share, (now) => now > 0.8 * full);
    assert.equal((await decodes(viewer, videoCodec, 576)).pliCount, before.pliCount);
  });

  test(`cached key frame of ${videoCodec}`, { timeout }, async (context) => {
    const { enter, publisher, viewer } = await call(context, { videoCodec });
    const late = await enter(nodes[1], 'late', { single: false, manual: true });
    await decodes(viewer, videoCodec, 576);
    // The quality must precede the subscription, which would otherwise request a key frame of the top layer.
    await late.evaluate((quality) => {
      const publication = window.call.room.remoteParticipants.get('publisher').getTrackPublicationByName('picture');
      // The SDK sends settings only for a track that it wants.
      publication.subscribed = true;
      publication.setVideoQuality(quality);
    }, LOW);
    // This switch causes a key frame, which has passed when the late subscriber starts.
    await request(viewer, 'setVideoQuality', LOW);
    await decodes(viewer, videoCodec, 144, 1);
    const [before] = await sent(publisher);
    await request(late, 'setSubscribed', true);
    await decodes(late, videoCodec, 144, 10);
    const [after] = await sent(publisher);
    assert.deepEqual([after.pliCount, after.keyFramesEncoded], [before.pliCount, before.keyFramesEncoded]);
  });
}

test('encrypted vp9', { timeout }, async (context) => {
  const { viewer } = await call(context, { videoCodec: 'vp9' }, { keyOwners: ['publisher', 'viewer'] });
  await switches(viewer, 'vp9', HEIGHTS, [LOW, MEDIUM, HIGH]);
  const state = () => [window.call.room.remoteParticipants.get('publisher').isEncrypted, window.call.encryptionErrors];
  assert.deepEqual(await viewer.evaluate(state), [true, []]);
});

for (const single of [true, false]) {
  test(`backup codec, ${single ? 'one connection' : 'two connections'}`, { timeout }, async (context) => {
    const picture = { videoCodec: 'vp9', backupCodec: true, height: 180 };
    const { enter, publisher, viewer } = await call(context, picture);
    /** Returns the number of frames that the publisher has encoded as VP8. */
    const backupFrames = async () => {
      const streams = (await sent(publisher)).filter((stream) => stream.mimeType === 'video/VP8');
      return streams.reduce((sum, stream) => sum + stream.framesEncoded, 0);
    };
    await decodes(viewer, 'vp9', 180, 10);
    assert.equal(await backupFrames(), 0);

    const old = await enter(nodes[1], 'old', { single, lacking: 'video/VP9' });
    await decodes(old, 'vp8', 180);
    await decodes(viewer, 'vp9', 180);
    assert.deepEqual(await old.evaluate(() => window.call.failed), []);

    await old.evaluate(() => window.call.room.disconnect());
    const inOneSecond = async () => [await backupFrames(), await setTimeout(1000).then(backupFrames)];
    await eventually('the publisher stops VP8', inOneSecond, ([before, after]) => before > 0 && before === after);
    await decodes(viewer, 'vp9', 180);
  });
}

/** Returns an address that leads to `node` until that is killed, and then to the third node. */
async function failover(context, node) {
  const server = createServer((client) => {
    const backend = connect(new URL((node.isKilled ? nodes[2] : node).url).port, '127.0.0.1');
    client.on('error', () => backend.destroy());
    backend.on('error', () => client.destroy());
    client.pipe(backend).pipe(client);
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  context.after(() => server.close());
  return { url: `http://127.0.0.1:${server.address().port}` };
}

// Each of these tests needs a cluster of its own.
for (const [index, role] of ['publisher', 'viewer'].entries()) {
  test(`takeover of the ${role}`, { timeout }, async (context) => {
    const entries = [await failover(context, nodes[0]), await failover(context, nodes[1])];
    const calls = [];
    for (const videoCodec of CODECS) {
      const { enter } = newRoom(context);
      const pages = [await enter(entries[0], 'publisher'), await enter(entries[1], 'viewer')];
      await publishPicture(pages[0], { videoCodec });
      await pages[index].evaluate(() => {
        const { call } = window;
        call.room.engine.on('resumed', () => (call.outcome ??= 'resumed'));
        call.room.engine.on('restarting', () => (call.outcome ??= 'full reconnect'));
      });
      calls.push({ videoCodec, viewer: pages[1], moved: pages[index] });
    }
    await Promise.all(calls.map(({ videoCodec, viewer }) => decodes(viewer, videoCodec, 576)));

    nodes[index].isKilled = true;
    process.kill(nodes[index].pid, 'SIGKILL');
    const continues = async ({ videoCodec, viewer, moved }) => {
      const outcome = await eventually('the client returns', () => moved.evaluate(() => window.call.outcome), Boolean);
      assert.equal(outcome, 'resumed');
      await switches(viewer, videoCodec, HEIGHTS, [LOW, MEDIUM]);
    };
    await Promise.all(calls.map(continues));
  });
}
