// A long-running participant on livekit-client in Chromium, driven over JSON lines: see ../python/agent.py.
//
// Serves the page on loopback, which is a secure context, and converts its timestamps to CLOCK_MONOTONIC.
// FLOTILLA_LIVEKIT_CLIENT selects the SDK package. This agent also accepts the commands `republish` and `talk`.

import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { createInterface } from 'node:readline';
import { json } from 'node:stream/consumers';

import { IMPORT_MAP, launch } from './chromium.mjs';
import { FirefoxPage } from './firefox_page.mjs';

const now = () => Number(process.hrtime.bigint() / 1000n) / 1000;
const here = (path) => new URL(path, import.meta.url);
const client = process.env.FLOTILLA_LIVEKIT_CLIENT ?? 'livekit-client';
const files = {
  '/agent_page.mjs': here('agent_page.mjs'),
  '/agent_code.mjs': here('agent_code.mjs'),
  '/agent_elements.mjs': here('agent_elements.mjs'),
  '/phone_stand_ins.mjs': here('phone_stand_ins.mjs'),
  '/livekit-client.esm.mjs': here(`node_modules/${client}/dist/livekit-client.esm.mjs`),
};
const standIn = process.env.FLOTILLA_STAND_IN;
const html = `<!doctype html><title>agent</title>${IMPORT_MAP}<script type="module" src="/agent_page.mjs"></script>`;
async function serve(request, response) {
  const file = request.url.startsWith('/node_modules/') ? here(`.${request.url}`) : files[request.url];
  if (file) {
    response.setHeader('content-type', 'text/javascript');
    response.end(await readFile(file));
  } else if (request.url === '/report') {
    report(await json(request));
    response.end();
  } else {
    response.statusCode = request.url === '/' ? 200 : 404;
    response.setHeader('content-type', 'text/html');
    response.end(request.url === '/' ? html : '');
  }
}

/** Milliseconds to add to a page timestamp to convert it to CLOCK_MONOTONIC. */
let offset = 0;
const emit = (line) => process.stdout.write(`${JSON.stringify(line)}\n`);
const translate = (at) => Math.round((at + offset) * 10) / 10;

function report(lines) {
  for (const line of lines) emit({ ...line, at: Array.isArray(line.at) ? line.at.map(translate) : translate(line.at) });
}

async function openChromium() {
  const server = createServer(serve);
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  // These flags give the headless page the timers and CPU priority of a foreground tab.
  const browser = await launch([
    '--disable-background-timer-throttling',
    '--disable-renderer-backgrounding',
    '--disable-backgrounding-occluded-windows',
  ]);
  const page = await browser.newPage();
  page.on('pageerror', (error) => emit({ kind: 'event', at: now(), name: 'page_error', text: String(error) }));
  await page.exposeFunction('report', report);
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  await page.waitForFunction(() => window.agent);
  return { browser, page };
}

async function openFirefox() {
  const page = await FirefoxPage.open(serve);
  await page.evaluate(async () => {
    let posted = Promise.resolve();
    window.report = (lines) => (posted = posted.then(() => fetch('/report', { method: 'POST', body: JSON.stringify(lines) })));
    await import('/agent_page.mjs');
  });
  return { browser: page, page };
}

const { browser, page } = await (process.env.FLOTILLA_BROWSER === 'firefox' ? openFirefox() : openChromium());

/** Estimates the page's clock offset from the sample with the lowest RTT. Returns that RTT. */
async function synchronise(rounds) {
  let best = Infinity;
  for (let round = 0; round < rounds; round += 1) {
    const before = now();
    const inside = await page.evaluate(() => performance.now());
    const trip = now() - before;
    if (trip < best) [best, offset] = [trip, before + trip / 2 - inside];
  }
  return best;
}

let bestRtt = await synchronise(10);
setInterval(async () => {
  // Use the clock offset from the sample with the lowest RTT. Old samples stay valid, because the page and host
  // clocks do not drift apart.
  const before = offset;
  const trip = await synchronise(1).catch(() => Infinity);
  if (trip > bestRtt) offset = before;
  else bestRtt = trip;
}, 1000).unref();

const version = await page.evaluate(() => window.agent.version);
emit({ kind: 'event', at: now(), name: 'ready', text: version });
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  if (command.do === 'join' && standIn) await page.evaluate((asked) => window.agent.joinWithStandIn(...asked), [standIn, command]);
  else if (command.do === 'join') await page.evaluate((asked) => window.agent.join(asked), command);
  else if (command.do === 'leave') await page.evaluate(() => window.agent.leave());
  else if (command.do === 'republish') await page.evaluate(() => window.agent.republish());
  else if (command.do === 'stream') await page.evaluate((count) => window.agent.stream(count), command.bytes);
  else if (command.do === 'talk') await page.evaluate((asked) => window.agent.talk(asked), command);
  else if (command.do === 'simulate') await page.evaluate((name) => window.agent.simulate(name), command.scenario);
  else break;
}
await page.evaluate(() => window.agent.leave());
await page.evaluate(() => window.agent.flush());
await browser.close();
process.exit(0);
