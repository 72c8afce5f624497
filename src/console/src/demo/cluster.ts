// Polls the demo API, and converts its response to the props of the parts.

import type { Room } from 'livekit-client';
import { useEffect, useRef, useState } from 'react';

import type { NodeInfo, Relay } from '../parts/model';
import { fetchCluster, type ClusterNode, type ClusterView } from './api';

/** Returns the name under which the page shows an identity. */
export type NameOf = (identity: string) => string;

const POLL_INTERVAL_MS = 500;

/** Returns the latest view of the cluster, and whether the latest poll failed. */
export function useCluster(room: string): { view: ClusterView | null; isUnreachable: boolean } {
  const latest = useRef<ClusterView | null>(null);
  const [state, setState] = useState({ view: latest.current, isUnreachable: false });
  useEffect(() => {
    let isCancelled = false;
    const poll = async () => {
      while (!isCancelled) {
        const view = await fetchCluster(room, latest.current).catch(() => null);
        if (isCancelled) return;
        latest.current = view ?? latest.current;
        setState({ view: latest.current, isUnreachable: !view });
        await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
      }
    };
    void poll();
    return () => void (isCancelled = true);
  }, [room]);
  return state;
}

/** Lists the nodes. The node `killed` counts as down before the cluster detects its failure. */
export function nodesOf(view: ClusterView, nameOf: NameOf, killed: number | null): NodeInfo[] {
  return view.nodes.map((node) => ({
    id: node.id,
    region: node.region,
    role: node.id === killed ? 'down' : roleOf(node, view),
    participants: (view.room?.participants ?? [])
      .filter((participant) => participant.node === node.id)
      .map(({ identity }) => nameOf(identity))
      .sort(),
  }));
}

function roleOf(node: ClusterNode, view: ClusterView): NodeInfo['role'] {
  if (!node.alive || ['lost', 'failed', 'removed'].includes(node.role)) return 'down';
  // The only node of a region leads that region's Raft group.
  const isAlone = view.nodes.filter(({ region }) => region === node.region).length === 1;
  if (isAlone || view.leaders.includes(node.id)) return 'leader';
  return node.role === 'learner' ? 'learner' : 'follower';
}

/** Groups the routes by their two nodes. The API has only track ids, so `room` supplies the publishers. */
export function relaysOf(view: ClusterView, room: Room | null, nameOf: NameOf): Relay[] {
  const participants = room ? [room.localParticipant, ...room.remoteParticipants.values()] : [];
  const relays = new Map<string, Relay>();
  for (const { track, from, to } of view.room?.routes ?? []) {
    const relay = relays.get(`${from} ${to}`) ?? { from, to, publishers: [] };
    relays.set(`${from} ${to}`, relay);
    const publisher = participants.find(({ trackPublications }) => trackPublications.has(track));
    if (publisher) relay.publishers = [...new Set([...relay.publishers, nameOf(publisher.identity)])].sort();
  }
  return [...relays.values()];
}

/** Returns a participant's home, now or at the earlier time `at`. */
export function homeOf(view: ClusterView | null, identity: string, at = Infinity): number | undefined {
  const next = view?.takeovers.find((takeover) => takeover.identity === identity && takeover.decided_at > at);
  return next?.from ?? view?.room?.participants.find((participant) => participant.identity === identity)?.node;
}
