// Client for the demo API: cluster state, tokens and node kills.

export interface ClusterNode {
  id: number;
  /** The node's region, or `null` in a single-region cluster. */
  region: string | null;
  client_url: string;
  /** `voter` or `learner`. With regions, the status of the node's region. */
  role: string;
  alive: boolean;
}

export interface RoomView {
  participants: { identity: string; node: number }[];
  routes: { track: string; from: number; to: number }[];
}

/** One participant's move to another node. Times are milliseconds since 1970, `null` where unknown. */
export interface Takeover {
  identity: string;
  epoch: number;
  cause: string;
  from: number;
  to: number;
  heard_at: number | null;
  decided_at: number;
  adopted_at: number | null;
}

/** One node's response. */
interface NodeView {
  node: number;
  mode: 'demo' | 'dev';
  leader: number | null;
  term: number;
  nodes: ClusterNode[];
  room: RoomView | null;
  takeovers: Takeover[];
}

/** One node's view, with the takeovers of all nodes, oldest first. */
export interface ClusterView extends NodeView {
  /** The Raft leader of each region that responded. */
  leaders: number[];
}

const TIMEOUT_MS = 1500;

/** Asks the page's origin and every node of the `previous` view. Throws if none responds. */
export async function fetchCluster(room: string, previous: ClusterView | null): Promise<ClusterView> {
  const nodes = previous && previous.nodes.length > 1 ? previous.nodes : [];
  const bases = new Set([...nodes.map((node) => node.client_url), location.origin]);
  const results = await Promise.allSettled([...bases].map((base) => fetchView(base, room)));
  const views = results.flatMap((result) => (result.status === 'fulfilled' ? [result.value] : []));
  // Prefer the node of the previous view, because a node that has just restarted reports old state.
  const view = views.find(({ node }) => node === previous?.node) ?? views[0];
  if (!view) throw new Error('no node responds');
  const hasRegions = view.nodes.some(({ region }) => region !== null);
  const leaders = (hasRegions ? views : [view]).flatMap(({ leader }) => leader ?? []);
  return { ...view, leaders, takeovers: merge(views.flatMap(({ takeovers }) => takeovers)) };
}

async function fetchView(base: string, room: string): Promise<NodeView> {
  const address = `${base}/demo/api/cluster?${new URLSearchParams({ room })}`;
  const response = await fetch(address, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(`${base} responded with ${response.status}`);
  return (await response.json()) as NodeView;
}

/** Merges the records of each takeover. Only the detecting node has `heard_at`, and only the new home `adopted_at`. */
function merge(records: Takeover[]): Takeover[] {
  const merged = new Map<string, Takeover>();
  for (const record of records) {
    const key = `${record.identity} ${record.epoch}`;
    const other = merged.get(key) ?? record;
    merged.set(key, {
      ...(other.decided_at < record.decided_at ? other : record),
      heard_at: record.heard_at ?? other.heard_at,
      adopted_at: record.adopted_at ?? other.adopted_at,
    });
  }
  return [...merged.values()].sort((one, other) => one.decided_at - other.decided_at);
}

/** Fetches a token to join `room` as `identity`. */
export async function fetchToken(base: string, room: string, identity: string): Promise<string> {
  const response = await fetch(`${base}/demo/api/session?${new URLSearchParams({ room, identity })}`);
  if (!response.ok) throw new Error(`no token: ${response.status} ${await response.text()}`);
  return ((await response.json()) as { token: string }).token;
}

/** Kills a node's process (demo mode only). */
export async function killNode(node: number): Promise<void> {
  const response = await fetch(`/demo/api/kill?node=${node}`, { method: 'POST' });
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
}
