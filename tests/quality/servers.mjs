// Starts the nodes of Flotilla and LiveKit on their hosts, and signs tokens for them.
// Also reads Flotilla's bandwidth estimates from its log.

import { execFileSync } from 'node:child_process';
import { createHmac } from 'node:crypto';
import fs from 'node:fs';

import { RELAYED_ROUTE, address, directRoute } from './network.mjs';
import { startProcess, temporary } from './processes.mjs';

const LAUNCHER = `${import.meta.dirname}/../interop/python/launcher.py`;
const PORT = 7880;
const CLUSTER_PORT = 7890;
const API_KEY = 'devkey';
const SECRET = 'secret'.repeat(6);
const ESTIMATE_TARGET = 'flotilla_media::bwe';

const logPath = (host, options) => `${options.output}/${host}.log`;

/** Starts a single node of `server`. */
export function startServer(network, server, options) {
  network.reset(directRoute(server));
  startNode(network, { server, host: server }, options);
}

/** Starts a separate cluster of Flotilla, with one node in each of two regions. */
export function startRegions(network, options) {
  const { publisher, viewer } = RELAYED_ROUTE;
  network.reset(RELAYED_ROUTE);
  startNode(network, { server: 'flotilla', host: publisher }, options);
  startNode(network, { server: 'flotilla', host: viewer, peer: publisher }, options);
}

/** Returns when the node answers HTTP requests. With `peer`, it joins the cluster of that host. */
function startNode(network, { server, host, peer }, options) {
  const binary = options.binaries[server];
  if (!fs.existsSync(binary)) throw new Error(`the binary of ${server} is missing: ${binary}`);
  const config = `${temporary}/${host}.yaml`;
  const lines = server === 'flotilla' ? flotillaConfig(host, peer ? 2 : 1, options) : livekitConfig(options);
  fs.writeFileSync(config, [`port: ${PORT}`, `keys: { ${API_KEY}: ${SECRET} }`, ...lines, ''].join('\n'));
  const enrol = peer ? ['join', '--peer', `${address(peer)}:${CLUSTER_PORT}`] : ['init'];
  if (server === 'flotilla') network.run(host, [binary, 'cluster', ...enrol, '--config', config]);
  // The address is an argument, so that FLOTILLA_YAML can have the key `rtc`.
  const args = [...(server === 'flotilla' ? ['start', '--node-ip', address(host)] : []), '--config', config];
  const log = fs.openSync(logPath(host, options), 'w');
  startProcess(network.launcher(host, binary), args, { stdio: ['ignore', log, log] });
  waitForHttp(network, host, options);
}

function flotillaConfig(host, nodeId, options) {
  const clusterAddress = `${address(host)}:${CLUSTER_PORT}`;
  const settings = {
    logging: { json: true, level: `info,${ESTIMATE_TARGET}=debug` },
    admin: { bind: '127.0.0.1:7891' },
    cluster: { region: host, bind: clusterAddress, advertise: clusterAddress },
  };
  const words = [LAUNCHER, `${nodeId}`, `${temporary}/data-${host}`, JSON.stringify(settings)];
  // Both servers get the same keys.
  const { keys, ...config } = JSON.parse(execFileSync('python3', words));
  return [...Object.entries(config).map(([name, value]) => `${name}: ${JSON.stringify(value)}`), options.flotillaYaml];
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

function waitForHttp(network, host, options) {
  const script = `
    const isReady = () => fetch('http://${address(host)}:${PORT}/').then((response) => response.ok, () => false);
    while (!(await isReady())) await new Promise((resolve) => setTimeout(resolve, 200));`;
  try {
    network.run(host, [process.execPath, '--input-type=module', '--eval', script]);
  } catch (cause) {
    throw new Error(`${host} did not start; see ${logPath(host, options)}`, { cause });
  }
}

/** Returns the URL and the token with which `identity` joins `room` at `host`. */
export function credentials(host, room, identity) {
  const expiry = Math.floor(Date.now() / 1000) + 3600;
  const claims = { iss: API_KEY, sub: identity, exp: expiry, video: { roomJoin: true, room } };
  const encode = (part) => Buffer.from(JSON.stringify(part)).toString('base64url');
  const body = `${encode({ alg: 'HS256', typ: 'JWT' })}.${encode(claims)}`;
  const signature = createHmac('sha256', SECRET).update(body).digest('base64url');
  return { url: `ws://${address(host)}:${PORT}`, token: `${body}.${signature}` };
}

/** Returns the estimates that `host` has logged since the Unix time `sinceMs`. The list is empty if it logs none. */
export function readEstimates(host, sinceMs, options) {
  // The text after the last line break can be an incomplete line.
  const lines = fs.readFileSync(logPath(host, options), 'utf8').split('\n').slice(0, -1);
  return lines
    .filter((line) => line.startsWith('{') && line.includes(ESTIMATE_TARGET))
    .map((line) => JSON.parse(line))
    .filter((event) => event.message === 'allocated')
    .map(({ timestamp, peer, estimate_bps, allocated_bps }) => {
      return { at: Date.parse(timestamp), peer, estimate_bps, allocated_bps };
    })
    .filter((estimate) => estimate.at >= sinceMs);
}
