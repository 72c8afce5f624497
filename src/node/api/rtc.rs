//! The signalling endpoints `/rtc` (dual peer connection mode) and `/rtc/v1` (single), and their
//! `/validate` routes.
//!
//! A join is accepted or rejected before the WebSocket upgrade, because LiveKit's clients expect a
//! rejection as an HTTP status with plain text.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{FromRequestParts as _, State};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::{any, get};
use axum::{Extension, Router};
use flotilla_model::command::Rejection;
use flotilla_model::id::{RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_signal::connect::{Connect, Endpoint, HttpError, connect};
use flotilla_signal::quirks::{apply_user_agent, ignores_close_frame};
use flotilla_signal::session::{Resuming, resume_refusal, resume_removal};

use super::forwarder::Forwarded;
use super::inflate::Compression;
use super::{Shared, target, text};
use crate::budget::{WriteBudget, WriteRate};
use crate::clock::wall_clock_ms;
use crate::inbox::connection::{SocketConfig, send_and_close};
use crate::inbox::{Inbox, Message};
use crate::telemetry::status_label;

/// Ratio of the WebSocket's read limit to the signal message size limit. An oversized message
/// within the read limit gets a close code. A larger one aborts the connection.
const MESSAGE_SLACK: usize = 2;
/// Size of a WebSocket's read and write buffers. The library's default of 128 KiB would dominate an
/// idle participant's memory.
const BUFFER_LEN: usize = 4 * 1024;

/// Rate of [`RequestLimit::for_unknown`]. A burst may be ten times as large.
const UNKNOWN_PER_SECOND: u32 = 10;

pub(super) fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/rtc", get(signal))
        .route("/rtc/v1", get(signal))
        .route("/rtc/validate", any(validate))
        .route("/rtc/v1/validate", any(validate))
}

pub(super) type Upgrade = Result<WebSocketUpgrade, WebSocketUpgradeRejection>;

/// Explains why a request is no WebSocket upgrade. The status is LiveKit's.
pub(super) fn no_upgrade(rejection: &WebSocketUpgradeRejection) -> HttpError {
    HttpError::new(
        404,
        format!(
            "a WebSocket is expected here: {rejection}; a proxy must pass the headers Upgrade and Connection"
        ),
    )
}

async fn signal(
    State(shared): State<Arc<Shared>>,
    Extension(compression): Extension<Compression>,
    mut request: Parts,
) -> Response {
    // The request keeps its upgrade, because another node may get the socket.
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut request.clone(), &()).await {
        Ok(upgrade) => upgrade,
        Err(rejection) => return refuse(no_upgrade(&rejection), &request),
    };
    let mut config = socket_config(&shared);
    let admission = admit(&shared, &mut request, &mut config).await;
    open(shared, &request, (upgrade, config, compression), admission)
}

async fn admit(
    shared: &Shared,
    request: &mut Parts,
    config: &mut SocketConfig,
) -> Result<Admission, HttpError> {
    let connect = parse(shared, request)?;
    let project = connect.claims.project.clone();
    let admission = admit_verified(shared, connect, request, config).await;
    admission.inspect_err(|refusal| {
        shared
            .metrics
            .projects
            .count_refusal(&project, "join", refusal.status)
    })
}

async fn admit_verified(
    shared: &Shared,
    mut connect: Connect,
    request: &mut Parts,
    config: &mut SocketConfig,
) -> Result<Admission, HttpError> {
    if let Some(forwarded) = request.extensions.get::<Forwarded>() {
        connect.parameters.forwarder =
            Some(forwarded.node(&request.headers)).filter(|node| *node != shared.node);
        let digest = forwarded.digest(&request.headers);
        config.confirms = digest.is_some();
        connect.parameters.reattaches = digest.and_then(std::num::NonZeroU64::new);
    }
    let room = shared.group.state().rooms.get(&room_of(&connect)).cloned();
    let tracks = room.map_or(0, |room| room.publishers.len());
    config.message_bytes_max = (shared.sessions.config.limits).signal_message_bytes_for(tracks);
    config.omits_close_frame = ignores_close_frame(&connect.parameters.client);
    if connect.parameters.reconnect.is_some() {
        return shared.resume(connect, request).await;
    }
    shared.confirm_key(&connect.claims).await?;
    if let Some(response) = place(shared, &connect, request).await? {
        return Ok(Admission::Elsewhere(response));
    }
    shared.joins.take()?;
    let turn = shared.sessions.take_turn(&connect).await?;
    // The node may have filled up, or begun to drain, during the wait.
    if turn.is_some() {
        check(shared, &connect)?;
    }
    let accepted = shared.sessions.join(connect, turn).await?;
    Ok(Admission::Joined(accepted.inbox))
}

