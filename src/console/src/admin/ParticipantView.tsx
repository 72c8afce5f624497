// One participant: the diagnosis of its hops, their charts, its tracks, its connections and its calls.

import { Code } from '@connectrpc/connect';

import { Panel } from '../parts/basics';
import { Action } from './Action';
import { admin, consistency, proto, SLOW_INTERVAL_MS, useAnyRegion, usePoll } from './api';
import { LatestCalls } from './CallsView';
import { HopCharts } from './charts';
import { Chip, Facts, gradeOf, Heading, Loaded, Metadata, Name, State, Summary, toneOf, visible, Whereabouts } from './elements';
import { Erase } from './Erase';
import { measured, sentence, time, words } from './format';
import { nameOf } from './hops';
import { Table, type Column } from './List';
import { InRegion, Link, useRoute } from './route';
import { RoomPath, sourceOf, trackColumns } from './TrackView';

/** The values of `livekit.ParticipantInfo.Kind`. */
const KINDS = ['standard', 'ingress', 'egress', 'SIP', 'agent', '', '', 'connector', 'bridge'];

const LAYER_REASONS: Record<proto.LayerReason, string> = {
  [proto.LayerReason.UNSPECIFIED]: '',
  [proto.LayerReason.HIGHEST]: 'the highest published',
  [proto.LayerReason.REQUESTED]: 'as requested',
  [proto.LayerReason.BANDWIDTH]: 'limited by bandwidth',
  [proto.LayerReason.PROBING]: 'the node still measures the bandwidth',
  [proto.LayerReason.STOPPED]: 'the publisher has stopped a higher layer',
  [proto.LayerReason.WAITING]: 'waiting for a packet or key frame',
  [proto.LayerReason.DISABLED]: 'disabled by the subscriber',
  [proto.LayerReason.MUTED]: 'muted',
};

export const kindOf = ({ kind, permission }: proto.Participant) =>
  (KINDS[kind] || `kind ${kind}`) + (permission?.hidden ? ', hidden' : '');

export function Remove({ room, of: { identity, home } }: { room: string; of: proto.Participant }) {
  return (
    <Action
      verb="Remove"
      subject={identity}
      option={home ? 'Also revoke its current tokens, so that it cannot join again with them' : undefined}
      run={(call, revokeTokens) => admin.removeParticipant({ room, identity, revokeTokens }, call)}
    >
      The participant {home ? 'is disconnected from' : 'stays in its own room, but is no longer forwarded to'} room{' '}
      <Name>{room}</Name>.
    </Action>
  );
}

export function ParticipantView() {
  const { room, identity } = useRoute();
  const options = { intervalMs: SLOW_INTERVAL_MS };
  const request = { room, identity };
  const record = useAnyRegion(['participant', room, identity], (call) => admin.getParticipant({ ...request, consistency }, call), options);
  const stats = usePoll(['stats', room, identity], (call) => admin.getParticipantStats(request, call), options);
  const { found, absence, region } = record.data ?? {};
  const session = stats.data?.sessionId;
  return (
    <InRegion value={region}>
      <Heading title={identity} above={<RoomPath />}>
        <div className="buttons">
          {session && (
            <Link to="call" query={{ session }}>
              Timeline
            </Link>
          )}
          {found?.participant && <Remove room={room} of={found.participant} />}
          {absence && (
            <Action verb="Revoke tokens" subject={`of ${identity}`} run={(call) => admin.removeParticipant({ ...request, revokeTokens: true }, call)}>
              Its current tokens no longer admit it to room <Name>{room}</Name>. If it has joined again, it is disconnected.
            </Action>
          )}
          {absence && session && <Erase identity={identity} />}
        </div>
      </Heading>
      <Whereabouts of={record.data} />
      {absence && !record.data?.silent.length && (
        <p id="absent" className="soft">
          {stats.data ? 'This participant has left the room.' : 'This participant is not in the room.'}
        </p>
      )}
      {found?.participant?.home === 0n ? (
        <p className="soft">This participant is forwarded from another room, which has its hops.</p>
      ) : (
        (stats.data || found || (absence && stats.error?.code !== Code.NotFound)) && <Loaded from={stats}>{(stats) => <Hops {...stats} />}</Loaded>
      )}
      <Loaded from={record}>
        {() => (
          <>
            {found?.participant && <Details of={found.participant} isViewer={found.viewer} />}
            {!!found?.tracks.length && (
              <Panel id="tracks" title="Published tracks">
                <Table rows={found.tracks} keyOf={({ sid }) => sid} columns={trackColumns(room)} />
              </Panel>
            )}
          </>
        )}
      </Loaded>
      {stats.data && <Sessions {...stats.data} />}
      <LatestCalls title="Its calls" identity={identity} />
    </InRegion>
  );
}

function stateOf({ current, total }: proto.HopStats): string {
  if (current?.symptom) return `bad: ${words(proto.Symptom[current.symptom])}`;
  if (current) return current.packets ? 'good' : 'no media';
  return total?.symptom ? `ended, had ${words(proto.Symptom[total.symptom])}` : 'ended';
}

