// Formats one run as text with one value for each second. report.mjs prints it if VERBOSE is set.

import { CELLS } from './cells.mjs';
import { decodedIn, frameIntervals, growth, range } from './figures.mjs';

const LAYER_LETTERS = { 180: 'L', 360: 'M', 720: 'H' };
const AUDIO_SAMPLE_RATE = 48000;

export function timeline(run) {
  const row = (name, value) => `  ${name}: ${range(0, CELLS[run.cell].seconds).map(value).join(' ')}`;
  const kbit = (bps) => (Number.isFinite(bps) ? Math.round(bps / 1000) : '-');
  const logged = (second) => run.estimates?.findLast(({ at }) => Math.floor((at - run.start) / 1000) === second);
  const protocols = new Set(run.samples.flatMap((sample) => sample.received.map((stream) => stream.protocol)));
  const events = run.events.map(([at, text]) => `${Math.round((at - run.start) / 1000)} ${text}`);
  return [
    `${run.cell} ${run.server} over ${[...protocols]}`,
    ...frameIntervals(run).map((intervals) => row('layer and fps', (second) => layerAndRate(intervals, second))),
    row('offered kbit', (second) => run.samples[second + 1].down.offered),
    row('estimate kbit', (second) => kbit(logged(second)?.estimate_bps)),
    row('allocated kbit', (second) => kbit(logged(second)?.allocated_bps)),
    row('REMB kbit', (second) => kbit(run.samples[second + 1].received[0]?.remb)),
    row('concealed %', (second) => concealedPercent(run.samples.slice(second, second + 2))),
    `  events: ${events.join('; ')}`,
  ].join('\n');
}

function layerAndRate(intervals, second) {
  const frames = decodedIn(intervals, second);
  return frames.length ? `${LAYER_LETTERS[frames.at(-1).height] ?? '?'}${frames.length}` : '-';
}

function concealedPercent(samples) {
  const concealed = growth(samples, { direction: 'received', kind: 'audio', field: 'concealedSamples' });
  return Math.round((100 * concealed) / AUDIO_SAMPLE_RATE);
}
