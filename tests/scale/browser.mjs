// Runs Chromium for clients.py. Each line of input names a function of page.html, which runs in a new page.
// The npm packages are those of `tests/interop/js`, which `make setup` installs.

import readline from 'node:readline';

import { launch } from '../interop/js/chromium.mjs';

const browser = await launch(['--no-proxy-server', '--disable-features=WebRtcHideLocalIpsWithMdns']);
for await (const line of readline.createInterface({ input: process.stdin })) {
  const page = await browser.newPage({ viewport: { width: 200, height: 100 } });
  await page.goto(new URL('page.html', import.meta.url).href);
  const response = await page
    .evaluate((request) => window[request.action](request), JSON.parse(line))
    .catch((error) => ({ error: error.message }));
  console.log(JSON.stringify(response));
}
await browser.close();
