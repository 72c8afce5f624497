// Tests `make demo`: two browser pages and a Python client exchange audio and video across three nodes.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { mkdir } from 'node:fs/promises';
import { createInterface } from 'node:readline';
import { test } from 'node:test';

import { until } from './chromium.mjs';
import { artefacts, cluster, eventually, open, python } from './demo.mjs';

const guest = process.env.FLOTILLA_DEMO_CLIENT;
assert.ok(guest, 'FLOTILLA_DEMO_CLIENT is the path of demo_client.py');

/** Waits until the tile of `identity` has played more than 30 video frames. */
const waitForVideo = async (page, identity) => {
  await until(
    page,
    (identity) => {
      const video = document.querySelector(`[data-identity="${identity}"] video`);
      return video && video.videoWidth > 0 && video.getVideoPlaybackQuality().totalVideoFrames > 30;
    },
    identity,
    30,
    `video of ${identity}`,
  );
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

    const served = Object.fromEntries(
      (await cluster(room)).room.participants.map(({ identity, node }) => [identity, node]),
    );
    assert.deepEqual(served, { anna: one.id, ben: two.id, guest: three.id });
    await until(
      anna,
      () => document.querySelectorAll('#routes tr').length >= 6,
      null,
      5,
      'the routes are shown',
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
  const frames = (page, identity) =>
    page.evaluate(
      (identity) => document.querySelector(`[data-identity="${identity}"] video`).getVideoPlaybackQuality().totalVideoFrames,
      identity,
    );
  const lines = (page) => page.locator('#log li').allTextContents();
  const sid = () => ben.evaluate(() => window.flotilla.room.localParticipant.sid);
  const home = async () =>
    (await cluster(room)).room.participants.find(({ identity }) => identity === 'ben')?.node;
  try {
    await waitForVideo(anna, 'ben');
    await waitForVideo(ben, 'anna');
    const before = await sid();
    assert.equal(await home(), two.id);
    const quiet = new Map([anna, ben].map((page) => [page, 0]));
    for (const page of quiet.keys()) quiet.set(page, (await lines(page)).length);
    await anna.click(`#nodes tr:nth-child(${nodes.indexOf(two) + 1}) button.kill`);
    const deadline = Date.now() + 20_000;
    while ((await home()) === two.id) assert.ok(Date.now() < deadline, 'ben has another home');
    for (const [page, other] of [
      [anna, 'ben'],
      [ben, 'anna'],
    ]) {
      const seen = await frames(page, other);
      await until(
        page,
        ([identity, count]) => {
          const video = document.querySelector(`[data-identity="${identity}"] video`);
          return video?.getVideoPlaybackQuality().totalVideoFrames > count + 30;
        },
        [other, seen],
        20,
        `video of ${other} after the kill`,
      );
      // The page's log lists the newest line first.
      const log = await lines(page);
      const since = log.slice(0, log.length - quiet.get(page)).join();
      assert.doesNotMatch(since, /left|joined|disconnected/);
    }
    assert.equal(await sid(), before, 'the same participant');
    await until(
      anna,
      () => document.querySelector('#takeovers tr[data-identity="ben"]'),
      null,
      10,
      'the takeover is shown',
    );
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
  const anna = await open(room, 'anna', nodes[0].id);
  const ben = await open(room, 'ben', nodes[1].id, '&source=none');
  const width = (wanted, what) =>
    until(
      ben,
      ([low, high]) => {
        const video = document.querySelector('[data-identity="anna"] video');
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
