// Test media through media elements, because Firefox has no track processors or generators.

import { FPS, HEIGHT, RATE, WIDTH, cycle, drawCounter, readCounter } from './agent_code.mjs';

const context = () =>
  Object.assign(document.createElement('canvas'), { width: WIDTH, height: HEIGHT }).getContext('2d', { willReadFrequently: true });

/** Stamps each change of `read()` while the track is subscribed. Reports the receiver's state after 5 s without one. */
async function poll(track, interval, read, stamp, report) {
  for (let last = null, idle = 0; track.receiver; ) {
    const value = read() ?? last;
    if (value !== last) stamp();
    idle = value === last ? idle + 1 : 0;
    if (idle === Math.round(5000 / interval)) {
      const stats = [...(await track.receiver.getStats()).values()].filter((one) => one.type === 'inbound-rtp');
      report(JSON.stringify({ kind: track.kind, state: track.mediaStreamTrack.readyState, value, stats }));
    }
    last = value;
    await new Promise((resolve) => setTimeout(resolve, interval));
  }
}

/** Follows the RTP timestamp of the last played packet, which concealment does not advance. */
export const listen = (track, stamp, report) =>
  poll(track, 20, () => track.receiver.getSynchronizationSources()[0]?.rtpTimestamp, stamp, report);

export function watch(track, stamp, report) {
  const element = track.attach();
  const canvas = context();
  const read = () => {
    canvas.drawImage(element, 0, 0, WIDTH, HEIGHT);
    return readCounter(new Uint8Array(new Uint32Array(canvas.getImageData(0, 0, WIDTH, HEIGHT).data.buffer)), WIDTH, HEIGHT);
  };
  return poll(track, 1000 / FPS, read, stamp, report);
}

export async function makeAudio() {
  const turns = Array(1000).fill(Int16Array.from(cycle(), (sample) => sample * 32767));
  const bytes = turns.length * turns[0].byteLength;
  const format = [Uint32Array.of(16), Uint16Array.of(1, 1), Uint32Array.of(RATE, 2 * RATE), Uint16Array.of(2, 16)];
  const wave = new Blob(['RIFF', Uint32Array.of(36 + bytes), 'WAVEfmt ', ...format, 'data', Uint32Array.of(bytes), ...turns]);
  const element = Object.assign(new Audio(URL.createObjectURL(wave)), { loop: true });
  const stream = element.mozCaptureStream();
  await element.play();
  const close = () => {
    element.pause();
    URL.revokeObjectURL(element.src);
  };
  return { track: stream.getAudioTracks()[0], close };
}

export function makeVideo(stop) {
  const canvas = context();
  const luma = new Uint8Array(WIDTH * HEIGHT);
  let count = 0;
  const timer = setInterval(() => {
    drawCounter(luma, count++ % 65536);
    const grey = new Uint32Array(luma).map((value) => 0xff000000 + value * 0x010101);
    canvas.putImageData(new ImageData(new Uint8ClampedArray(grey.buffer), WIDTH), 0, 0);
  }, 1000 / FPS);
  stop.addEventListener('abort', () => clearInterval(timer));
  return canvas.canvas.captureStream().getVideoTracks()[0];
}
