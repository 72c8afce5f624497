// What the cluster does besides calls: takeovers, agents, ingresses, recordings and webhooks.

import { Code, ConnectError, type CallOptions } from '@connectrpc/connect';
import type { ComponentType } from 'react';

import { Empty, Legend } from '../parts/basics';
import { duration } from '../parts/model';
import { Action } from './Action';
import { AgentLink } from './AgentView';
import { admin, SLOW_INTERVAL_MS, usePoll, type proto } from './api';
import { TakeoverTimeline } from './charts';
import { Chip, Heading, Loaded, Name, ParticipantLink, RoomLink, State, Unreachable } from './elements';
import { bytes, number, sentence, time, words } from './format';
import { List, PAGE_SIZE, Pages, SearchPanel, Table, usePageTokens } from './List';
import { Link, useRoute } from './route';

const ERROR_LENGTH_MAX = 300;

export const ACTIVITIES: [string, ComponentType][] = [
  ['takeovers', Takeovers],
  ['agents', Agents],
  ['ingresses', Ingresses],
  ['recordings', Recordings],
  ['webhooks', Webhooks],
];

export function ActivityView() {
  const { view } = useRoute();
  return (
    <>
      <Heading title={sentence(view)}>
        <nav className="tabs" aria-label="Activity">
          {ACTIVITIES.map(([name]) => (
            <Link key={name} to={name} aria-current={name === view}>
              {sentence(name)}
            </Link>
          ))}
        </nav>
      </Heading>
      {ACTIVITIES.map(([name, Panels]) => name === view && <Panels key={name} />)}
    </>
  );
}

const statusOf = ({ status, error }: { status: string; error: string }) => (
  <>
    <State>{words(status)}</State>
    {error && (
      <small>
        <Name max={ERROR_LENGTH_MAX}>{error}</Name>
      </small>
    )}
  </>
);

const roomOf = ({ room }: { room: string }) => <RoomLink room={room} />;

const participantOf = ({ room, identity }: { room: string; identity: string }) =>
  room ? <ParticipantLink room={room} identity={identity} /> : <Name>{identity}</Name>;

function Takeovers() {
  const search = useRoute().parameters.takeovers?.trim() ?? '';
  const options = { intervalMs: SLOW_INTERVAL_MS };
  const polled = usePoll(['takeovers', search], (call) => admin.listRecentTakeovers({ search }, call), options);
  const empty = search ? 'Nothing matches.' : 'No participant has changed its node since the nodes started.';
  return (
    <SearchPanel id="takeovers" title="Latest takeovers">
      <Loaded from={polled}>
        {({ takeovers, unreachableNodes }) => (
          <>
            <Unreachable nodes={unreachableNodes} />
            {takeovers.length ? <TakeoverList search={search} takeovers={takeovers} /> : <Empty>{empty}</Empty>}
          </>
        )}
      </Loaded>
    </SearchPanel>
  );
}

function TakeoverList({ search, takeovers }: { search: string; takeovers: proto.Takeover[] }) {
  // The response has all pages, so only the number of tokens counts.
  const [{ length: index }, setTokens] = usePageTokens('takeovers', search);
  const between = (from: bigint | undefined, to: bigint | undefined) => (from && to ? duration(Number(to - from)) : '–');
  const moveOf = ({ from, to }: proto.Takeover) => (
    <>
      <Chip id={from} /> → <Chip id={to} />
    </>
  );
  return (
    <>
      <TakeoverTimeline takeovers={takeovers} />
      <Legend
        items={[
          { symbol: <span className="freeze">●</span>, text: 'a node failed or restarted' },
          { symbol: <span style={{ color: 'var(--node-1)' }}>●</span>, text: 'an operator or the client caused the move' },
        ]}
      />
      <Table
        rows={takeovers.slice(index * PAGE_SIZE, (index + 1) * PAGE_SIZE)}
        keyOf={({ sid, epoch }) => `${sid} ${epoch}`}
        columns={[
          ['Time', ({ decidedAtMs }) => time(decidedAtMs)],
          ['Participant', participantOf],
          ['Room', roomOf, 'detail'],
          ['Cause', ({ cause }) => cause],
          ['Move', moveOf],
          ['Mode', ({ adoption }) => words(adoption || 'no resume seen'), 'detail'],
          ['Failure to decision', (one) => between(one.heardAtMs, one.decidedAtMs), 'detail number'],
          ['Decision to media', (one) => between(one.decidedAtMs, one.firstPacketAtMs), 'detail number'],
        ]}
      />
      <Pages index={index} hasNext={(index + 1) * PAGE_SIZE < takeovers.length} go={(to) => setTokens(Array(to).fill(''))} />
    </>
  );
}

function Agents() {
  const agentOf = ({ agentName }: { agentName: string }) => <AgentLink name={agentName}>{agentName ? <Name>{agentName}</Name> : <i>unnamed</i>}</AgentLink>;
  return (
    <>
      <p className="soft">
        An agent’s name leads to the delays of its answers. <AgentLink>Delays of all agents</AgentLink>
      </p>
      <List
        id="workers"
        title="Workers"
        empty="No agent worker is connected."
        method={admin.listAgentWorkers}
        field="workers"
        keyOf={({ id }) => id}
        columns={[
          ['Agent', agentOf],
          ['Worker', ({ id }) => id, 'detail'],
          ['Deployment', ({ deployment }) => <Name>{deployment}</Name>, 'detail'],
          ['State', ({ full }) => <State>{full ? 'full' : 'available'}</State>],
          ['Node', ({ node }) => <Chip id={node} />, 'detail'],
          ['Load', ({ loadPercent }) => `${loadPercent}\u00a0%`, 'number'],
          ['Jobs', ({ jobs }) => number(jobs), 'number'],
        ]}
      />
      <List
        id="jobs"
        title="Jobs"
        empty="No open room has asked for an agent."
        method={admin.listAgentJobs}
        field="jobs"
        keyOf={({ room, dispatch, id }) => `${dispatch} ${id} ${room}`}
        columns={[
          ['Agent', agentOf],
          ['Room', roomOf],
          ['State', statusOf],
          ['Participant', participantOf, 'detail'],
          ['Worker', ({ worker }) => worker, 'detail'],
          ['Attempt', ({ attempt }) => attempt, 'detail number'],
          ['Since', ({ updatedAtMs }) => time(updatedAtMs), 'detail number'],
        ]}
      />
    </>
  );
}

