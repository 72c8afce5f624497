// Opens the page of docs/getting-started.md at the given address, and joins. Prints a line after the join, and
// another when the page plays remote video and audio. It stays in the room until SIGINT.

import { launch, until } from './chromium.mjs';

const page = await (await launch()).newPage();
await page.goto(process.argv[2]);
await page.getByRole('button', { name: 'Join' }).click();
console.log(await until(page, () => document.querySelector('#message').textContent, null, 30, 'the join'));

const playsVideo = () => document.querySelector('video')?.getVideoPlaybackQuality().totalVideoFrames > 15;
await until(page, playsVideo, null, 30, 'video');
await until(page, () => document.querySelector('audio')?.currentTime > 0, null, 30, 'audio');

const analyser = await page.evaluateHandle(() => {
  const context = new AudioContext();
  const source = context.createMediaStreamSource(document.querySelector('audio').srcObject);
  return source.connect(new AnalyserNode(context, { fftSize: 32768 }));
});
const isAudible = (analyser) => {
  const samples = new Float32Array(analyser.fftSize);
  analyser.getFloatTimeDomainData(samples);
  return samples.some((sample) => sample > 0.01);
};
await until(page, isAudible, analyser, 30, 'the beep of the fake microphone');
console.log('playing');
