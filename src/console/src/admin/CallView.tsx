// One call from the history: its diagnosis, its timeline, an agent's conversation, its participants and its events.

import type { CallOptions } from '@connectrpc/connect';

import { Panel } from '../parts/basics';
import { admin, OWN_NODE, proto, RARE_INTERVAL_MS, SLOW_INTERVAL_MS, usePoll, type Polled } from './api';
import { durationOf, stateOf } from './CallsView';
import { CallTimeline, eventName } from './CallTimeline';
import { Conversation, hasUploads, useConversation, type Said } from './Conversation';
import { Facts, Gaps, gradeOf, Heading, Loaded, Metadata, Name, ParticipantLink, State, Summary, toneOf } from './elements';
import { Erase } from './Erase';
import { bytes, counted, lengthOf, number, time, words } from './format';
import { EmptyPage, List, SearchPanel, Table, usePage, type Column, type PageRequest } from './List';
import { Playback } from './Playback';
import { useRights } from './rights';
import { Link, useRoute } from './route';

/** Each stay has several lanes. */
const STAYS_PER_PAGE = 10;
const TIMELINE_EVENTS_MAX = 1000;
/** The last statistics of a call arrive after its end. */
const SETTLE_MS = 60_000;
const TEXT_LENGTH_MAX = 300;

export function CallView() {
  const { session: sessionId } = useRoute();
  const polled = usePoll(['session', sessionId], (call) => admin.getSession({ sessionId }, call), { ...OWN_NODE, intervalMs: SLOW_INTERVAL_MS });
  const said = useConversation(sessionId);
  const session = polled.data?.session;
  return (
    <>
      <Heading title={session?.room || sessionId || 'Call'} above={<Link to="calls">Calls</Link>}>
        {session && (
          <div className="buttons">
            {session.endedAtMs === undefined && (
              <Link to="room" query={{ room: session.room }}>
                Open the room
              </Link>
            )}
            <Erase sessionId={session.id} />
          </div>
        )}
      </Heading>
      <Loaded from={polled}>{(response) => session && <CallPanels {...response} session={session} said={said} />}</Loaded>
    </>
  );
}

function CallPanels({ session, diagnosis, gaps, unlistedViewers, said }: proto.GetSessionResponse & { session: proto.Session; said: Polled<Said> }) {
  const isSettled = session.endedAtMs !== undefined && Date.now() > Number(session.endedAtMs) + SETTLE_MS;
  const source = { scope: OWN_NODE, filter: [session.id], intervalMs: isSettled ? RARE_INTERVAL_MS : SLOW_INTERVAL_MS };
  const { polled, pages } = usePage({ ...source, id: 'timeline', size: STAYS_PER_PAGE, method: ({ page }, call) => loadStays(session.id, page, call) });
  const stays = polled.data?.participants ?? [];
  const conversation = hasUploads(said.data) ? said.data : undefined;
  return (
    <Playback>
      <Summary id="diagnosis" tone={toneOf(gradeOf(diagnosis))} title={diagnosis} />
      <Gaps of={[...gaps, ...stays.flatMap((stay) => stay.gaps)]} />
      <section id="call" className="panel" aria-label="Details">
        <Facts
          of={{
            State: stateOf(session),
            Started: time(session.startedAtMs),
            Ended: time(session.endedAtMs),
            Duration: durationOf(session),
            Participants: number(session.participants),
            Present: session.endedAtMs === undefined && number(session.activeParticipants),
            'Connection time': lengthOf(session.connectionSeconds),
            'From clients': bytes(session.bytesIn),
            'To clients': bytes(session.bytesOut),
            Regions: session.regions.join(', '),
            Sid: session.id,
          }}
        />
        <Metadata label="Tags" of={session.tags} />
      </section>
      <SearchPanel id="timeline" title="Timeline" hint="Identity, name or sid">
        <Loaded from={polled}>
          {(page) => (
            <>
              {page.lacksEvents && <p className="notice">The timeline marks only the first {number(page.events.length)} events. Search it for one participant, or see the list below.</p>}
              <CallTimeline session={session} gaps={gaps} stays={stays} events={page.events} conversation={conversation} isPart={!!(page.token || page.search || page.nextPageToken)} />
              {!stays.length && <EmptyPage of={page} empty="The history has no participant of this call." />}
            </>
          )}
        </Loaded>
        {pages}
      </SearchPanel>
      {/* It waits for the timeline, which would push a linked turn out of view. */}
      {(polled.data || polled.error) && <Conversation from={said} session={session} hadAgent={stays.some(({ kind }) => kind === 'agent')} />}
      {stays.length > 0 && <Stays room={session.room} stays={stays} unlistedViewers={unlistedViewers} />}
      <List
        {...source}
        id="events"
        title="Events"
        empty="The history has no event of this call."
        method={({ page }: PageRequest, call: CallOptions) => admin.listSessionEvents({ sessionId: session.id, page }, call)}
        field="events"
        keyOf={(_, index) => index}
        columns={[
          ['Time', ({ atMs }) => time(atMs)],
          ['Event', ({ type }) => eventName(type)],
          ['Participant', ({ identity }) => <Name>{identity}</Name>],
          ['Details', ({ text }) => <Name max={TEXT_LENGTH_MAX}>{text}</Name>],
        ]}
      />
    </Playback>
  );
}

