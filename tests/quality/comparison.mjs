// Averages the figures of all runs into a table, and decides whether Flotilla passes beside LiveKit.
// report.mjs prints the results. tests/quality/README.md states the conditions for passing.

import { CELLS } from './cells.mjs';
import { figures, mean, sum } from './figures.mjs';

export const SERVERS = ['flotilla', 'livekit'];

// Flotilla's frozen time may be at most this share of LiveKit's.
const FROZEN_RATIO_MAX = 0.7;
const EXIT_CODES = { PASS: 0, FAIL: 1, INVALID: 2, 'NO COMPARISON': 2 };

const COLUMNS = [
  { figure: 'frozen', title: 'frozen s', digits: 1 },
  { figure: 'statsFrozen', title: 'getStats s', digits: 1 },
  { figure: 'blank', title: 'no frame s', digits: 1 },
  { figure: 'height', title: 'height', digits: 0 },
  { figure: 'fps', title: 'decoded fps', digits: 1 },
  { figure: 'shown', title: 'shown fps', digits: 1 },
  { figure: 'stalled', title: 'stalled %', digits: 1 },
  { figure: 'concealed', title: 'concealed %', digits: 1 },
  { figure: 'videoBuffer', title: 'video jb ms', digits: 0 },
  { figure: 'audioBuffer', title: 'audio jb ms', digits: 0 },
  { figure: 'queue', title: 'queue ms', digits: 0 },
  { figure: 'offered', title: 'offered kbit/s', digits: 0 },
  { figure: 'received', title: 'received kbit/s', digits: 0 },
  { figure: 'relayed', title: 'relay kbit/s', digits: 0 },
  { figure: 'keyFrames', title: 'key frames', digits: 0 },
  { figure: 'keyFrameRequests', title: 'PLIs', digits: 0 },
  { figure: 'allKeyFrameRequests', title: 'all PLIs', digits: 0 },
  { figure: 'cpu', title: 'cpu %', digits: 0 },
  { figure: 'camera', title: 'camera fps', digits: 0 },
];

/** Returns the table as rows of text with the titles first, a summary of one line, and the exit code. */
export function compare(runs) {
  const measured = Object.keys(CELLS).filter((cell) => runs.some((run) => run.cell === cell));
  const cells = measured.map((name) => {
    const of = (server) => average(runs.filter((run) => run.cell === name && run.server === server));
    return { name, flotilla: of('flotilla'), livekit: of('livekit') };
  });
  const starved = cells.filter((cell) => SERVERS.some((server) => cell[server].rounds.some((one) => one.shortOfCpu)));
  const hasOneServer = new Set(runs.map((run) => run.server)).size === 1;
  const { status, details } = hasOneServer
    ? { status: 'NO COMPARISON', details: ['one server only'] }
    : decide(cells.filter((cell) => !CELLS[cell.name].relayed), runs.length > 0 && !starved.length);
  if (starved.length) details.push(`short of CPU: ${starved.map((cell) => cell.name)}`);
  return { table: table(cells), summary: `${status}: ${details.join('; ')}`, exitCode: EXIT_CODES[status] };
}

/** Returns the mean of each column, and the figures of each run as `rounds`. */
function average(runs) {
  const rounds = runs.map(figures);
  const means = COLUMNS.map(({ figure }) => [figure, mean(rounds.map((round) => round[figure]))]);
  return { ...Object.fromEntries(means), rounds };
}

function table(cells) {
  const titles = ['cell', 'server', ...COLUMNS.map(({ title }) => title), 'frozen by run', 'adapt s', 'recover s'];
  const rows = cells.flatMap((cell) =>
    SERVERS.filter((server) => cell[server].rounds.length).map((server) => [cell.name, server, ...row(cell[server])]),
  );
  return [titles, ...rows];
}

function row(means) {
  // A figure that does not apply to the cell is NaN.
  const fixed = (value, digits) => (Number.isNaN(value) ? '-' : value.toFixed(digits));
  const byRound = (text) => means.rounds.map(text).join(' ');
  return [
    ...COLUMNS.map(({ figure, digits }) => fixed(means[figure], digits)),
    byRound((round) => fixed(round.frozen, 1)),
    byRound((round) => round.adapt),
    byRound((round) => round.recover),
  ];
}

function decide(cells, isValid) {
  const flotilla = videoTotals(cells, 'flotilla');
  const livekit = videoTotals(cells, 'livekit');
  const worse = cells
    .filter((cell) => clearlyWorse(cell).length)
    .map((cell) => `${cell.name} (${clearlyWorse(cell).join(', ')})`);
  const passes =
    flotilla.frozen <= FROZEN_RATIO_MAX * livekit.frozen && flotilla.height >= livekit.height && !worse.length;
  const ratio = livekit.frozen ? (flotilla.frozen / livekit.frozen).toFixed(2) : '-';
  const frozen = `frozen ${flotilla.frozen.toFixed(1)} s against LiveKit's ${livekit.frozen.toFixed(1)} s`;
  const details = [
    `${cells.length} cells`,
    `${frozen} (ratio ${ratio}, at most ${FROZEN_RATIO_MAX})`,
    `height ${flotilla.height} against ${livekit.height}`,
    `clearly worse: ${worse.join(', ') || 'none'}`,
  ];
  if (!isValid) return { status: 'INVALID', details };
  return { status: passes ? 'PASS' : 'FAIL', details };
}

function videoTotals(cells, server) {
  const means = cells.filter((cell) => !CELLS[cell.name].audioOnly).map((cell) => cell[server]);
  return {
    frozen: sum(means.map(({ frozen }) => frozen)),
    height: Math.round(mean(means.map(({ height }) => height)) || 0),
  };
}

/** Returns the figures in which Flotilla is clearly worse than LiveKit in one cell. */
function clearlyWorse({ name, flotilla, livekit }) {
  const video = {
    frozen: flotilla.frozen > 1.3 * livekit.frozen + 2,
    height: flotilla.height < 0.75 * livekit.height,
    shown: flotilla.shown < 0.7 * livekit.shown,
  };
  const isWorse = {
    ...(CELLS[name].audioOnly ? {} : video),
    audio: flotilla.concealed > 1.3 * livekit.concealed + 3,
    queue: flotilla.queue > 1.5 * livekit.queue + 100,
  };
  return Object.keys(isWorse).filter((figure) => isWorse[figure]);
}
