//! Compares the relays that the log wants with what the engines were told, and closes the gap.
//!
//! Pure: state in, orders out. The feed task calls it for each change, before sessions hear of it,
//! so that an engine knows of a relayed track before anybody subscribes to it. A start, a lag and an
//! engine's restart all go through [`Reconciler::everything`]: there is no special path.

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

/// An order and the shard that it is for.
#[derive(Clone, Debug)]
pub struct ShardOrder {
    /// Shard.
    pub shard: usize,
    /// The room that it is about; `None`: it is about another node.
    pub room: Option<RoomName>,
    /// Order.
    pub command: Command,
}

/// What the engines were told.
pub struct Reconciler {
    node: NodeId,
    /// This start of the node. The log names the start before until this one is registered.
    boot: BootId,
    /// Where each shard is bound.
    shards: Vec<SocketAddr>,
    links: Vec<BTreeMap<NodeId, (BootId, SocketAddr)>>,
    /// Nodes that the shards know to be lost.
    lost: BTreeSet<NodeId>,
    /// By room and shard. A room's forwarded tracks are on the shards of other rooms too.
    rooms: HashMap<RoomName, BTreeMap<usize, Told>>,
}

/// What a room's shard was told of its relays.
#[derive(Default)]
struct Told {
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
    /// The same relay of the same description; whether it is muted is told apart.
    fn is_like(&self, other: &Self) -> bool {
        self.from == other.from
            && self.epoch == other.epoch
            && (Arc::ptr_eq(&self.track, &other.track)
                || (self.track.codecs == other.track.codecs
                    && self.track.size == other.track.size
                    && self.track.simulcast == other.track.simulcast))
    }
}

impl Reconciler {
    /// Nothing told yet.
    #[must_use]
    pub fn new(node: NodeId, shards: usize) -> Self {
        let addresses = vec![(Ipv4Addr::LOCALHOST, 0).into(); shards];
        Self::with_addresses(node, BootId::default(), addresses)
    }

    /// The same for shards that relay to each other: they run in this start of the node, at these addresses.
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

