// Tests `make demo`: the two clicks of a new user, and calls of browser pages and a Python client across three nodes.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { mkdir } from 'node:fs/promises';
import { createInterface } from 'node:readline';
import { test } from 'node:test';

import { until } from './chromium.mjs';
import { artefacts, cluster, eventually, failoverRows, kill, open, python, visit } from './demo.mjs';

const guest = process.env.FLOTILLA_DEMO_CLIENT;
assert.ok(guest, 'FLOTILLA_DEMO_CLIENT is the path of demo_client.py');

/** Waits until the tile of `identity` has played more than 15 further video frames. */
const waitForVideo = async (page, identity) => {
  const played = (identity) => {
    const video = document.querySelector(`.tile[data-identity="${identity}"] video`);
    return video?.videoWidth > 0 && video.getVideoPlaybackQuality().totalVideoFrames;
  };
  const before = await until(page, played, identity, 30, `video of ${identity}`);
  await eventually(`more video of ${identity}`, async () => (await page.evaluate(played, identity)) > before + 15);
};

/** Waits until the receiver statistics show audio energy from `identity`. */
const waitForAudio = async (page, identity) => {
  // `until` cannot poll an async probe, because Playwright treats its promise as truthy.
  await eventually(`audio of ${identity}`, () =>
    page.evaluate(async (identity) => {
      const participant = window.flotilla.room.remoteParticipants.get(identity);
      for (const publication of participant?.audioTrackPublications.values() ?? []) {
        const report = await publication.track?.receiver?.getStats();
        for (const entry of report?.values() ?? []) {
          if (entry.type === 'inbound-rtp' && entry.totalAudioEnergy > 0.01) return true;
        }
      }
      return false;
    }, identity),
  );
};

/** Returns the home of each participant of `room`, by identity. */
const homes = async (room) =>
  Object.fromEntries((await cluster(room)).room.participants.map(({ identity, node }) => [identity, node]));

