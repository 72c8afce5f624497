//! Middleware of the signalling endpoints: finds the node that serves a client.
//!
//! The decision logic is in [`flotilla_control::placement`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use flotilla_control::placement::{
    Arrival, Demand, Full, Occupancy, Stage, candidates, fullness, is_avoided, is_misdirected,
};
use flotilla_model::id::{Identity, NodeId, RoomName};
use flotilla_signal::connect::{Connect, Endpoint};
use flotilla_signal::quirks::waits_long_for_resume;
use tracing::{debug, info};

use super::forwarder::{Forwarded, Reattachable};
use super::{Shared, rtc, text};
use crate::clock::wait_until;
use crate::session::Sessions;

/// The status with which a node tells the forwarding node to try the next one (RFC 9110 §15.5.20).
pub(super) const DECLINED: StatusCode = StatusCode::MISDIRECTED_REQUEST;
/// How long a resume waits for a node without a lease to hear from a majority. It delays each resume in
/// a minority, during which the client has no media.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(150);
/// How long it then waits for the lease. Native SDKs give up after 5 s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait of a resume for its turn. Native SDKs give up after 5 s, and then join again.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for the JavaScript SDK. It gives up after 15 s, and a throttled node needs seconds for the resume itself.
const TURN_TIMEOUT_JS: Duration = Duration::from_secs(10);

pub(super) async fn place(
    State(shared): State<Arc<Shared>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let is_v1 = parts.uri.path().starts_with("/rtc/v1");
    let endpoint = if is_v1 { Endpoint::V1 } else { Endpoint::V0 };
    // The endpoint itself refuses an invalid request.
    if shared.group.state().all_nodes().nth(1).is_some()
        && let Ok(connect) = rtc::parse(&shared, endpoint, parts.uri.query(), &parts.headers)
    {
        super::serve::mark_authenticated(&parts);
        // A drained node passes no client on, and the endpoint refuses it. A forwarder tries its next node.
        if shared.drain.is_closed() && parts.extensions.get::<Forwarded>().is_none() {
            return next.run(Request::from_parts(parts, body)).await;
        }
        // A forwarding node would not wait this long, and has given its client a turn already.
        // With a spare node, resumes move rooms there, and a wait would prolong the overload.
        if connect.parameters.reconnect.is_some()
            && parts.extensions.get::<Forwarded>().is_none()
            && !shared.sessions.has_spare_peer()
        {
            let limit = if waits_long_for_resume(&connect.parameters.client) {
                TURN_TIMEOUT_JS
            } else {
                TURN_TIMEOUT
            };
            shared.sessions.await_turn(limit).await;
        }
        parts
            .extensions
            .insert(Reattachable::new(&shared.group, &connect, &parts.headers));
        if let Some(response) = shared
            .serve_in_other_region(&connect, &mut parts, &Bytes::new())
            .await
        {
            return response;
        }
        if shared.group.state().nodes.len() > 1
            && let Some(response) = shared
                .serve_elsewhere(&connect, &mut parts, Bytes::new())
                .await
        {
            return response;
        }
    }
    next.run(Request::from_parts(parts, body)).await
}

impl Shared {
    /// Returns why this node accepts no further participant like `connect`.
    pub(super) fn fullness(&self, connect: &Connect) -> Option<Full> {
        let Sessions { hub, shards, .. } = &*self.sessions;
        let room = rtc::room_of(connect);
        let identity = Identity::from(connect.claims.identity());
        let demand = if connect.parameters.reconnect.is_some()
            || hub.find(&room, &identity, None).is_some()
        {
            Demand::Continue
        } else if connect.claims.rejoins.is_some() {
            Demand::Rejoin
        } else {
            Demand::Join
        };
        let state = self.group.state();
        // Viewers get the least loaded shard, and not the room's.
        let shard_percent = if state
            .rooms
            .get(&room)
            .is_some_and(|one| !one.audience_nodes().is_empty())
        {
            shards
                .handles()
                .iter()
                .map(|shard| shard.load().percent())
                .min()
                .unwrap_or(0)
        } else {
            shards.of_room(&room).load().percent()
        };
        let gauge = self.sessions.gauge();
        let has_reached_limit = gauge.has_reached_limit();
        let pressure = gauge.admission(shards.session_count(), shard_percent);
        drop(gauge);
        let occupancy = Occupancy {
            // Counting visits every room.
            sessions: if self.config.participants_max > 0 && demand != Demand::Continue {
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

    /// Offers a client to the nodes that should serve it. Returns `None` if this node must respond.
    pub(super) async fn serve_elsewhere(
        &self,
        connect: &Connect,
        request: &mut Parts,
        body: Bytes,
    ) -> Option<Response> {
        self.confirm_room(connect).await;
        let mut required_home = self.sessions.await_standby(connect).await;
        let fullness = self.fullness(connect);
        let room = rtc::room_of(connect);
        let leaves = self.node_to_leave(connect);
        let is_leaving = leaves == Some(self.node);
        if connect.parameters.reconnect.is_some() {
            self.await_return().await;
            // A node that has just returned may have learnt of a takeover meanwhile.
            required_home = required_home.and_then(|_| self.sessions.serving_home(connect));
        }
        // Only the node with the session can take a reattached socket.
        let is_last_hop = |forwarded: &Forwarded| {
            let forwarder = forwarded.node(&request.headers);
            let home = self.sessions.serving_home(connect);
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
        if let Some(home) = required_home.filter(|home| leaves != Some(*home)) {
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

    /// Returns the node that has asked a resuming client to move.
    fn node_to_leave(&self, connect: &Connect) -> Option<NodeId> {
        connect.parameters.reconnect.as_ref()?;
        let room = rtc::room_of(connect);
        if self.sessions.rebalance().is_leaving(Instant::now(), &room) {
            return Some(self.node);
        }
        let home = self.sessions.find_here(connect)?.home;
        (self.mesh.redirects(home)
            && is_avoided(&self.group.state(), home, self.sessions.pressures()))
        .then_some(home)
    }

    /// Waits for the lease if this node is returning from a pause or a partition. Until then it may have
    /// the sessions of participants that have moved, and a client that resumed one would join again.
    async fn await_return(&self) {
        let holds_lease = || self.sessions.shards.lease().holds(Instant::now());
        let hears_majority = || self.hears_majority();
        if !holds_lease() && self.is_open() && wait_until(CONTACT_TIMEOUT, hears_majority).await {
            wait_until(LEASE_TIMEOUT, holds_lease).await;
        }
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
