//! The endpoints for WHIP (RFC 9725) and WHEP: `/whip/v1`, `/whep/v1`, and `/w` for ingresses.
//!
//! A POST starts a session on the room's node. Any node takes a later PATCH to the session, and
//! executes a DELETE. A path may contain a stream key, so it is never logged.
//!
//! A PATCH that only adds candidates needs no credential, and checks neither the session nor
//! `If-Match`. For WHEP and browsers, the `Location` therefore ends in a hash of the offer's
//! `ice-ufrag`. A fragment with another one is an ICE restart, and needs the credential.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use flotilla_media::id::PeerRole;
use flotilla_media::peer::negotiation::{Limits, Negotiation};
use flotilla_model::command::Command;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::track::Track;
use flotilla_signal::api::ingress::{is_stream_key, with_key};
use flotilla_signal::connect::{Connect, HttpError};
use flotilla_signal::proto::IceServer;
use flotilla_signal::session::CommitError;
use flotilla_signal::whip::{self, Caller, Offer, Parameters, Patch};
use serde::Deserialize;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tower_http::cors::CorsLayer;

use super::body::BodyError;
use super::forwarder::Forwarded;
use super::holders::{CallKind, EXPECTS, ROOM};
use super::{Shared, bearer, discard, header_text, rtc, text};
use crate::executor::Durability;
use crate::inbox::Message;
use crate::proposal::new_request;

const SDP: &str = "application/sdp";
const FRAGMENT: &str = "application/trickle-ice-sdpfrag";
/// Maximum size of an offer or fragment. A browser's offer has about 7 kB.
const BODY_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a fragment without a credential.
const CANDIDATES_BYTES_MAX: usize = 16 << 10;
/// Timeout for a session's response to a PATCH.
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The variable segments of a path.
#[derive(Deserialize)]
struct Segments {
    key: Option<String>,
    resource: Option<String>,
}

pub(super) fn routes(cors: CorsLayer) -> Router<Arc<Shared>> {
    let no_content = || get(async || StatusCode::NO_CONTENT);
    let mut router = Router::new();
    for path in ["/whip/v1", "/whep/v1", "/w", "/w/{key}"] {
        for path in [path, &format!("{path}/")] {
            router = router.route(path, no_content().post(handle));
        }
    }
    for path in ["/whip/v1", "/whep/v1", "/w/{key}"] {
        let methods = no_content().patch(handle).delete(handle);
        router = router.route(&format!("{path}/{{resource}}"), methods);
    }
    router.layer(cors).layer(from_fn(announce_media_type))
}

/// Adds `Accept-Post` to the response to OPTIONS (RFC 9725 §4.2).
async fn announce_media_type(request: Request, next: Next) -> Response {
    let is_options = request.method() == Method::OPTIONS;
    let mut response = next.run(request).await;
    if is_options {
        let name = HeaderName::from_static("accept-post");
        (response.headers_mut()).insert(name, HeaderValue::from_static(SDP));
    }
    response
}

async fn handle(
    State(shared): State<Arc<Shared>>,
    Path(segments): Path<Segments>,
    request: Request,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let parameters = match Parameters::parse(parts.uri.query().unwrap_or_default()) {
        Ok(parameters) => parameters,
        Err(error) => return text(error.status, error.text),
    };
    let in_header = Some(bearer(&parts.headers)).filter(|token| !token.is_empty());
    let credential = (segments.key.as_deref().or(in_header)).or(parameters.token.as_deref());
    let credential = credential.unwrap_or_default().to_owned();
    let respond = async {
        let caller = match authenticate(&shared, &credential).await {
            Ok(caller) => caller,
            Err(error) if credential.is_empty() && parts.method == Method::PATCH => {
                let resource = segments.resource.unwrap_or_default();
                return ignore_candidates(&resource, body).await.ok_or(error);
            }
            Err(error) => {
                discard(body);
                return Err(error);
            }
        };
        super::serve::mark_authenticated(&parts);
        match segments.resource {
            None => create(&shared, caller, parameters, &mut parts, body).await,
            Some(resource) if parts.method == Method::DELETE => {
                delete(&shared, Target::of(&caller, &resource), &mut parts).await
            }
            Some(resource) => {
                patch(&shared, Target::of(&caller, &resource), &mut parts, body).await
            }
        }
    };
    match respond.await {
        Ok(response) => response,
        Err(error) if parts.method == Method::POST && error.status != 429 => {
            rtc::refuse_token(error, &credential)
        }
        Err(error) => text(error.status, error.text),
    }
}

