// Tests `make demo REGIONS=3`: browser, Python and Node clients share a room across three regions. The page's button
// kills two regions in turn.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { createInterface } from 'node:readline';
import { test } from 'node:test';

import { TokenSource } from 'livekit-client';

import { until } from './chromium.mjs';
import { artefacts, cluster, eventually, kill, open, python, url } from './demo.mjs';

const room = 'world';

/** Starts an SDK client process, which joins at the URL returned by the token endpoint of `node`. */
async function agent(context, identity, node, program, script) {
  const { token } = await (await fetch(new URL(`/demo/api/session?room=${room}&identity=${identity}`, url))).json();
  const headers = { Authorization: `Bearer ${token}` };
  const source = TokenSource.endpoint(`${node.client_url}/regions/token`, { headers });
  const { serverUrl, participantToken } = await source.fetch({ roomName: room });
  const child = spawn(program, [script], { stdio: ['pipe', 'pipe', 'inherit'] });
  context.after(() => child.kill());
  const lines = [];
  createInterface({ input: child.stdout }).on('line', (line) => {
    if (line.startsWith('{"kind"')) lines.push(JSON.parse(line));
  });
  child.stdin.write(`${JSON.stringify({ do: 'join', url: serverUrl, token: participantToken, hears: null, pause: 500 })}\n`);
  await eventually(`${identity} joins`, () => lines.some(({ name }) => name === 'joined'));
  return lines;
}

/** Returns the decoded frame count and audio energy that a page has received from `identity`. */
const received = (page, identity) =>
  page.evaluate(async (identity) => {
    const sum = { frames: 0, energy: 0 };
    for (const { track } of window.flotilla.room.remoteParticipants.get(identity)?.trackPublications.values() ?? []) {
      for (const entry of (await track?.receiver?.getStats())?.values() ?? []) {
        if (entry.type !== 'inbound-rtp') continue;
        sum.frames += entry.framesDecoded ?? 0;
        sum.energy += entry.totalAudioEnergy ?? 0;
      }
    }
    return sum;
  }, identity);

async function pageGets(page, identity) {
  let before = await received(page, identity);
  await eventually(`a page sees and hears ${identity}`, async () => {
    const now = await received(page, identity);
    // Take a new baseline if the counters decreased, because a new stream restarts them at zero.
    if (now.frames < before.frames || now.energy < before.energy) before = now;
    return now.frames > before.frames + 20 && now.energy > before.energy + 0.001;
  });
}

async function agentGets(lines, sender) {
  const from = lines.length;
  const count = (media) => lines.slice(from).filter((line) => line.sender === sender && line.media === media).length;
  await eventually(`an SDK sees and hears ${sender}`, () => count('audio') > 4 && count('video') > 4);
}

test('three SDKs talk across three regions, and continue when regions are killed', { timeout: 240_000 }, async (context) => {
  let nodes;
  await eventually('the cluster view lists three nodes', async () => {
    ({ nodes } = await cluster(room));
    return nodes.length === 3;
  });
  const [fra, nyc, sin] = nodes;
  assert.deepEqual([fra.region, nyc.region, sin.region], ['fra', 'nyc', 'sin']);
  const anna = await open(room, 'anna', fra.id, 'none');
  const ben = await open(room, 'ben', nyc.id);
  const py = await agent(context, 'py', nyc, python, '../python/agent.py');
  const js = await agent(context, 'js', sin, process.execPath, 'agent_node.mjs');
  const allFlows = () =>
    Promise.all([
      ...['ben', 'py', 'js'].map((identity) => pageGets(anna, identity)),
      ...['py', 'js'].map((identity) => pageGets(ben, identity)),
      agentGets(py, 'js'),
      agentGets(js, 'py'),
    ]);
  const admin = (...words) =>
    JSON.parse(execFileSync(process.env.FLOTILLA_BIN, ['admin', '--json', ...words], { encoding: 'utf8' }));
  const sids = () => admin('participants', room).participants.map(({ sid }) => sid);

  await allFlows();
  // `allFlows` does not wait for ben's tracks to reach sin, so those routes may appear later.
  await eventually('all routes exist', () => admin('routes', room).routes.length >= 12);
  const crossings = admin('routes', room).routes.map((route) => `${route.track} ${route.from_region} ${route.to_region}`);
  assert.equal(crossings.length, 12, 'six tracks go to two other regions each');
  assert.equal(new Set(crossings).size, 12);
  await eventually('the regions are apart', () => admin('regions').regions[0].round_trips_ms.nyc >= 80);
  await until(anna, () => document.querySelector('.tile[data-identity="js"]').textContent.includes('sin'), null, 10, 'the region is shown');
  await until(anna, () => window.flotilla.room.activeSpeakers.length > 0, null, 20, 'speakers of other regions');
  const before = sids();

  for (const region of [nyc, sin]) {
    await kill(anna, region.id);
    await eventually(`the participants of ${region.region} move`, () =>
      admin('participants', room).participants.every(({ home }) => home !== region.id),
    );
    await allFlows();
    await eventually(`${region.region} is back`, () =>
      admin('regions').regions.every(({ status, leader }) => status === 'serving' && leader),
    );
    assert.deepEqual(sids(), before);
    assert.equal(await anna.locator('#failover tbody tr').count(), 4, 'one row per participant');
    for (const page of [anna, ben]) {
      assert.doesNotMatch((await page.locator('#log li').allTextContents()).join(), /left|disconnected/);
    }
  }
  await anna.screenshot({ path: `${artefacts}/regions.png`, fullPage: true });
});
