#!/usr/bin/env node
// Prints the table and the summary of some runs, and writes report.html and one SVG file for each run.
//
// run.mjs calls it after measuring. `report.mjs FILE...` reports the runs that were saved with RAW=FILE.

import fs from 'node:fs';
import path from 'node:path';
import { fileURLToPath } from 'node:url';

import { CELLS } from './cells.mjs';
import { SERVERS, compare } from './comparison.mjs';
import { plot } from './plot.mjs';
import { timeline } from './timeline.mjs';

/** The folder for the page, the plots and the servers' logs. */
export const OUTPUT = process.env.OUT || fileURLToPath(new URL('../../artifacts/quality', import.meta.url));

const STYLE = `
  body { font: 14px sans-serif; color: #222; background: #fff; margin: 24px; }
  table { border-collapse: collapse; }
  th, td { padding: 4px 8px; text-align: right; border-bottom: 1px solid #ddd; }
  th:nth-child(-n + 2), td:nth-child(-n + 2) { text-align: left; }
  svg { max-width: 100%; height: auto; }`;

export function loadRuns(file) {
  return fs.readFileSync(file, 'utf8').split('\n').filter(Boolean).map((line) => JSON.parse(line));
}

/** Returns the exit code. */
export function report(runs) {
  const comparison = compare(runs);
  const plots = namedPlots(runs);
  fs.mkdirSync(OUTPUT, { recursive: true });
  for (const { name, svg } of plots) fs.writeFileSync(`${OUTPUT}/${name}.svg`, svg);
  fs.writeFileSync(`${OUTPUT}/report.html`, page(comparison, plots));
  if (process.env.VERBOSE) console.log(runs.map(timeline).join('\n'));
  console.log(textTable(comparison.table));
  console.log(`plots: ${path.join(OUTPUT, 'report.html')}`);
  console.log(comparison.summary);
  return comparison.exitCode;
}

/** Returns the plots in the order of the page: by cell, then by round, then by server. */
function namedPlots(runs) {
  const plots = runs.map((run) => {
    const { cell, server } = run;
    const round = runs.filter((other) => other.cell === cell && other.server === server).indexOf(run) + 1;
    return { cell, server, round, name: `${cell}-${server}${round > 1 ? `-${round}` : ''}`, svg: plot(run) };
  });
  const cellOrder = ({ cell }) => Object.keys(CELLS).indexOf(cell);
  const serverOrder = ({ server }) => SERVERS.indexOf(server);
  return plots.sort((a, b) => cellOrder(a) - cellOrder(b) || a.round - b.round || serverOrder(a) - serverOrder(b));
}

function textTable(rows) {
  const widths = rows[0].map((_, column) => Math.max(...rows.map((row) => row[column].length)));
  return rows.map((row) => row.map((text, column) => text.padStart(widths[column])).join('  ').trimEnd()).join('\n');
}

function page({ table, summary }, plots) {
  const [titles, ...rows] = table;
  const tableRow = (texts, tag) => `<tr>${texts.map((text) => `<${tag}>${text}</${tag}>`).join('')}</tr>`;
  const section = (cell) => [`<h2>${cell}</h2>`, ...plots.filter((one) => one.cell === cell).map(({ svg }) => svg)];
  return [
    '<!doctype html>',
    '<html lang="en">',
    '<meta charset="utf-8">',
    '<title>Quality on bad networks</title>',
    `<style>${STYLE}</style>`,
    '<h1>Quality on bad networks</h1>',
    `<p>${summary}</p>`,
    `<table>${[tableRow(titles, 'th'), ...rows.map((row) => tableRow(row, 'td'))].join('\n')}</table>`,
    '<p>tests/quality/README.md defines the figures.</p>',
    ...[...new Set(plots.map(({ cell }) => cell))].flatMap(section),
    '</html>\n',
  ].join('\n');
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  process.exitCode = report(process.argv.slice(2).flatMap(loadRuns));
}
