//! Serves clients and API calls whose room is in other regions.
//!
//! A client's region imports the room. An API call goes to a holder, so that no further region stores the room.
//! If a holder does not answer, both go to its backup region. [`flotilla_control::holders`] has the decisions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use flotilla_control::holders::is_out_of_reach;
use flotilla_control::holders::search::{Client, Expected, Intent, Search, Step};
use flotilla_model::State;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{EntryId, Region, RoomName};
use flotilla_signal::api::{ApiError, Call, Code, Format, Query, Scope, egress, ingress, room};
use flotilla_signal::connect::Connect;
use futures_util::future::join_all;

use super::forwarder::{ExtraTime, Forwarded};
use super::placement::DECLINED;
use super::twirp::unavailable;
use super::{Shared, header_text, rtc, text};
use crate::clock::wait_until;
use crate::mesh::Unreachable;

/// The header that says what the receiver of a forwarded client must have: [`ROOM`] or [`PARTICIPANT`].
pub(super) const EXPECTS: &str = "flotilla-expects";
pub(super) const ROOM: &str = "room";
const PARTICIPANT: &str = "participant";
/// The header with the region whose rooms a forwarded `ListRooms` asks for.
const HOLDER: &str = "flotilla-holder";
/// Time after which no further node of a region is tried.
const REGION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one region's part of a list. After it, the backup region is asked.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a new holder waits for the viewer counts of a room with `max_participants`.
const COUNTS_TIMEOUT: Duration = Duration::from_millis(2200);
const OUT_OF_REACH: &str = "the regions that have this room do not respond; try again";

/// The outcome of a request to another region.
enum Outcome {
    Response(Response),
    /// The region lacks the room or the participant.
    Declined,
    /// No node has taken the request.
    Unsent,
    /// The connection broke, and the request may have taken effect.
    Interrupted,
}

/// The source of one holder's part of a list.
enum Part {
    Here,
    Response(Vec<u8>),
}

fn decline() -> Response {
    text(
        DECLINED.as_u16(),
        "this region does not have the room or participant",
    )
}

fn interrupted(region: &Region) -> ApiError {
    unavailable(format!(
        "region {region} has stopped responding; the call may have taken effect"
    ))
}

impl Shared {
    pub(super) fn is_from_other_region(&self, request: &Parts) -> bool {
        let forwarded = request.extensions.get::<Forwarded>();
        forwarded.is_some_and(|one| {
            self.group
                .state()
                .regions
                .nodes
                .contains_key(&one.node(&request.headers))
        })
    }

    /// Imports a client's room, or passes the client to a region that has more of it. Returns `None` if this
    /// region must respond.
    pub(super) async fn serve_in_other_region(
        &self,
        connect: &Connect,
        request: &mut Parts,
        body: &Bytes,
    ) -> Option<Response> {
        let state = self.group.state();
        state.regions.own.as_ref()?;
        if request.extensions.get::<Forwarded>().is_some() {
            let is_met = self.has_expected(connect, request).await;
            return (!is_met && self.is_from_other_region(request)).then(decline);
        }
        let is_refused = connect.parameters.reconnect.is_none() && !self.is_open()
            || connect.claims.check_revocation(&state).is_err();
        if is_refused {
            return None;
        }
        if request.uri.path().ends_with("/validate") {
            return self.validate_room(connect, request).await;
        }
        let response = self.find_room(connect, request, body).await;
        request.headers.remove(EXPECTS);
        if self
            .group
            .state()
            .regions
            .sources
            .contains_key(&rtc::room_of(connect))
        {
            // The room's node in this region may not have applied the import yet.
            request
                .headers
                .insert(EXPECTS, HeaderValue::from_static(ROOM));
        }
        response
    }

    /// Lets a region with the room answer a validation, if the client may not create the room anew.
    async fn validate_room(&self, connect: &Connect, request: &mut Parts) -> Option<Response> {
        let room = RoomHash::of(&rtc::room_of(connect));
        if rtc::may_create(self, connect) && !self.group.state().regions.is_controlled(room) {
            return None;
        }
        request.headers.remove(header::CONTENT_LENGTH);
        request
            .headers
            .insert(EXPECTS, HeaderValue::from_static(ROOM));
        let response = self
            .call_in_other_region(
                &rtc::room_of(connect),
                CallKind::default(),
                request,
                &Bytes::new(),
            )
            .await;
        response.unwrap_or_else(|error| Some(text(503, error.msg)))
    }

