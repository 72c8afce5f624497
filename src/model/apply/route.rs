//! Updates a room's routes incrementally.
//!
//! [`crate::routing::routes`] defines the result, but takes O(tracks × participants). An
//! incremental update visits only the affected tracks, and stops at the first participant that
//! still needs a route.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edit::Edit;
use crate::id::{Identity, NodeId, TrackSid};
use crate::participant::Participant;
use crate::room::{Room, Route};
use crate::routing::{is_needed_at, is_subscribed, route, routes, track_routes};
use crate::track::Track;

impl Edit<'_> {
    /// Recomputes the routes of one track.
    pub(super) fn route(&mut self, publisher: &Participant, track: &Track) {
        let routes = track_routes(self.room, publisher, track);
        if routes.is_empty() {
            self.unroute(&track.sid);
        } else if self.room.routes.get(&track.sid) != Some(&routes) {
            self.room.routes.insert(track.sid.clone(), routes);
            self.routes_changed = true;
        }
    }

    /// Removes the routes of one track.
    pub(super) fn unroute(&mut self, track: &TrackSid) {
        // Check first, because `remove` copies shared B+ tree nodes even if the key is absent.
        if self.room.routes.contains_key(track) {
            self.room.routes.remove(track);
            self.routes_changed = true;
        }
    }

    /// Recomputes the routes of all tracks of a publisher.
    pub(super) fn route_all_of(&mut self, publisher: &Participant) {
        for track in publisher.tracks.values() {
            self.route(publisher, track);
        }
    }

    /// Recomputes all routes of the room. After a bulk change, this is cheaper than updating them
    /// one by one.
    pub(super) fn recompute_routes(&mut self) {
        let routes = routes(self.room);
        if routes != self.room.routes {
            self.room.routes = routes;
            self.routes_changed = true;
        }
    }

    /// Adds the routes for a participant that has joined or gained permission to subscribe.
    pub(super) fn add_subscriber(&mut self, subscriber: &Participant) {
        for (publisher, track) in remote_tracks(self.room, subscriber) {
            self.add_route(subscriber.home, &publisher, &track);
        }
    }

    /// Removes the routes that only this participant needed. Call it after the participant has left
    /// its home or lost permission to subscribe. `before` is its record before that change.
    pub(super) fn remove_subscriber(&mut self, before: &Participant) {
        for (publisher, track) in remote_tracks(self.room, before) {
            if !is_needed_at(self.room, before.home, &publisher, &track) {
                self.remove_route(before.home, &publisher, &track);
            }
        }
    }

    /// Updates a track's routes after a participant has subscribed or unsubscribed.
    pub(super) fn subscription_changed(&mut self, identity: &Identity, track: &TrackSid) {
        let (Some(subscriber), Some((publisher, track))) = (
            self.room.participants.get(identity).cloned(),
            self.room.track(track),
        ) else {
            return;
        };
        let publisher = Arc::clone(publisher);
        let track = Arc::clone(track);
        if is_subscribed(&subscriber, &publisher, &track)
            || is_needed_at(self.room, subscriber.home, &publisher, &track)
        {
            self.add_route(subscriber.home, &publisher, &track);
        } else {
            self.remove_route(subscriber.home, &publisher, &track);
        }
    }

    fn add_route(&mut self, to: NodeId, publisher: &Participant, track: &Track) {
        let Some(route) = route(to, publisher) else {
            return;
        };
        if !track.announced {
            return;
        }
        if let Some(routes) = self.room.routes.get(&track.sid) {
            if routes.contains(&route) {
                return;
            }
        } else {
            self.room.routes.insert(track.sid.clone(), BTreeSet::new());
        }
        if let Some(routes) = self.room.routes.get_mut(&track.sid) {
            routes.insert(route);
        }
        self.routes_changed = true;
    }

    fn remove_route(&mut self, to: NodeId, publisher: &Participant, track: &Track) {
        let Some(route) = route(to, publisher) else {
            return;
        };
        if !has_route(self.room, &track.sid, &route) {
            return;
        }
        self.routes_changed = true;
        if let Some(routes) = self.room.routes.get_mut(&track.sid) {
            routes.remove(&route);
            if routes.is_empty() {
                self.room.routes.remove(&track.sid);
            }
        }
    }
}

fn has_route(room: &Room, track: &TrackSid, route: &Route) -> bool {
    room.routes
        .get(track)
        .is_some_and(|routes| routes.contains(route))
}

/// Returns the participant's subscribed tracks that are published on other nodes, with their
/// publishers.
fn remote_tracks(room: &Room, subscriber: &Participant) -> Vec<(Arc<Participant>, Arc<Track>)> {
    let somewhere_else = room.homes.keys().any(|node| *node != subscriber.home);
    if !somewhere_else || !subscriber.permission.can_subscribe {
        return Vec::new();
    }
    let wanted = |(publisher, track): &(&Arc<Participant>, &Arc<Track>)| {
        publisher.home != subscriber.home && is_subscribed(subscriber, publisher, track)
    };
    let shared = |(publisher, track): (&Arc<Participant>, &Arc<Track>)| {
        (Arc::clone(publisher), Arc::clone(track))
    };
    if subscriber.subscriptions.auto {
        return room.tracks().filter(wanted).map(shared).collect();
    }
    let explicit = subscriber.subscriptions.explicit.keys();
    explicit
        .filter_map(|sid| room.track(sid))
        .filter(wanted)
        .map(shared)
        .collect()
}
