// Opens each video file over a link of 20 Mbit/s, and seeks to two thirds of it, in Chromium and Firefox.
// Prints what it measured as JSON.

import { once } from 'node:events';
import { createReadStream, statSync } from 'node:fs';
import { createServer } from 'node:http';
import { setTimeout } from 'node:timers/promises';
import { launch } from './chromium.mjs';
import { FirefoxPage } from './firefox_page.mjs';

const BYTES_PER_MS = 2500;
const paths = process.argv.slice(2);
let loaded = 0;

async function serve(request, response) {
  const path = paths[request.url.slice(1)];
  if (!path) return response.end('<!doctype html>');
  const { size } = statSync(path);
  const [, first, last] = /(\d+)-(\d*)/.exec(request.headers.range ?? '0-');
  const range = { start: Number(first), end: Math.min(size - 1, Number(last || size)) };
  response.writeHead(206, {
    'accept-ranges': 'bytes',
    'content-type': `video/${path.split('.').pop()}`,
    'content-length': range.end - range.start + 1,
    'content-range': `bytes ${range.start}-${range.end}/${size}`,
  });
  for await (const piece of createReadStream(path, range)) {
    if (response.destroyed) return;
    loaded += piece.length;
    response.write(piece);
    await setTimeout(piece.length / BYTES_PER_MS);
  }
  response.end();
}

/** This function runs inside the page. */
async function seek(source) {
  const video = document.body.appendChild(document.createElement('video'));
  const event = (name) =>
    new Promise((resolve, reject) => {
      video.addEventListener(name, resolve, { once: true });
      video.onerror = () => reject(new Error(video.error.message));
    });
  const begun = performance.now();
  video.src = source;
  await event('loadedmetadata');
  const { duration } = video;
  video.currentTime = (duration * 2) / 3;
  await event('seeked');
  const result = { duration, position: video.currentTime, width: video.videoWidth, wait: (performance.now() - begun) / 1000 };
  video.removeAttribute('src');
  video.load();
  return result;
}

async function measure(page) {
  const results = [];
  for (const index of paths.keys()) {
    loaded = 0;
    results.push({ ...(await page.evaluate(seek, `/${index}`)), loaded });
  }
  return results;
}

const server = createServer(serve);
await once(server.listen(0, '127.0.0.1'), 'listening');
const browser = await launch();
const page = await browser.newPage();
await page.goto(`http://127.0.0.1:${server.address().port}/page`);
const chromium = await measure(page).finally(() => browser.close());
const other = await FirefoxPage.open(serve);
const firefox = await measure(other).finally(() => other.close());
console.log(JSON.stringify({ chromium, firefox }));
process.exit();
