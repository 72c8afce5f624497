// Finds running and ended calls in the history of all regions.

import type { CallOptions } from '@connectrpc/connect';

import { Empty, Panel } from '../parts/basics';
import { admin, OWN_NODE, SLOW_INTERVAL_MS, usePoll, type proto } from './api';
import { Gaps, Heading, Loaded, Name, State } from './elements';
import { Erase } from './Erase';
import { TimeField } from './fields';
import { lengthOf, number, time } from './format';
import { List, Table, type Column, type PageRequest } from './List';
import { Link, useRoute } from './route';

const LATEST_MAX = 5;

export const durationOf = ({ startedAtMs, endedAtMs }: proto.Session) => lengthOf((Number(endedAtMs ?? Date.now()) - Number(startedAtMs)) / 1000);

export const stateOf = ({ endedAtMs }: proto.Session) => <State>{endedAtMs === undefined ? 'running' : 'ended'}</State>;

const COLUMNS: Column<proto.Session>[] = [
  [
    'Room',
    ({ id, room }) => (
      <Link to="call" query={{ session: id }}>
        <Name>{room || id}</Name>
      </Link>
    ),
  ],
  ['State', stateOf],
  ['Sid', ({ id }) => id, 'detail'],
  ['Participants', ({ participants }) => number(participants), 'detail number'],
  ['Duration', durationOf, 'number'],
  ['Started', ({ startedAtMs }) => time(startedAtMs), 'number'],
];

/** The URL has a time with its zone, so that a link means the same everywhere. Any other text leaves that end open. */
const msOf = (parameter = '') => Math.max(0, Date.parse(parameter) || 0);

/** Formats a time as the value of a `datetime-local` input. */
const localOf = (ms: number) => (ms ? new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toJSON()?.slice(0, 16) : '');

export function CallsView() {
  const { parameters, identity, room, set } = useRoute();
  const [since, until] = [msOf(parameters.since), msOf(parameters.until)];
  const listSessions = ({ page }: PageRequest, call: CallOptions) =>
    admin.listSessions({ page, identity, room, sinceMs: BigInt(since), untilMs: BigInt(until) }, call);
  const timeField = (label: string, name: string, ms: number) => (
    <TimeField label={label} type="datetime-local" value={localOf(ms)} change={(value) => set(name, value && new Date(value).toISOString())} />
  );
  const exact = (name: string, value: string) =>
    value && (
      <button type="button" title="Remove this filter" onClick={() => set(name, '')}>
        {name} <Name>{value}</Name> ✕
      </button>
    );
  const tools = (page: unknown) => (
    <div className="tools">
      {timeField('From', 'since', since)}
      {timeField('To', 'until', until)}
      {exact('identity', identity)}
      {exact('room', room)}
      <span className="last">{!!page && <Erase identity={identity} />}</span>
    </div>
  );
  return (
    <>
      <Heading title="Calls" />
      <List
        id="calls"
        title="Calls"
        hint="Exact identity, room or sid"
        empty={since || until || identity || room ? 'Nothing matches.' : 'The history has no call yet. A call begins when its room opens.'}
        scope={OWN_NODE}
        intervalMs={SLOW_INTERVAL_MS}
        filter={[identity, `${since}`, `${until}`]}
        method={listSessions}
        field="sessions"
        keyOf={({ id }) => id}
        tools={tools}
        columns={COLUMNS}
      />
    </>
  );
}

/** The newest calls that match, for the views of what runs now. */
export function LatestCalls({ title, search = '', identity = '', room = '' }: { title: string; search?: string; identity?: string; room?: string }) {
  const load = (call: CallOptions) => admin.listSessions({ page: { size: LATEST_MAX, search }, identity, room }, call);
  const polled = usePoll(['latest calls', search, identity, room], load, { ...OWN_NODE, intervalMs: SLOW_INTERVAL_MS });
  const all = !!polled.data?.sessions.length && (
    <Link to="calls" query={{ calls: search, identity, room }}>
      Show all in Calls
    </Link>
  );
  return (
    <Panel id="latest-calls" title={title} note={all}>
      <Loaded from={polled}>
        {({ sessions, gaps }) => (
          <>
            <Gaps of={gaps} />
            {sessions.length ? <Table rows={sessions} keyOf={({ id }) => id} columns={COLUMNS} /> : <Empty>The history has no such call.</Empty>}
          </>
        )}
      </Loaded>
    </Panel>
  );
}