/** Loads one page of stays, with their events and those of the room. */
async function loadStays(sessionId: string, page: PageRequest['page'], call: CallOptions) {
  const stays = await admin.listSessionParticipants({ sessionId, page }, call);
  const participantSids = stays.participants.map(({ sid }) => sid);
  const { events, nextPageToken } = await admin.listSessionEvents({ sessionId, participantSids, page: { size: TIMELINE_EVENTS_MAX } }, call);
  return { ...stays, events, lacksEvents: nextPageToken !== '' };
}

function Stays({ room, stays, unlistedViewers }: { room: string; stays: proto.SessionParticipant[]; unlistedViewers: number }) {
  const { isAdmin } = useRights();
  const noted = (main: string, note: string) => (
    <>
      <Name>{main}</Name>
      <small>
        <Name>{note}</Name>
      </small>
    </>
  );
  const joined = (...parts: string[]) => parts.filter(Boolean).join(' · ');
  const columns: Column<proto.SessionParticipant>[] = [
    [
      'Identity',
      ({ identity, name, kind, sid }) => (
        <>
          <ParticipantLink room={room} identity={identity} />
          <small>
            <Name>{joined(name, kind, sid)}</Name>
          </small>
        </>
      ),
    ],
    [
      'Diagnosis',
      ({ diagnosis }) => (
        <>
          <State>{gradeOf(diagnosis)}</State>
          <small>
            <Name max={TEXT_LENGTH_MAX}>{diagnosis.slice(gradeOf(diagnosis).length).replace(/^:? /, '')}</Name>
          </small>
        </>
      ),
    ],
    ['Client', (one) => noted(`${one.sdk} ${one.sdkVersion}`, joined(one.browser, one.os, one.path, one.region)), 'detail'],
    ['Traffic', ({ bytesIn, bytesOut }) => noted(`${bytes(bytesIn)} sent`, `${bytes(bytesOut)} received`), 'detail number'],
    ['Joined', ({ joinedAtMs }) => time(joinedAtMs), 'detail number'],
    ['Left', ({ leftAtMs, reason }) => noted(time(leftAtMs), reason ? words(proto.LeaveReason[reason]) : ''), 'detail number'],
  ];
  if (isAdmin) columns.push(['Action', ({ identity }) => identity && <Erase identity={identity} />, 'number']);
  const unlisted = unlistedViewers ? `. Only the totals have ${counted(unlistedViewers, 'further viewer')}` : '';
  return (
    <Panel id="stays" title="Participants" note={`Those on the timeline’s page${unlisted}`}>
      <Table rows={stays} keyOf={({ sid, joinedAtMs }) => `${sid} ${joinedAtMs}`} columns={columns} />
    </Panel>
  );
}