/// Accepts a PATCH without a credential if it only trickles candidates, which the node never uses.
/// MediaMTX's web clients send such requests, and start again if one fails.
async fn ignore_candidates(resource: &str, body: Body) -> Option<Response> {
    let reading = axum::body::to_bytes(body, CANDIDATES_BYTES_MAX);
    let bytes = timeout(PATCH_TIMEOUT, reading).await.ok()?.ok()?;
    whip::is_trickle(resource, str::from_utf8(&bytes).ok()?)
        .then(|| StatusCode::NO_CONTENT.into_response())
}

async fn authenticate(shared: &Shared, credential: &str) -> Result<Caller, HttpError> {
    let now = shared.group.time();
    if credential.is_empty() || credential.contains('.') {
        let caller = Caller::of_token(credential, &shared.sessions.config, now)?;
        shared.confirm_key(&caller.claims).await?;
        caller.claims.check_revocation(&shared.group.state())?;
        return Ok(caller);
    }
    let find = || with_key(&shared.group.state(), &shared.sessions.config, credential).cloned();
    if find().is_err() {
        shared.unknown_keys.take()?;
    }
    if is_stream_key(credential) {
        // Without a quorum, this node's own state decides.
        shared.read_or_local().await;
    }
    Caller::of_ingress(find()?, now)
}

async fn create(
    shared: &Shared,
    caller: Caller,
    parameters: Parameters,
    parts: &mut Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let given = read(shared, &parts.headers, SDP, body).await?;
    let path = parts.uri.path().trim_end_matches('/').to_owned();
    let sdp = match path.as_str() {
        "/whep/v1" => whip::receive_only(&given),
        _ => given.clone(),
    };
    // Check the offer before the join, which would replace a participant with this identity.
    let negotiation = Negotiation::new(
        Instant::now(),
        PeerRole::Single,
        Limits::default(),
        &mut rand::rng(),
    );
    let checked = negotiation.read_offer(&sdp);
    let checked =
        checked.map_err(|why| HttpError::bad_request(format!("malformed offer: {why}")))?;
    // Encoders get the same `Location` as from LiveKit.
    let is_web_client = path == "/whep/v1" || parts.headers.contains_key(header::ORIGIN);
    let suffix = if is_web_client {
        whip::ice_suffix(&sdp).unwrap_or_default()
    } else {
        String::new()
    };
    let offer = Offer {
        sdp,
        sections: checked.sections(),
        publisher: parameters.publisher,
        user_agent: header_text(&parts.headers, "user-agent").unwrap_or_default(),
    };
    let connect = caller.join(offer, &shared.sessions.config)?;
    let given = Bytes::from(given);
    if let Some(response) = shared.serve_in_other_region(&connect, parts, &given).await {
        return Ok(response);
    }
    check_playback(shared, &connect).await?;
    if let Some(response) = shared.serve_elsewhere(&connect, parts, given, false).await {
        return Ok(response);
    }
    rtc::check(shared, &connect)?;
    shared.joins.take()?;
    // `/w/RESOURCE` would look like a stream key.
    let base = if path == "/w" { "/whip/v1" } else { &path };
    let query = parameters
        .token
        .map(|token| format!("?access_token={token}"));
    let location =
        |resource: &str| format!("{base}/{resource}{suffix}{}", query.unwrap_or_default());
    Ok(write(shared.sessions.join_http(connect).await?, location))
}

/// Refuses a player before it joins, which could create a room or replace a publisher.
async fn check_playback(shared: &Shared, connect: &Connect) -> Result<(), HttpError> {
    let check = || {
        let state = shared.group.state();
        let room = state.rooms.get(&rtc::room_of(connect)).map(Arc::as_ref);
        let own = Identity::from(connect.claims.identity());
        let present = room.and_then(|room| room.participants.get(&own));
        if connect.parameters.add_tracks.is_empty() && present.is_some_and(|one| one.has_tracks()) {
            let text = "this identity publishes, and a player would replace it; use another token";
            return Err(HttpError::new(409, text));
        }
        let is_allowed = |publisher: &Participant, track: &Track| {
            publisher.identity != own && publisher.subscription_permission.allows(&own, &track.sid)
        };
        (connect.parameters.http.iter())
            .try_for_each(|http| http.choose_tracks(room, is_allowed).map(drop))
    };
    let state = shared.group.state();
    let may_be_behind = connect.parameters.add_tracks.is_empty()
        && state
            .rooms
            .get(&rtc::room_of(connect))
            .is_some_and(|room| !room.is_served_by(shared.node));
    if !may_be_behind && check().is_ok() {
        return Ok(());
    }
    // This node may not have applied the stream's start yet.
    shared.read_or_local().await;
    check()
}