    fn client_of(&self, connect: &Connect) -> Client {
        let parameters = &connect.parameters;
        Client {
            room: rtc::room_of(connect),
            identity: connect.claims.identity().into(),
            intent: match &parameters.reconnect {
                Some(reconnect) => Intent::Resume(reconnect.sid.clone()),
                None if parameters.http.is_some() && parameters.add_tracks.is_empty() => {
                    Intent::Play
                }
                None => Intent::Join,
            },
            is_viewer: connect.claims.viewer.is_some(),
            may_create: rtc::may_create(self, connect),
        }
    }

    async fn has_expected(&self, connect: &Connect, request: &Parts) -> bool {
        let expected = match header_text(&request.headers, EXPECTS) {
            Some(PARTICIPANT) => Expected::Participant,
            Some(_) => Expected::Room,
            None => return true,
        };
        let client = self.client_of(connect);
        client.finds(expected, &self.group.state())
            || client.finds(expected, &*self.read_or_local().await)
    }

    /// Executes the steps of a [`Search`].
    async fn find_room(
        &self,
        connect: &Connect,
        request: &mut Parts,
        body: &Bytes,
    ) -> Option<Response> {
        let remote = &self.sessions.remote;
        let name = rtc::room_of(connect);
        let hash = RoomHash::of(&name);
        let mut search = Search::new(self.client_of(connect));
        let mut has_imported = false;
        loop {
            let state = self.group.state();
            match search.poll(&state, |region| remote.is_reachable(&state, region)) {
                Step::Read => _ = self.read_or_local().await,
                Step::Locate => search.handle_findings(remote.locate(&name).await.findings(hash)),
                Step::Import => {
                    search.handle_findings(remote.import_room(&name).await.findings(hash));
                    has_imported = true;
                }
                Step::Offer(region, expected) => {
                    let value = match expected {
                        Expected::Room => ROOM,
                        Expected::Participant => PARTICIPANT,
                    };
                    request
                        .headers
                        .insert(EXPECTS, HeaderValue::from_static(value));
                    match self.send_to(&region, request, body).await {
                        Outcome::Response(response) => {
                            self.metrics.connections_forwarded.inc();
                            return Some(response);
                        }
                        Outcome::Declined => search.handle_declined(region),
                        Outcome::Unsent | Outcome::Interrupted => {}
                    }
                }
                Step::Serve => {
                    if has_imported {
                        self.await_viewer_counts(&state, &name).await;
                    }
                    return None;
                }
                Step::Refuse => return Some(text(503, OUT_OF_REACH)),
            }
        }
    }

    async fn await_viewer_counts(&self, state: &State, name: &RoomName) {
        if let Some(room) = state
            .rooms
            .get(name)
            .filter(|room| room.options.max_participants > 0)
        {
            let has_counts = || {
                let counts = self
                    .sessions
                    .hub
                    .with_rooms(|rooms, _| rooms.viewers_by_node(name));
                room.audience_nodes()
                    .iter()
                    .all(|node| counts.contains_key(node))
            };
            wait_until(COUNTS_TIMEOUT, has_counts).await;
        }
    }

    async fn send_to(&self, region: &Region, request: &mut Parts, body: &Bytes) -> Outcome {
        let state = self.group.state();
        let began = Instant::now();
        request
            .extensions
            .get_or_insert_default::<ExtraTime>()
            .round_trip = state.regions.round_trip(region);
        for node in self.sessions.remote.reachable_nodes(&state, region) {
            if state.regions.is_silent(region) || began.elapsed() >= REGION_TIMEOUT {
                break;
            }
            match self
                .forwarding
                .send(node, request, Body::from(body.clone()))
                .await
            {
                Ok(response) if response.status() == DECLINED => return Outcome::Declined,
                Ok(response) => return Outcome::Response(response),
                Err(error) if error.is::<Unreachable>() => {}
                Err(_) => return Outcome::Interrupted,
            }
        }
        Outcome::Unsent
    }