/// Returns another node's response to a join or a validation, or `None` if this node accepts the client.
async fn place(
    shared: &Shared,
    connect: &Connect,
    request: &mut Parts,
) -> Result<Option<Response>, HttpError> {
    let response = match shared.place_in_region(connect, request).await {
        None => shared.place_on_node(connect, request, false).await,
        response => response,
    };
    if response.is_none() {
        check(shared, connect)?;
    }
    Ok(response)
}

async fn validate(State(shared): State<Arc<Shared>>, mut request: Parts) -> Response {
    let checked = async {
        let connect = parse(&shared, &request)?;
        if let Some(response) = place(&shared, &connect, &mut request).await? {
            return Ok(response);
        }
        shared.check_revocation(&connect.claims).await?;
        Ok(text(200, "success"))
    };
    (checked.await).unwrap_or_else(|refusal| refuse(refusal, &request))
}

/// Logs a refusal with the room and identity that the token claims, and builds its response.
fn refuse(refusal: HttpError, request: &Parts) -> Response {
    refuse_token(
        refusal,
        &target::token(request.uri.query(), &request.headers),
    )
}

pub(super) fn refuse_token(refusal: HttpError, token: &str) -> Response {
    let (room, identity) = flotilla_signal::token::claimed_names(token);
    let status = refusal.status;
    let reason = &refusal.text;
    tracing::info!(room, identity, status, reason, "participant refused");
    text(refusal.status, refusal.text)
}

/// Verifies a request's token and reads its parameters.
fn parse(shared: &Shared, request: &Parts) -> Result<Connect, HttpError> {
    let is_v1 = request.uri.path().starts_with("/rtc/v1");
    let headers = &request.headers;
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let mut connect = connect(
        if is_v1 { Endpoint::V1 } else { Endpoint::V0 },
        &target::query(request.uri.query(), headers),
        text(header::AUTHORIZATION),
        &shared.sessions.config,
        UnixMillis(wall_clock_ms()),
    )?;
    super::serve::mark_authenticated(request);
    apply_user_agent(
        &mut connect.parameters.client,
        text(header::USER_AGENT).unwrap_or_default(),
    );
    Ok(connect)
}

/// Checks that the room exists, and that this node accepts the client.
pub(super) fn check(shared: &Shared, connect: &Connect) -> Result<(), HttpError> {
    if !may_create(shared, connect) && !shared.group.state().rooms.contains_key(&room_of(connect)) {
        return Err(HttpError {
            status: 404,
            text: Rejection::RoomNotFound.to_string(),
        });
    }
    // Native clients try to resume only once, so a draining node accepts that until it is safe to stop.
    if connect.parameters.reconnect.is_some() && !shared.drain.is_closed() {
        return Ok(());
    }
    if !shared.is_open() {
        return Err(HttpError::unavailable(
            "this node or its region is out of service; connect to another node",
        ));
    }
    match shared.fullness(connect) {
        Some(full) => Err(HttpError::unavailable(full.to_string())),
        None => Ok(()),
    }
}

pub(super) fn may_create(shared: &Shared, connect: &Connect) -> bool {
    let config = &shared.sessions.config;
    connect.claims.may_create_rooms() || config.for_project(&connect.claims.project).auto_create
}

pub(super) fn room_of(connect: &Connect) -> RoomName {
    connect.claims.room_name()
}

