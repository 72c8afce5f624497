// Computes the figures of one run from its samples and its decoded frames. tests/quality/README.md defines them.
// comparison.mjs averages and compares the figures, and plot.mjs draws the frame intervals.

import { CELLS } from './cells.mjs';

// A frame that is shown for longer than this is a freeze.
const FREEZE_SECONDS = 0.3;
// A frame that is shown for longer than this is a stall.
const STALL_SECONDS = 0.1;
const SCREEN_HZ = 60;
// A viewer has adapted after this time without a freeze.
const ADAPTED_SECONDS = 5;
// A viewer has recovered after this time at the top layer without a freeze.
const RECOVERED_SECONDS = 2;
const LAYERS = 3;
export const TOP_HEIGHT = 720;

export const sum = (values) => values.reduce((total, value) => total + value, 0);
export const mean = (values) => sum(values) / values.length;
export const range = (from, to) => Array.from({ length: Math.max(0, to - from) }, (_, index) => from + index);

export function figures(run) {
  const tracks = frameIntervals(run);
  const all = { ...frameFigures(run, tracks), ...statsFigures(run), ...reactionTimes(run, tracks.flat()) };
  const links = run.samples.slice(1);
  return {
    ...all,
    queue: mean(links.map((sample) => sample.down.queue + sample.uplink.queue)),
    offered: mean(links.map((sample) => sample.down.offered)),
    received: mean(links.map((sample) => sample.down.passed)),
    relayed: mean(links.map((sample) => sample.relay?.offered)),
    cpu: run.cpu,
    shortOfCpu: all.camera < 27 || run.lag > 100 || links.some((sample) => sample.down.late > 200),
  };
}

/** Returns for each video track the interval in which each frame was shown, in seconds from the start. */
export function frameIntervals({ cell, frames, start }) {
  const { seconds, tracks = 1 } = CELLS[cell];
  return range(0, tracks).map((track) => {
    // A track has several lists of frames if the viewer subscribed to it again.
    const lists = frames.filter((_, index) => index % tracks === track);
    const decoded = lists.flat().map(([at, height]) => ({ from: (at - start) / 1000, height }));
    const first = { from: 0, height: decoded.findLast(({ from }) => from <= 0)?.height ?? 0 };
    const shown = [first, ...decoded.filter(({ from }) => from > 0 && from < seconds)];
    return shown.map(({ from, height }, index) => {
      const to = shown[index + 1]?.from ?? seconds;
      return { from, to, height, frozen: to - from > FREEZE_SECONDS };
    });
  });
}

/** Returns the intervals of the frames that were decoded in one second. The first interval predates the start. */
export function decodedIn(intervals, second) {
  return intervals.slice(1).filter(({ from }) => Math.floor(from) === second);
}

/** Returns the growth of a `getStats` counter, summed over the streams of one direction and kind. */
export function growth(samples, { direction, kind, field }) {
  const values = (sample) =>
    (sample[direction] ?? []).filter((stream) => stream.kind === kind).map((stream) => [stream.ssrc, stream[field]]);
  const first = new Map(values(samples[0]));
  const last = new Map(samples.flatMap(values));
  return sum([...last].map(([ssrc, value]) => (value ?? 0) - (first.get(ssrc) ?? 0)));
}

function frameFigures(run, tracks) {
  const { seconds } = CELLS[run.cell];
  const frozen = tracks.flat().filter((interval) => interval.frozen);
  const moving = tracks.flat().filter((interval) => !interval.frozen);
  const blankSeconds = (intervals) => range(0, seconds).filter((second) => !decodedIn(intervals, second).length);
  const stalls = tracks.flat().map(({ from, to }) => to - from).filter((length) => length > STALL_SECONDS);
  // Of the frames that are decoded between two refreshes of the screen, only one is shown.
  const refreshes = (intervals) => new Set(intervals.slice(1).map(({ from }) => Math.floor(from * SCREEN_HZ))).size;
  return {
    shown: mean(tracks.map(refreshes)) / seconds,
    stalled: (100 * sum(stalls)) / seconds / tracks.length,
    frozen: sum(frozen.map(({ from, to }) => to - from)) / tracks.length,
    blank: mean(tracks.map((intervals) => blankSeconds(intervals).length)),
    height: sum(moving.map(({ from, to, height }) => height * (to - from))) / seconds / tracks.length,
  };
}

function statsFigures({ cell, samples }) {
  const { seconds, tracks = 1 } = CELLS[cell];
  const video = (field) => growth(samples, { direction: 'received', kind: 'video', field });
  const audio = (field) => growth(samples, { direction: 'received', kind: 'audio', field });
  const sent = (field) => growth(samples, { direction: 'sent', kind: 'video', field });
  // An empty first sample makes each counter start at 0.
  const sinceJoin = (direction, field) => growth([{}, ...samples], { direction, kind: 'video', field });
  const bufferMs = (counter) => (1000 * counter('jitterBufferDelay')) / counter('jitterBufferEmittedCount');
  const audioSamples = audio('totalSamplesReceived');
  return {
    statsFrozen: (video('totalFreezesDuration') + video('totalPausesDuration')) / tracks,
    fps: video('framesDecoded') / seconds / tracks,
    concealed: audioSamples ? (100 * audio('concealedSamples')) / audioSamples : 100,
    videoBuffer: tracks ? bufferMs(video) || 0 : NaN,
    audioBuffer: bufferMs(audio) || 0,
    keyFrames: sinceJoin('received', 'keyFramesDecoded') / tracks,
    keyFrameRequests: sent('pliCount') / tracks,
    allKeyFrameRequests: sinceJoin('sent', 'pliCount') / tracks,
    // Each layer reports the frames of the same camera.
    camera: sent('captured') / seconds / tracks / LAYERS,
  };
}

function reactionTimes(run, intervals) {
  const { seconds, narrow } = CELLS[run.cell];
  if (!narrow) return { adapt: '', recover: '' };
  const [narrowed, widened] = narrow;
  const isMoving = (interval) => !interval.frozen;
  const isAtTop = (interval) => !interval.frozen && interval.height === TOP_HEIGHT;
  return {
    adapt: secondsUntil(intervals, isMoving, { from: narrowed, to: widened, length: ADAPTED_SECONDS }),
    recover: secondsUntil(intervals, isAtTop, { from: widened, to: seconds, length: RECOVERED_SECONDS }),
  };
}

/** Returns, as text, the seconds after `from` at which `condition` starts to hold for `length` seconds. */
function secondsUntil(intervals, condition, { from, to, length }) {
  const holdsFrom = (second) =>
    intervals.every((interval) => interval.to <= second || interval.from >= second + length || condition(interval));
  const first = range(from, to - length + 1).find(holdsFrom);
  return first === undefined ? `>${to - length - from}` : `${first - from}`;
}
