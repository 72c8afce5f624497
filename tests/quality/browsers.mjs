// Starts Chromium on the publisher's host and on the viewer's host, and opens page.html in it.
// The npm packages are those of `tests/interop/js`, which `make setup` installs.

import fs from 'node:fs';
import { createRequire } from 'node:module';

import { CODECS, camera, microphone } from './devices.mjs';
import { temporary } from './processes.mjs';
import { credentials } from './servers.mjs';

const requireFromInterop = createRequire(new URL('../interop/js/package.json', import.meta.url));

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

/** Returns the browsers by role. */
export async function startBrowsers(network, options) {
  const { chromium } = requireFromInterop('playwright-core');
  fs.writeFileSync(`${temporary}/camera.y4m`, camera(CODECS[options.codec].width));
  fs.writeFileSync(`${temporary}/microphone.wav`, microphone());
  const launch = (role) => chromium.launch({ executablePath: network.launcher(role, options.chromium), args: FLAGS });
  const [publisher, viewer] = await Promise.all([launch('publisher'), launch('viewer')]);
  return { publisher, viewer };
}

/** One participant. Its methods call the functions of page.html. */
export class Client {
  #page;

  static async open(browser) {
    const client = new Client();
    client.#page = await browser.newPage({ viewport: { width: 100, height: 100 } });
    await client.#page.goto(new URL('page.html', import.meta.url).href);
    return client;
  }

  join(server, room, identity) {
    return this.#page.evaluate((access) => join(access), credentials(server, room, identity));
  }

  publish(tracks, codec) {
    return this.#page.evaluate((args) => publish(...args), [tracks, codec]);
  }

  stats() {
    return this.#page.evaluate(() => stats());
  }

  observations() {
    return this.#page.evaluate(() => ({ frames: decodedFrames, events }));
  }

  async close() {
    await this.#page.evaluate(() => room.disconnect());
    await this.#page.close();
  }
}
