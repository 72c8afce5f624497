// Starts one node of Flotilla or LiveKit on its host, and signs tokens for it.
// Also reads Flotilla's bandwidth estimates from its log.

import { createHmac } from 'node:crypto';
import fs from 'node:fs';

import { address } from './network.mjs';
import { startProcess, temporary } from './processes.mjs';

const PORT = 7880;
const API_KEY = 'devkey';
const SECRET = 'secret'.repeat(6);
const ESTIMATE_TARGET = 'flotilla_media::bwe';

const logPath = (server, options) => `${options.output}/${server}.log`;

/** Returns when the server answers HTTP requests from the viewer's host. */
export function startServer(network, server, options) {
  const binary = options.binaries[server];
  if (!fs.existsSync(binary)) throw new Error(`the binary of ${server} is missing: ${binary}`);
  const config = `${temporary}/${server}.yaml`;
  const lines = server === 'flotilla' ? flotillaConfig(options) : livekitConfig(options);
  fs.writeFileSync(config, [`port: ${PORT}`, `keys: { ${API_KEY}: ${SECRET} }`, ...lines, ''].join('\n'));
  network.reset(server);
  if (server === 'flotilla') network.run(server, [binary, 'cluster', 'init', '--config', config]);
  const args = [...(server === 'flotilla' ? ['start'] : []), '--config', config];
  const log = fs.openSync(logPath(server, options), 'w');
  startProcess(network.launcher(server, binary), args, { stdio: ['ignore', log, log] });
  waitForHttp(network, server, options);
}

function flotillaConfig(options) {
  return [
    `rtc: { node_ip: ${address('flotilla')} }`,
    `logging: { json: true, level: "info,${ESTIMATE_TARGET}=debug" }`,
    'admin: { bind: "127.0.0.1:7891" }',
    `cluster: { name: quality, node_id: 1, secret: ${SECRET}, data_dir: "${temporary}/data",`,
    '  bind: "127.0.0.1:7890", advertise: "127.0.0.1:7890" }',
    options.flotillaYaml,
  ];
}

function livekitConfig(options) {
  return [
    'rtc:',
    `  node_ip: ${address('livekit')}`,
    // Without a STUN server of its own, LiveKit names public ones.
    '  stun_servers: ["127.0.0.1:3478"]',
    options.sendSide ? '  congestion_control: { allow_pause: true, use_send_side_bwe: true }' : '',
  ];
}

function waitForHttp(network, server, options) {
  const script = `
    const isReady = () => fetch('http://${address(server)}:${PORT}/').then((response) => response.ok, () => false);
    while (!(await isReady())) await new Promise((resolve) => setTimeout(resolve, 200));`;
  try {
    network.run('viewer', [process.execPath, '--input-type=module', '--eval', script]);
  } catch (cause) {
    throw new Error(`${server} did not start; see ${logPath(server, options)}`, { cause });
  }
}

/** Returns the URL and the token with which `identity` joins `room`. */
export function credentials(server, room, identity) {
  const expiry = Math.floor(Date.now() / 1000) + 3600;
  const claims = { iss: API_KEY, sub: identity, exp: expiry, video: { roomJoin: true, room } };
  const encode = (part) => Buffer.from(JSON.stringify(part)).toString('base64url');
  const body = `${encode({ alg: 'HS256', typ: 'JWT' })}.${encode(claims)}`;
  const signature = createHmac('sha256', SECRET).update(body).digest('base64url');
  return { url: `ws://${address(server)}:${PORT}`, token: `${body}.${signature}` };
}

/** Returns the estimates that Flotilla has logged since the Unix time `sinceMs`. The list is empty if it logs none. */
export function readEstimates(sinceMs, options) {
  // The text after the last line break can be an incomplete line.
  const lines = fs.readFileSync(logPath('flotilla', options), 'utf8').split('\n').slice(0, -1);
  return lines
    .filter((line) => line.startsWith('{') && line.includes(ESTIMATE_TARGET))
    .map((line) => JSON.parse(line))
    .filter((event) => event.message === 'allocated')
    .map(({ timestamp, peer, estimate_bps, allocated_bps }) => {
      return { at: Date.parse(timestamp), peer, estimate_bps, allocated_bps };
    })
    .filter((estimate) => estimate.at >= sinceMs);
}
