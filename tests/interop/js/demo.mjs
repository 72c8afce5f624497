// Shared setup for the demo tests: the URL, a browser, and pages that have joined a room.

import assert from 'node:assert/strict';
import { after, before } from 'node:test';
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

export async function open(room, identity, node, extra = '') {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 } });
  page.on('pageerror', (error) => console.log(`${identity}: ${error}`));
  const query = `room=${room}&identity=${identity}&node=${node}&join=1${extra}`;
  await page.goto(new URL(`/demo/?${query}`, url).href);
  await until(page, () => window.flotilla?.room?.state === 'connected', null, 20, `${identity} is in`);
  return page;
}
