//! Finds the node that serves a client.
//!
//! The decision logic is in [`flotilla_control::placement`].

use std::time::Instant;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use flotilla_control::placement::{
    Arrival, Demand, Full, Occupancy, Stage, candidates, fullness, is_misdirected,
};
use flotilla_model::id::{Identity, RoomName};
use flotilla_model::routing::SPREAD_AFTER;
use flotilla_signal::connect::Connect;
use tracing::{debug, info};

use super::forwarder::{Forwarded, Reattachable};
use super::{Shared, rtc, text};
use crate::session::Sessions;

/// The status with which a node tells the forwarding node to try the next one (RFC 9110 §15.5.20).
pub(super) const DECLINED: StatusCode = StatusCode::MISDIRECTED_REQUEST;

impl Shared {
    /// Whether this node may pass a signalling client on. A drained node refuses it, and a forwarder tries its next node.
    fn passes_on(&self, request: &Parts) -> bool {
        self.group.state().all_nodes().nth(1).is_some()
            && (!self.drain.is_closed() || request.extensions.get::<Forwarded>().is_some())
    }

    /// Finds the region of a signalling client. Returns `None` if that is this one.
    pub(super) async fn place_in_region(
        &self,
        connect: &Connect,
        request: &mut Parts,
    ) -> Option<Response> {
        if !self.passes_on(request) {
            return None;
        }
        let reattachable = Reattachable::new(&self.group, connect, &request.headers);
        request.extensions.insert(reattachable);
        self.serve_in_other_region(connect, request, &Bytes::new())
            .await
    }

    /// Finds that client's node in this region. Returns `None` if that is this one.
    pub(super) async fn place_on_node(
        &self,
        connect: &Connect,
        request: &mut Parts,
        prefers_home: bool,
    ) -> Option<Response> {
        if !self.passes_on(request) || self.group.state().nodes.len() == 1 {
            return None;
        }
        self.serve_elsewhere(connect, request, Bytes::new(), prefers_home)
            .await
    }

    /// Returns why this node accepts no further participant like `connect`.
    pub(super) fn fullness(&self, connect: &Connect) -> Option<Full> {
        // Native clients try to resume only once.
        if connect.parameters.reconnect.is_some() {
            return None;
        }
        let Sessions { hub, shards, .. } = &*self.sessions;
        let room = rtc::room_of(connect);
        let identity = Identity::from(connect.claims.identity());
        let demand = if hub.find(&room, &identity, None).is_some() {
            Demand::Replace
        } else if connect.claims.rejoins.is_some() {
            Demand::Rejoin
        } else {
            Demand::Join
        };
        let state = self.group.state();
        let loads = shards.handles().iter().map(|shard| shard.load().percent());
        let shard_percent = match state.rooms.get(&room) {
            // Viewers get the least loaded shard, and not the room's.
            Some(one) if !one.audience_nodes().is_empty() => loads.min().unwrap_or(0),
            Some(one) if one.homes.get(&self.node) >= Some(&SPREAD_AFTER) => {
                loads.sum::<u32>() / shards.handles().len() as u32
            }
            _ => shards.of_room(&room).load().percent(),
        };
        let gauge = self.sessions.gauge();
        let has_reached_limit = gauge.has_reached_limit();
        let pressure = gauge.admission(shards.session_count(), shard_percent);
        drop(gauge);
        let occupancy = Occupancy {
            // Counting visits every room.
            sessions: if self.config.participants_max > 0 && demand != Demand::Replace {
                hub.session_count()
            } else {
                0
            },
            sessions_max: self.config.participants_max as usize,
            has_reached_limit,
            has_backlog: self.sessions.backlog().is_overloaded(Instant::now()),
            pressure,
            stage: Stage::of(&state, &room),
        };
        fullness(occupancy, demand)
    }

    /// Makes sure that this node knows whether the room exists, if the client may not create it.
    /// Without a quorum, this node's own state decides.
    async fn confirm_room(&self, connect: &Connect) {
        let state = self.group.state();
        let room = state.rooms.get(&rtc::room_of(connect));
        let is_known = room.is_some_and(|room| {
            connect.parameters.reconnect.is_some() || room.is_served_by(self.node)
        });
        if !is_known && !rtc::may_create(self, connect) {
            self.read_or_local().await;
        }
    }

