// Runs callers in one Chromium page. ../python/phones.py starts this program, and documents its input and output.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';
import { WebSocketServer } from 'ws';

import { IMPORT_MAP, launch } from './chromium.mjs';

const here = (path) => fileURLToPath(new URL(path, import.meta.url));
const html = `<!doctype html><title>phones</title>${IMPORT_MAP}
<script type="module" src="/phone_page.mjs"></script>`;

async function serve(request, response) {
  const { pathname } = new URL(request.url, 'http://localhost');
  const isScript = /\.m?js$/.test(pathname);
  response.setHeader('content-type', isScript ? 'text/javascript' : 'text/html');
  response.end(isScript ? await readFile(here(`.${pathname}`)) : html);
}

/** Passes lines between the page and a new Java process, which ends when its input does. */
function connectOkHttp(socket) {
  const options = ['-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC', '--class-path', here('../.venv/okhttp/*')];
  const java = spawn('java', [...options, here('../java/Sockets.java')], { stdio: ['pipe', 'pipe', 'inherit'] });
  java.on('exit', () => {
    throw new Error('Sockets.java ended; `tests/setup.sh long` installs its dependencies');
  });
  createInterface({ input: java.stdout }).on('line', (line) => socket.send(line));
  socket.on('message', (line) => java.stdin.write(`${line}\n`));
}

const server = createServer(serve).listen(0, '127.0.0.1');
await once(server, 'listening');
new WebSocketServer({ server }).on('connection', (socket, request) => {
  if (request.url === '/okhttp') connectOkHttp(socket);
  else socket.on('message', (line) => console.log(String(line)));
});

const browser = await launch(['--disable-audio-output']);
const page = await browser.newPage();
page.on('pageerror', (error) => console.error(error));
await page.goto(`http://127.0.0.1:${server.address().port}/`);
await page.waitForFunction(() => window.join);

console.log(JSON.stringify({ kind: 'event', name: 'ready', at: 0 }));
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  if (command.do !== 'join') break;
  await page.evaluate((caller) => window.join(caller), command);
}
await browser.close();
process.exit(0);
