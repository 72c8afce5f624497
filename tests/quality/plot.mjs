// Draws one run as a standalone SVG image, which report.mjs embeds and also saves as a file.
// The top panel shows rates. Below it, one panel for each video track shows the picture's height and its freezes.

import { CELLS, CLEAN } from './cells.mjs';
import { TOP_HEIGHT, frameIntervals, range } from './figures.mjs';

const WIDTH = 720;
const MARGIN = { left: 64, right: 16, top: 72, bottom: 28 };
const RATE_PANEL_HEIGHT = 180;
const TRACK_PANEL_HEIGHT = 80;
const PANEL_GAP = 16;
const LEGEND_COLUMNS = 3;
// The rate axis leaves this factor above the link's capacity. Higher rates are drawn at its upper end.
const RATE_HEADROOM = 1.5;
// The capacity that scales the rate axis of an unconstrained link.
const SCALE_KBIT_MAX = 3000;

const FREEZE_COLOUR = '#f4b0a8';
const STYLES = {
  capacity: 'stroke="#222" stroke-width="1.5" stroke-dasharray="6 3"',
  estimate: 'stroke="#0072b2" stroke-width="2"',
  offered: 'stroke="#e69f00" stroke-width="1.5"',
  height: 'stroke="#009e73" stroke-width="2"',
  freeze: `stroke="${FREEZE_COLOUR}" stroke-width="10"`,
  grid: 'stroke="#e2e2e2"',
};

export function plot(run) {
  const { seconds, title } = CELLS[run.cell];
  const rates = rateSeries(run);
  const tracks = frameIntervals(run);
  const trackTop = (index) => MARGIN.top + RATE_PANEL_HEIGHT + PANEL_GAP + index * (TRACK_PANEL_HEIGHT + PANEL_GAP);
  const axisTop = trackTop(tracks.length);
  const height = axisTop + MARGIN.bottom;
  const label = (index) => (tracks.length > 1 ? `track ${index + 1}, px` : 'height, px');
  return [
    `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${height}" viewBox="0 0 ${WIDTH} ${height}"`,
    ' role="img" font-family="sans-serif" font-size="12" fill="#222">',
    `<rect width="${WIDTH}" height="${height}" fill="#fff"/>`,
    text([MARGIN.left, 18], `${serverName(run)}, ${run.cell}: ${title}`, 'font-weight="bold"'),
    ...legend([...rates, { style: 'height', label: 'height of the picture' }, { style: 'freeze', label: 'freeze' }]),
    text([WIDTH - MARGIN.right, 57], 'higher rates are drawn at the top', 'text-anchor="end" fill="#666"'),
    ...ratePanel(rates, seconds),
    ...tracks.flatMap((track, index) => trackPanel(track, { top: trackTop(index), label: label(index), seconds })),
    ...timeTicks(seconds).map((second) => text([timeToX(second, seconds), axisTop], second, 'text-anchor="middle"')),
    text([timeToX(seconds / 2, seconds), axisTop + 18], 'time, s', 'text-anchor="middle"'),
    '</svg>\n',
  ].join('\n');
}

function serverName({ server, sendSide }) {
  if (server === 'flotilla') return 'Flotilla';
  return sendSide ? 'LiveKit (send-side)' : 'LiveKit';
}

/** Returns capacity, offered rate and estimate. Each has `points` of a second and a rate in kbit/s. */
function rateSeries(run) {
  const { changes, seconds } = CELLS[run.cell];
  const isUplink = changes.some(([, change]) => change.publisher);
  const steps = changes.map(([second, change]) => [second, change[isUplink ? 'publisher' : 'down']?.kbit]);
  const capacities = (steps.length ? steps : [[0]]).map(([second, kbit = CLEAN.kbit]) => [second, kbit]);
  // A sample counts the second that precedes it.
  const offered = run.samples.slice(1).map((sample, second) => [second, sample[isUplink ? 'uplink' : 'down'].offered]);
  const link = isUplink ? "publisher's link" : "viewer's link";
  return [
    { style: 'capacity', label: `capacity of the ${link}`, points: stepPoints(capacities, seconds) },
    { style: 'offered', label: `offered to the ${link}`, points: stepPoints(offered, seconds) },
    { style: 'estimate', ...estimateSeries(run) },
  ];
}

