// Combines the cluster's takeover records with the measured frames into one row per participant.
//
// After a crash, a participant can have two takeovers. The cluster assigns a new home, and the client may resume on
// another node. The row shows the home before the first takeover and the home after the last.

import type { FailoverRow } from '../parts/model';
import type { ClusterView, Takeover } from './api';
import { homeOf, type NameOf } from './cluster';
import type { FrameLog } from './frames';

export interface Failover {
  node: number;
  /** What has happened to the node, such as `crashed`. */
  event: string;
  /** Whether the node has handed its participants over, and still runs. */
  isDrain: boolean;
  /** Time of the failure, in milliseconds since 1970. */
  at: number;
  /** End of the measured period. */
  until: number;
  /** Whether the measurement has ended, so that the rows no longer change. */
  isFinal: boolean;
  rows: FailoverRow[];
}

/** The page's knowledge at one time. */
export interface Observation {
  view: ClusterView;
  frames: FrameLog;
  now: number;
}

/** Time after the last takeover during which a freeze still counts for the failover. */
const SETTLE_MS = 4_000;
/** Time after the failure at which the measurement ends in any case. */
const MEASURE_MS_MAX = 40_000;
/** Age up to which a takeover can start a new measurement. */
const DETECT_MS_MAX = 15_000;

/** The causes of takeovers that are no crash. */
const EVENTS: Record<string, string> = {
  drained: 'was drained',
  stopped: 'was stopped',
  removed: 'was removed',
  unreachable: 'stopped responding',
  stalled: 'stalled',
};

/** Starts to measure the failure or drain of `node` at the time `at`. `cause` is that of a takeover. */
export function beginFailover({ node, at, cause }: { node: number; at: number; cause: string }, view: ClusterView, nameOf: NameOf): Failover {
  const rows = (view.room?.participants ?? []).map(({ identity, node: home }): FailoverRow => {
    const from = homeOf(view, identity, at - 1) ?? home;
    const to = from === node ? 'moving' : from;
    return { identity, name: nameOf(identity), from, to, committedMs: null, resumedMs: null, gap: null };
  });
  rows.sort((one, other) => Number(other.from === node) - Number(one.from === node) || one.name.localeCompare(other.name));
  return { node, event: EVENTS[cause] ?? 'crashed', isDrain: cause === 'drained', at, until: at + SETTLE_MS, isFinal: false, rows };
}

/** Finds a failure or drain after the time `since` that this page did not cause, such as a kill in another window. */
export function detectFailure(since: number, { view, now }: Observation): Takeover | undefined {
  const isDown = (id: number) => view.nodes.some((node) => node.id === id && !node.alive);
  const earliest = Math.max(since, now - DETECT_MS_MAX);
  // A client can resume before the cluster detects the failure. The cause of its takeover is then `moved`.
  return view.takeovers.find(({ cause, from, decided_at }) => decided_at > earliest && (cause !== 'moved' || isDown(from)));
}

/** Updates the rows, until every picture has a frame after the measured period. */
export function measureFailover(failover: Failover, { view, frames, now }: Observation): Failover {
  if (failover.isFinal) return failover;
  const { at, node } = failover;
  const takeovers = view.takeovers.filter(({ decided_at }) => decided_at >= at);
  const until = Math.max(at, ...takeovers.map(({ adopted_at, decided_at }) => adopted_at ?? decided_at)) + SETTLE_MS;
  const rows = failover.rows.map((row): FailoverRow => {
    const own = takeovers.filter(({ identity }) => identity === row.identity);
    const home = homeOf(view, row.identity);
    const resumedAt = own.at(-1)?.adopted_at;
    return {
      ...row,
      to: home === undefined ? 'left' : home === node && own.length === 0 ? 'moving' : home,
      committedMs: own[0] ? own[0].decided_at - at : row.committedMs,
      resumedMs: resumedAt ? resumedAt - at : row.resumedMs,
      gap: frames.longestGap(row.identity, { since: at, until }, now),
    };
  });
  const isRecovered = rows.every(({ identity, to }) => to !== 'moving' && (frames.latest(identity) ?? now) > until);
  return { ...failover, until, rows, isFinal: isRecovered || now > at + MEASURE_MS_MAX };
}
