// Holds one call with a voice agent on the demo's cluster, and prints its link. It imports no package, because it installs them.
//
// usage: flotilla demo | demo.mjs
// It copies its input, and ends with it. A failure of the call costs one line, and leaves the cluster running.

import { spawn } from 'node:child_process';
import { createHmac } from 'node:crypto';
import { once } from 'node:events';
import { copyFileSync, existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const HERE = import.meta.dirname;
const AGENT = 'order-desk';
const CALL_SECONDS = 180;
/** The end of the cluster's announcement, with the console's URL, the SDKs' URL, the key and its secret. */
const ANNOUNCEMENT = /console is at (\S+),.*SDKs connect to (\S+) \(key (\S+), secret (\S+)\).*Ctrl-C/s;

const children = new Set();
let scratch;
let isStopping = false;

/** Starts a program in its own process group. `line(pattern)` awaits such a line. `ended` fails with the reason that it has printed. */
function start(name, command, env) {
  if (isStopping) throw new Error('the demo has ended');
  const child = spawn(command[0], command.slice(1), { cwd: HERE, env, detached: true, stdio: ['ignore', 'pipe', 'pipe'] });
  children.add(child);
  const lines = [];
  for (const input of [child.stdout, child.stderr]) createInterface({ input }).on('line', (line) => lines.push(line));
  const ended = once(child, 'close').then(([code, signal]) => {
    children.delete(child);
    const reason = lines.find((line) => /error(?! code)/i.test(line)) ?? lines.at(-1) ?? `status ${code ?? signal}`;
    if (code !== 0) throw new Error(`${name} failed: ${reason.trim().slice(0, 300)}`);
  });
  ended.catch(() => {});
  async function line(pattern) {
    while (!lines.some((one) => pattern.test(one))) {
      if (!children.has(child)) throw (await ended) ?? new Error(`${name} has ended`);
      await sleep(100);
    }
    return lines.find((one) => pattern.test(one));
  }
  return { ended, line };
}

function signal(pid, name) {
  try {
    return process.kill(pid, name);
  } catch {
    return false;
  }
}

function stop() {
  isStopping = true;
  for (const { pid } of children) signal(-pid, 'SIGKILL');
  if (scratch) rmSync(scratch, { recursive: true, force: true, maxRetries: 3 });
}

/** tests/setup.sh keeps the same mark. */
async function install() {
  const [lock, mark] = [join(HERE, 'package-lock.json'), join(HERE, 'node_modules/.installed')];
  if (existsSync(mark) && readFileSync(mark).equals(readFileSync(lock))) return;
  console.log("Installing LiveKit's agent framework (360 MB) for a call with a voice agent.");
  await start('npm ci', ['npm', 'ci', '--no-update-notifier'], process.env).ended;
  copyFileSync(lock, mark);
}

async function freePort() {
  await using server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  return server.address().port;
}

function joinToken(key, secret) {
  const claims = {
    iss: key,
    sub: 'anna',
    exp: Math.floor(Date.now() / 1000) + CALL_SECONDS,
    video: { roomJoin: true, room: 'agent-call' },
    roomConfig: { agents: [{ agentName: AGENT, metadata: JSON.stringify({ tool_delay: 2 }) }] },
  };
  const parts = [{ alg: 'HS256', typ: 'JWT' }, claims];
  const text = parts.map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
  return `${text}.${createHmac('sha256', secret).update(text).digest('base64url')}`;
}

/** Returns the call's session once its agent has uploaded everything. */
async function call(url, key, secret) {
  scratch = mkdtempSync(join(tmpdir(), 'flotilla-agent-'));
  // The user's own variables could name a proxy, a collector or another LiveKit server.
  const env = { PATH: process.env.PATH, TMPDIR: scratch, LIVEKIT_URL: url };
  const worker = start('the agent', [process.execPath, 'talking_worker.mjs', 'start'], {
    ...env,
    LIVEKIT_API_KEY: key,
    LIVEKIT_API_SECRET: secret,
    LIVEKIT_AGENT_NAME: AGENT,
    LIVEKIT_OBSERVABILITY_URL: url.replace(/^ws/, 'http'),
    HEALTH_PORT: String(await freePort()),
  });
  await worker.line(/registered worker/);
  await start('the caller', [process.execPath, 'caller.mjs'], { ...env, CALLER_TOKEN: joinToken(key, secret) }).ended;
  const { pid, session } = JSON.parse(await worker.line(/^\{"event":"began"/));
  while (signal(pid, 0)) await sleep(100);
  return session;
}

async function show(consoleUrl, ...access) {
  try {
    await install();
    const late = Promise.withResolvers();
    setTimeout(late.reject, CALL_SECONDS * 1000, new Error(`it did not end within ${CALL_SECONDS} s`));
    const session = await Promise.race([call(...access), late.promise]);
    console.log(`A voice agent has held a call. See why one answer was slow: ${consoleUrl}#/call?session=${session}`);
  } catch (error) {
    if (!isStopping) console.log(`The demo has no call with a voice agent: ${error.message}`);
  }
  stop();
}

// The cluster gets the same signal, and prints until it has stopped.
for (const name of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(name, stop);
process.on('exit', stop);

let [printed, announced] = ['', null];
for await (const line of createInterface({ input: process.stdin })) {
  console.log(line);
  if (announced) continue;
  printed += `${line}\n`;
  announced = ANNOUNCEMENT.exec(printed);
  if (announced) show(...announced.slice(1));
}
process.exit();
