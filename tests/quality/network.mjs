// Controls shaper.c, which connects six hosts: the two servers, two more nodes of Flotilla, a publisher and a viewer.
// Each server has its own links to the browsers, so the servers never share a link's capacity.

import { execFileSync } from 'node:child_process';
import fs from 'node:fs';
import readline from 'node:readline';
import { fileURLToPath } from 'node:url';

import { CLEAN, betweenRegions } from './cells.mjs';
import { startProcess, temporary } from './processes.mjs';

const HOSTS = { flotilla: 1, livekit: 2, publisher: 3, viewer: 4, origin: 5, edge: 6 };

export const address = (host) => `10.77.0.${HOSTS[host]}`;

/** A route names the host at which each client joins. This one has a node of Flotilla in each of two regions. */
export const RELAYED_ROUTE = { publisher: 'origin', viewer: 'edge' };
export const directRoute = (server) => ({ publisher: server, viewer: server });

export class Network {
  #shaper;
  #answers;

  /** Compiles and starts the shaper. */
  static async start() {
    const source = fileURLToPath(new URL('shaper.c', import.meta.url));
    execFileSync('cc', ['-std=gnu23', '-O2', '-o', `${temporary}/shaper`, source, '-lm']);
    const network = new Network();
    network.#shaper = startProcess(`${temporary}/shaper`, [], { stdio: ['pipe', 'pipe', 'inherit'] });
    network.#answers = readline.createInterface({ input: network.#shaper.stdout })[Symbol.asyncIterator]();
    if ((await network.#answers.next()).done) throw new Error('the shaper needs root, namespaces and a TUN device');
    return network;
  }

  /** Returns the path of a script that runs `program` on `host`, at a higher priority than other work. */
  launcher(host, program) {
    const script = [
      '#!/bin/sh',
      'echo -10 >/proc/self/autogroup',
      `exec nsenter ${this.#namespace(host)} '${program}' "$@"`,
    ];
    const path = `${temporary}/launch-${host}`;
    fs.writeFileSync(path, `${script.join('\n')}\n`, { mode: 0o755 });
    return path;
  }

  /** Runs a command on `host` until it ends. Throws if it fails. */
  run(host, command) {
    execFileSync('nsenter', [this.#namespace(host), ...command], { stdio: 'pipe', timeout: 30_000 });
  }

  /** Applies a change of a cell to the links of `route`. */
  shape(route, change) {
    for (const [side, link] of Object.entries(change)) {
      const { kbit, queue, delay, loss, jitter, burst } = { ...CLEAN, ...link };
      this.#shaper.stdin.write(`set ${ends(route, side)} ${kbit} ${queue} ${delay} ${loss} ${jitter} ${burst}\n`);
    }
  }

  /** Makes all links of `route` clean. */
  reset(route) {
    this.shape(route, { down: {}, up: {}, publisher: {}, feedback: {} });
    if (route === RELAYED_ROUTE) this.shape(route, betweenRegions(0));
  }

  /** Returns a link's counters since the last call: `offered` and `passed` in kbit, `queue` and `late` in ms. */
  async counters(route, side) {
    this.#shaper.stdin.write(`get ${ends(route, side)}\n`);
    return JSON.parse((await this.#answers.next()).value);
  }

  #namespace(host) {
    return `--net=/proc/${this.#shaper.pid}/fd/${100 + HOSTS[host]}`;
  }
}

/** Returns the source and the destination of a link, as the shaper's commands name them. */
function ends(route, side) {
  const hosts = {
    down: [route.viewer, 'viewer'],
    up: ['viewer', route.viewer],
    publisher: ['publisher', route.publisher],
    feedback: [route.publisher, 'publisher'],
    relay: [route.publisher, route.viewer],
    relayFeedback: [route.viewer, route.publisher],
  };
  return hosts[side].map((host) => HOSTS[host]).join(' ');
}
