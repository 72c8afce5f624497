// Starts Chromium on the publisher's host and on the viewer's host, and opens page.html in it.
// The npm packages are those of `tests/interop/js`, which `make setup` installs.

import fs from 'node:fs';
import { createRequire } from 'node:module';

import { CODECS, camera, microphone } from './devices.mjs';
import { listenerOpener } from './listeners.mjs';
import { temporary } from './processes.mjs';
import { credentials } from './servers.mjs';

const requireFromInterop = createRequire(new URL('../interop/js/package.json', import.meta.url));

const E2EE_KEY = 'a key that no node has';
const SDK = new URL('../interop/js/node_modules/livekit-client/dist/', import.meta.url);
const E2EE_WORKER = new URL('livekit-client.e2ee.worker.js', SDK);

const FLAGS = [
  '--disable-gpu',
  '--no-proxy-server',
  '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 10.77.0.*',
  '--autoplay-policy=no-user-gesture-required',
  '--use-fake-ui-for-media-stream',
  '--use-fake-device-for-media-stream',
  `--use-file-for-fake-video-capture=${temporary}/camera.y4m`,
  `--use-file-for-fake-audio-capture=${temporary}/microphone.wav`,
  // Without this, Chromium sends fewer than three layers of a picture with so few pixels.
  '--force-fieldtrials=WebRTC-LegacySimulcastLayerLimit/Disabled/',
];

/** Returns for each role a function that opens a page. */
export async function startBrowsers(network, options) {
  const { chromium } = requireFromInterop('playwright-core');
  fs.writeFileSync(`${temporary}/camera.y4m`, camera(CODECS[options.codec].width));
  fs.writeFileSync(`${temporary}/microphone.wav`, microphone());
  const launch = async (role) => {
    if (role === 'viewer' && options.listener !== 'chromium') return listenerOpener(network, options);
    const browser = await chromium.launch({ executablePath: network.launcher(role, options.chromium), args: FLAGS });
    return () => openPage(browser);
  };
  const [publisher, viewer] = await Promise.all([launch('publisher'), launch('viewer')]);
  return { publisher, viewer };
}

async function openPage(browser) {
  const page = await browser.newPage({ viewport: { width: 100, height: 100 } });
  await page.goto(new URL('page.html', import.meta.url).href);
  return {
    call: (...call) => page.evaluate(([name, ...args]) => window[name](...args), call),
    close: () => page.close(),
  };
}

/** One participant. Its methods call the functions of page.html. */
export class Client {
  #page;
  #encryption;

  static async open(opener, { e2ee }) {
    const client = new Client();
    client.#page = await opener();
    if (e2ee) client.#encryption = { key: E2EE_KEY, workerSource: fs.readFileSync(E2EE_WORKER, 'utf8') };
    return client;
  }

  join(host, room, identity) {
    return this.#page.call('join', credentials(host, room, identity), this.#encryption);
  }

  publish(tracks, codec, audioOptions) {
    return this.#page.call('publish', tracks, codec, audioOptions);
  }

  startPauses() {
    return this.#page.call('startPauses');
  }

  stats() {
    return this.#page.call('stats');
  }

  observations() {
    return this.#page.call('observations');
  }

  async close() {
    await this.#page.call('leave');
    await this.#page.close();
  }
}