/// The session that a request is for.
struct Target {
    room: RoomName,
    identity: Identity,
    sid: ParticipantSid,
    /// The node of a viewer, which the log does not know.
    node: Option<NodeId>,
}

impl Target {
    fn of(caller: &Caller, resource: &str) -> Self {
        let resource = resource.split('.').next().unwrap_or_default();
        let (sid, node) = resource.split_once('-').unwrap_or((resource, ""));
        Self {
            room: caller.claims.room_name(),
            identity: caller.claims.identity().into(),
            sid: format!("{sid:.64}").into(),
            node: node.parse().ok().map(NodeId),
        }
    }

    /// Passes the request to another region, if only others have the session's room.
    async fn serve_in_other_region(
        &self,
        shared: &Shared,
        parts: &mut Parts,
        body: Bytes,
    ) -> Result<Option<Response>, HttpError> {
        let state = shared.group.state();
        if state.regions.own.is_none()
            || state.rooms.contains_key(&self.room)
            || !may_forward(parts)
        {
            return Ok(None);
        }
        if !state.is_held_elsewhere(&self.room) {
            shared.unknown_sessions.take()?;
        }
        parts
            .headers
            .insert(EXPECTS, HeaderValue::from_static(ROOM));
        let response = shared
            .call_in_other_region(&self.room, CallKind::default(), parts, &body)
            .await;
        response.map_err(|error| HttpError::unavailable(error.msg))
    }

    /// Finds the session without a write to the log.
    async fn locate(&self, shared: &Shared, parts: &Parts) -> Result<Location, HttpError> {
        let known = || {
            let state = shared.group.state();
            let room = state.rooms.get(&self.room)?;
            let viewer = || {
                shared
                    .sessions
                    .hub
                    .with_rooms(|rooms, _| rooms.viewer_with_sid(&self.room, &self.sid))
            };
            if let Some(one) = room
                .participants
                .with_sid(&self.sid)
                .cloned()
                .or_else(viewer)
            {
                let is_meant = one.identity == self.identity && !one.has_signalling();
                return is_meant.then_some(Location::Home(one.home));
            }
            let node = self.node?;
            let may_ask =
                node != shared.node && room.audience_nodes().contains(&node) && may_forward(parts);
            may_ask.then_some(Location::AudienceNode(node))
        };
        if let Some(location) = known() {
            return Ok(location);
        }
        shared.unknown_sessions.take()?;
        // This node may not have applied the join yet.
        let _ = timeout(PATCH_TIMEOUT, shared.sessions.remote.read_room(&self.room)).await;
        known().ok_or_else(unknown_session)
    }
}

/// Where a session is.
enum Location {
    /// The session exists, and this is its home.
    Home(NodeId),
    /// Only this other node knows whether it has the viewer.
    AudienceNode(NodeId),
}

async fn forward(
    shared: &Shared,
    node: NodeId,
    parts: &mut Parts,
    body: Body,
) -> Result<Response, HttpError> {
    parts.headers.remove(EXPECTS);
    let response = shared.forwarding.send(node, parts, body).await;
    response.map_err(|_| HttpError::unavailable("the session's node does not respond"))
}

/// Whether a request comes from a client, or from a region that lacks its room and so knows no node for it.
fn may_forward(parts: &Parts) -> bool {
    parts.extensions.get::<Forwarded>().is_none() || parts.headers.contains_key(EXPECTS)
}

fn unknown_session() -> HttpError {
    HttpError::new(404, "this session does not exist; start one with POST")
}

async fn delete(shared: &Shared, target: Target, parts: &mut Parts) -> Result<Response, HttpError> {
    parts.headers.remove(header::CONTENT_LENGTH);
    if let Some(response) = target
        .serve_in_other_region(shared, parts, Bytes::new())
        .await?
    {
        return Ok(response);
    }
    if let Location::AudienceNode(node) = target.locate(shared, parts).await? {
        return forward(shared, node, parts, Body::empty()).await;
    }
    let leave = Command::Leave {
        room: target.room,
        identity: target.identity,
        sid: Some(target.sid),
        reason: LeaveReason::ClientInitiated,
        revoke_before: None,
        epoch: None,
    };
    let left = shared
        .sessions
        .executor
        .execute(new_request(), leave, Durability::OneRegion);
    match left.await.map_err(CommitError::from) {
        Ok(_) => Ok(StatusCode::OK.into_response()),
        Err(CommitError::Rejected(_)) => Err(unknown_session()),
        Err(CommitError::Unavailable(why)) => Err(HttpError::unavailable(why)),
    }
}

