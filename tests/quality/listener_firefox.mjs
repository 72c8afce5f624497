// Opens page.html in Firefox, and calls its functions. listeners.mjs describes the input and the output.

import fs from 'node:fs';
import readline from 'node:readline';

import { FirefoxPage } from '../interop/js/firefox_page.mjs';

const PAGE = '/quality/page.html';
const TYPES = {
  [PAGE]: 'text/html',
  '/interop/js/node_modules/livekit-client/dist/livekit-client.umd.js': 'text/javascript',
};

function serve({ url }, response) {
  if (!TYPES[url]) return response.writeHead(404).end();
  response.writeHead(200, { 'content-type': TYPES[url] }).end(fs.readFileSync(new URL(`..${url}`, import.meta.url)));
}

/** This function runs inside Firefox. */
async function openFrame(src) {
  await new Promise((onload) => document.body.append(Object.assign(document.createElement('iframe'), { src, onload })));
}

const page = await FirefoxPage.open(serve, { 'network.proxy.no_proxies_on': '10.77.0.0/24' });
await page.evaluate(openFrame, PAGE);
const input = readline.createInterface({ input: process.stdin });
input.on('line', async (line) => {
  const result = await page.evaluate(([name, args]) => frames[0][name](...args), JSON.parse(line));
  console.log(JSON.stringify(result ?? null));
});
input.on('close', () => page.close().finally(() => process.exit(0)));
