// The generated client of the admin service, the admin token, and polling.

import { Code, ConnectError, createClient, type CallOptions } from '@connectrpc/connect';
import { createGrpcWebTransport } from '@connectrpc/connect-web';
import { QueryClient, queryOptions, useQuery } from '@tanstack/react-query';

import { Admin, Consistency, Health, RegionStatus } from '../../generated/admin_pb';
import { useRights } from './rights';
import { useRoute } from './route';

export * as proto from '../../generated/admin_pb';

/** Stale reads need no quorum, and put no load on the leader. */
export const consistency = Consistency.STALE;

const POLL_INTERVAL_MS = 2000;
/** For calls that ask every node. It equals the interval of the nodes' samples. */
export const SLOW_INTERVAL_MS = 5000;
/** For what seldom changes, such as a call that has ended. */
export const RARE_INTERVAL_MS = 30_000;
const READ_TIMEOUT_MS = 8000;
const OTHER_REGION_TIMEOUT_MS = 3000;
const RETRY_DELAY_MS = 1000;
const TOKEN_KEY = 'flotilla-admin-token';

/** The token is in the tab's session storage. A cookie would also go to other ports of the host. */
export const token = () => sessionStorage.getItem(TOKEN_KEY);

/** Stores the token, or forgets it for `null`. Also discards all responses. */
export function setToken(value: string | null) {
  if (value === null) sessionStorage.removeItem(TOKEN_KEY);
  else sessionStorage.setItem(TOKEN_KEY, value);
  void queries.resetQueries();
}

/** Signs in by a link of `flotilla admin console`, and takes the token out of the address bar. */
export function takeTokenFromLink() {
  const given = new URLSearchParams(location.hash.slice(1)).get('token');
  if (!given || !location.hash.startsWith('#token=')) return;
  history.replaceState(null, '', location.pathname + location.search);
  setToken(given);
}

/** The URL of a path on the admin port, also behind a proxy's path prefix. */
export const urlOf = (path: string): string => new URL(`.${path}`, location.origin + location.pathname).href;

export const admin = createClient(
  Admin,
  createGrpcWebTransport({
    baseUrl: urlOf('/'),
    defaultTimeoutMs: READ_TIMEOUT_MS,
    interceptors: [
      (next) => (request) => {
        if (token()) request.header.set('authorization', `Bearer ${token()}`);
        return next(request);
      },
    ],
  }),
);

export const queries = new QueryClient({
  defaultOptions: {
    // A browser that counts as offline still reaches a local node.
    queries: { networkMode: 'always', retry: false, gcTime: 0, staleTime: 500, structuralSharing: false },
    // A response may have a secret.
    mutations: { networkMode: 'always', gcTime: 0 },
  },
});

/** What a call is about, and who answers. Each part defaults to that in the URL. */
export interface Scope {
  /** A name or an id. Empty for the token's own project, or else the default one. */
  project?: string;
  /** Empty for the page's own node. */
  region?: string;
}

/** For calls that no node forwards, such as those that manage a project or read the history. */
export const OWN_NODE = { region: '' };
/** For calls that must also work while the URL names a missing project. */
export const UNSCOPED = { project: '', region: '' };

export function within({ project, region }: Scope): CallOptions {
  const headers = new Headers();
  // The node does not decode it. No character of a valid name changes.
  if (project) headers.set('flotilla-project', encodeURI(project));
  if (region) headers.set('flotilla-region', encodeURIComponent(region));
  return { headers };
}

export function atNode(node: bigint, call: CallOptions): CallOptions {
  const headers = new Headers(call.headers);
  headers.delete('flotilla-region');
  headers.set('flotilla-node', String(node));
  return { ...call, headers };
}

/** The latest response, and the latest call's error. With both, `data` is out of date. */
export interface Polled<T> {
  data?: T;
  error?: ConnectError;
}

export interface PollOptions<T> extends Scope {
  /** A function gets the latest response, and returns `false` if that is final. */
  intervalMs?: number | ((latest: T) => number | false);
  /** With `false`, there is no call and no response. */
  enabled?: boolean;
}

type Load<T> = (call: CallOptions) => Promise<T>;

/** Describes a repeated call. Its errors are values, so that a message stays while the next attempt runs. */
export function poll<T>(key: string[], load: Load<T>, options: PollOptions<NoInfer<T>>) {
  const { project = '', region = '', intervalMs = POLL_INTERVAL_MS, enabled } = options;
  const intervalAfter = ({ data, error }: Polled<T> = {}) => {
    if (typeof intervalMs === 'number') return intervalMs;
    return data && !error ? intervalMs(data) : SLOW_INTERVAL_MS;
  };
  return queryOptions<Polled<T>>({
    queryKey: [project, region, ...key],
    enabled,
    refetchInterval: ({ state }) => intervalAfter(state.data),
    refetchOnWindowFocus: ({ state }) => intervalAfter(state.data) !== false,
    async queryFn({ signal, queryKey }): Promise<Polled<T>> {
      try {
        return { data: await load({ ...within(options), signal }) };
      } catch (thrown) {
        const error = ConnectError.from(thrown);
        const isVoid = error.code === Code.NotFound || error.code === Code.Unauthenticated;
        return { error, data: isVoid ? undefined : queries.getQueryData<Polled<T>>(queryKey)?.data };
      }
    },
  });
}

