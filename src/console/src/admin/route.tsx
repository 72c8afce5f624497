// The console's URLs, such as `#/participant?room=R&identity=I`. Names are in the query, where any text is safe.

import { createContext, use, useSyncExternalStore, type AnchorHTMLAttributes } from 'react';

type Parameters = Record<string, string>;

/** `popstate` also announces a change of an entry's state. */
const EVENTS = ['hashchange', 'popstate'];

function subscribe(notify: () => void) {
  for (const event of EVENTS) addEventListener(event, notify);
  return () => {
    for (const event of EVENTS) removeEventListener(event, notify);
  };
}

function changeEntry(state: Parameters | null, hash: string) {
  history.replaceState(state, '', hash);
  dispatchEvent(new PopStateEvent('popstate', { state }));
}

/** Replaces the URL's region for the calls, links and actions below it. */
export const InRegion = createContext<string | undefined>(undefined);

export function hashOf(view: string, parameters: Parameters): string {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return `#/${view}${query && '?'}${query}`;
}

function parse(hash: string): { view: string; parameters: Parameters } {
  const [, view = '', query] = /^#\/([^?]*)\??(.*)/.exec(hash) ?? [];
  return { view, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

/** Changes one parameter, without a new entry in the browser's history. */
export function setParameter(name: string, value: string): void {
  const { view, parameters } = parse(location.hash);
  changeEntry(history.state, hashOf(view, { ...parameters, [name]: value }));
}

export function useRoute() {
  const { view, parameters } = parse(useSyncExternalStore(subscribe, () => location.hash));
  const { project = '', room = '', identity = '', track = '', session = '' } = parameters;
  const region = use(InRegion) ?? parameters.region ?? '';
  return { view, parameters, project, region, room, identity, track, session, set: setParameter };
}

/** A text that belongs to the current entry of the browser's history. Back and a reload keep it, and a link to another URL does not. */
export function useEntryState(name: string) {
  const value: string | undefined = useSyncExternalStore(subscribe, () => history.state?.[name]);
  return [value, (next: string) => changeEntry({ ...history.state, [name]: next }, location.hash)] as const;
}

/** A link to a view. It keeps the project and the region, unless `query` has them. */
export function Link({ to, query, ...rest }: { to: string; query?: Parameters } & AnchorHTMLAttributes<HTMLElement>) {
  const { project, region } = useRoute();
  return <a href={hashOf(to, { project, region, ...query })} {...rest} />;
}