fn open(
    shared: Arc<Shared>,
    request: &Parts,
    (upgrade, config, compression): (WebSocketUpgrade, SocketConfig, Compression),
    admission: Result<Admission, HttpError>,
) -> Response {
    let limit = config.message_bytes_max;
    let upgrade = upgrade
        .read_buffer_size(BUFFER_LEN)
        .write_buffer_size(BUFFER_LEN)
        .max_message_size(limit.saturating_mul(MESSAGE_SLACK))
        .max_frame_size(limit.saturating_mul(MESSAGE_SLACK));
    let mut response = match admission {
        Ok(Admission::Elsewhere(response)) => return response,
        Ok(Admission::Joined(inbox)) => {
            let lost = inbox.clone();
            let sockets = shared.clone();
            upgrade
                .on_failed_upgrade(move |_| lost.deliver(Message::SignalClosed { connection: 0 }))
                .on_upgrade(async move |socket| {
                    let connection = sockets.connections.open(socket, inbox.clone(), config);
                    inbox.deliver(Message::Connected(connection));
                })
        }
        Ok(Admission::Resumed(inbox, resuming)) => upgrade.on_upgrade(async move |socket| {
            let connection = shared.connections.open(socket, inbox.clone(), config);
            inbox.deliver(Message::Resume(resuming, connection));
        }),
        // The session is unknown: tell the client to join again, and close.
        Ok(Admission::Refused(None)) => upgrade.on_upgrade(async move |socket| {
            send_and_close(socket, &[resume_refusal()], limit).await
        }),
        Ok(Admission::NotRestored) => text(404, "this node has not restored the session"),
        Ok(Admission::Refused(Some(reason))) => upgrade.on_upgrade(async move |socket| {
            send_and_close(socket, &resume_removal(reason), limit).await
        }),
        Err(refusal) => {
            shared
                .metrics
                .sessions
                .count_refusal(refusal.status, &refusal.text);
            shared
                .metrics
                .upgrades_refused
                .with_label_values(&[status_label(refusal.status)])
                .inc();
            refuse(refusal, request)
        }
    };
    compression.negotiate(&request.headers, &mut response, limit);
    response
}

fn socket_config(shared: &Shared) -> SocketConfig {
    SocketConfig {
        message_bytes_max: shared.sessions.config.limits.signal_message_bytes_max,
        // A short ping timeout must not disconnect clients that send no pings, or send them late.
        silence_max: Duration::from_secs((u64::from(shared.config.ping_timeout_s) * 2).max(30)),
        unread_bytes_max: match shared.config.limit.max_unread_size {
            0 => usize::MAX,
            bytes => bytes,
        },
        omits_close_frame: false,
        confirms: false,
        unread_memory: shared.unread_memory.clone(),
        metrics: shared.metrics.clone(),
    }
}

/// Rate limiter for one kind of request. It rejects the excess so that clients retry, because queueing a burst
/// would make all of them time out.
pub struct RequestLimit {
    budget: Mutex<WriteBudget>,
    refusal: HttpError,
}

impl RequestLimit {
    /// Creates the limiter for joins. A rate of 0 disables it.
    #[must_use]
    pub fn for_joins(per_second: u32) -> Self {
        Self::new(
            per_second,
            HttpError::unavailable("too many joins on this node; try again"),
        )
    }

    /// Creates a limiter for the requests that name something unknown to this node. Each costs a
    /// linearizable read. `what` is the plural of that thing.
    #[must_use]
    pub fn for_unknown(what: &str) -> Self {
        Self::new(
            UNKNOWN_PER_SECOND,
            HttpError::new(
                429,
                format!("too many requests for unknown {what}; try again"),
            ),
        )
    }

    fn new(per_second: u32, refusal: HttpError) -> Self {
        let rate = WriteRate {
            changes: per_second,
            bytes: 0,
        };
        Self {
            budget: Mutex::new(WriteBudget::new(rate, Instant::now())),
            refusal,
        }
    }

    pub(super) fn take(&self) -> Result<(), HttpError> {
        let mut budget = self.budget.lock().unwrap_or_else(PoisonError::into_inner);
        if budget.try_take(Instant::now(), 0) {
            return Ok(());
        }
        Err(self.refusal.clone())
    }
}

/// What becomes of a signalling client.
pub(super) enum Admission {
    /// Another node has answered it.
    Elsewhere(Response),
    /// It has a new session on this node.
    Joined(Inbox),
    Resumed(Inbox, Box<Resuming>),
    /// It has no session to resume, perhaps because it was removed for this reason.
    Refused(Option<LeaveReason>),
    NotRestored,
}
