// The console's frame: the token form, the navigation, and the warnings that every view needs.

import { Code, type ConnectError } from '@connectrpc/connect';
import { useEffect, useRef, type ComponentType } from 'react';

import { Confirmations } from './Action';
import { ACTIVITIES, ActivityView } from './ActivityView';
import { AgentView } from './AgentView';
import { admin, consistency, isSilent, proto, setToken, SLOW_INTERVAL_MS, token, useAccess, useClusterPoll, useStatus } from './api';
import { CallsView } from './CallsView';
import { CallView } from './CallView';
import { ClusterView } from './ClusterView';
import { Heading, Summary } from './elements';
import { sentence, words } from './format';
import { ParticipantView } from './ParticipantView';
import { ProjectBar } from './ProjectBar';
import { ProjectsView, ProjectView } from './ProjectViews';
import { Rights, rightsOf, useRights } from './rights';
import { RoomsView, RoomView } from './RoomViews';
import { Link, useRoute } from './route';
import { TrackView } from './TrackView';

/** The entries of the main navigation with their views. Each leads to its first view. */
const SECTIONS: [string, Map<string, ComponentType>][] = [
  ['Cluster', new Map([['', ClusterView]])],
  ['Rooms', new Map(Object.entries({ rooms: RoomsView, room: RoomView, track: TrackView, participant: ParticipantView }))],
  ['Calls', new Map(Object.entries({ calls: CallsView, call: CallView }))],
  ['Activity', new Map(ACTIVITIES.map(([view]) => [view, ActivityView])).set('agent', AgentView)],
  ['Projects', new Map(Object.entries({ projects: ProjectsView, project: ProjectView }))],
];

/** The views that do not depend on the selected region. */
const GLOBAL_VIEWS = ['calls', 'call', 'agent', 'projects', 'project'];

export function App() {
  const { data, error } = useAccess();
  if (error?.code === Code.Unauthenticated) return <TokenForm />;
  return (
    <Rights value={rightsOf(data)}>
      <Frame access={data} accessError={error} />
    </Rights>
  );
}

function Frame({ access, accessError }: { access?: proto.GetAccessResponse; accessError?: ConnectError }) {
  const { isOperator } = useRights();
  const status = useStatus('');
  const error = accessError ?? status.error;
  const others = useOtherConsoles();
  const { view: named, project, region, room, identity, track, session } = useRoute();
  const view = named || (isOperator ? '' : 'rooms');
  const page = JSON.stringify([named, project, region, room, identity, track, session]);
  const main = useRef<HTMLElement>(null);
  const shown = useRef(page);
  useEffect(() => {
    if (shown.current === page) return;
    shown.current = page;
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [page]);
  const sections = SECTIONS.filter(([title]) => access && (isOperator || title !== 'Cluster'));
  const View = sections.map(([, views]) => views.get(view)).find(Boolean);
  return (
    <>
      <header id="top">
        <strong>Flotilla</strong>
        <nav className="tabs" aria-label="Main">
          {sections.map(([title, views]) => (
            <Link key={title} to={[...views.keys()][0] ?? ''} aria-current={views.has(view)}>
              {title}
            </Link>
          ))}
        </nav>
        <span className="soft detail">
          {status.data && `Served by node ${status.data.position?.node}`}
          {access && !isOperator && `${access.name}, ${words(proto.AdminRole[access.role])}`}
        </span>
        {token() && <button onClick={() => setToken(null)}>Sign out</button>}
      </header>
      <main ref={main} tabIndex={-1}>
        {error && (
          <Summary id="connection" tone="bad" title={isSilent(error) ? 'This node does not respond' : error.rawMessage}>
            <p>The console keeps trying. Every other node also serves it, on its own admin port.</p>
            {others.map(({ id, adminAddress }) => (
              <a key={id} href={`${location.protocol}//${adminAddress}/${location.hash}`}>
                node {id} at {adminAddress}
              </a>
            ))}
          </Summary>
        )}
        {access && <ProjectBar key={project} view={view} />}
        {access && view && <RegionBar names={access.regions} isFixed={GLOBAL_VIEWS.includes(view)} />}
        {access && (
          <Confirmations key={page}>{View ? <View /> : <Heading title="This view does not exist" />}</Confirmations>
        )}
        {!access && !error && <p className="empty">Loading…</p>}
      </main>
    </>
  );
}

/** Returns up to three other nodes whose admin address is their own, and not the default of every host. */
function useOtherConsoles() {
  const options = { intervalMs: SLOW_INTERVAL_MS };
  const { nodes = [], position } = useClusterPoll(['nodes'], (call) => admin.listNodes({ consistency }, call), options).data ?? {};
  const isUnique = ({ adminAddress }: proto.Node) => nodes.filter((node) => node.adminAddress === adminAddress).length === 1;
  return nodes.filter((node) => node.id !== position?.node && !node.unreachable && isUnique(node)).slice(0, 3);
}

/** Selects the region that answers, and warns if it has no quorum. With `isFixed`, the page's own node answers. */
function RegionBar({ names, isFixed }: { names: string[]; isFixed: boolean }) {
  const { view, parameters, region } = useRoute();
  const regions = names.map((name, index) => ({ name, own: index === 0 }));
  const status = useStatus(isFixed ? '' : region).data;
  return (
    <>
      {!isFixed && (regions.length > 1 || region) && (
        <nav className="tabs" aria-label="Region">
          <span className="soft">Region</span>
          {regions.map(({ name, own }) => (
            <Link key={name} to={view} query={{ ...parameters, region: name }} aria-current={region ? region === name : own}>
              {name || 'of this node'}
            </Link>
          ))}
        </nav>
      )}
      {status?.health === proto.Health.UNAVAILABLE && (
        <Summary id="quorum" tone="bad" title="No quorum">
          <p>{sentence(status.problems.join('. '))}.</p>
        </Summary>
      )}
    </>
  );
}

function TokenForm() {
  useEffect(() => void (document.title = 'Flotilla console'), []);
  return (
    <main>
      <form id="sign-in" className="panel" action={(form) => setToken(String(form.get('token')).trim())}>
        <h1>Flotilla console</h1>
        <label htmlFor="token">Admin token</label>
        {/* An HTTP header takes only these characters. */}
        <input id="token" name="token" type="password" pattern="[ -~]+" title="ASCII characters" required autoFocus />
        {token() && (
          <p className="notice" role="alert">
            This is not the node’s admin token.
          </p>
        )}
        <button className="primary">Sign in</button>
        <p className="soft">
          On the node’s machine, <code>flotilla admin console</code> prints a link that signs in. The token is <code>admin.token</code> in the node’s
          configuration, or else the file of that name in its data directory. Only this tab keeps it.
        </p>
      </form>
    </main>
  );
}
