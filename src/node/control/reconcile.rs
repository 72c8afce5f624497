//! Keeps the media engines' relays in line with the routes in the replicated state. It computes
//! engine commands and performs no I/O.
//!
//! The reconciler sees each change before the sessions do, so a relayed track exists before its
//! first subscription. [`Reconciler::reconcile_all`] runs at startup, after missed changes and
//! after an engine restart.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use flotilla_media::command::Command;
use flotilla_media::relay::link::{NODE_ID_MAX, sibling};
use flotilla_model::State;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{BootId, Epoch, NodeId, RoomName, TrackSid, fnv1a};
use flotilla_model::participant::FORWARDED_HOME;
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
    /// Lost nodes that have already been reported to the shards.
    lost: BTreeSet<NodeId>,
    /// Configured relays by room and shard index. A track forwarded to another room also has relays
    /// on that room's shard.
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
            lost: BTreeSet::new(),
            rooms: HashMap::new(),
        }
    }

    fn shard_of(&self, room: &RoomName) -> usize {
        (fnv1a(room.as_str().as_bytes()) % self.shards.len() as u64) as usize
    }

    /// Returns the media engine commands that the events of a committed change require.
    pub fn change(&mut self, events: &[Event], state: &State) -> Vec<ReconcileAction> {
        let mut actions = Vec::new();
        let mut rooms = BTreeSet::new();
        for event in events {
            match event {
                // Reconcile the relays too, because a changed or removed node can alter a room's
                // gateways.
                Event::NodeChanged(_) | Event::NodeRemoved(_) if state.regions.own.is_some() => {
                    return self.reconcile_all(state);
                }
                Event::NodeChanged(_) | Event::NodeRemoved(_) => self.links(state, &mut actions),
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
                    _ => {}
                },
            }
        }
        for room in rooms {
            self.room(room, state, &mut actions);
        }
        actions
    }

    /// Returns the commands that make every media engine match the replicated state.
    pub fn reconcile_all(&mut self, state: &State) -> Vec<ReconcileAction> {
        let mut actions = Vec::new();
        self.links(state, &mut actions);
        let mut rooms: BTreeSet<RoomName> = self.rooms.keys().cloned().collect();
        rooms.extend(
            state
                .rooms
                .iter()
                .filter(|(_, room)| !room.routes.is_empty())
                .flat_map(|(name, _)| sources(state, name).chain([name]).cloned()),
        );
        for room in &rooms {
            self.room(room, state, &mut actions);
        }
        actions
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
        let room = state
            .rooms
            .get(name)
            .filter(|_| shard == self.shard_of(name));
        room.and_then(|room| room.track(track))
            .is_some_and(|(publisher, _)| publisher.home == self.node)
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
        let (applied, nothing) = (
            self.rooms.remove(name).unwrap_or_default(),
            ShardRelays::default(),
        );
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

    fn desired(&self, name: &RoomName, state: &State) -> BTreeMap<usize, ShardRelays> {
        let (mut desired, own) = (BTreeMap::<_, ShardRelays>::new(), self.shard_of(name));
        let Some(room) = state.rooms.get(name) else {
            return desired;
        };
        for (publisher, track) in room.tracks() {
            let incoming = |from, epoch| Incoming {
                from,
                epoch,
                track: track.clone(),
            };
            let sid = || track.sid.clone();
            for route in state.relays(room, &track.sid).iter() {
                if route.from == self.node {
                    desired
                        .entry(own)
                        .or_default()
                        .outgoing
                        .insert((sid(), route.to));
                } else if route.to == self.node {
                    desired
                        .entry(own)
                        .or_default()
                        .incoming
                        .insert(sid(), incoming(route.from, route.epoch));
                }
            }
            let here = state
                .forwarded_to(publisher, &track.sid)
                .filter(|(_, node)| *node == self.node);
            for other in here
                .map(|(room, _)| self.shard_of(room))
                .filter(|other| *other != own)
            {
                desired
                    .entry(own)
                    .or_default()
                    .outgoing
                    .insert((sid(), sibling(other as u16)));
                desired
                    .entry(other)
                    .or_default()
                    .incoming
                    .insert(sid(), incoming(sibling(own as u16), publisher.epoch));
            }
        }
        desired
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
        .flat_map(|room| room.participants.values())
        .filter_map(|one| one.forwarded_from.as_ref())
}

#[cfg(test)]
mod tests;
