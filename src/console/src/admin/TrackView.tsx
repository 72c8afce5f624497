// One track, and the tree of relays on which it travels.

import { Code, ConnectError, type CallOptions } from '@connectrpc/connect';

import { Panel } from '../parts/basics';
import { Action } from './Action';
import { admin, atNode, consistency, proto, RARE_INTERVAL_MS, useAudience, usePoll } from './api';
import { Chip, Facts, Heading, Loaded, Name, ParticipantLink, RoomLink, State } from './elements';
import { counted, number, sum, words } from './format';
import type { Column } from './List';
import { useRights } from './rights';
import { Link, useRoute } from './route';

const COUNTERS_TIMEOUT_MS = 2000;

export const sourceOf = ({ source, kind }: Pick<proto.Track, 'source' | 'kind'>) =>
  words(source ? proto.TrackSource[source] : proto.TrackKind[kind]);

const stateOf = ({ muted, announced }: proto.Track) => <State>{muted ? 'muted' : announced ? 'live' : 'starting'}</State>;

const codecsOf = ({ codecs }: proto.Track) => <Name>{codecs.map(({ mime }) => mime).join(', ')}</Name>;

export const trackColumns = (room: string): Column<proto.Track>[] => [
  [
    'Track',
    (track) => (
      <Link to="track" query={{ room, track: track.sid }}>
        {sourceOf(track)}
      </Link>
    ),
  ],
  ['Publisher', ({ publisher }) => <ParticipantLink room={room} identity={publisher} />],
  ['Name', ({ name }) => <Name>{name}</Name>, 'detail'],
  ['Codec', codecsOf, 'detail'],
  ['State', stateOf],
  ['Action', (track) => <Mute room={room} track={track} />, 'number'],
];

function Mute({ room, track }: { room: string; track: proto.Track }) {
  const { mayModerate } = useRights();
  const identity = track.publisher;
  // A forwarded track changes only in its own room.
  const mayChange = mayModerate && track.home > 0;
  const load = (call: CallOptions) => admin.getParticipant({ room, identity, consistency }, call);
  const publisher = usePoll(['publisher', room, identity], load, { enabled: mayChange && track.muted, intervalMs: RARE_INTERVAL_MS }).data;
  if (!mayChange) return null;
  if (track.muted && !publisher?.mayUnmute) return publisher && <small className="detail">Only its publisher can unmute it</small>;
  const request = { room, identity, track: track.sid, unmute: track.muted };
  const subject = `the ${sourceOf(track)} of ${identity}`;
  return (
    <Action verb={track.muted ? 'Unmute' : 'Mute'} subject={subject} run={(call) => admin.muteTrack(request, call)}>
      {track.muted ? 'Subscribers receive the track again.' : 'No subscriber receives the track until it is unmuted.'}
    </Action>
  );
}

async function loadTrack(room: string, sid: string, call: CallOptions) {
  const request = { room, page: { search: sid }, consistency };
  const track = (await admin.listTracks(request, call)).tracks.find((track) => track.sid === sid);
  if (!track) throw new ConnectError(`the room has no track ${sid}`, Code.NotFound);
  const homes = (await admin.getRoom({ room, consistency }, call)).room?.homes ?? {};
  // Only the two ends of a relay have its counters, and a tree has few senders.
  const sent = [...new Set(track.routes.map(({ from }) => from))].map(async (sender) => {
    const options = { ...atNode(sender, call), timeoutMs: COUNTERS_TIMEOUT_MS };
    const response = await admin.listRoutes(request, options).catch(() => null);
    return response?.routes.filter((route) => route.track === sid && route.from === sender) ?? [];
  });
  return { track, homes, counters: new Map((await Promise.all(sent)).flat().map(({ to, live }) => [to, live])) };
}

type Tree = Awaited<ReturnType<typeof loadTrack>> & { audience: proto.AudienceNode[] };

export function TrackView() {
  const { room, track: sid } = useRoute();
  const polled = usePoll(['track', room, sid], (call) => loadTrack(room, sid, call));
  const audience = useAudience(room) ?? [];
  const known = polled.data?.track;
  return (
    <>
      <Heading title={known ? `The ${sourceOf(known)} of ${known.publisher}` : sid} above={<RoomPath />}>
        {known && <Mute room={room} track={known} />}
      </Heading>
      <Loaded from={polled}>
        {({ track, ...rest }) => (
          <>
            <section id="track" className="panel" aria-label="Details">
              <Facts
                of={{
                  State: stateOf(track),
                  Publisher: <ParticipantLink room={room} identity={track.publisher} />,
                  Name: track.name && <Name>{track.name}</Name>,
                  Codec: codecsOf(track),
                  Layers: track.codecs[0]?.layers.flatMap(({ width, height }) => (width ? `${width}×${height}` : [])).join(', '),
                  Sid: track.sid,
                }}
              />
            </section>
            <Panel id="tree" title="Distribution tree" note={counted(track.routes.length, 'relay')}>
              <ul className="tree">
                {rootsOf(track).map((node) => (
                  <Branch key={node} tree={{ track, audience, ...rest }} node={node} above={[]} />
                ))}
              </ul>
            </Panel>
          </>
        )}
      </Loaded>
    </>
  );
}

export const RoomPath = () => (
  <>
    <Link to="rooms">Rooms</Link> / <RoomLink room={useRoute().room} />
  </>
);

/** Returns the senders that receive no relay. A track that is forwarded from another room has no home of its own. */
function rootsOf({ routes, home }: proto.Track): bigint[] {
  const receivers = new Set(routes.map(({ to }) => to));
  const roots = new Set(routes.map(({ from }) => from).filter((node) => !receivers.has(node)));
  return roots.size ? [...roots] : [home];
}

function Branch({ tree, node, above }: { tree: Tree; node: bigint; above: bigint[] }) {
  const incoming = tree.track.routes.find(({ from, to }) => to === node && from === above.at(-1));
  const outgoing = tree.track.routes.filter(({ from, to }) => from === node && !above.includes(to));
  const region = incoming?.toRegion ?? outgoing[0]?.fromRegion;
  const shards = tree.audience.find((one) => one.node === node)?.viewers ?? [];
  const facts = [
    region && (incoming && incoming.fromRegion !== region ? `gateway of ${region}` : region),
    counted(tree.homes[String(node)] ?? 0, 'participant'),
    sum(shards) > 0 && `${counted(sum(shards), 'viewer')} on ${counted(shards.filter(Boolean).length, 'shard')}`,
  ];
  return (
    <li data-node={node}>
      <div>
        <Chip id={node} /> {facts.filter(Boolean).join(' · ')}
        <small>{incoming ? describe(tree.counters.get(node), tree.track) : 'Receives the track from its publisher'}</small>
      </div>
      {outgoing.length > 0 && (
        <ul>
          {outgoing.map(({ to }) => (
            <Branch key={to} tree={tree} node={to} above={[...above, node]} />
          ))}
        </ul>
      )}
    </li>
  );
}

function describe(relay: proto.RelayCounters | undefined, { kind }: proto.Track): string {
  if (!relay) return 'The sending node reports no counters';
  const layers = kind === proto.TrackKind.VIDEO ? `, up to the ${words(proto.Quality[relay.wanted])} layer` : '';
  const state = relay.active ? `Relay active${layers}` : 'Relay paused';
  return `${state} · ${counted(relay.packets, 'packet')} sent, ${number(relay.packetsRepaired)} retransmitted`;
}
