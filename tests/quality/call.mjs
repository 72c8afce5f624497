// Measures one cell on one server: a publisher and a viewer join, the links change, and each second is sampled.
// The result is a "run": plain data that run.mjs saves as one line of JSON and that figures.mjs evaluates.

import os from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';

import { Client } from './browsers.mjs';
import { CELLS } from './cells.mjs';
import { CODECS } from './devices.mjs';
import { RELAYED_ROUTE, directRoute } from './network.mjs';
import { readEstimates } from './servers.mjs';

// Time between the viewer's join and the first sample.
const SETTLE_MS = 3000;
const RAMP_UP_MS_MAX = 30_000;
const PUBLISHER_SAMPLE_SECONDS = 5;

/** Measures `cell` on all of `servers` at the same time. Returns one run for each. */
export async function measure(setup, cell, servers) {
  const calls = servers.map((server) => new Call(setup, cell, server));
  const onEach = (action) => Promise.all(calls.map(action));
  await onEach((call) => call.startPublisher());
  await onEach((call) => call.startViewer());
  await sleep(SETTLE_MS);
  const start = Date.now();
  const runs = await onEach((call) => call.record(start));
  await onEach((call) => call.end());
  return runs;
}

class Call {
  constructor({ network, browsers, options }, cell, server) {
    Object.assign(this, { network, browsers, options, cell, server });
    this.route = CELLS[cell].relayed ? RELAYED_ROUTE : directRoute(server);
    this.room = `${cell}-${Date.now()}`;
  }

  /** Returns when each video track sends its top layer at the full bitrate. */
  async startPublisher() {
    const { tracks = 1, microphone } = CELLS[this.cell];
    this.viewer = await Client.open(this.browsers.viewer, this.options);
    this.publisher = await Client.open(this.browsers.publisher, this.options);
    await this.publisher.join(this.route.publisher, this.room, 'publisher');
    await this.publisher.publish(tracks, this.options.codec, microphone);
    const { fullBps } = CODECS[this.options.codec];
    const isAtFullRate = (stream) => stream.frameHeight === 720 && stream.targetBitrate > fullBps;
    for (const deadline = Date.now() + RAMP_UP_MS_MAX; Date.now() < deadline; await sleep(200)) {
      if ((await this.publisher.stats()).filter(isAtFullRate).length === tracks) return;
    }
    const stats = JSON.stringify(await this.publisher.stats());
    throw new Error(`${this.cell}: the publisher on ${this.server} did not reach its bitrate\n${stats}`);
  }

  /** Joins on the links that the cell has at second 0. */
  async startViewer() {
    for (const [second, change] of CELLS[this.cell].changes) {
      if (second === 0) this.network.shape(this.route, change);
    }
    await this.viewer.join(this.route.viewer, this.room, 'viewer');
  }

  /** Runs the cell from the Unix time `start`, and returns the run. */
  async record(start) {
    const { cell, server, route, options } = this;
    if (CELLS[cell].pauses) await this.publisher.startPauses();
    const idleBeforeMs = idleMs();
    const [lag, samples] = await Promise.all([this.#changeLinks(start), this.#sampleEachSecond(start)]);
    const observations = await this.viewer.observations();
    const cpu = 100 - (100 * (idleMs() - idleBeforeMs)) / (1000 * CELLS[cell].seconds);
    const { listener, e2ee, sendSide } = options;
    const ofServer = server === 'flotilla' ? { estimates: readEstimates(route.viewer, start, options) } : { sendSide };
    return { cell, server, listener, e2ee, start, lag, cpu, samples, ...observations, ...ofServer };
  }

  async end() {
    this.network.reset(this.route);
    await Promise.all([this.viewer.close(), this.publisher.close()]);
  }

  /** Returns the longest time in ms by which a change was late. */
  async #changeLinks(start) {
    let lagMs = 0;
    for (const [second, change] of CELLS[this.cell].changes) {
      await sleepUntil(start + 1000 * second);
      this.network.shape(this.route, change);
      lagMs = Math.max(lagMs, Date.now() - start - 1000 * second);
    }
    return lagMs;
  }

  async #sampleEachSecond(start) {
    const samples = [];
    for (let second = 0; second <= CELLS[this.cell].seconds; second++) {
      await sleepUntil(start + 1000 * second);
      const [down, uplink, relay, received, sent] = await Promise.all([
        this.network.counters(this.route, 'down'),
        this.network.counters(this.route, 'publisher'),
        CELLS[this.cell].relayed ? this.network.counters(this.route, 'relay') : undefined,
        this.viewer.stats(),
        second % PUBLISHER_SAMPLE_SECONDS === 0 ? this.publisher.stats() : undefined,
      ]);
      samples.push({ down, uplink, relay, received, sent });
    }
    return samples;
  }
}

function sleepUntil(unixMs) {
  return sleep(Math.max(0, unixMs - Date.now()));
}

/** Returns the mean idle time of the machine's cores since boot. */
function idleMs() {
  const cores = os.cpus();
  return cores.reduce((total, core) => total + core.times.idle, 0) / cores.length;
}