function estimateSeries({ server, estimates = [], samples, start, cell }) {
  if (server === 'flotilla') {
    const points = estimates.map(({ at, estimate_bps }) => [(at - start) / 1000, estimate_bps / 1000]);
    const label = points.length ? "estimate of the viewer's link" : 'estimate (not logged)';
    return { label, points: points.filter(([second]) => second <= CELLS[cell].seconds) };
  }
  const rembs = samples.map((sample, second) => [second, sample.received[0]?.remb / 1000]);
  const points = rembs.filter(([, kbit]) => kbit > 0);
  return { label: points.length ? "viewer's REMB" : "viewer's REMB (none)", points };
}

/** Returns the corners of a line that keeps each value until the next one starts. */
function stepPoints(steps, end) {
  return steps.flatMap(([second, value], index) => [[second, value], [steps[index + 1]?.[0] ?? end, value]]);
}

function legend(entries) {
  const columnWidth = (WIDTH - MARGIN.left - MARGIN.right) / LEGEND_COLUMNS;
  return entries.flatMap(({ style, label }, index) => {
    const x = MARGIN.left + (index % LEGEND_COLUMNS) * columnWidth;
    const y = 36 + 17 * Math.floor(index / LEGEND_COLUMNS);
    return [line([[x, y], [x + 18, y]], style), text([x + 23, y + 4], label)];
  });
}

/** The scale depends only on the cell, so the plots of both servers are comparable. */
function ratePanel(series, seconds) {
  const capacity = series.find(({ style }) => style === 'capacity');
  const widestKbit = Math.min(SCALE_KBIT_MAX, Math.max(...capacity.points.map(([, kbit]) => kbit)));
  const tickKbit = widestKbit > 1000 ? 1000 : 250;
  const tickCount = Math.ceil((RATE_HEADROOM * widestKbit) / tickKbit);
  const ticks = range(0, tickCount + 1).map((index) => index * tickKbit);
  const panel = new Panel({ top: MARGIN.top, height: RATE_PANEL_HEIGHT, ticks, seconds });
  return [...panel.axes('rate, kbit/s'), ...series.map(({ points, style }) => panel.line(points, style))];
}

function trackPanel(intervals, { top, label, seconds }) {
  const ticks = [0, TOP_HEIGHT / 4, TOP_HEIGHT / 2, TOP_HEIGHT];
  const panel = new Panel({ top, height: TRACK_PANEL_HEIGHT, ticks, seconds });
  const switches = intervals.filter(({ height }, index) => height !== intervals[index - 1]?.height);
  const heights = stepPoints(switches.map(({ from, height }) => [from, height]), seconds);
  const freezes = intervals.filter(({ frozen }) => frozen).map(({ from, to }) => panel.band(from, to));
  return [...freezes, ...panel.axes(label), panel.line(heights, 'height')];
}

/** A rectangle of the image, with time from left to right and values from 0 up to the last of `ticks`. */
class Panel {
  constructor({ top, height, ticks, seconds }) {
    Object.assign(this, { top, height, ticks, seconds });
  }

  axes(label) {
    const rotation = `transform="translate(16 ${this.top + this.height / 2}) rotate(-90)"`;
    return [
      ...this.ticks.map((value) => this.line([[0, value], [this.seconds, value]], 'grid')),
      ...timeTicks(this.seconds).map((second) => this.line([[second, 0], [second, Infinity]], 'grid')),
      ...this.ticks.map((value) => text([MARGIN.left - 6, this.#y(value) + 4], value, 'text-anchor="end"')),
      text([0, 0], label, `text-anchor="middle" ${rotation}`),
    ];
  }

  line(points, style) {
    return line(points.map(([second, value]) => [timeToX(second, this.seconds), this.#y(value)]), style);
  }

  band(from, to) {
    const left = timeToX(from, this.seconds);
    const size = `width="${round(timeToX(to, this.seconds) - left)}" height="${this.height}"`;
    return `<rect x="${round(left)}" y="${this.top}" ${size} fill="${FREEZE_COLOUR}"/>`;
  }

  #y(value) {
    return this.top + this.height * (1 - Math.min(1, value / this.ticks.at(-1)));
  }
}

function timeTicks(seconds) {
  return range(0, Math.floor(seconds / 5) + 1).map((index) => 5 * index);
}

function timeToX(second, seconds) {
  return MARGIN.left + ((WIDTH - MARGIN.left - MARGIN.right) * second) / seconds;
}

function line(points, style) {
  return `<polyline points="${points.map((point) => point.map(round)).join(' ')}" fill="none" ${STYLES[style]}/>`;
}

function text([x, y], content, attributes = '') {
  return `<text x="${round(x)}" y="${round(y)}" ${attributes}>${content}</text>`;
}

function round(pixels) {
  return Math.round(10 * pixels) / 10;
}
