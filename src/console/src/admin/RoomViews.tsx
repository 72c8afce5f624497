// The list of rooms, and one room with its participants, tracks and viewers.

import { Action } from './Action';
import { admin, consistency, proto, SLOW_INTERVAL_MS, useAnyRegion, useAudience, useOtherRegions, usePoll } from './api';
import { LatestCalls } from './CallsView';
import { Chip, Facts, Heading, Loaded, Metadata, Name, ParticipantLink, RoomLink, State, Whereabouts } from './elements';
import { counted, number, time, viewersOf, words } from './format';
import { List, type Column } from './List';
import { kindOf, Remove } from './ParticipantView';
import { InRegion, Link, useRoute } from './route';
import { trackColumns } from './TrackView';

const CHIPS_MAX = 4;

const countViewers = (nodes: proto.AudienceNode[] | undefined) => (nodes ? number(viewersOf(nodes)) : '–');

export function RoomsView() {
  const audience = useAudience('');
  const search = useRoute().parameters.rooms?.trim();
  const others = useOtherRegions();
  return (
    <>
      <Heading title="Rooms" />
      <List
        id="rooms"
        title="Rooms"
        hint="Name, sid or exact identity"
        empty="This region stores no room. A room appears when its first participant joins."
        method={admin.listRooms}
        field="rooms"
        keyOf={({ name }) => name}
        columns={[
          ['Room', ({ name }) => <RoomLink room={name} />],
          ['Nodes', nodesOf, 'detail'],
          ['Participants', ({ participants }) => number(participants), 'number'],
          ['Viewers', ({ name }) => countViewers(audience?.filter(({ room }) => room === name)), 'number'],
          ['Tracks', ({ tracks }) => number(tracks), 'detail number'],
          ['Created', ({ createdAtMs }) => time(createdAtMs), 'detail number'],
        ]}
      />
      {search && others.map((name) => <OtherMatches key={name} region={name} search={search} />)}
      {search && <LatestCalls title="Matching calls" search={search} />}
    </>
  );
}

/** A region stores only its own rooms and backup copies, so a search also asks the others. */
function OtherMatches({ region, search }: { region: string; search: string }) {
  const request = { page: { size: 1, search }, consistency };
  const options = { region, intervalMs: SLOW_INTERVAL_MS };
  const { data, error } = usePoll(['matches', search], (call) => admin.listRooms(request, call), options);
  if (error) return <p className="soft">Region {region} does not respond.</p>;
  return (
    !!data?.total && (
      <p>
        <Link to="rooms" query={{ region, rooms: search }}>
          Region {region} stores {counted(data.total, 'matching room')}
        </Link>
      </p>
    )
  );
}

function nodesOf({ homes, audienceNodes }: proto.Room) {
  const ids = [...new Set([...Object.keys(homes).map(BigInt), ...audienceNodes])].filter(Boolean);
  if (ids.length > CHIPS_MAX) return counted(ids.length, 'node');
  return ids.length > 0 && ids.sort((one, other) => Number(one - other)).map((id) => <Chip key={id} id={id} />);
}

export function RoomView() {
  const { room } = useRoute();
  const polled = useAnyRegion(['room', room], (call) => admin.getRoom({ room, consistency }, call));
  const open = polled.data?.found?.room;
  const absence = polled.data?.absence;
  return (
    <InRegion value={polled.data?.region}>
      <Heading title={room} above={<Link to="rooms">Rooms</Link>}>
        {open && (
          <div className="buttons">
            <Link to="call" query={{ session: open.sid }}>
              Timeline
            </Link>
            <Action verb="Close room" subject={room} run={(call) => admin.closeRoom({ room }, call)}>
              All its participants and viewers are disconnected, and its recordings end.
            </Action>
          </div>
        )}
      </Heading>
      <Whereabouts of={polled.data} />
      <Loaded from={{ data: open, error: polled.error ?? absence }}>{(open) => <RoomPanels of={open} />}</Loaded>
      {absence && <LatestCalls title="Its calls" room={room} />}
    </InRegion>
  );
}

function RoomPanels({ of }: { of: proto.Room }) {
  const room = of.name;
  const viewers = countViewers(useAudience(room));
  const columns: Column<proto.Participant>[] = [
    ['Identity', ({ identity }) => <ParticipantLink room={room} identity={identity} />],
    ['Name', ({ name }) => <Name>{name}</Name>, 'detail'],
    ['Kind', kindOf, 'detail'],
    ['State', ({ state }) => <State>{words(proto.ParticipantState[state])}</State>, 'detail'],
    ['Node', ({ home }) => <Chip id={home} />],
    ['Joined', ({ joinedAtMs }) => time(joinedAtMs), 'detail number'],
    ['Action', (participant) => <Remove room={room} of={participant} />, 'number'],
  ];
  return (
    <>
      <section id="room" className="panel" aria-label="Details">
        <Facts
          of={{
            Participants: number(of.participants),
            Viewers: viewers,
            Tracks: number(of.tracks),
            Nodes: nodesOf(of),
            'Held by': of.holders.join(', '),
            'Copied to': of.copies.join(', '),
            Created: time(of.createdAtMs),
            'Closes if empty': time(of.closeAtMs),
            Sid: of.sid,
          }}
        />
        <Metadata label="Metadata" of={of.metadata} />
        <Metadata label="Tags" of={of.tags} />
      </section>
      <List
        id="participants"
        title="Participants"
        empty="The room has no participant."
        method={listParticipants}
        field="participants"
        keyOf={({ identity }) => identity}
        columns={columns}
      />
      <List
        id="tracks"
        title="Tracks"
        empty="No participant publishes a track."
        method={admin.listTracks}
        field="tracks"
        keyOf={({ sid }) => sid}
        columns={trackColumns(room)}
      />
      {of.audienceNodes.length > 0 && (
        <List
          id="viewers"
          title="Viewers"
          empty="The room has no viewer."
          intervalMs={SLOW_INTERVAL_MS}
          method={admin.listViewers}
          field="viewers"
          keyOf={({ sid }) => sid}
          columns={columns}
        />
      )}
    </>
  );
}

/** A silent home only lacks network paths, which this list does not show. */
const listParticipants: typeof admin.listParticipants = async (request, call) => ({
  ...(await admin.listParticipants(request, call)),
  unreachableNodes: [],
});
