//! Which node relays which track to which, and who takes over from whom: pure functions of homes,
//! subscriptions and the node table.
//!
//! [`crate::apply`] keeps [`Room::routes`] equal to [`routes`] by small steps; [`routes`] is the
//! definition that its tests compare with.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::State;
use crate::cluster::{Node, NodeState};
use crate::id::{NodeId, ParticipantSid, Region, RoomName, TrackSid, fnv1a};
use crate::map::Map;
use crate::participant::Participant;
use crate::room::{Room, Route};
use crate::track::Track;

/// Whether `subscriber` is to receive `track` of `publisher`: it may, it wants to, it is not its own.
#[must_use]
pub fn is_subscribed(subscriber: &Participant, publisher: &Participant, track: &Track) -> bool {
    subscriber.identity != publisher.identity
        && may_subscribe(subscriber, publisher, &track.sid)
        && track.announced
        && subscriber
            .subscriptions
            .explicit
            .get(&track.sid)
            .copied()
            .unwrap_or(subscriber.subscriptions.auto)
}

/// Whether permissions on both sides allow it.
#[must_use]
pub fn may_subscribe(subscriber: &Participant, publisher: &Participant, track: &TrackSid) -> bool {
    let allowed = &publisher.subscription_permission;
    subscriber.permission.can_subscribe
        && (allowed.all_participants
            || match allowed.allowed.get(&subscriber.identity) {
                None => false,
                Some(None) => true,
                Some(Some(tracks)) => tracks.contains(track),
            })
}

/// The routes a room needs now: every track goes once to each other node that has a subscriber.
#[must_use]
pub fn routes(room: &Room) -> Map<TrackSid, BTreeSet<Route>> {
    room.tracks()
        .map(|(publisher, track)| (track.sid.clone(), track_routes(room, publisher, track)))
        .filter(|(_, routes)| !routes.is_empty())
        .collect()
}

/// The routes one track needs now. Looks at participants only until every node is known to have a
/// subscriber, which with automatic subscription is after a few.
#[must_use]
pub fn track_routes(room: &Room, publisher: &Participant, track: &Track) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    let nodes = room
        .homes
        .keys()
        .filter(|node| **node != publisher.home)
        .count();
    if !track.announced || nodes == 0 {
        return routes;
    }
    for subscriber in room.participants.values() {
        let Some(route) = route(subscriber.home, publisher) else {
            continue;
        };
        if !routes.contains(&route) && is_subscribed(subscriber, publisher, track) {
            routes.insert(route);
            if routes.len() == nodes {
                break;
            }
        }
    }
    routes
}

/// The route on which a node gets a publisher's tracks; `None` on the publisher's own node.
#[must_use]
pub fn route(to: NodeId, publisher: &Participant) -> Option<Route> {
    (to != publisher.home).then_some(Route {
        from: publisher.home,
        to,
        epoch: publisher.epoch,
    })
}