test('two pages and a Python client exchange media across three nodes', { timeout: 150_000 }, async () => {
  const room = `harbour-${Date.now()}`;
  let view;
  await eventually('the cluster view lists three nodes and names the leader', async () => {
    view = await cluster(room);
    return view.nodes.length === 3 && view.leader;
  });
  const [one, two, three] = view.nodes;

  const anna = await open(room, 'anna', one.id);
  const ben = await open(room, 'ben', two.id);
  const child = spawn(python, [guest, three.client_url, room, 'guest', 'anna', 'ben'], {
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  const lines = createInterface({ input: child.stdout });
  const report = new Promise((resolve, reject) => {
    lines.on('line', (line) => resolve(JSON.parse(line)));
    child.on('exit', (code) => reject(new Error(`the guest ended with ${code}`)));
  });
  try {
    for (const [page, others] of [
      [anna, ['ben', 'guest']],
      [ben, ['anna', 'guest']],
    ]) {
      for (const other of others) {
        await waitForVideo(page, other);
        await waitForAudio(page, other);
      }
    }
    assert.deepEqual(await report, { sees: ['anna', 'ben'], hears: ['anna', 'ben'] });

    assert.deepEqual(await homes(room), { anna: one.id, ben: two.id, guest: three.id });
    await until(
      anna,
      () => document.querySelectorAll('#cluster .relay').length === 6,
      null,
      5,
      'the relays are shown',
    );
    await mkdir(artefacts, { recursive: true });
    await anna.screenshot({ path: `${artefacts}/demo.png` });
  } finally {
    child.kill();
    await anna.close();
    await ben.close();
  }
});

test('video continues when a node is killed', { timeout: 120_000 }, async () => {
  const room = `storm-${Date.now()}`;
  const { nodes } = await cluster(room);
  const [one, two] = nodes;
  const anna = await open(room, 'anna', one.id);
  const ben = await open(room, 'ben', two.id);
  const lines = (page) => page.locator('#log li').allTextContents();
  const sid = () => ben.evaluate(() => window.flotilla.room.localParticipant.sid);
  const home = async () => (await homes(room)).ben;
  try {
    await waitForVideo(anna, 'ben');
    await waitForVideo(ben, 'anna');
    const before = await sid();
    assert.equal(await home(), two.id);
    const quiet = new Map([anna, ben].map((page) => [page, 0]));
    for (const page of quiet.keys()) quiet.set(page, (await lines(page)).length);
    await kill(anna, two.id);
    const deadline = Date.now() + 20_000;
    while ((await home()) === two.id) assert.ok(Date.now() < deadline, 'ben has another home');
    for (const [page, other] of [
      [anna, 'ben'],
      [ben, 'anna'],
    ]) {
      await waitForVideo(page, other);
      // The page's log lists the newest line first.
      const log = await lines(page);
      const since = log.slice(0, log.length - quiet.get(page)).join();
      assert.doesNotMatch(since, /left|joined|disconnected/);
    }
    assert.equal(await sid(), before, 'the same participant');
    // Ben's page did not make the kill, so it learns of the failure from the cluster.
    for (const page of [anna, ben]) {
      const moves = (await failoverRows(page)).map(({ identity, from, to }) => [identity, from, to]);
      assert.deepEqual(moves, [
        ['ben', two.id, await home()],
        ['anna', one.id, one.id],
      ]);
    }
    await mkdir(artefacts, { recursive: true });
    await anna.screenshot({ path: `${artefacts}/failover.png`, fullPage: true });
  } finally {
    await anna.close();
    await ben.close();
  }
});

test('the requested simulcast layer sets the resolution', { timeout: 120_000 }, async () => {
  const room = `layers-${Date.now()}`;
  const { nodes } = await cluster(room);
  const anna = await open(room, 'anna', nodes[0].id, 'generated-720p');
  const ben = await open(room, 'ben', nodes[1].id, 'none');
  const width = (wanted, what) =>
    until(
      ben,
      ([low, high]) => {
        const video = document.querySelector('.tile[data-identity="anna"] video');
        return video && video.videoWidth >= low && video.videoWidth <= high;
      },
      wanted,
      30,
      what,
    );
  const ask = (quality) =>
    ben.evaluate((asked) => {
      const participant = window.flotilla.room.remoteParticipants.get('anna');
      for (const publication of participant.videoTrackPublications.values()) {
        publication.setVideoQuality(asked);
      }
    }, quality);
  try {
    await waitForVideo(ben, 'anna');
    await ask(0);
    await width([1, 400], 'the low layer');
    await ask(1);
    await width([500, 700], 'the medium layer');
    await ask(2);
    await width([1000, 1300], 'the high layer');
  } finally {
    await anna.close();
    await ben.close();
  }
});

test('one click starts a call, and a second click shows a failover', { timeout: 180_000 }, async (context) => {
  const room = 'demo';
  const names = ['Ada', 'Ben', 'Cleo'];
  await eventually('all nodes are up', async () => (await cluster(room)).nodes.every(({ alive }) => alive));
  const page = await visit({});
  context.after(() => page.context().close());
  const allPlay = () => Promise.all(names.map((name) => waitForVideo(page, name)));
  await mkdir(artefacts, { recursive: true });

  await page.getByRole('button', { name: 'Start the call' }).click();
  await allPlay();
  const before = await homes(room);
  assert.equal(new Set(names.map((name) => before[name])).size, 3, 'each participant has its own node');
  await eventually('each relay names its publisher', async () => {
    const labels = await page.locator('#cluster .relay text').allTextContents();
    return labels.sort().join() === 'Ada,Ada,Ben,Ben,Cleo,Cleo';
  });
  assert.equal(await page.locator('#cluster .node.leader').count(), 1);
  await page.screenshot({ path: `${artefacts}/two-clicks-before.png`, fullPage: true });

  await page.locator('#guide').getByRole('button', { name: /^Kill node/ }).click();
  const killed = Number((await page.locator('#log').textContent()).match(/killing node (\d)/)[1]);
  const rows = await failoverRows(page);
  await allPlay();
  const after = await homes(room);
  assert.deepEqual(rows.map(({ identity }) => identity).sort(), Object.keys(before).sort(), 'one row per participant');
  for (const { identity, from, to, gapMs } of rows) {
    assert.deepEqual([from, to], [before[identity], after[identity]], `the homes of ${identity}`);
    assert.equal(from !== to, from === killed, `${identity} moves only if its node was killed`);
    if (names.includes(identity)) assert.ok(gapMs > 0, `the picture of ${identity} is measured`);
  }
  // The generated video has a frame every 67 ms, and a takeover drops several.
  const [moved] = rows;
  assert.equal(moved.from, killed);
  assert.ok(moved.gapMs > 100, `the picture of ${moved.identity} paused for ${moved.gapMs} ms`);
  assert.match(await page.locator('#guide').textContent(), new RegExp(`${moved.identity} moved to node ${moved.to}`));
  assert.doesNotMatch(await page.locator('#log').textContent(), /left|disconnected/);
  await page.screenshot({ path: `${artefacts}/two-clicks-after.png`, fullPage: true });

  await page.setViewportSize({ width: 390, height: 800 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390, 'the page fits a phone');
});

test('a second window joins with a camera', { timeout: 90_000 }, async (context) => {
  const room = `camera-${Date.now()}`;
  const first = await open(room, 'anna', '', 'none');
  context.after(() => first.context().close());
  const opened = first.context().waitForEvent('page');
  await first.getByRole('button', { name: 'Open a second window' }).click();
  const second = await opened;
  await second.getByRole('button', { name: 'Join the call' }).click();
  await second.getByRole('button', { name: 'Camera' }).click();
  await waitForVideo(first, await second.evaluate(() => window.flotilla.room.localParticipant.identity));
  await second.getByRole('button', { name: 'Leave' }).click();
  await until(first, () => !document.querySelector('.tile'), null, 10, 'the tile is removed');
});