type Measured = Pick<proto.HopStats, 'current' | 'total'>;

const shown = ({ current, total }: Measured) => current ?? total;

const FIGURES: Column<Measured>[] = [
  ['Bitrate', (row) => measured(Number(shown(row)?.bitrateBps ?? 0) / 1000, 'kbit/s'), 'detail number'],
  ['Loss', (row) => measured(shown(row)?.lossPercent, '%', 1), 'number'],
  ['Round trip', (row) => measured(shown(row)?.rttMs, 'ms'), 'detail number'],
  ['Jitter', (row) => measured(shown(row)?.jitterMs, 'ms'), 'detail number'],
];

function Hops({ diagnosis, problems, hops }: proto.GetParticipantStatsResponse) {
  const { identity, parameters, set } = useRoute();
  // Two sessions on one node have hops with the same name.
  const names = hops.map((hop) => nameOf(hop, hop.identity));
  const rows = hops.map((hop, index) => {
    const repeats = names.slice(0, index).filter((name) => name === names[index]).length;
    return { ...hop, name: `${names[index]}${repeats ? ` (${repeats + 1})` : ''}` };
  });
  const selected =
    rows.find(({ name }) => name === parameters.hop) ??
    rows[problems[0]?.hop ?? -1] ??
    rows.find((hop) => hop.identity === identity && hop.current) ??
    rows[0];
  const choice = ({ name }: { name: string }) => (
    <label>
      <input type="radio" name="hop" checked={name === selected?.name} onChange={() => set('hop', name)} />
      <Name>{name}</Name>
    </label>
  );
  return (
    <>
      <Summary id="diagnosis" tone={toneOf(gradeOf(diagnosis))} title={diagnosis}>
        {problems.slice(1, 5).map(({ text, current }, index) => (
          <p key={index}>{`${current ? 'Also' : 'Earlier'}: ${visible(text)}`}</p>
        ))}
      </Summary>
      {selected && (
        <>
          <Panel id="hops" title="Hops" note="The last 5 s, or the whole time of an ended hop. Select one for its charts.">
            <div className="scroll">
              <Table
                rows={rows}
                keyOf={({ name }) => name}
                columns={[['Hop', choice], ['State', (hop) => <State>{stateOf(hop)}</State>], ...FIGURES]}
              />
            </div>
          </Panel>
          <Panel id="charts" title={sentence(visible(selected.name))} note="A red background marks a bad interval">
            <HopCharts history={selected.history} />
            <Table
              rows={selected.tracks}
              keyOf={({ sid }) => sid}
              columns={[['Track', sourceOf], ['Sid', ({ sid }) => sid, 'detail'], ['Layer', layerOf], ...FIGURES]}
            />
          </Panel>
        </>
      )}
    </>
  );
}

function layerOf({ kind, layer, reason, current }: proto.TrackStats): string {
  if (!current) return 'ended';
  if (kind === proto.TrackKind.VIDEO) return `${words(proto.Quality[layer])}: ${LAYER_REASONS[reason]}`;
  return reason >= proto.LayerReason.WAITING ? LAYER_REASONS[reason] : '';
}

function Details({ of, isViewer }: { of: proto.Participant; isViewer: boolean }) {
  const { canSubscribe, canPublish, canPublishData } = of.permission ?? {};
  const grants = [canSubscribe && 'subscribe', canPublish && 'publish', canPublishData && 'send data'];
  const client = [of.clientPlatform, of.clientVersion && `SDK ${of.clientVersion}`].filter(Boolean).join(', ');
  return (
    <Panel id="participant" title={isViewer ? 'Viewer' : 'Participant'}>
      <Facts
        of={{
          State: <State>{words(proto.ParticipantState[of.state])}</State>,
          Name: of.name && <Name>{of.name}</Name>,
          Kind: kindOf(of),
          Node: <Chip id={of.home} />,
          Joined: time(of.joinedAtMs),
          Permissions: grants.filter(Boolean).join(', ') || 'none',
          Client: client && <Name>{client}</Name>,
          Sid: of.sid,
        }}
      />
      <Metadata label="Metadata" of={of.metadata} />
      <Metadata label="Attributes" of={of.attributes} />
    </Panel>
  );
}

function Sessions({ sessions }: proto.GetParticipantStatsResponse) {
  const endOf = ({ endedAtMs, reason }: proto.SessionStats) =>
    !!endedAtMs && `${time(endedAtMs)}, ${reason ? words(proto.LeaveReason[reason]) : 'moved or lost'}`;
  return (
    <Panel id="sessions" title="Connections" note="Each join and each takeover begins one">
      <Table
        rows={sessions}
        keyOf={({ node, sid, beganAtMs }) => `${node} ${sid} ${beganAtMs}`}
        columns={[
          ['Node', ({ node }) => <Chip id={node} />],
          ['Network path', ({ path }) => (path ? `${path.kind} ${path.address}` : 'none'), 'detail'],
          ['Began', ({ beganAtMs }) => time(beganAtMs)],
          ['Ended', endOf],
        ]}
      />
    </Panel>
  );
}
