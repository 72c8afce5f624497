//! Computes relay routes, gateways and standbys, as pure functions of homes, subscriptions and the
//! node table.
//!
//! [`crate::apply`] updates [`Room::routes`] incrementally. Its tests compare the result with
//! [`routes`].

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::State;
use crate::cluster::{Node, NodeState};
use crate::id::{NodeId, ParticipantSid, Region, RoomName, TrackSid, fnv1a};
use crate::map::Map;
use crate::participant::Participant;
use crate::room::{Room, Route};
use crate::track::Track;

/// Returns whether `subscriber` should receive `track`. The track must belong to another
/// participant and be visible in the room. The subscription must be both desired and permitted.
#[must_use]
pub fn is_subscribed(subscriber: &Participant, publisher: &Participant, track: &Track) -> bool {
    may_subscribe(subscriber, publisher, &track.sid) && wants(subscriber, publisher, track)
}

/// Whether `subscriber` would receive `track` if the permissions allowed it.
#[must_use]
pub fn wants(subscriber: &Participant, publisher: &Participant, track: &Track) -> bool {
    subscriber.identity != publisher.identity
        && track.announced
        && subscriber
            .subscriptions
            .explicit
            .get(&track.sid)
            .copied()
            .unwrap_or(subscriber.subscriptions.auto)
}

/// Whether the permissions of both subscriber and publisher allow a subscription to `track`. As in LiveKit, a
/// publisher cannot exclude a recorder.
#[must_use]
pub fn may_subscribe(subscriber: &Participant, publisher: &Participant, track: &TrackSid) -> bool {
    let allowed = &publisher.subscription_permission;
    subscriber.permission.can_subscribe
        && (subscriber.is_recorder() || allowed.allows(&subscriber.identity, track))
}

/// Computes a room's routes: each track is relayed once to every other node that has a subscriber.
#[must_use]
pub fn routes(room: &Room) -> Map<TrackSid, BTreeSet<Route>> {
    room.tracks()
        .map(|(publisher, track)| (track.sid.clone(), track_routes(room, publisher, track)))
        .filter(|(_, routes)| !routes.is_empty())
        .collect()
}

/// Computes the routes of one track: one for each other node that has a subscriber.
#[must_use]
pub fn track_routes(room: &Room, publisher: &Participant, track: &Track) -> BTreeSet<Route> {
    let nodes = room.homes.keys().chain(room.audience_nodes());
    let routes = nodes.filter_map(|node| route(*node, publisher));
    routes
        .filter(|route| is_needed_at(room, route.to, publisher, track))
        .collect()
}

/// Returns whether `node` has a subscriber of `track`. An audience node counts as one.
#[must_use]
pub fn is_needed_at(room: &Room, node: NodeId, publisher: &Participant, track: &Track) -> bool {
    let mut local = room.participants.at(node);
    track.announced
        && (room.audience_nodes().contains(&node)
            || local.any(|subscriber| is_subscribed(subscriber, publisher, track)))
}

/// Returns the route from a publisher's home to the node `to`, or `None` if they are the same node.
#[must_use]
pub fn route(to: NodeId, publisher: &Participant) -> Option<Route> {
    (to != publisher.home).then_some(Route {
        from: publisher.home,
        to,
        epoch: publisher.epoch,
    })
}

/// Returns the index of a room's own shard on a node with `shards` shards.
#[must_use]
pub fn shard_of(room: &RoomName, shards: usize) -> usize {
    (fnv1a(room.placement_key().as_bytes()) % shards.max(1) as u64) as usize
}

/// Number of a room's participants on one node from which further ones spread over its shards. Each further
/// shard costs a relay of every track.
pub const SPREAD_AFTER: u32 = 16;

/// Returns the shard that a participant gets on a node to which it moves. `spread` is its sid, if it is spread.
#[must_use]
pub fn shard_for(room: &RoomName, spread: Option<&ParticipantSid>, shards: usize) -> usize {
    spread.map_or_else(
        || shard_of(room, shards),
        |sid| (mix(fnv1a(sid.as_str().as_bytes())) % shards.max(1) as u64) as usize,
    )
}