function Ingresses() {
  const elsewhere = ({ id, holders: [region = ''] }: proto.Ingress) => (
    <Link to="ingresses" query={{ region, ingresses: id }}>
      see region {region}
    </Link>
  );
  return (
    <List
      id="ingresses"
      title="Ingresses"
      empty="No ingress exists. A backend creates one with CreateIngress."
      method={admin.listIngresses}
      field="ingresses"
      keyOf={({ id }) => id}
      columns={[
        ['Name', ({ id, name }) => <Name>{name || id}</Name>],
        ['Room', roomOf],
        ['State', (ingress) => (ingress.status ? statusOf(ingress) : elsewhere(ingress))],
        ['Input', ({ input }) => input.toUpperCase(), 'detail'],
        ['Participant', participantOf, 'detail'],
        ['Id', ({ id }) => id, 'detail'],
        ['Started', ({ startedAtMs }) => time(startedAtMs), 'detail number'],
      ]}
    />
  );
}

function Recordings() {
  const outputsOf = ({ id, outputs }: proto.Egress) => (
    <>
      <Name>{outputs.join(', ')}</Name>
      <small>
        <Name>{id}</Name>
      </small>
    </>
  );
  return (
    <List
      id="recordings"
      title="Recordings and streams"
      hint="File, room or id"
      empty="No egress has run lately. A backend starts one with the Egress API."
      method={admin.listEgresses}
      field="egresses"
      keyOf={({ id }) => id}
      columns={[
        ['Output', outputsOf],
        ['Room', roomOf],
        ['State', statusOf],
        ['Kind', ({ kind }) => words(kind), 'detail'],
        ['Node', ({ node }) => node !== undefined && <Chip id={node} />, 'detail'],
        ['Size', (egress) => egress.bytes > 0 && bytes(egress.bytes), 'detail number'],
        ['Started', ({ startedAtMs }) => time(startedAtMs), 'detail number'],
        ['Ended', ({ endedAtMs }) => time(endedAtMs), 'detail number'],
      ]}
    />
  );
}

/** Resends the refused events of all pages. */
async function resendMatches(search: string, call: CallOptions) {
  if (!search) return admin.resendWebhooks({ all: true }, call);
  const numbers: bigint[] = [];
  let token = '';
  do {
    const { events, nextPageToken } = await admin.listWebhooks({ page: { search, token } }, call);
    numbers.push(...events.filter(({ refused }) => refused).map(({ number }) => number));
    token = nextPageToken;
  } while (token);
  if (!numbers.length) throw new ConnectError('no refused event matches', Code.NotFound);
  return admin.resendWebhooks({ numbers }, call);
}

function Webhooks() {
  const resend = ({ refused, event, identity, number }: proto.UndeliveredWebhook) =>
    refused && (
      <Action
        verb="Resend"
        subject={`${event}${identity && ` of ${identity}`}, number ${number}`}
        run={(call) => admin.resendWebhooks({ numbers: [number] }, call)}
      >
        The leader posts the event to its receiver again, with the same id.
      </Action>
    );
  const resendAll = (page: (proto.ListWebhooksResponse & { search: string }) | undefined) =>
    (page?.nextPageToken || page?.events.some(({ refused }) => refused)) && (
      <div className="tools">
        <Action
          verb={page.search ? 'Resend all matches' : 'Resend all'}
          subject={page.search ? `of “${page.search}”` : 'refused events'}
          run={(call) => resendMatches(page.search, call)}
        >
          The leader posts the refused events of all pages again, oldest first and with the same ids.
        </Action>
      </div>
    );
  const eventOf = ({ event, subject, id }: proto.UndeliveredWebhook) => (
    <>
      <Name>{event}</Name>
      <small>
        <Name>{[id, subject].filter(Boolean).join(' · ')}</Name>
      </small>
    </>
  );
  // Some receivers have their secret in the path.
  const hostOf = ({ url }: proto.UndeliveredWebhook) => <Name>{url.split('/')[2] ?? ''}</Name>;
  return (
    <List
      id="webhooks"
      title="Undelivered events"
      hint="Event, participant, room or id"
      empty="No event waits for its receiver, and none was refused."
      method={admin.listWebhooks}
      field="events"
      keyOf={({ number }) => number}
      tools={resendAll}
      columns={[
        ['Event', eventOf],
        ['Participant', participantOf],
        ['Room', roomOf, 'detail'],
        ['State', ({ refused, reason }) => statusOf({ status: refused ? 'refused' : 'queued', error: reason })],
        ['Receiver', hostOf, 'detail'],
        ['Time', ({ createdAtMs }) => time(createdAtMs), 'detail number'],
        ['Action', resend, 'number'],
      ]}
    />
  );
}