impl State {
    /// The relays that carry a track. They are its routes, except that the track enters each other
    /// region once, at the room's gateway. The gateway feeds the nodes of its region.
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
        for route in routes.iter() {
            let entered = region_of(route.to).filter(|to| Some(*to) != region_of(route.from));
            let gateway = entered.and_then(|region| self.gateway(&room.name, region));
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

    /// The other rooms in which a forwarded track has subscribers, with those subscribers' nodes.
    /// [`Self::relays`] of the track's own room includes these nodes.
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

    /// The node through which a room's media enters a region: by rendezvous hashing among the serving
    /// nodes, or else the draining ones. Joins and departures do not change it.
    #[must_use]
    pub fn gateway(&self, room: &RoomName, region: &Region) -> Option<NodeId> {
        let hash = fnv1a(room.as_str().as_bytes());
        let alive = self.nodes_in(region).filter(|node| !node.state.is_lost());
        let best =
            alive.max_by_key(|node| (node.state == NodeState::Serving, mix(hash ^ mix(node.id.0))));
        best.map(|node| node.id)
    }

    /// The region that gives out a room's seats: by rendezvous hashing among the serving regions.
    #[must_use]
    pub fn home_region(&self, room: &RoomName) -> Option<&Region> {
        let hash = |text: &str| mix(fnv1a(text.as_bytes()));
        let serving = self.regions.serving();
        serving.max_by_key(|region| mix(hash(room.as_str()) ^ hash(region.as_str())))
    }

    /// Nodes besides its home that keep a participant's checkpoints: its successor and, in a region of five
    /// serving nodes and more, the standby after that one. Whichever two of five nodes are lost or cut off, one of
    /// the others can go on with a client's keys. With several regions there is [`Self::remote_standby`] too.
    pub fn standbys(&self, participant: &Participant) -> impl Iterator<Item = NodeId> {
        let first = self.successor(participant);
        let home = self.nodes.get(&participant.home);
        let second = home
            .filter(|home| self.serving_beside(home).count() >= SECOND_STANDBY_PEERS_MIN)
            .and_then(|home| {
                self.serving_beside(home)
                    .filter(|node| Some(*node) != first)
                    .max_by_key(|node| (weight(&participant.sid, *node), *node))
            });
        let remote = self.remote_standby(&participant.sid, participant.home);
        first.into_iter().chain(second).chain(remote)
    }

    /// The standby that outlives the region of a participant's home: by rendezvous hashing among the nodes of
    /// the other serving regions. Without its checkpoints, messages in the client's SCTP stack would be lost.
    #[must_use]
    pub fn remote_standby(&self, sid: &ParticipantSid, home: NodeId) -> Option<NodeId> {
        let own = &self.node(home)?.region;
        let regions = self.regions.serving().filter(|region| *region != own);
        let nodes = regions.flat_map(|region| self.nodes_in(region));
        let serving = nodes
            .filter(|node| node.state == NodeState::Serving)
            .map(|node| node.id);
        serving.max_by_key(|node| (weight(sid, *node), *node))
    }

    /// Returns the new home of a participant whose home is lost: [`Self::floating_ip_successor`], or else [`Self::standby`].
    #[must_use]
    pub fn successor(&self, participant: &Participant) -> Option<NodeId> {
        self.floating_ip_successor(participant.home)
            .or_else(|| self.standby(participant))
    }

    /// Returns the node that takes over the floating IPs and all participants of `lost`. Rendezvous hashing
    /// chooses among the serving nodes with a floating IP. `None` if there is none, or `lost` has no floating IP.
    #[must_use]
    pub fn floating_ip_successor(&self, lost: NodeId) -> Option<NodeId> {
        let node = self.nodes.get(&lost)?;
        if node.floating_ips.is_empty() {
            return None;
        }
        self.serving_beside(node)
            .filter(|other| {
                let other = self.nodes.get(other);
                other.is_some_and(|other| !other.floating_ips.is_empty())
            })
            .max_by_key(|other| (mix(mix(lost.0) ^ other.0), *other))
    }

    fn serving_beside<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = NodeId> + 'a {
        let others = self.nodes.values().filter(|other| {
            other.id != node.id && other.state == NodeState::Serving && other.region == node.region
        });
        others.map(|other| other.id)
    }

    /// The node that takes a participant over if its home is lost: by rendezvous hashing among the
    /// serving nodes of the home's region, so that a lost node's participants spread evenly and a
    /// change of one node moves only those that it concerns. `None` if there is no other such node.
    /// Costs a look at every node.
    #[must_use]
    pub fn standby(&self, participant: &Participant) -> Option<NodeId> {
        let home = self.nodes.get(&participant.home)?;
        self.serving_beside(home)
            .max_by_key(|node| (weight(&participant.sid, *node), *node))
    }
}

/// So many nodes beside the home have checkpoints kept twice: a majority can be without two of them.
const SECOND_STANDBY_PEERS_MIN: usize = 4;

/// What a node weighs for a participant; the heaviest is chosen.
fn weight(sid: &ParticipantSid, node: NodeId) -> u64 {
    mix(fnv1a(sid.as_str().as_bytes()) ^ mix(node.0))
}

/// Spreads each bit of the input over all of the output: the finalizer of SplitMix64 (Steele, Lea,
/// Flood 2014).
const fn mix(input: u64) -> u64 {
    let mut value = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