async fn patch(
    shared: &Shared,
    target: Target,
    parts: &mut Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let fragment = read(shared, &parts.headers, FRAGMENT, body).await?;
    let Some(if_match) = header_text(&parts.headers, "if-match").map(str::to_owned) else {
        let text = "If-Match is missing: send the ETag, or * to restart ICE";
        return Err(HttpError::new(428, text));
    };
    let hub = &shared.sessions.hub;
    if let Some(inbox) = hub.find(&target.room, &target.identity, Some(&target.sid)) {
        let (responder, response) = oneshot::channel();
        inbox.deliver(Message::Patch(
            Box::new(Patch { if_match, fragment }),
            responder,
        ));
        return match timeout(PATCH_TIMEOUT, response).await {
            Ok(Ok(response)) => Ok(write(response?, str::to_owned)),
            Ok(Err(_)) => Err(unknown_session()),
            Err(_) => Err(HttpError::unavailable("the session does not respond")),
        };
    }
    if let Some(response) = target
        .serve_in_other_region(shared, parts, fragment.clone().into())
        .await?
    {
        return Ok(response);
    }
    let (Location::Home(node) | Location::AudienceNode(node)) =
        target.locate(shared, parts).await?;
    if node == shared.node || !may_forward(parts) {
        return Err(unknown_session());
    }
    forward(shared, node, parts, fragment.into()).await
}

async fn read(
    shared: &Shared,
    headers: &HeaderMap,
    media_type: &str,
    body: Body,
) -> Result<String, HttpError> {
    let given = header_text(headers, "content-type").unwrap_or_default();
    let given = given.split(';').next().unwrap_or_default().trim();
    if !given.eq_ignore_ascii_case(media_type) {
        discard(body);
        return Err(HttpError::new(
            415,
            format!("Content-Type must be {media_type}"),
        ));
    }
    let too_large = || {
        HttpError::new(
            413,
            format!("the body is larger than {BODY_BYTES_MAX} bytes"),
        )
    };
    let (bytes, _memory) = shared
        .bodies
        .read(body)
        .await
        .map_err(|error| match error {
            BodyError::TooLarge(_) => too_large(),
            BodyError::NoMemory => HttpError::unavailable(error.to_string()),
            BodyError::TooSlow | BodyError::Broken => HttpError::bad_request(error.to_string()),
        })?;
    if bytes.len() > BODY_BYTES_MAX {
        return Err(too_large());
    }
    String::from_utf8(bytes).map_err(|_| HttpError::bad_request("the body is not UTF-8"))
}

/// Builds the HTTP response. `location` returns the URL of a resource.
fn write(response: whip::Response, location: impl FnOnce(&str) -> String) -> Response {
    match response {
        whip::Response::Trickled => StatusCode::NO_CONTENT.into_response(),
        whip::Response::Restarted { fragment, etag } => {
            let headers = [(header::CONTENT_TYPE, FRAGMENT), (header::ETAG, &etag)];
            (headers, fragment).into_response()
        }
        whip::Response::Created {
            resource,
            answer,
            etag,
            ice_servers,
        } => {
            let headers = [
                (header::CONTENT_TYPE, SDP),
                (header::ETAG, &etag),
                (header::LOCATION, &location(&resource)),
            ];
            let mut response = (StatusCode::CREATED, headers, answer).into_response();
            for link in ice_servers.iter().flat_map(links) {
                response.headers_mut().append(header::LINK, link);
            }
            response
        }
    }
}

/// Returns the `Link` headers of a STUN or TURN server (RFC 9725 §4.6).
fn links(server: &IceServer) -> impl Iterator<Item = HeaderValue> {
    let login = match (&server.username, &server.credential) {
        (username, _) if username.is_empty() => String::new(),
        (username, credential) => format!("; username={username:?}; credential={credential:?}"),
    };
    let link = move |url| {
        format!("<{url}>; rel=\"ice-server\"{login}")
            .try_into()
            .ok()
    };
    server.urls.iter().filter_map(link)
}
