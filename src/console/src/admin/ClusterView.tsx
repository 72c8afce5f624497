// The first view: the cluster's health, and its regions with their nodes and Raft roles.

import { Code, type CallOptions, type ConnectError } from '@connectrpc/connect';
import { useQueries } from '@tanstack/react-query';

import { Panel } from '../parts/basics';
import { nodeColour } from '../parts/model';
import { Action } from './Action';
import { admin, atNode, consistency, explain, loadStatus, poll, proto, useFirstProjects, useRegions, useStatus, within, type Polled } from './api';
import { Chip, Facts, Heading, Loaded, State, Summary, toneOf } from './elements';
import { counted, number, sentence, sum, viewersOf, words } from './format';
import { Table } from './List';
import { Link, useRoute } from './route';

const LEADER_TIMEOUT_MS = 1000;
/** The thresholds of `src/control/pressure.rs`, in percent. */
const FULL = 70;
const OVERLOADED = 90;

/** The calls are serial, because a browser opens only six connections to a port without TLS. */
async function loadRegion(project: string, region: string, call: CallOptions) {
  const status = await loadStatus(call);
  const { nodes } = await admin.listNodes({ consistency }, call);
  const audience = await admin.listAudience({}, { ...call, ...within({ project, region }) }).catch((error: ConnectError) => {
    // A missing project is no fault of the region.
    if (error.code !== Code.NotFound) throw error;
  });
  const [group] = status.groups;
  const leader = status.health === proto.Health.UNAVAILABLE ? undefined : group?.leader;
  // Only the leader knows the lag.
  const ofLeader =
    leader && leader !== status.position?.node
      ? await admin.getStatus({}, { ...atNode(leader, call), timeoutMs: LEADER_TIMEOUT_MS }).catch(() => status)
      : status;
  return { status, nodes, audience: audience?.nodes ?? [], leader, group: ofLeader.groups[0] };
}

type Report = Awaited<ReturnType<typeof loadRegion>>;

function describeNode(id: bigint, region: string, report: Report | undefined, isLoading: boolean) {
  const record = report?.nodes.find((node) => node.id === id);
  const member = report?.group?.members.find(({ node }) => node === id);
  const isLost = record?.state === proto.NodeState.LOST;
  const isDown = (!report && !isLoading) || isLost || !!record?.unreachable;
  let state = report ? 'starting' : isLoading ? 'loading' : 'unknown';
  if (record) state = isDown && !isLost ? 'unreachable' : words(proto.NodeState[record.state]);
  let role = member && (member.voter ? 'voter' : 'learner');
  if (role === 'voter' && !isDown && report?.leader) role = report.leader === id ? 'leader' : 'follower';
  const viewers = viewersOf(report?.audience.filter(({ node }) => node === id) ?? []);
  if (state === 'draining' && record?.drained) state = 'drained';
  const pressure = isDown ? undefined : record?.pressure;
  return { id, region, record, state, role, isDown, viewers, pressure, lag: member?.lag };
}

function describeRegion(region: proto.Region, { data, error }: Polled<Report>) {
  const report = error ? undefined : data;
  const isLoading = !data && !error && ![proto.RegionStatus.LOST, proto.RegionStatus.FAILED].includes(region.status);
  const members = report?.group?.members.map(({ node }) => node) ?? [];
  const ids = [...new Set([...region.nodes, ...members])].sort((one, other) => Number(one - other));
  const nodes = ids.map((id) => describeNode(id, region.name, report, isLoading));
  const described = (state: string, problems: string[]) => ({ region, report, nodes, state, problems });
  if (region.status === proto.RegionStatus.LOST) return described('lost', ['most other regions cannot reach it']);
  if (region.status === proto.RegionStatus.FAILED) {
    return described('failed', [`it is out of service until \`flotilla admin return-region ${region.name}\``]);
  }
  if (error) return described('unreachable', [explain(error)]);
  if (!report) return described('loading', []);
  if (report.status.health === proto.Health.UNAVAILABLE) return described('no quorum', report.status.problems);
  const silent = nodes.filter(({ state }) => state === 'unreachable').map(({ id }) => `node ${id} does not respond`);
  const problems = [...report.status.problems, ...silent];
  return described(problems.length ? 'degraded' : 'healthy', problems);
}

type Node = ReturnType<typeof describeNode>;
type Region = ReturnType<typeof describeRegion>;

export function ClusterView() {
  const polled = useRegions();
  const isConnected = !useStatus('').error;
  const listed = polled.data ?? [];
  const { project } = useRoute();
  const pollOf = (region: string) => poll(['region', project], (call) => loadRegion(project, region, call), { region });
  const reports = useQueries({ queries: listed.map(({ name }) => pollOf(name)) });
  const regions = listed.map((region, index) => describeRegion(region, reports[index]?.data ?? {}));
  return (
    <>
      <Heading title="Cluster" />
      {isConnected && (
        <Loaded from={polled}>
          {() => (
            <>
              <Health regions={regions} />
              <div id="regions">
                {regions.map((one) => (
                  <RegionPicture key={one.region.name} {...one} />
                ))}
              </div>
              <NodeList regions={regions} />
            </>
          )}
        </Loaded>
      )}
    </>
  );
}

function healthOf(regions: Region[]): string {
  const states = regions.map(({ state }) => state);
  if (!regions.some(({ region }) => region.own)) return 'starting';
  if (states[0] === 'no quorum') return 'no quorum';
  if (regions.some(({ problems }) => problems.length)) return 'degraded';
  return states.includes('loading') ? 'loading' : 'healthy';
}

