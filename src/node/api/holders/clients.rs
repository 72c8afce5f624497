//! Finds the region that serves a client, by the steps of a [`Search`].

use std::time::Duration;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use flotilla_control::holders::search::{Client, Expected, Intent, Search, Step};
use flotilla_model::State;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::RoomName;
use flotilla_signal::connect::Connect;

use super::{CallKind, EXPECTS, OUT_OF_REACH, Outcome, ROOM, decline};
use crate::api::forwarder::Forwarded;
use crate::api::{Shared, header_text, rtc, text};
use crate::clock::wait_until;

const PARTICIPANT: &str = "participant";
/// How long a new holder waits for the viewer counts of a room with `max_participants`.
const COUNTS_TIMEOUT: Duration = Duration::from_millis(2200);

impl Shared {
    /// Imports a client's room, or passes the client to a region that has more of it. Returns `None` if this
    /// region must respond.
    pub(in crate::api) async fn serve_in_other_region(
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
}
