// The console's URLs, such as `#/participant?room=R&identity=I`. Names are in the query, where any text is safe.

import { useSyncExternalStore, type AnchorHTMLAttributes } from 'react';

type Parameters = Record<string, string>;

function subscribe(notify: () => void) {
  addEventListener('hashchange', notify);
  return () => removeEventListener('hashchange', notify);
}

export function hashOf(view: string, parameters: Parameters): string {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return `#/${view}${query && '?'}${query}`;
}

export function useRoute() {
  const [, view = '', query] = /^#\/([^?]*)\??(.*)/.exec(useSyncExternalStore(subscribe, () => location.hash)) ?? [];
  const parameters: Parameters = Object.fromEntries(new URLSearchParams(query));
  const { project = '', region = '', room = '', identity = '', track = '' } = parameters;
  /** Changes one parameter, without a new entry in the browser's history. */
  const set = (name: string, value: string) => location.replace(hashOf(view, { ...parameters, [name]: value }));
  return { view, parameters, project, region, room, identity, track, set };
}

/** A link to a view. It keeps the project and the region, unless `query` has them. */
export function Link({ to, query, ...rest }: { to: string; query?: Parameters } & AnchorHTMLAttributes<HTMLElement>) {
  const { project, region } = useRoute();
  return <a href={hashOf(to, { project, region, ...query })} {...rest} />;
}
