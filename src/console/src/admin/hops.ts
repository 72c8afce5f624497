// What the charts of a participant and the timeline of a call both know about hops.

import type { Period } from '../parts/Lanes';
import { proto } from './api';
import { words } from './format';

/** A longer time between two intervals interrupts a line. */
const GAP_MS = 1000;

/** Without `client`, the name has only the nodes. */
export function nameOf({ kind, fromNode, toNode }: proto.HopStats, client?: string): string {
  const end = (word: string, node: bigint | undefined) => (node === undefined ? client && `${word} ${client}` : `${word} node ${node}`);
  return [words(proto.HopKind[kind]), end('from', fromNode), end('to', toNode)].filter(Boolean).join(' ');
}

export const periodOf = ({ startMs, endMs }: { startMs: bigint; endMs: bigint }): Period => ({ from: Number(startMs), to: Number(endMs) });

export const isContinued = ({ endMs }: proto.Interval, next: proto.Interval | undefined) => !!next && next.startMs - endMs < GAP_MS;

/** Joins neighbouring intervals. */
export function periodsOf(intervals: proto.Interval[]): Period[] {
  const periods: Period[] = [];
  for (const [index, interval] of intervals.entries()) {
    const [former, last] = [intervals[index - 1], periods.at(-1)];
    if (former && last && isContinued(former, interval)) last.to = Number(interval.endMs);
    else periods.push(periodOf(interval));
  }
  return periods;
}

export const badPeriods = (history: proto.Interval[]) => periodsOf(history.filter(({ badMs }) => badMs > 0));
