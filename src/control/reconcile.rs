//! Keeps the media engines' relays in line with the routes in the replicated state. It computes
//! engine commands and performs no I/O.
//!
//! The reconciler sees each change before the sessions do, so a relayed track exists before its
//! first subscription. [`Reconciler::reconcile_all`] runs at startup, after missed changes and
//! after an engine restart.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use flotilla_media::command::Command;
use flotilla_media::relay::link::{NODE_ID_MAX, sibling};
use flotilla_model::State;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{BootId, Epoch, NodeId, RoomName, TrackSid};
use flotilla_model::map::changes;
use flotilla_model::participant::{FORWARDED_HOME, Participant};
use flotilla_model::room::Room;
use flotilla_model::routing::shard_of;
use flotilla_model::track::Track;

/// An engine command for one shard.
#[derive(Clone, Debug)]
pub struct ReconcileAction {
    /// The shard's index.
    pub shard: usize,
    /// The affected room, or `None` for a command about a node.
    pub room: Option<RoomName>,
    /// The engine command.
    pub command: Command,
}

/// Tracks the inter-node links and relays that are configured on each shard's media engine.
pub struct Reconciler {
    node: NodeId,
    /// Id of this process incarnation. The replicated state has the previous incarnation's id until
    /// the node registers.
    boot: BootId,
    /// The UDP address of each shard.
    shards: Vec<SocketAddr>,
    links: Vec<BTreeMap<NodeId, (BootId, SocketAddr)>>,
    /// A state with only the node tables, as of the last change.
    nodes: State,
    /// Lost nodes that have already been reported to the shards.
    lost: BTreeSet<NodeId>,
    /// Configured relays by room and shard index. A track also has relays on the shards of viewers and spread participants,
    /// and on that of a room to which it is forwarded.
    rooms: HashMap<RoomName, BTreeMap<usize, ShardRelays>>,
}

/// One room's relays on one shard.
#[derive(Default)]
struct ShardRelays {
    outgoing: BTreeSet<(TrackSid, NodeId)>,
    incoming: BTreeMap<TrackSid, Incoming>,
}

#[derive(Clone, PartialEq)]
struct Incoming {
    from: NodeId,
    epoch: Epoch,
    track: Arc<Track>,
}

impl Incoming {
    /// Returns whether both relays have the same sending node, epoch and track description. Ignores
    /// the mute flag.
    fn is_same_relay(&self, other: &Self) -> bool {
        self.from == other.from
            && self.epoch == other.epoch
            && (Arc::ptr_eq(&self.track, &other.track)
                || (self.track.codecs == other.track.codecs
                    && self.track.size == other.track.size
                    && self.track.simulcast == other.track.simulcast))
    }
}

impl Reconciler {
    /// Creates a reconciler with placeholder shard addresses. It assumes that the media engines
    /// have no links or relays yet.
    #[must_use]
    pub fn new(node: NodeId, shards: usize) -> Self {
        let addresses = vec![(Ipv4Addr::LOCALHOST, 0).into(); shards];
        Self::with_addresses(node, BootId::default(), addresses)
    }

