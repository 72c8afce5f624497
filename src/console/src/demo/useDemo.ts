// The page's state and actions: the cluster view, the call, the latest failover and the event log.

import { RoomEvent, type Room } from 'livekit-client';
import { useEffect, useState } from 'react';

import { killNode, type ClusterView } from './api';
import { Call, type Settings } from './call';
import { homeOf, nodesOf, relaysOf, useCluster } from './cluster';
import { beginFailover, detectFailure, measureFailover, type Failover } from './failover';
import { FrameLog } from './frames';

declare global {
  interface Window {
    /** The viewer's room, exposed for tests and debugging. */
    flotilla?: { room: Room };
  }
}

export type Demo = ReturnType<typeof useDemo>;

const TICK_MS = 250;
const EVENTS_MAX = 200;
/** Time for which a killed node counts as down in any case. `flotilla demo` restarts it after 5 s. */
const DOWN_MS = 5_000;

/** Time after which the page explains why a call is still starting. */
const SLOW_MS = 4_000;

const frames = new FrameLog();

export function useDemo(initial: Settings) {
  const [settings, setSettings] = useState(initial);
  const { view, isUnreachable } = useCluster(settings.room);
  const [call, setCall] = useState<Call | null>(null);
  const [isConnecting, setConnecting] = useState(false);
  const [error, setError] = useState<string | null>(null);
  const [events, log] = useEvents();
  const now = useNow();
  const nameOf = (identity: string) => (identity === settings.identity ? 'You' : identity);
  const [failover, setFailover] = useState<Failover | null>(null);

  useEffect(() => {
    if (!view) return;
    for (const identity of frames.identities()) {
      if (!call || homeOf(view, identity) === undefined) frames.forget(identity);
    }
    if (!call) return;
    const observation = { view, frames, now: Date.now() };
    setFailover((current) => {
      const lost = current && !current.isFinal ? undefined : detectFailure(current?.until ?? call.startedAt, observation);
      const next = lost ? beginFailover({ node: lost.from, at: lost.heard_at ?? lost.decided_at, cause: lost.cause }, view, nameOf) : current;
      return next && measureFailover(next, observation);
    });
  }, [now, view, call]);

  const report = (what: string) => (cause: unknown) =>
    setError(`${what}: ${cause instanceof Error ? cause.message : String(cause)}`);

  async function join(options: { withGenerated: boolean }) {
    const joined = new Call(settings, log);
    const end = () => setCall((current) => (current === joined ? null : current));
    joined.room.on(RoomEvent.Disconnected, end);
    window.flotilla = { room: joined.room };
    setCall(joined);
    setFailover(null);
    setError(null);
    setConnecting(true);
    try {
      await joined.join(view ? viewerNode(view, settings.node) : undefined);
      await joined.publish().catch(report('The page could not publish'));
      if (options.withGenerated) await addGenerated(joined);
    } catch (cause) {
      report('The page could not join')(cause);
      joined.leave();
      end();
    }
    setConnecting(false);
  }

  async function addGenerated(to = call) {
    setConnecting(true);
    const nodes = view?.nodes.filter(({ alive }) => alive) ?? [];
    await to?.addGenerated(nodes).catch(report('A generated participant could not join'));
    setConnecting(false);
  }

  function kill(node: number) {
    if (!view) return;
    log(`killing node ${node}`);
    setError(null);
    setFailover(beginFailover({ node, at: Date.now(), cause: 'crashed' }, view, nameOf));
    killNode(node).catch((cause: unknown) => {
      report(`Node ${node} was not killed`)(cause);
      setFailover(null);
    });
  }

  const nodes = view ? nodesOf(view, nameOf, failover && !failover.isDrain && now < failover.at + DOWN_MS ? failover.node : null) : [];
  const isUp = (id: number) => nodes.some((node) => node.id === id && node.role !== 'down');
  const relays = view ? relaysOf(view, call?.room ?? null, nameOf) : [];
  const isMeasuring = call !== null && failover !== null && !failover.isFinal;
  return {
    settings,
    view,
    isUnreachable,
    nodes,
    relays: relays.filter(({ from, to }) => isUp(from) && isUp(to)),
    room: call?.room ?? null,
    isConnecting,
    /** Whether the call began so long ago that its start should have ended. */
    isSlow: call !== null && now > call.startedAt + SLOW_MS,
    failover: call && failover,
    /** One node may be down at a time, because three nodes have no quorum without two. */
    mayKill: view?.mode === 'demo' && !isMeasuring && nodes.every(({ id }) => isUp(id)),
    frames,
    now,
    events,
    error,
    nameOf,
    setSettings,
    setError,
    join,
    addGenerated,
    kill,
    leave: () => call?.leave(),
  };
}

/** Chooses a node that is not the Raft leader. A kill of the leader then leaves the viewer's own connection intact. */
function viewerNode({ nodes, leader }: ClusterView, chosen: number | null) {
  if (chosen !== null) return nodes.find(({ id }) => id === chosen);
  return nodes.length > 1 ? nodes.find(({ id, alive, region }) => alive && (region || id !== leader)) : undefined;
}

/** Returns the time, and renders the component again every `TICK_MS`. */
function useNow(): number {
  const [now, setNow] = useState(Date.now);
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), TICK_MS);
    return () => clearInterval(timer);
  }, []);
  return now;
}

/** Returns the event log, newest first, and the function that adds to it. */
function useEvents() {
  const [events, setEvents] = useState<{ number: number; time: string; text: string }[]>([]);
  const log = (text: string) => {
    const time = new Date().toLocaleTimeString('en-GB');
    setEvents((old) => [{ number: (old[0]?.number ?? 0) + 1, time, text }, ...old].slice(0, EVENTS_MAX));
  };
  return [events, log] as const;
}
