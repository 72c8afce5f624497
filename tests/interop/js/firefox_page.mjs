// Debian's Firefox, which playwright cannot drive.

import { spawn } from 'node:child_process';
import { EventEmitter, once } from 'node:events';
import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { json } from 'node:stream/consumers';

const PREFERENCES = {
  'media.navigator.streams.fake': true,
  'media.navigator.permission.disabled': true,
  'browser.preonboarding.enabled': false,
  'datareporting.policy.dataSubmissionEnabled': false,
};

const ON_LOOPBACK = {
  'media.peerconnection.ice.loopback': true,
  // A page without these permissions gets ICE candidates only on the default route.
  'permissions.default.camera': 1,
  'permissions.default.microphone': 1,
  'media.peerconnection.ice.obfuscate_host_addresses': false,
  'media.autoplay.default': 0,
  // Firefox's own requests go to a closed port. Requests to loopback bypass a proxy.
  'network.proxy.type': 1,
  'network.proxy.socks': '127.0.0.1',
  'network.proxy.socks_port': 1,
  'network.proxy.failover_direct': false,
  // The network namespaces of `chaos failover`.
  'network.proxy.no_proxies_on': '10.79.0.0/16',
};

/** Opens `address` with the profile in the directory `profile`. Returns a function that kills the browser. */
export async function launchFirefox(profile, address, preferences = {}) {
  const all = Object.entries({ ...PREFERENCES, ...preferences });
  await writeFile(`${profile}/user.js`, all.map(([name, value]) => `user_pref("${name}", ${JSON.stringify(value)});\n`));
  const firefox = spawn('firefox-esr', ['--headless', '--profile', profile, address], { stdio: ['ignore', 2, 2], detached: true });
  const kill = () => process.kill(-firefox.pid, 'SIGKILL');
  process.once('exit', kill);
  return () => {
    process.off('exit', kill);
    kill();
    return once(firefox, 'exit');
  };
}

/** Posts each result, and gets the next expression as the response. This function runs inside the page. */
async function obey() {
  for (let result = {}; ; ) {
    const response = await fetch('/', { method: 'POST', body: JSON.stringify(result) });
    try {
      result = { value: await window.eval(await response.text()) };
    } catch (error) {
      result = { error: String(error) };
    }
  }
}

/** A page for nodes on loopback, with `evaluate` and `close` as in playwright. It evaluates one function at a time. */
export class FirefoxPage {
  #events = new EventEmitter();
  #response;
  #idle = Promise.resolve();

  /** `serve` handles the page's requests for scripts. */
  static async open(serve, preferences = {}) {
    const page = new FirefoxPage();
    const server = createServer(async (request, response) => {
      if (request.url !== '/') return serve(request, response);
      if (request.method === 'GET') return response.end(`<!doctype html><pre id="log"></pre><script>(${obey})()</script>`);
      page.#response = response;
      page.#events.emit('result', await json(request));
    });
    await once(server.listen(0, '127.0.0.1'), 'listening');
    const profile = await mkdtemp(`${tmpdir()}/firefox-`);
    const address = `http://127.0.0.1:${server.address().port}/`;
    const kill = await launchFirefox(profile, address, { ...ON_LOOPBACK, ...preferences });
    page.close = async () => {
      await kill();
      server.close();
      await rm(profile, { recursive: true, maxRetries: 5 });
    };
    await once(page.#events, 'result');
    return page;
  }

  evaluate(code, argument) {
    const result = this.#idle.then(() => this.#evaluate(code, argument));
    this.#idle = result.catch(() => {});
    return result;
  }

  async #evaluate(code, argument) {
    this.#response.end(`(${code})(${JSON.stringify(argument)})`);
    const [{ value, error }] = await once(this.#events, 'result');
    if (error) throw new Error(`Firefox: ${error}`);
    return value;
  }
}