    /// Passes an API call to a region that has its room. Returns `None` if this region must execute the call,
    /// because it has the room, or no region does.
    pub(super) async fn call_in_other_region(
        &self,
        name: &RoomName,
        kind: CallKind,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        if self.group.state().regions.own.is_none() {
            return Ok(None);
        }
        let state = self.read_or_local().await;
        let hash = RoomHash::of(name);
        let has_room = state.rooms.contains_key(name);
        if request.extensions.get::<Forwarded>().is_some() {
            return Ok((!has_room).then(decline));
        }
        // A change would make a backup region a holder, and so bring the room to a third region. A region that
        // is no replica is about to drop its copy.
        let able = if kind.is_write {
            state.regions.holders(hash)
        } else {
            state.regions.replicas(hash)
        };
        if has_room
            && state.missing_holders(name).is_empty()
            && able
                .iter()
                .any(|region| Some(*region) == state.regions.own_name())
        {
            return Ok(None);
        }
        request.extensions.insert(ExtraTime {
            wait: kind.wait,
            ..ExtraTime::default()
        });
        let mut regions: Vec<_> = state
            .regions
            .holders(hash)
            .into_iter()
            .flat_map(|holder| state.regions.holder_and_backups(holder))
            .cloned()
            .collect();
        let mut declined = BTreeSet::new();
        for is_listed in [true, false] {
            for region in &regions {
                if Some(region) == state.regions.own_name() {
                    if has_room {
                        return Ok(None);
                    }
                    continue;
                }
                match self.send_to(region, request, body).await {
                    Outcome::Response(response) => return Ok(Some(response)),
                    Outcome::Declined => _ = declined.insert(region.clone()),
                    Outcome::Unsent => {}
                    Outcome::Interrupted => return Err(interrupted(region)),
                }
            }
            if is_listed && !has_room {
                regions = self
                    .sessions
                    .remote
                    .locate(name)
                    .await
                    .having(hash)
                    .into_iter()
                    .cloned()
                    .collect();
            } else {
                break;
            }
        }
        if !has_room && is_out_of_reach(&state, name, |region| declined.contains(region)) {
            return Err(ApiError::new(Code::Unavailable, OUT_OF_REACH));
        }
        Ok(None)
    }

    /// Passes a call of the server API to the region with its record or its room. Returns `None` if that is this one.
    pub(super) async fn route_call(
        &self,
        route: Route,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() {
            return Ok(None);
        }
        let is_forwarded = request.extensions.get::<Forwarded>().is_some();
        let (named, sought) = match &route.scope {
            Scope::Egress(id) => match state.regions.of_egress(id) {
                Some(region) => (Some(region.clone()), route.attempt.as_ref()),
                None => (None, Some(id)),
            },
            _ => (None, route.attempt.as_ref()),
        };
        let mut found = None;
        if let Some(id) = sought {
            found = self.runner.bus.region_of(id).await;
            if found.is_none() && !is_forwarded {
                found = self.runner.bus.locate(id).await;
            }
        }
        match (found.or(named), &route.scope) {
            (Some(owner), _) if !is_forwarded => {
                request.extensions.insert(ExtraTime {
                    wait: route.kind.wait,
                    ..ExtraTime::default()
                });
                self.call_in(&owner, request, body).await
            }
            (None, Scope::Room(room)) => {
                self.call_in_other_region(room, route.kind, request, body)
                    .await
            }
            _ => Ok(None),
        }
    }

    /// Passes an API call to `owner`, or else to its backup region.
    async fn call_in(
        &self,
        owner: &Region,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        let state = self.group.state();
        for region in state.regions.holder_and_backups(owner).collect::<Vec<_>>() {
            if Some(region) == state.regions.own_name() {
                return Ok(None);
            }
            match self.send_to(region, request, body).await {
                Outcome::Response(response) => return Ok(Some(response)),
                Outcome::Interrupted => return Err(interrupted(region)),
                Outcome::Declined | Outcome::Unsent => {}
            }
        }
        Err(unavailable(
            "the regions that have this record do not respond; try again",
        ))
    }

    /// Completes this region's response to `ListEgress` with those of all others that answer.
    pub(super) async fn complete_egresses(
        &self,
        own: Vec<u8>,
        format: Format,
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() || request.extensions.get::<Forwarded>().is_some() {
            return Ok(own);
        }
        let mut all = self
            .parts_of(
                state.regions.others().map(|(region, _)| region).collect(),
                request,
                body,
            )
            .await;
        all.push(own);
        egress::merge_lists(format, &all)
    }

    /// Answers `ListRooms` from the holders of `names`, or from all regions. A full list lacks the rooms of a
    /// region if neither it nor its backup region answers.
    pub(super) async fn list_rooms(
        &self,
        (query, names): (&Query, &BTreeSet<RoomName>),
        format: Format,
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.read().await.map_err(unavailable)?;
        if state.regions.own.is_none() {
            return query.run(&state);
        }
        if request.extensions.get::<Forwarded>().is_some() {
            let holder = request
                .headers
                .get(HOLDER)
                .map_or(&[][..], HeaderValue::as_bytes);
            return self
                .list_rooms_of(
                    &String::from_utf8_lossy(holder).as_ref().into(),
                    query,
                    names,
                )
                .await;
        }
        let known: Vec<_> = names
            .iter()
            .map(|name| state.regions.holders(RoomHash::of(name)))
            .collect();
        let holders: BTreeSet<_> = if known.is_empty() || known.iter().any(Vec::is_empty) {
            state.regions.present().map(|(region, _)| region).collect()
        } else {
            known.iter().flatten().copied().collect()
        };
        let parts = holders.into_iter().map(async |holder| {
            let part = match self.part_of(holder, request, body).await? {
                Part::Here => self.list_rooms_of(holder, query, names).await.ok()?,
                Part::Response(part) => part,
            };
            Some((holder, part))
        });
        let (listed, parts): (BTreeSet<_>, Vec<_>) =
            join_all(parts).await.into_iter().flatten().unzip();
        for (name, holders) in names.iter().zip(known) {
            if !holders.iter().any(|holder| listed.contains(holder))
                && is_out_of_reach(&state, name, |_| false)
            {
                return Err(ApiError::new(Code::Unavailable, OUT_OF_REACH));
            }
        }
        room::merge_lists(format, &parts)
    }