    /// Offers a client to the nodes that should serve it, or with `prefers_home` first to its own. Returns `None` if this node must respond.
    pub(super) async fn serve_elsewhere(
        &self,
        connect: &Connect,
        request: &mut Parts,
        body: Bytes,
        prefers_home: bool,
    ) -> Option<Response> {
        self.confirm_room(connect).await;
        let home = self.sessions.serving_home(connect);
        let fullness = self.fullness(connect);
        let room = rtc::room_of(connect);
        let is_leaving = connect.parameters.reconnect.is_some()
            && self.sessions.rebalance().is_leaving(Instant::now(), &room);
        let leaves = is_leaving.then_some(self.node);
        // Only the node with the session can take a reattached socket.
        let is_last_hop = |forwarded: &Forwarded| {
            let forwarder = forwarded.node(&request.headers);
            let may_pass_on = self.is_from_other_region(request)
                || is_misdirected(self.node, forwarder, home, self.sessions.pressures());
            !may_pass_on || forwarded.digest(&request.headers) > Some(0)
        };
        if request.extensions.get().is_some_and(is_last_hop) {
            let shards = &self.sessions.shards;
            let can_serve = self.is_open()
                && shards.lease().holds(Instant::now())
                && !shards.relay_health().is_isolated();
            let reattaches = Forwarded.digest(&request.headers) > Some(0);
            return match fullness {
                _ if is_leaving && !reattaches => {
                    Some(text(DECLINED.as_u16(), "the room leaves this node"))
                }
                Some(full) => Some(text(DECLINED.as_u16(), full.to_string())),
                None if can_serve => None,
                None => Some(text(DECLINED.as_u16(), "this node is out of service")),
            };
        }
        let identity = Identity::from(connect.claims.identity());
        let arrival = Arrival {
            node: self.node,
            room: &room,
            resumes: connect.parameters.reconnect.as_ref().map(|_| &identity),
            leaves,
        };
        if arrival.resumes.is_none() && !self.is_open() {
            return None;
        }
        // A viewer's record is on the node that it reaches, and a validation starts no session.
        let colocates =
            connect.claims.viewer.is_none() && !request.uri.path().ends_with("/validate");
        let up_to = self.config.services.colocate_up_to * u32::from(colocates);
        let pressure_of = self.sessions.pressures();
        let mut nodes = candidates(&self.group.state(), arrival, up_to, pressure_of);
        if let Some(home) = home.filter(|home| prefers_home && leaves != Some(*home)) {
            nodes.retain(|node| *node != home);
            nodes.insert(0, home);
        }
        for node in nodes.iter().copied() {
            if node == self.node {
                fullness?;
                continue;
            }
            match self
                .forwarding
                .send(node, request, Body::from(body.clone()))
                .await
            {
                Ok(response) if response.status() != DECLINED => {
                    self.count_forwarded(arrival);
                    return Some(response);
                }
                Ok(_) => debug!(%node, "the node declines the client"),
                Err(error) => debug!(%node, %error, "cannot pass a client on"),
            }
        }
        (fullness.is_some() && nodes.len() > 1).then(|| self.refuse_as_full(&room, &identity))
    }

    /// Whether this node has recently heard from a majority of the voters. They may not hear it.
    pub(super) fn hears_majority(&self) -> bool {
        let (_, voters) = self.group.voters();
        let heard = voters
            .iter()
            .filter(|one| **one == self.node || !self.mesh.is_unreachable(**one));
        heard.count() > voters.len() / 2
    }

    fn count_forwarded(&self, arrival: Arrival<'_>) {
        self.metrics.connections_forwarded.inc();
        if arrival.resumes.is_some() {
            self.sessions.hub.count_resume();
        }
    }

    fn refuse_as_full(&self, room: &RoomName, identity: &Identity) -> Response {
        let reason = "the nodes of this region are full; try again later";
        info!(%room, identity = identity.as_str(), status = 503, reason, "participant refused");
        self.metrics.sessions.count_refusal(503, reason);
        let refused = &self.metrics.upgrades_refused;
        refused.with_label_values(&["503"]).inc();
        text(503, reason)
    }
}
