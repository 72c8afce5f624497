// The data that the parts display. The parts take it as props and call no API.

export interface NodeInfo {
  id: number;
  /** The node's region, or `null` in a single-region cluster. */
  region: string | null;
  role: 'leader' | 'follower' | 'learner' | 'down';
  /** Names of the participants whose home is this node. */
  participants: string[];
}

/** All relays from one node to another. */
export interface Relay {
  from: number;
  to: number;
  /** Names of the participants that publish the relayed tracks. */
  publishers: string[];
}

/** The longest interval between two frames of a video. */
export interface FrameGap {
  ms: number;
  /** Whether the next frame is still missing. */
  open: boolean;
}

/** What one node failure did to one participant. */
export interface FailoverRow {
  identity: string;
  name: string;
  from: number;
  /** The home after the failure, or a state without one. */
  to: number | 'moving' | 'left';
  /** Times from the failure to each step of the takeover, `null` where unknown. */
  committedMs: number | null;
  resumedMs: number | null;
  /** `null` if the viewer receives no video of this participant. */
  gap: FrameGap | null;
}

/** A period in which a video played through one home, or froze. Times are milliseconds since 1970. */
export interface Span {
  from: number;
  to: number;
  state: number | 'frozen';
}

/** Interval between two frames above which a video counts as frozen. */
export const FREEZE_MS = 250;

/** Number of `--node-N` colours in `parts.css`. */
const NODE_COLOURS = 5;

/** Returns a node's CSS colour. No node is red, because red marks a freeze. */
export const nodeColour = (id: number) => `var(--node-${((id + NODE_COLOURS - 1) % NODE_COLOURS) + 1})`;

export const nodeLabel = ({ id, region }: Pick<NodeInfo, 'id' | 'region'>) =>
  region ? `${region}, node ${id}` : `node ${id}`;

export const roleLabel = (role: NodeInfo['role']) => (role === 'down' ? 'down' : `Raft ${role}`);

export const duration = (ms: number) => (ms < 1000 ? `${Math.round(ms)} ms` : `${(ms / 1000).toFixed(1)} s`);
