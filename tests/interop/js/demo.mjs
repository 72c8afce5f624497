// Shared setup for the demo tests: the URL, a browser, and pages that have joined a room.

import assert from 'node:assert/strict';
import { after, afterEach, before } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { launch, until } from './chromium.mjs';

export const url = process.env.FLOTILLA_DEMO_URL;
assert.ok(url, 'FLOTILLA_DEMO_URL is the URL that `flotilla demo` printed');
export const artefacts = process.env.FLOTILLA_ARTEFACTS ?? 'artifacts';
export const python = process.env.FLOTILLA_PYTHON ?? 'python3';

let browser;
before(async () => {
  browser = await launch();
});
after(async () => browser?.close());

/** Uncaught errors of the pages, their requests to other hosts, and their STUN or TURN servers. */
const violations = [];
afterEach(() => assert.deepEqual(violations.splice(0), []));

/** Polls until `condition`, which may be async, is truthy. */
export async function eventually(what, condition) {
  const deadline = Date.now() + 40_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, what);
    await sleep(200);
  }
}

/**
 * Fetches the cluster state from the demo API. Retries once, because a keep-alive connection may lead to a killed
 * node.
 */
export async function cluster(room) {
  const address = new URL(`/demo/api/cluster?room=${room}`, url);
  const answer = await fetch(address).catch(() => fetch(address));
  assert.equal(answer.status, 200);
  return answer.json();
}

/** Opens the demo page with `query` in a new browser context. The test fails if the context contacts another host. */
export async function visit(query) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
  const checkHost = (request) => {
    const { hostname } = new URL(request.url().replace(/^blob:/, ''));
    if (hostname && hostname !== new URL(url).hostname) violations.push(`request to ${request.url()}`);
  };
  context.on('request', checkHost);
  context.on('page', (page) => page.on('websocket', checkHost));
  context.on('weberror', (error) => violations.push(`uncaught error: ${error.error().stack}`));
  await context.exposeFunction('reportIceServer', (urls) => violations.push(`ICE server ${urls}`));
  await context.addInitScript(() => {
    // Every connection sets a local description before it gathers candidates.
    const { setLocalDescription } = RTCPeerConnection.prototype;
    RTCPeerConnection.prototype.setLocalDescription = function (...parameters) {
      for (const { urls } of this.getConfiguration().iceServers) window.reportIceServer(urls);
      return setLocalDescription.apply(this, parameters);
    };
  });
  const page = await context.newPage();
  await page.goto(new URL(`/demo/?${new URLSearchParams(query)}`, url).href);
  return page;
}

/** Opens a page that has joined `room` through `node`, and publishes `source`. */
export async function open(room, identity, node, source = 'generated') {
  const page = await visit({ room, identity, node, source, join: 1 });
  await until(page, () => window.flotilla?.room.state === 'connected', null, 20, `${identity} is in`);
  return page;
}

/** Clicks the button that kills `node`. The page enables it when all nodes are up. */
export const kill = (page, node) => page.click(`#cluster tr[data-node="${node}"] button.kill`, { timeout: 60_000 });

/** Waits until the page has measured the latest failover, and returns the rows of its table. */
export async function failoverRows(page) {
  await until(page, () => document.querySelector('#failover')?.textContent.includes('Times count'), null, 50, 'the failover is measured');
  return page.locator('#failover tbody tr').evaluateAll((rows) =>
    rows.map(({ dataset: { identity, from, to }, lastElementChild: freeze }) => ({
      identity,
      from: Number(from),
      to: Number(to),
      gapMs: Number(freeze.dataset.gapMs),
      text: freeze.textContent,
    })),
  );
}