    /// Creates a reconciler whose shards can relay to each other at these addresses.
    #[must_use]
    pub fn with_addresses(node: NodeId, boot: BootId, mut shards: Vec<SocketAddr>) -> Self {
        for address in shards
            .iter_mut()
            .filter(|address| address.ip().is_unspecified())
        {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        Self {
            node,
            boot,
            links: vec![BTreeMap::new(); shards.len()],
            shards,
            nodes: State::default(),
            lost: BTreeSet::new(),
            rooms: HashMap::new(),
        }
    }

    /// Returns the media engine commands that the events of a committed change require.
    pub fn change(&mut self, events: &[Event], state: &State) -> Vec<ReconcileAction> {
        let mut actions = Vec::new();
        let mut rooms = BTreeSet::new();
        let mut of_nodes = BTreeSet::new();
        if events.iter().any(Event::is_node_event) {
            self.links(state, &mut actions);
            of_nodes = self.rooms_of_changed_nodes(state);
        }
        for event in events {
            match event {
                Event::NodeChanged(_) | Event::NodeRemoved(_) => {}
                Event::Room { room, change, .. } => match change {
                    RoomEvent::RoutesChanged
                    | RoomEvent::Closed(_)
                    | RoomEvent::TrackUpdated { .. } => {
                        rooms.insert(room);
                        rooms.extend(sources(state, room));
                    }
                    RoomEvent::ParticipantLeft { participant, .. } => {
                        rooms.insert(room);
                        rooms.extend(&participant.forwarded_from);
                    }
                    RoomEvent::ParticipantMoved {
                        participant: one, ..
                    } if !one.forwards.is_empty() => _ = rooms.insert(room),
                    RoomEvent::ParticipantJoined(one)
                        if one.presence.is_spread.is_some() && self.shards.len() > 1 =>
                    {
                        rooms.insert(room);
                        rooms.extend(sources(state, room));
                    }
                    // These can change the relays between this node's shards.
                    RoomEvent::AudienceNodesChanged
                    | RoomEvent::TrackPublished { .. }
                    | RoomEvent::TrackUnpublished { .. }
                    | RoomEvent::ParticipantMoved { .. }
                        if self.shards.len() > 1 =>
                    {
                        rooms.insert(room);
                        rooms.extend(sources(state, room));
                    }
                    _ => {}
                },
            }
        }
        rooms.extend(&of_nodes);
        for room in rooms {
            self.room(room, state, &mut actions);
        }
        actions
    }

    /// Returns the commands that make every media engine match the replicated state.
    pub fn reconcile_all(&mut self, state: &State) -> Vec<ReconcileAction> {
        let mut actions = Vec::new();
        self.links(state, &mut actions);
        self.record_nodes(state);
        for room in &self.relayed_rooms(state) {
            self.room(room, state, &mut actions);
        }
        actions
    }

    /// Returns the rooms that have or need relays.
    fn relayed_rooms(&self, state: &State) -> BTreeSet<RoomName> {
        let rooms = state.rooms.values();
        let rooms =
            rooms.filter(|room| !room.routes.is_empty() || self.serving_shards(room).len() > 1);
        let rooms = rooms.flat_map(|room| sources(state, &room.name).chain([&room.name]));
        rooms.chain(self.rooms.keys()).cloned().collect()
    }

    /// Stores the node table of `state`, and returns the previous one.
    fn record_nodes(&mut self, state: &State) -> State {
        let mut nodes = State::default();
        nodes.nodes = state.nodes.clone();
        nodes.regions.nodes = state.regions.nodes.clone();
        std::mem::replace(&mut self.nodes, nodes)
    }

    /// Returns the rooms whose relays depend on the nodes that have changed: a gateway has moved, or
    /// a node at the end of a relay has another number of shards.
    fn rooms_of_changed_nodes(&mut self, state: &State) -> BTreeSet<RoomName> {
        let before = self.record_nodes(state);
        let own = changes(&before.nodes, &state.nodes);
        let changed = own.chain(changes(&before.regions.nodes, &state.regions.nodes));
        let mut regions = BTreeSet::new();
        let mut resized = Vec::new();
        for (id, old, new) in changed {
            let [was, is] = [old, new].map(|node| node.map(|node| node.relay_addresses.len()));
            if was.zip(is).is_some_and(|(was, is)| was != is) {
                return self.relayed_rooms(state);
            }
            if was != is {
                resized.push(*id);
            }
            if old.map(|node| node.state) != new.map(|node| node.state)
                && state.regions.own.is_some()
            {
                regions.extend(old.or(new).map(|node| &node.region));
            }
        }
        if regions.is_empty() && resized.is_empty() {
            return BTreeSet::new();
        }
        let mut rooms = self.relayed_rooms(state);
        rooms.retain(|name| {
            let room = state.rooms.get(name);
            regions
                .iter()
                .any(|region| before.gateway(name, region) != state.gateway(name, region))
                || resized
                    .iter()
                    .any(|node| room.is_none_or(|room| room.is_served_by(*node)))
        });
        rooms
    }

    /// Returns true if `action` stops relaying a track that is still published. Such an action is
    /// delayed, because subscribers that are moving to another node may need the track a little
    /// longer.
    #[must_use]
    pub fn may_delay(action: &ReconcileAction, state: &State) -> bool {
        let Command::Unpublish { track } = &action.command else {
            return false;
        };
        let room = action.room.as_ref().and_then(|room| state.rooms.get(room));
        room.is_some_and(|room| room.track(track).is_some())
    }

    /// Whether a delayed unpublish is obsolete, because the track is relayed again or published
    /// locally.
    #[must_use]
    pub fn is_wanted_again(&self, action: &ReconcileAction, state: &State) -> bool {
        let (Command::Unpublish { track }, Some(name)) = (&action.command, &action.room) else {
            return false;
        };
        let applied = self.rooms.get(name).and_then(|all| all.get(&action.shard));
        applied.is_some_and(|applied| applied.incoming.contains_key(track))
            || self.is_published_here((name, action.shard), track, state)
    }

    /// Returns whether the track's publisher is on this node. The publisher's session then manages
    /// the track, not the reconciler.
    fn is_published_here(
        &self,
        (name, shard): (&RoomName, usize),
        track: &TrackSid,
        state: &State,
    ) -> bool {
        let found = state.rooms.get(name).and_then(|room| room.track(track));
        found.is_some_and(|(publisher, _)| self.publishing_shard(name, publisher) == Some(shard))
    }

    /// Clears a shard's links and relays after its engine has restarted.
    pub fn forget_shard(&mut self, shard: usize) {
        if let Some(links) = self.links.get_mut(shard) {
            links.clear();
        }
        for applied in self.rooms.values_mut() {
            applied.remove(&shard);
        }
    }

    fn links(&mut self, state: &State, actions: &mut Vec<ReconcileAction>) {
        let lost = state.all_nodes().filter(|node| node.state.is_lost());
        let known = std::mem::replace(&mut self.lost, lost.map(|node| node.id).collect());
        for shard in 0..self.shards.len() {
            actions.extend(self.lost.difference(&known).map(|node| ReconcileAction {
                shard,
                room: None,
                command: Command::NodeLost { node: *node },
            }));
            let desired: BTreeMap<_, _> = state
                .all_nodes()
                .filter(|node| node.id != self.node)
                .filter_map(|node| {
                    let address = *node.relay_addresses.get(shard)?;
                    Some((node.id, (node.boot, address)))
                })
                .collect();
            let applied = &mut self.links[shard];
            for node in applied.keys().filter(|node| !desired.contains_key(node)) {
                let command = Command::RemoveLink { node: *node };
                actions.push(ReconcileAction {
                    shard,
                    room: None,
                    command,
                });
            }
            for (node, (boot, address)) in &desired {
                if applied.get(node) != Some(&(*boot, *address)) {
                    let command = Command::SetLink {
                        node: *node,
                        boot: *boot,
                        address: *address,
                    };
                    actions.push(ReconcileAction {
                        shard,
                        room: None,
                        command,
                    });
                }
            }
            *applied = desired;
        }
    }

    fn room(&mut self, name: &RoomName, state: &State, actions: &mut Vec<ReconcileAction>) {
        let desired = self.desired(name, state);
        let applied = self.rooms.remove(name).unwrap_or_default();
        let nothing = ShardRelays::default();
        for shard in applied
            .keys()
            .chain(desired.keys())
            .collect::<BTreeSet<_>>()
        {
            let relays = [&applied, &desired].map(|all| all.get(shard).unwrap_or(&nothing));
            self.compare((name, *shard), relays, state, actions);
        }
        if !desired.is_empty() {
            self.rooms.insert(name.clone(), desired);
        }
    }

    fn compare(
        &self,
        (name, shard): (&RoomName, usize),
        [applied, desired]: [&ShardRelays; 2],
        state: &State,
        actions: &mut Vec<ReconcileAction>,
    ) {
        let mut action = |command| {
            actions.push(ReconcileAction {
                shard,
                room: Some(name.clone()),
                command,
            });
        };
        for node in desired.siblings().difference(&applied.siblings()).copied() {
            let address = (0..)
                .zip(&self.shards)
                .find(|(shard, _)| sibling(*shard) == node);
            if let Some((_, address)) = address {
                action(Command::SetLink {
                    node,
                    boot: self.boot,
                    address: *address,
                });
            }
        }
        for (track, node) in applied.outgoing.difference(&desired.outgoing) {
            action(Command::StopRelayTo {
                track: track.clone(),
                node: *node,
            });
        }
        for track in applied.incoming.keys() {
            if !desired.incoming.contains_key(track)
                && !self.is_published_here((name, shard), track, state)
            {
                action(Command::Unpublish {
                    track: track.clone(),
                });
            }
        }
        for (track, node) in desired.outgoing.difference(&applied.outgoing) {
            action(Command::RelayTo {
                track: track.clone(),
                node: *node,
            });
        }
        for (track, incoming) in &desired.incoming {
            let before = applied.incoming.get(track);
            if !before.is_some_and(|before| before.is_same_relay(incoming)) {
                action(Command::RelayFrom {
                    track: Box::new((*incoming.track).clone()),
                    node: incoming.from,
                    epoch: incoming.epoch,
                });
            }
            if before.map_or(incoming.track.muted, |before| {
                before.track.muted != incoming.track.muted
            }) {
                action(Command::SetMuted {
                    track: track.clone(),
                    muted: incoming.track.muted,
                });
            }
        }
    }

    /// Computes each shard's relays of a room. A track enters the node on one shard, which relays it
    /// to the other shards that need it.
    fn desired(&self, name: &RoomName, state: &State) -> BTreeMap<usize, ShardRelays> {
        let mut desired = BTreeMap::<_, ShardRelays>::new();
        let Some(room) = state.rooms.get(name) else {
            return desired;
        };
        for (publisher, track) in room.tracks() {
            let incoming = |from| Incoming {
                from,
                epoch: publisher.epoch,
                track: track.clone(),
            };
            let sid = || track.sid.clone();
            let mut source = self.publishing_shard(name, publisher);
            let mut needed: BTreeSet<_> = self.serving_shards(room).collect();
            for route in state.relays(room, &track.sid).iter() {
                if route.from == self.node {
                    let shard = self.link_shard(name, route.to, state);
                    desired
                        .entry(shard)
                        .or_default()
                        .outgoing
                        .insert((sid(), route.to));
                    needed.insert(shard);
                } else if route.to == self.node {
                    let shard = *source.insert(self.link_shard(name, route.from, state));
                    desired
                        .entry(shard)
                        .or_default()
                        .incoming
                        .insert(sid(), incoming(route.from));
                }
            }
            let forwarded = state.forwarded_to(publisher, &track.sid);
            let here = forwarded.filter(|(_, node)| *node == self.node);
            let rooms = here.filter_map(|(name, _)| state.rooms.get(name));
            needed.extend(rooms.flat_map(|room| self.serving_shards(room)));
            let Some(source) = source else {
                continue;
            };
            if !track.announced {
                continue;
            }
            for shard in needed.into_iter().filter(|shard| *shard != source) {
                let from = sibling(source as u16);
                let to = sibling(shard as u16);
                desired
                    .entry(source)
                    .or_default()
                    .outgoing
                    .insert((sid(), to));
                desired
                    .entry(shard)
                    .or_default()
                    .incoming
                    .insert(sid(), incoming(from));
            }
        }
        desired
    }

    /// Returns the shard that serves `publisher`, if this node is its home.
    fn publishing_shard(&self, room: &RoomName, publisher: &Participant) -> Option<usize> {
        (publisher.home == self.node).then(|| publisher.shard(room, self.shards.len()))
    }

    /// Returns the shards on which the room can have subscribers.
    fn serving_shards(&self, room: &Room) -> Range<usize> {
        let is_spread = room.participants.counts().spread > 0 && room.is_served_by(self.node);
        if is_spread || room.audience_nodes().contains(&self.node) {
            return 0..self.shards.len();
        }
        let own = shard_of(&room.name, self.shards.len());
        own..own + 1
    }

    /// Returns the shard whose link to node `other` carries a room. Links connect shards of the same
    /// index, so the node with fewer shards decides.
    fn link_shard(&self, room: &RoomName, other: NodeId, state: &State) -> usize {
        let theirs = state
            .node(other)
            .map_or(usize::MAX, |node| node.relay_addresses.len());
        shard_of(room, self.shards.len().min(theirs))
    }
}

impl ShardRelays {
    /// Returns the pseudo node ids of the other local shards that send or receive these relays.
    fn siblings(&self) -> BTreeSet<NodeId> {
        let nodes = self
            .outgoing
            .iter()
            .map(|(_, to)| *to)
            .chain(self.incoming.values().map(|one| one.from));
        nodes.filter(|node| node.0 > NODE_ID_MAX).collect()
    }
}

/// Returns the source rooms of the participants that are forwarded into room `name`. Subscribers in
/// `name` need the relays of those rooms.
fn sources<'a>(state: &'a State, name: &RoomName) -> impl Iterator<Item = &'a RoomName> + use<'a> {
    let room = state
        .rooms
        .get(name)
        .filter(|room| room.homes.contains_key(&FORWARDED_HOME));
    room.into_iter()
        .flat_map(|room| room.participants.at(FORWARDED_HOME))
        .filter_map(|one| one.forwarded_from.as_ref())
}

#[cfg(test)]
mod tests;