function Health({ regions }: { regions: Region[] }) {
  const health = healthOf(regions);
  const viewersLabel = useFirstProjects().length > 1 ? 'Viewers in this project' : 'Viewers';
  const nodes = regions.flatMap(({ nodes }) => nodes);
  const problems = regions.flatMap(({ region, problems }) =>
    problems.map((text) => {
      const needsRegion = regions.length > 1 && !text.startsWith(`region ${region.name} `);
      return needsRegion ? `Region ${region.name}: ${text}.` : `${sentence(text)}.`;
    }),
  );
  // A total that lacks a region would look like a failure.
  const total = (text: string) => (regions.some(({ state }) => state === 'loading') ? '…' : text);
  const withCode = (text: string) => text.split('`').map((part, at) => (at % 2 ? <code key={at}>{part}</code> : part));
  return (
    <Summary id="health" tone={toneOf(health)} title={health}>
      {health === 'healthy' && <p>Every region has a quorum, and every node responds.</p>}
      {health === 'starting' && <p>This node has not registered in its region yet. That needs a quorum.</p>}
      {problems.map((text) => (
        <p key={text}>{withCode(text)}</p>
      ))}
      <Facts
        className="facts totals"
        of={{
          Regions: number(regions.length),
          'Nodes up': total(`${nodes.filter(({ isDown, record }) => record && !isDown).length} of ${nodes.length}`),
          Participants: total(number(sum(nodes.map(({ record }) => record?.participants ?? 0)))),
          [viewersLabel]: total(number(sum(nodes.map(({ viewers }) => viewers)))),
        }}
      />
    </Summary>
  );
}

/** Draws the leader above the nodes to which it replicates the log. */
function RegionPicture({ region, report, nodes, state }: Region) {
  const leader = nodes.find(({ role }) => role === 'leader');
  const others = nodes.filter((node) => node !== leader);
  const roundTrips = Object.entries(region.roundTripsMs).map(([to, ms]) => `${to} ${ms}\u00a0ms`);
  return (
    <section className="panel" aria-label={`Region ${region.name}`}>
      <header>
        <h2>Region {region.name}</h2>
        <State>{state}</State>
      </header>
      <div className="raft">
        {leader && <NodeBox {...leader} />}
        {others.length > 0 && (
          <ul>
            {others.map((node) => (
              <li key={node.id}>
                <NodeBox {...node} />
              </li>
            ))}
          </ul>
        )}
      </div>
      <Facts
        of={{
          Rooms: (
            <Link to="rooms" query={{ region: region.backupState ? region.name : '' }}>
              {counted(region.rooms, 'room')}
            </Link>
          ),
          'Raft term': report?.group && number(report.group.term),
          'Commit index': report?.group?.committed && number(report.group.committed.index),
          'Backup region': region.backup && `${region.backup}, ${words(proto.BackupState[region.backupState])}`,
          'Round trips': roundTrips.sort().join(', '),
        }}
      />
    </section>
  );
}

function Pressure({ of: { percent, cause, sick } }: { of: proto.Pressure }) {
  const text = percent ? `${percent}\u00a0% (${cause}${sick ? ', sick' : ''})` : '0\u00a0%';
  if (sick || percent >= OVERLOADED) return <span className="state bad">{text}</span>;
  return percent >= FULL ? <span className="state warning">{text}</span> : text;
}

function NodeBox({ id, role, state, isDown, record, viewers, pressure }: Node) {
  const color = isDown ? 'var(--soft)' : nodeColour(Number(id));
  return (
    <div className={`box ${isDown ? 'down' : (role ?? '')}`} data-node={id} style={{ color }}>
      <strong>node {id}</strong>
      {role && <span>{role === 'leader' ? '★ Raft leader' : `Raft ${role}`}</span>}
      {state !== 'serving' && <State>{state}</State>}
      {!!record?.drainWaitsFor.length && <small>waits for {record.drainWaitsFor.join(', and for ')}</small>}
      {record && !isDown && <small>{counted(record.participants, 'participant')}</small>}
      {viewers > 0 && <small>{counted(viewers, 'viewer')}</small>}
      {pressure && (
        <small>
          pressure <Pressure of={pressure} />
        </small>
      )}
    </div>
  );
}

function NodeList({ regions }: { regions: Region[] }) {
  return (
    <Panel id="nodes" title="Nodes">
      <Table
        rows={regions.flatMap(({ nodes }) => nodes)}
        keyOf={({ id }) => id}
        columns={[
          ['Node', ({ id }) => <Chip id={id} />],
          ['State', ({ state }) => <State>{state}</State>],
          ['Raft role', ({ role }) => role],
          ['Pressure', ({ pressure }) => pressure && <Pressure of={pressure} />, 'detail'],
          ['Region and zone', ({ region, record }) => [region, record?.zone].filter(Boolean).join(', '), 'detail'],
          ['Cluster address', ({ record }) => record?.clusterAddress, 'detail'],
          ['Version', ({ record }) => record?.version, 'detail'],
          ['Log entries behind', ({ lag }) => lag !== undefined && number(lag), 'detail number'],
          ['Rooms', ({ record }) => record && number(record.rooms), 'detail number'],
          ['Action', (node) => <NodeAction {...node} />, 'number'],
        ]}
      />
    </Panel>
  );
}

function NodeAction({ id: node, region, state }: Node) {
  const target = { subject: `node ${node}`, project: '', region };
  if (state === 'draining' || state === 'drained') {
    return (
      <Action verb="Resume" {...target} run={(call) => admin.resumeNode({ node }, call)}>
        The node accepts new participants again.
      </Action>
    );
  }
  return (
    state === 'serving' && (
      <Action verb="Drain" {...target} run={(call) => admin.drainNode({ node }, call)}>
        The node refuses new participants, and moves its own to other nodes. Its process keeps running, and is safe to stop once it shows as drained.
      </Action>
    )
  );
}