impl Participant {
    /// Returns the participant's shard on its home, which has `shards` of them.
    #[must_use]
    pub fn shard(&self, room: &RoomName, shards: usize) -> usize {
        let chosen = self.presence.shard.map(usize::from);
        let chosen = chosen.filter(|shard| *shard < shards);
        chosen.unwrap_or_else(|| self.next_shard(room, shards))
    }

    /// Returns the participant's shard after a move to a node with `shards` of them.
    #[must_use]
    pub fn next_shard(&self, room: &RoomName, shards: usize) -> usize {
        shard_for(room, self.presence.is_spread.map(|_| &self.sid), shards)
    }
}

impl State {
    /// Returns the node-to-node hops that carry a track. Within the publisher's region, each hop
    /// leads directly to a subscriber's node. Each other region receives the track once, at the
    /// room's gateway, which relays it within that region.
    #[must_use]
    pub fn relays<'a>(&self, room: &'a Room, track: &TrackSid) -> Cow<'a, BTreeSet<Route>> {
        let mut routes = room
            .routes
            .get(track)
            .map(Cow::Borrowed)
            .unwrap_or_default();
        if let Some((publisher, _)) = room.track(track) {
            if publisher.is_forwarded() {
                return Cow::default();
            }
            for route in self
                .forwarded_to(publisher, track)
                .filter_map(|(_, to)| route(to, publisher))
            {
                routes.to_mut().insert(route);
            }
        }
        if self.regions.own.is_none() {
            return routes;
        }
        let region_of = |id| self.node(id).map(|node| &node.region);
        let mut relays = BTreeSet::new();
        let mut gateways = BTreeMap::new();
        for route in routes.iter() {
            let entered = region_of(route.to).filter(|to| Some(*to) != region_of(route.from));
            let gateway = entered.and_then(|region| {
                let known = gateways.entry(region);
                *known.or_insert_with(|| self.gateway(&room.name, region))
            });
            let gateway = gateway.unwrap_or(route.to);
            relays.insert(Route {
                to: gateway,
                ..*route
            });
            if gateway != route.to {
                relays.insert(Route {
                    from: gateway,
                    ..*route
                });
            }
        }
        Cow::Owned(relays)
    }

    /// Returns the room and node of subscribers that receive the track through
    /// `ForwardParticipant`. [`Self::relays`] adds these nodes to the relays of the publisher's own
    /// room.
    pub fn forwarded_to<'a>(
        &'a self,
        publisher: &'a Participant,
        track: &'a TrackSid,
    ) -> impl Iterator<Item = (&'a RoomName, NodeId)> {
        publisher.forwards.keys().flat_map(move |name| {
            let routes = self.rooms.get(name).and_then(|room| room.routes.get(track));
            routes
                .into_iter()
                .flatten()
                .map(move |route| (name, route.to))
        })
    }

    /// Returns the node through which a room's media enters a region. Rendezvous hashing chooses
    /// among the serving nodes, or else the draining nodes. Joins and leaves do not affect the
    /// choice.
    #[must_use]
    pub fn gateway(&self, room: &RoomName, region: &Region) -> Option<NodeId> {
        let hash = fnv1a(room.placement_key().as_bytes());
        let alive = self.nodes_in(region).filter(|node| !node.state.is_lost());
        let best =
            alive.max_by_key(|node| (node.state == NodeState::Serving, mix(hash ^ mix(node.id.0))));
        best.map(|node| node.id)
    }

    /// Returns the nodes that store a participant's takeover checkpoints, starting with the node
    /// that would become its new home. Regions with five or more serving nodes add a second
    /// standby, so the encryption keys survive the loss of any two nodes. A multi-region cluster
    /// adds [`Self::remote_standby`].
    pub fn standbys(&self, participant: &Participant) -> impl Iterator<Item = NodeId> {
        let first = self.standby(participant);
        let home = self.nodes.get(&participant.home);
        let second = home
            .filter(|home| self.serving_peers(home).count() >= SECOND_STANDBY_PEERS_MIN)
            .and_then(|home| {
                self.serving_peers(home)
                    .filter(|node| Some(*node) != first)
                    .max_by_key(|node| (weight(participant.sid.as_str(), *node), *node))
            });
        let remote = self.remote_standby(&participant.sid, participant.home);
        first.into_iter().chain(second).chain(remote)
    }

    /// Returns the nodes that may hold a participant's takeover checkpoints, or know its last data
    /// message. `former` is its previous home. Their number does not grow with the cluster.
    ///
    /// These are `former`, the room's homes, and the standbys of participant and room. Nodes that
    /// drain or are lost count too, because they may have served the client before `former`.
    #[must_use]
    pub fn takeover_sources(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        former: NodeId,
    ) -> BTreeSet<NodeId> {
        let homes = self.rooms.get(room).map(|room| room.homes.keys());
        let mut nodes: BTreeSet<_> = homes.into_iter().flatten().copied().collect();
        nodes.insert(former);
        nodes.extend(
            self.ranked_peers(former, sid.as_str())
                .take(POSSIBLE_STANDBYS),
        );
        nodes.extend(
            self.ranked_peers(former, room.placement_key())
                .take(POSSIBLE_STANDBYS),
        );
        let participant = self
            .rooms
            .get(room)
            .and_then(|room| room.participants.with_sid(sid));
        nodes.extend(participant.and_then(|one| one.presence.standby));
        if let Some(former) = self.node(former) {
            nodes.extend(
                self.regions
                    .backups(&former.region)
                    .filter_map(|backup| self.standby_in(backup, sid)),
            );
            let absent = self.nodes_in(&former.region);
            let absent = absent.filter(|node| node.state != NodeState::Serving);
            nodes.extend(absent.map(|node| node.id));
        }
        nodes.retain(|node| self.node(*node).is_some());
        nodes
    }

    /// Returns the other serving nodes in the region of `home`, by falling rendezvous weight for
    /// `key`.
    fn ranked_peers(&self, home: NodeId, key: &str) -> impl Iterator<Item = NodeId> + use<> {
        let peers = self.node(home).map(|home| self.nodes_in(&home.region));
        let peers = peers.into_iter().flatten();
        let peers = peers.filter(|node| node.id != home && node.state == NodeState::Serving);
        let mut ranked: Vec<_> = peers.map(|node| node.id).collect();
        ranked.sort_by_cached_key(|node| Reverse((weight(key, *node), *node)));
        ranked.into_iter()
    }

    /// Returns the node that caches the data messages of a room whose sender and recipients are all
    /// on `home`. A draining node is better than none, and is among [`Self::takeover_sources`].
    #[must_use]
    pub fn data_standby(&self, room: &RoomName, home: NodeId) -> Option<NodeId> {
        self.ranked_peers(home, room.placement_key())
            .next()
            .or_else(|| {
                let mut peers = self.nodes_in(&self.node(home)?.region);
                let draining =
                    peers.find(|node| node.id != home && node.state == NodeState::Draining);
                draining.map(|node| node.id)
            })
    }

    /// Returns the node that stores the webhook state of the viewers of `node`, in another region
    /// if possible.
    #[must_use]
    pub fn audience_standby(&self, node: NodeId) -> Option<NodeId> {
        let key = ParticipantSid(node.to_string());
        let peers = self.serving_peers(self.nodes.get(&node)?);
        let is_reachable = |id: &NodeId| {
            let standby = self.node(*id);
            standby.is_some_and(|one| !self.regions.is_silent(&one.region))
        };
        let remote = self.remote_standby(&key, node).filter(is_reachable);
        remote.or_else(|| peers.max_by_key(|peer| (weight(key.as_str(), *peer), *peer)))
    }

    /// Returns a standby in the backup region of `home`, chosen by rendezvous hashing.
    ///
    /// If the home's region fails, this standby's checkpoints restore the SCTP association. The
    /// client then loses none of its buffered data messages.
    #[must_use]
    pub fn remote_standby(&self, sid: &ParticipantSid, home: NodeId) -> Option<NodeId> {
        self.standby_in(self.regions.backup(&self.node(home)?.region)?, sid)
    }

    fn standby_in(&self, region: &Region, sid: &ParticipantSid) -> Option<NodeId> {
        if !self.regions.serves(region) {
            return None;
        }
        let serving = self
            .nodes_in(region)
            .filter(|node| node.state == NodeState::Serving)
            .map(|node| node.id);
        serving.max_by_key(|node| (weight(sid.as_str(), *node), *node))
    }

    /// Chooses the standby of a participant that arrives at `home`. Returns `None` unless both nodes
    /// offer standby candidates.
    ///
    /// A small room has one standby, so that it stays on one node. Larger rooms spread by sid.
    pub(crate) fn choose_standby(
        &self,
        name: &RoomName,
        sid: &ParticipantSid,
        home: NodeId,
    ) -> Option<NodeId> {
        let has_addresses = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|node| !node.standby_addresses.is_empty())
        };
        if !has_addresses(&home) {
            return None;
        }
        let room = self.rooms.get(name);
        if room.is_some_and(|room| room.participants.len() > SHARED_STANDBY_UP_TO) {
            return self.ranked_peers(home, sid.as_str()).find(has_addresses);
        }
        let mut present = room.into_iter().flat_map(|room| room.participants.at(home));
        present
            .find_map(|one| self.assigned_standby(one))
            .or_else(|| {
                self.ranked_peers(home, name.placement_key())
                    .find(has_addresses)
            })
    }

    /// Returns the standby in the participant's record, if that node serves in this region.
    pub(crate) fn assigned_standby(&self, participant: &Participant) -> Option<NodeId> {
        let node = self.nodes.get(&participant.presence.standby?)?;
        (node.state == NodeState::Serving).then_some(node.id)
    }

    fn serving_peers<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = NodeId> + 'a {
        let others = self.nodes.values().filter(|other| {
            other.id != node.id && other.state == NodeState::Serving && other.region == node.region
        });
        others.map(|other| other.id)
    }

    /// Returns the node that takes over a participant if its home is lost. Returns `None` if the
    /// region has no other serving node.
    ///
    /// That is the assigned standby while it serves. Otherwise rendezvous hashing chooses, which
    /// spreads participants evenly. Participants that shared a standby also share its replacement.
    #[must_use]
    pub fn standby(&self, participant: &Participant) -> Option<NodeId> {
        let home = self.nodes.get(&participant.home)?;
        self.assigned_standby(participant).or_else(|| {
            let assigned = participant.presence.standby.map(|node| node.to_string());
            let key = assigned.as_deref().unwrap_or(participant.sid.as_str());
            self.serving_peers(home)
                .max_by_key(|node| (weight(key, *node), *node))
        })
    }
}

/// The participants of a room up to this size share a standby. It is the default of `room.colocate_up_to`.
const SHARED_STANDBY_UP_TO: usize = 16;
/// A participant gets a second standby if at least this many nodes are serving besides its home. A
/// cluster of fewer than five nodes loses its quorum after two failures anyway.
const SECOND_STANDBY_PEERS_MIN: usize = 4;
/// Number of nodes per region that a new home asks for checkpoints: two standbys, and one more.
const POSSIBLE_STANDBYS: usize = 3;

/// Returns the rendezvous weight of `node` for `key`. The node with the highest weight is chosen.
#[must_use]
pub fn weight(key: &str, node: NodeId) -> u64 {
    mix(fnv1a(key.as_bytes()) ^ mix(node.0))
}

/// Spreads each bit of the input over all of the output: the finalizer of SplitMix64 (Steele, Lea,
/// Flood 2014).
#[must_use]
pub const fn mix(input: u64) -> u64 {
    let mut value = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
