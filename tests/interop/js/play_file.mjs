// Plays media files to their end in Chromium, and prints what it measured as JSON.

import { readFileSync } from 'node:fs';
import { pathToFileURL } from 'node:url';
import { launch } from './chromium.mjs';

async function play(audio) {
  const video = document.querySelector('video');
  const result = {};
  await new Promise((resolve, reject) => {
    video.onended = resolve;
    video.onerror = () => reject(new Error(video.error.message));
    video.defaultPlaybackRate = audio ? 16 : 4;
    video.load();
    video.play().catch(reject);
  });
  if (audio) {
    const bytes = Uint8Array.fromBase64(audio);
    result.decoded = (await new OfflineAudioContext(2, 1, 48000).decodeAudioData(bytes.buffer)).duration;
  }
  return { ...result, seconds: video.currentTime, frames: video.webkitDecodedFrameCount };
}

const browser = await launch();
try {
  const page = await browser.newPage();
  const results = [];
  for (const path of process.argv.slice(2)) {
    await page.goto(pathToFileURL(path).href);
    results.push(await page.evaluate(play, path.endsWith('.ogg') && readFileSync(path, 'base64')));
  }
  console.log(JSON.stringify(results));
} finally {
  await browser.close();
}