    /// Runs `ListRooms` on the local rooms that `holder` holds.
    async fn list_rooms_of(
        &self,
        holder: &Region,
        query: &Query,
        names: &BTreeSet<RoomName>,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        let mut selected: Vec<_> = if names.is_empty() {
            state.rooms.keys().collect()
        } else {
            names.iter().collect()
        };
        let theirs = state.regions.index.get(holder);
        selected
            .retain(|name| theirs.is_some_and(|theirs| theirs.contains_key(&RoomHash::of(name))));
        // The counts include the participants of the other holders.
        let others = selected
            .iter()
            .filter_map(|name| state.regions.sources.get(*name))
            .flatten();
        self.sessions
            .remote
            .catch_up_with(others.filter(|other| *other != holder).cloned().collect())
            .await;
        let state = self.group.state();
        let mut part = State::default();
        part.rooms = selected
            .into_iter()
            .filter_map(|name| Some((name.clone(), state.rooms.get(name)?.clone())))
            .collect();
        query.run(&part)
    }

    /// Completes this region's response to `ListIngress` with the streams into other regions' rooms.
    pub(super) async fn complete_ingresses(
        &self,
        own: Vec<u8>,
        format: Format,
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() || request.extensions.get::<Forwarded>().is_some() {
            return Ok(own);
        }
        let rooms = ingress::listed_rooms(format, &own)?;
        let holders: BTreeSet<_> = rooms
            .iter()
            .flat_map(|name| state.missing_holders(name))
            .collect();
        ingress::merge_lists(format, &own, &self.parts_of(holders, request, body).await)
    }

    /// Returns the responses of other regions for the parts of `holders`.
    async fn parts_of(
        &self,
        holders: BTreeSet<&Region>,
        request: &Parts,
        body: &Bytes,
    ) -> Vec<Vec<u8>> {
        let parts = join_all(
            holders
                .into_iter()
                .map(|holder| self.part_of(holder, request, body)),
        )
        .await;
        let others = parts.into_iter().filter_map(|part| match part? {
            Part::Here => None,
            Part::Response(part) => Some(part),
        });
        others.collect()
    }

    /// Sends a request for a list to `holder`, or else to its backup region.
    async fn part_of(&self, holder: &Region, request: &Parts, body: &Bytes) -> Option<Part> {
        let state = self.group.state();
        let mut request = request.clone();
        request.headers.insert(
            HOLDER,
            HeaderValue::from_bytes(holder.as_str().as_bytes()).ok()?,
        );
        let regions: Vec<_> = state.regions.holder_and_backups(holder).collect();
        for region in regions {
            if Some(region) == state.regions.own_name() {
                return Some(Part::Here);
            }
            if let Ok(Outcome::Response(response)) =
                tokio::time::timeout(LIST_TIMEOUT, self.send_to(region, &mut request, body)).await
                && response.status() == StatusCode::OK
                && let Ok(part) = axum::body::to_bytes(response.into_body(), usize::MAX).await
            {
                return Some(Part::Response(part.into()));
            }
        }
        None
    }
}

/// What the routing of an API call depends on.
pub(super) struct Route {
    scope: Scope,
    kind: CallKind,
    attempt: Option<EntryId>,
}

impl Route {
    pub(super) fn of(call: &Call) -> Self {
        Self {
            scope: call.scope(),
            kind: CallKind::of(call),
            attempt: match call {
                Call::Steps { attempt, .. } => attempt.clone(),
                _ => None,
            },
        }
    }
}

/// What a call needs of its room's region.
#[derive(Clone, Copy, Default)]
pub(super) struct CallKind {
    is_write: bool,
    /// How long the call may wait for a client or a worker.
    wait: Duration,
}

impl CallKind {
    const fn of(call: &Call) -> Self {
        Self {
            is_write: matches!(
                call,
                Call::Propose { .. }
                    | Call::Steps {
                        change: Some(_),
                        ..
                    }
            ),
            wait: match call {
                Call::Rpc(rpc) => rpc.timeout,
                Call::Steps {
                    change: Some(wait), ..
                } => *wait,
                _ => Duration::ZERO,
            },
        }
    }
}