    /// Orders that follow from a change's events.
    pub fn change(&mut self, events: &[Event], state: &State) -> Vec<ShardOrder> {
        let mut orders = Vec::new();
        let mut rooms = BTreeSet::new();
        for event in events {
            match event {
                // Gateways follow the nodes.
                Event::NodeChanged(_) | Event::NodeRemoved(_) if state.regions.own.is_some() => {
                    return self.everything(state);
                }
                Event::NodeChanged(_) | Event::NodeRemoved(_) => self.links(state, &mut orders),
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
            self.room(room, state, &mut orders);
        }
        orders
    }

    /// Orders that bring every engine to where the state wants it.
    pub fn everything(&mut self, state: &State) -> Vec<ShardOrder> {
        let mut orders = Vec::new();
        self.links(state, &mut orders);
        let mut rooms: BTreeSet<RoomName> = self.rooms.keys().cloned().collect();
        rooms.extend(
            state
                .rooms
                .iter()
                .filter(|(_, room)| !room.routes.is_empty())
                .flat_map(|(name, _)| sources(state, name).chain([name]).cloned()),
        );
        for room in &rooms {
            self.room(room, state, &mut orders);
        }
        orders
    }

    /// Whether an order ends a relay of a track that is still there, only no longer wanted at this node.
    /// Sessions that have just moved from here may still be on it for a moment.
    #[must_use]
    pub fn may_wait(order: &ShardOrder, state: &State) -> bool {
        let Command::Unpublish { track } = &order.command else {
            return false;
        };
        let room = order.room.as_ref().and_then(|room| state.rooms.get(room));
        room.is_some_and(|room| room.track(track).is_some())
    }

    /// Whether a relay that ended is wanted after all, or its track is published here by now.
    #[must_use]
    pub fn is_wanted_again(&self, order: &ShardOrder, state: &State) -> bool {
        let (Command::Unpublish { track }, Some(name)) = (&order.command, &order.room) else {
            return false;
        };
        let told = self.rooms.get(name).and_then(|all| all.get(&order.shard));
        told.is_some_and(|told| told.incoming.contains_key(track))
            || self.is_published_here((name, order.shard), track, state)
    }

    /// A track whose publisher moved here is the publisher's session's from then on.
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

    /// Forgets what a shard was told: its engine is a new one.
    pub fn forget_shard(&mut self, shard: usize) {
        if let Some(links) = self.links.get_mut(shard) {
            links.clear();
        }
        for told in self.rooms.values_mut() {
            told.remove(&shard);
        }
    }

    fn links(&mut self, state: &State, orders: &mut Vec<ShardOrder>) {
        let lost = state.all_nodes().filter(|node| node.state.is_lost());
        let known = std::mem::replace(&mut self.lost, lost.map(|node| node.id).collect());
        for shard in 0..self.shards.len() {
            orders.extend(self.lost.difference(&known).map(|node| ShardOrder {
                shard,
                room: None,
                command: Command::NodeLost { node: *node },
            }));
            let wanted: BTreeMap<_, _> = state
                .all_nodes()
                .filter(|node| node.id != self.node)
                .filter_map(|node| {
                    let address = *node.relay_addresses.get(shard)?;
                    Some((node.id, (node.boot, address)))
                })
                .collect();
            let told = &mut self.links[shard];
            for node in told.keys().filter(|node| !wanted.contains_key(node)) {
                let command = Command::RemoveLink { node: *node };
                orders.push(ShardOrder {
                    shard,
                    room: None,
                    command,
                });
            }
            for (node, (boot, address)) in &wanted {
                if told.get(node) != Some(&(*boot, *address)) {
                    let command = Command::SetLink {
                        node: *node,
                        boot: *boot,
                        address: *address,
                    };
                    orders.push(ShardOrder {
                        shard,
                        room: None,
                        command,
                    });
                }
            }
            *told = wanted;
        }
    }

    fn room(&mut self, name: &RoomName, state: &State, orders: &mut Vec<ShardOrder>) {
        let wanted = self.wanted(name, state);
        let (told, nothing) = (self.rooms.remove(name).unwrap_or_default(), Told::default());
        for shard in told.keys().chain(wanted.keys()).collect::<BTreeSet<_>>() {
            let relays = [&told, &wanted].map(|all| all.get(shard).unwrap_or(&nothing));
            self.compare((name, *shard), relays, state, orders);
        }
        if !wanted.is_empty() {
            self.rooms.insert(name.clone(), wanted);
        }
    }

    fn compare(
        &self,
        (name, shard): (&RoomName, usize),
        [told, wanted]: [&Told; 2],
        state: &State,
        orders: &mut Vec<ShardOrder>,
    ) {
        let mut order = |command| {
            orders.push(ShardOrder {
                shard,
                room: Some(name.clone()),
                command,
            });
        };
        for node in wanted.siblings().difference(&told.siblings()).copied() {
            let address = (0..)
                .zip(&self.shards)
                .find(|(shard, _)| sibling(*shard) == node);
            if let Some((_, address)) = address {
                order(Command::SetLink {
                    node,
                    boot: self.boot,
                    address: *address,
                });
            }
        }
        for (track, node) in told.outgoing.difference(&wanted.outgoing) {
            order(Command::StopRelayTo {
                track: track.clone(),
                node: *node,
            });
        }
        for track in told.incoming.keys() {
            if !wanted.incoming.contains_key(track)
                && !self.is_published_here((name, shard), track, state)
            {
                order(Command::Unpublish {
                    track: track.clone(),
                });
            }
        }
        for (track, node) in wanted.outgoing.difference(&told.outgoing) {
            order(Command::RelayTo {
                track: track.clone(),
                node: *node,
            });
        }
        for (track, incoming) in &wanted.incoming {
            let before = told.incoming.get(track);
            if !before.is_some_and(|before| before.is_like(incoming)) {
                order(Command::RelayFrom {
                    track: Box::new((*incoming.track).clone()),
                    node: incoming.from,
                    epoch: incoming.epoch,
                });
            }
            if before.map_or(incoming.track.muted, |before| {
                before.track.muted != incoming.track.muted
            }) {
                order(Command::SetMuted {
                    track: track.clone(),
                    muted: incoming.track.muted,
                });
            }
        }
    }

    fn wanted(&self, name: &RoomName, state: &State) -> BTreeMap<usize, Told> {
        let (mut wanted, own) = (BTreeMap::<_, Told>::new(), self.shard_of(name));
        let Some(room) = state.rooms.get(name) else {
            return wanted;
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
                    wanted
                        .entry(own)
                        .or_default()
                        .outgoing
                        .insert((sid(), route.to));
                } else if route.to == self.node {
                    wanted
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
                wanted
                    .entry(own)
                    .or_default()
                    .outgoing
                    .insert((sid(), sibling(other as u16)));
                wanted
                    .entry(other)
                    .or_default()
                    .incoming
                    .insert(sid(), incoming(sibling(own as u16), publisher.epoch));
            }
        }
        wanted
    }
}

impl Told {
    /// The other shards of this node that it relays with.
    fn siblings(&self) -> BTreeSet<NodeId> {
        let nodes = self
            .outgoing
            .iter()
            .map(|(_, to)| *to)
            .chain(self.incoming.values().map(|one| one.from));
        nodes.filter(|node| node.0 > NODE_ID_MAX).collect()
    }
}

/// The rooms whose participants are forwarded to a room. Their relays serve its subscribers.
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