/** Repeats `load` while the component is shown. `key` must have all of its arguments. */
export function usePoll<T>(key: string[], load: Load<T>, options: PollOptions<NoInfer<T>> = {}): Polled<T> {
  const route = useRoute();
  const { project = route.project, region = route.region, enabled = true } = options;
  const { data } = useQuery({
    ...poll(key, load, { ...options, project, region }),
    // The former response stays while the next one loads, but never that of another project.
    placeholderData: (former, query) => (query?.queryKey[0] === project ? former : undefined),
  });
  return (enabled && data) || {};
}

/** Asks twice before it reports a failure. An election is short, and a region's next node may answer. */
export async function loadStatus(call: CallOptions) {
  const first = await admin.getStatus({}, call).catch((error: ConnectError) => {
    if (error.code !== Code.Unavailable) throw error;
  });
  if (first && first.health !== Health.UNAVAILABLE) return first;
  await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
  return admin.getStatus({}, call);
}

/** Like `usePoll`, for a call that only an operator may make. Other callers get no response. */
export const useClusterPoll = <T>(key: string[], load: Load<T>, options: PollOptions<NoInfer<T>> = {}) =>
  usePoll(key, load, { ...UNSCOPED, ...options, enabled: useRights().isOperator });

export const useAccess = () => usePoll(['access'], (call) => admin.getAccess({}, call), UNSCOPED);

export const useStatus = (region: string) => useClusterPoll(['status'], loadStatus, { region });

/** The regions that were not removed, starting with that of the page's own node. */
export function useRegions() {
  const load = async (call: CallOptions) => {
    const { regions } = await admin.listRegions({ consistency }, call);
    return regions.filter(({ status }) => status !== RegionStatus.REMOVED);
  };
  return useClusterPoll(['regions'], load);
}

/** The names of the regions besides the selected one. Unlike `useRegions`, it works for every role. */
export function useOtherRegions() {
  const { region } = useRoute();
  const names = useAccess().data?.regions ?? [];
  return names.filter((name) => name !== (region || names[0]));
}

/** A response, and where it is from. */
export interface Located<T> {
  found?: T;
  /** Absent for the selected region. */
  region?: string;
  /** Why the selected region has no response. */
  absence?: ConnectError;
  /** The regions that might have one, but did not answer. */
  silent: string[];
}

/** Like `usePoll`, for a call about a room. It asks the other regions too, because only some store each room. */
export function useAnyRegion<T>(key: string[], load: Load<T>, options?: PollOptions<Located<NoInfer<T>>>) {
  const { project } = useRoute();
  const others = useOtherRegions();
  const locate = async (call: CallOptions): Promise<Located<T>> => {
    try {
      return { found: await load(call), silent: [] };
    } catch (thrown) {
      const absence = ConnectError.from(thrown);
      if (absence.code !== Code.NotFound) throw absence;
      const silent: string[] = [];
      const ask = (region: string) =>
        load({ ...call, ...within({ project, region }), timeoutMs: OTHER_REGION_TIMEOUT_MS }).then(
          (found) => ({ found, region, silent: [] }),
          (error: ConnectError) => void (error.code !== Code.NotFound && silent.push(region)),
        );
      return (await Promise.all(others.map(ask))).find(Boolean) ?? { absence, silent: silent.sort() };
    }
  };
  return usePoll(key, locate, options);
}

export const useProject = () => usePoll(['project'], (call) => admin.getProject({}, call), { ...OWN_NODE, intervalMs: SLOW_INTERVAL_MS });

/** The first two projects that the caller reaches. They tell whether it has a choice. */
export function useFirstProjects() {
  const load = (call: CallOptions) => admin.listProjects({ consistency, page: { size: 2 } }, call);
  return usePoll(['first projects'], load, { ...UNSCOPED, intervalMs: SLOW_INTERVAL_MS }).data?.projects ?? [];
}

/** The audience nodes of one room, or of all rooms for an empty name. Absent while the node has not answered. */
export function useAudience(room: string) {
  const { data, error } = usePoll(['audience', room], (call) => admin.listAudience({ room }, call));
  return error ? undefined : data?.nodes;
}

/** Whether the page's own node has sent no response at all. A proxy then answers in its place. */
export const isSilent = (error: ConnectError) =>
  [Code.Unknown, Code.DeadlineExceeded, Code.Canceled].includes(error.code) || /^HTTP 50\d/.test(error.rawMessage);

export const explain = (error: ConnectError) => (isSilent(error) ? 'the node does not respond' : error.rawMessage);
