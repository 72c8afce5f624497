#!/usr/bin/env node
// Measures what a viewer sees and hears on bad networks, with Flotilla and with LiveKit. Needs root.
//
// `make quality` runs this script, and tests/quality/README.md lists its environment variables.
// The exit code is 0 if Flotilla passes, 1 if it fails, and 2 if no valid comparison exists.

import { spawnSync } from 'node:child_process';
import fs from 'node:fs';
import path from 'node:path';
import { fileURLToPath } from 'node:url';

import { startBrowsers } from './browsers.mjs';
import { measure } from './call.mjs';
import { CELLS } from './cells.mjs';
import { CODECS } from './devices.mjs';
import { SERVERS } from './comparison.mjs';
import { LISTENERS } from './listeners.mjs';
import { Network } from './network.mjs';
import { OUTPUT, loadRuns, report } from './report.mjs';
import { startRegions, startServer } from './servers.mjs';

process.on('uncaughtException', (error) => {
  console.error(error);
  console.log(`INVALID: ${error.message.split('\n')[0]}`);
  process.exit(2);
});
process.exit(await main(readOptions(process.env)));

async function main(options) {
  const baseline = options.baseline ? loadRuns(options.baseline) : [];
  const runs = await measureAll(await start(options));
  const isMissing = (saved) => options.cells.includes(saved.cell) && !options.servers.includes(saved.server);
  return report([...runs, ...baseline.filter(isMissing)]);
}

function readOptions(env) {
  const built = (name) => fileURLToPath(new URL(`../../target/${name}`, import.meta.url));
  const listener = env.LISTENER || 'chromium';
  const listeners = ['chromium', ...Object.keys(LISTENERS)];
  if (!listeners.includes(listener)) throw new Error(`LISTENER must be among ${listeners}`);
  const possible = Object.keys(CELLS).filter((name) => listener === 'chromium' || CELLS[name].tracks === 0);
  const cells = possible.filter((name) => name.match(env.ONLY ?? ''));
  if (!cells.length) throw new Error(`ONLY matches none of the cells: ${possible.join(', ')}`);
  const servers = env.SERVERS ? env.SERVERS.split(',') : SERVERS;
  if (!servers.every((server) => SERVERS.includes(server))) throw new Error(`SERVERS must be among ${SERVERS}`);
  const codec = env.CODEC || 'vp8';
  if (!CODECS[codec]) throw new Error(`CODEC must be among ${Object.keys(CODECS)}`);
  return {
    cells,
    codec,
    servers,
    listener,
    e2ee: env.E2EE === '1',
    rounds: Number(env.ROUNDS || 1),
    together: env.TOGETHER === '1',
    sendSide: env.SEND_SIDE === '1',
    raw: env.RAW,
    baseline: env.BASELINE,
    output: OUTPUT,
    flotillaYaml: env.FLOTILLA_YAML ?? '',
    chromium: env.FLOTILLA_CHROMIUM || '/usr/bin/chromium',
    binaries: {
      flotilla: path.resolve(env.FLOTILLA_BIN || built('release/flotilla')),
      livekit: path.resolve(env.LIVEKIT_SERVER || built('livekit-server')),
    },
  };
}

async function start(options) {
  fs.mkdirSync(options.output, { recursive: true });
  const network = await Network.start();
  for (const server of options.servers) startServer(network, server, options);
  const isRelayed = (cell) => CELLS[cell].relayed;
  if (options.servers.includes('flotilla') && options.cells.some(isRelayed)) startRegions(network, options);
  const browsers = await startBrowsers(network, options);
  // Use real-time priority, so that links change on time while the browsers load the cores.
  spawnSync('chrt', ['--rr', '--reset-on-fork', '--pid', '1', `${process.pid}`]);
  return { network, browsers, options };
}

async function measureAll(setup) {
  const { cells, servers, rounds, together, raw } = setup.options;
  const runs = [];
  for (let round = 1; round <= rounds; round++) {
    for (const cell of cells) {
      const able = servers.filter((server) => server === 'flotilla' || !CELLS[cell].relayed);
      const groups = together && able.length ? [able] : able.map((server) => [server]);
      for (const group of groups) {
        console.error(`round ${round} of ${rounds}: ${cell} on ${group.join(' and ')}, ${CELLS[cell].seconds} s`);
        const measured = await measure(setup, cell, group);
        if (raw) fs.appendFileSync(raw, measured.map((run) => `${JSON.stringify(run)}\n`).join(''));
        runs.push(...measured);
      }
    }
  }
  return runs;
}
