// Tones stand in for the voices of talking_worker.mjs and caller.mjs.

export const RATE = 24_000;

export function tone(hertz, seconds) {
  return Int16Array.from({ length: RATE * seconds }, (_, at) => 12_000 * Math.sin((2 * Math.PI * hertz * at) / RATE));
}

export function isLoud(frame) {
  return frame.data.some((sample) => sample > 1_000);
}
