//! The signalling endpoints `/rtc` (dual peer connection mode) and `/rtc/v1` (single), and their
//! `/validate` routes.
//!
//! A join is accepted or rejected before the WebSocket upgrade, because LiveKit's clients expect a
//! rejection as an HTTP status with plain text.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use axum::routing::{any, get};
use axum::{Extension, Router};
use flotilla_model::command::Rejection;
use flotilla_model::id::{Identity, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_signal::connect::{Connect, Endpoint, HttpError, connect};
use flotilla_signal::quirks::{apply_user_agent, ignores_close_frame};
use flotilla_signal::session::{Resuming, resume_refusal, resume_removal};

use super::forwarder::Forwarded;
use super::inflate::Compression;
use super::{Shared, target, text};
use crate::budget::{WriteBudget, WriteRate};
use crate::clock::{wait_until, wall_clock_ms};
use crate::inbox::connection::{SocketConfig, send_and_close};
use crate::inbox::{Inbox, Message};
use crate::telemetry::status_label;

/// Ratio of the WebSocket's read limit to the signal message size limit. An oversized message
/// within the read limit gets a close code. A larger one aborts the connection.
const MESSAGE_SLACK: usize = 2;
/// Size of a WebSocket's read and write buffers. The library's default of 128 KiB would dominate an
/// idle participant's memory.
const BUFFER_LEN: usize = 4 * 1024;

/// How long a reattached socket waits for this node to apply the move that its forwarder has seen.
const MOVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Rate of [`RequestLimit::for_unknown`]. A burst may be ten times as large.
const UNKNOWN_PER_SECOND: u32 = 10;

pub(super) fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/rtc", get(v0))
        .route("/rtc/v1", get(v1))
        .route("/rtc/validate", any(validate_v0))
        .route("/rtc/v1/validate", any(validate_v1))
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

async fn v0(
    State(shared): State<Arc<Shared>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    Extension(compression): Extension<Compression>,
    forwarded: Option<Extension<Forwarded>>,
    upgrade: Upgrade,
) -> Response {
    let bytes_max = shared.sessions.config.limits.signal_message_bytes_max;
    let mut response = open(shared, Endpoint::V0, query, &headers, forwarded, upgrade).await;
    compression.negotiate(&headers, &mut response, bytes_max);
    response
}

async fn v1(
    State(shared): State<Arc<Shared>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    Extension(compression): Extension<Compression>,
    forwarded: Option<Extension<Forwarded>>,
    upgrade: Upgrade,
) -> Response {
    let bytes_max = shared.sessions.config.limits.signal_message_bytes_max;
    let mut response = open(shared, Endpoint::V1, query, &headers, forwarded, upgrade).await;
    compression.negotiate(&headers, &mut response, bytes_max);
    response
}

async fn validate_v0(
    State(shared): State<Arc<Shared>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    validate(&shared, Endpoint::V0, query, &headers).await
}

async fn validate_v1(
    State(shared): State<Arc<Shared>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    validate(&shared, Endpoint::V1, query, &headers).await
}

async fn validate(
    shared: &Shared,
    endpoint: Endpoint,
    query: Option<String>,
    headers: &HeaderMap,
) -> Response {
    let checked = async {
        let connect = check(shared, parse(shared, endpoint, query.as_deref(), headers)?)?;
        Ok::<_, HttpError>(shared.check_revocation(&connect.claims).await?)
    };
    match checked.await {
        Ok(()) => text(200, "success"),
        Err(refusal) => refuse(refusal, query.as_deref(), headers),
    }
}

/// Logs a refusal with the room and identity that the token claims, and builds its response.
fn refuse(refusal: HttpError, query: Option<&str>, headers: &HeaderMap) -> Response {
    refuse_token(refusal, &target::token(query, headers))
}

pub(super) fn refuse_token(refusal: HttpError, token: &str) -> Response {
    let (room, identity) = flotilla_signal::token::claimed_names(token);
    let status = refusal.status;
    let reason = &refusal.text;
    tracing::info!(room, identity, status, reason, "participant refused");
    text(refusal.status, refusal.text)
}

/// Verifies a request's token and reads its parameters.
pub(super) fn parse(
    shared: &Shared,
    endpoint: Endpoint,
    query: Option<&str>,
    headers: &HeaderMap,
) -> Result<Connect, HttpError> {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let mut connect = connect(
        endpoint,
        &target::query(query, headers),
        text(header::AUTHORIZATION),
        &shared.sessions.config,
        UnixMillis(wall_clock_ms()),
    )?;
    apply_user_agent(
        &mut connect.parameters.client,
        text(header::USER_AGENT).unwrap_or_default(),
    );
    Ok(connect)
}

/// Checks that the room exists, and that this node accepts the client.
pub(super) fn check(shared: &Shared, connect: Connect) -> Result<Connect, HttpError> {
    let room = room_of(&connect);
    if !may_create(shared, &connect) && !shared.group.state().rooms.contains_key(&room) {
        return Err(HttpError {
            status: 404,
            text: Rejection::RoomNotFound.to_string(),
        });
    }
    // Native clients try to resume only once, so a draining node accepts that until it is safe to stop.
    if connect.parameters.reconnect.is_some() && !shared.drain.is_closed() {
        return Ok(connect);
    }
    if !shared.is_open() {
        return Err(HttpError::unavailable(
            "this node or its region is out of service; connect to another node",
        ));
    }
    match shared.fullness(&connect) {
        Some(full) => Err(HttpError::unavailable(full.to_string())),
        None => Ok(connect),
    }
}

pub(super) fn may_create(shared: &Shared, connect: &Connect) -> bool {
    shared.sessions.config.auto_create || connect.claims.may_create_rooms()
}

pub(super) fn room_of(connect: &Connect) -> RoomName {
    let video = connect.claims.video.as_ref();
    RoomName(video.map(|video| video.room.clone()).unwrap_or_default())
}

async fn open(
    shared: Arc<Shared>,
    endpoint: Endpoint,
    query: Option<String>,
    headers: &HeaderMap,
    forwarded: Option<Extension<Forwarded>>,
    upgrade: Upgrade,
) -> Response {
    let upgrade = match upgrade {
        Ok(upgrade) => upgrade,
        Err(rejection) => return refuse(no_upgrade(&rejection), query.as_deref(), headers),
    };
    let limit = shared.sessions.config.limits.signal_message_bytes_max;
    let upgrade = upgrade
        .read_buffer_size(BUFFER_LEN)
        .write_buffer_size(BUFFER_LEN)
        .max_message_size(limit.saturating_mul(MESSAGE_SLACK))
        .max_frame_size(limit.saturating_mul(MESSAGE_SLACK));
    let mut config = socket_config(&shared);
    let admission = async {
        let mut connect = check(
            &shared,
            parse(&shared, endpoint, query.as_deref(), headers)?,
        )?;
        if let Some(Extension(forwarded)) = forwarded {
            connect.parameters.forwarder =
                Some(forwarded.node(headers)).filter(|node| *node != shared.node);
            let digest = forwarded.digest(headers);
            config.confirms = digest.is_some();
            connect.parameters.reattaches = digest.and_then(std::num::NonZeroU64::new);
        }
        config.omits_close_frame = ignores_close_frame(&connect.parameters.client);
        admit(&shared, connect).await
    };
    match admission.await {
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
            inbox.deliver_resume(resuming, connection);
        }),
        // The session is unknown: tell the client to join again, and close.
        Ok(Admission::Unknown) => upgrade.on_upgrade(async move |socket| {
            send_and_close(socket, &[resume_refusal()], limit).await
        }),
        Ok(Admission::NotRestored) => text(404, "this node has not restored the session"),
        Ok(Admission::Removed(reason)) => upgrade.on_upgrade(async move |socket| {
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
            refuse(refusal, query.as_deref(), headers)
        }
    }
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

enum Admission {
    Joined(Inbox),
    Resumed(Inbox, Box<Resuming>),
    Removed(LeaveReason),
    Unknown,
    NotRestored,
}

async fn admit(shared: &Shared, connect: Connect) -> Result<Admission, HttpError> {
    let Some(reconnect) = &connect.parameters.reconnect else {
        shared.joins.take()?;
        let accepted = shared.sessions.join(connect).await?;
        return Ok(Admission::Joined(accepted.inbox));
    };
    let room = room_of(&connect);
    let sid = reconnect.sid.clone();
    let identity = Identity(connect.claims.identity().to_owned());
    if connect.parameters.reattaches.is_some() {
        return Ok(admit_reattached(shared, connect, &room, &identity).await);
    }
    shared.sessions.await_other_regions(&connect).await;

    // Reject a resume with a revoked token. Otherwise it could hijack a session that the same
    // identity opened with a newer token.
    if connect
        .claims
        .check_revocation(&shared.group.state())
        .is_err()
    {
        return Ok(Admission::Unknown);
    }
    let find = || shared.sessions.hub.find(&room, &identity, sid.as_ref());
    let resumed = |inbox, connect: Connect| {
        let Connect { claims, parameters } = connect;
        Admission::Resumed(inbox, Box::new(Resuming { claims, parameters }))
    };
    if find().is_none() {
        // A standby starts its sessions just before the hub learns of their moves.
        shared
            .sessions
            .hub
            .reach(shared.group.state().revision)
            .await;
    }
    if let Some(inbox) = find() {
        return Ok(resumed(inbox, connect));
    }
    // A viewer's token may also be that of a participant that was promoted since.
    if shared.sessions.find_here(&connect).is_none()
        && let Some(inbox) = shared.sessions.resume_viewer(&connect).await
    {
        return Ok(Admission::Joined(inbox));
    }
    let Some(participant) = shared.sessions.find_elsewhere(&connect).await else {
        let reason = sid.and_then(|sid| shared.group.state().removal_reason(room, identity, sid));
        return Ok(reason.map_or(Admission::Unknown, Admission::Removed));
    };
    if let Some(inbox) = shared.sessions.adopt(connect.clone(), participant) {
        return Ok(Admission::Joined(inbox));
    }
    // A concurrent resume by the same client has already taken the session over, so look it up
    // again.
    Ok(find().map_or(Admission::Unknown, |inbox| resumed(inbox, connect)))
}

/// Finds the standby's session for a forwarder's socket. Without one, the forwarder lets its client resume.
async fn admit_reattached(
    shared: &Shared,
    connect: Connect,
    room: &RoomName,
    identity: &Identity,
) -> Admission {
    let sessions = &shared.sessions;
    wait_until(MOVE_TIMEOUT, || {
        sessions
            .find_here(&connect)
            .is_none_or(|one| one.home == shared.node)
    })
    .await;
    let state = shared.group.state();
    sessions.hub.reach(state.revision).await;
    let Connect { claims, parameters } = connect;
    if claims.check_revocation(&state).is_err() {
        return Admission::NotRestored;
    }
    let inbox = sessions.hub.find(room, identity, None);
    inbox.map_or(Admission::NotRestored, |inbox| {
        Admission::Resumed(inbox, Box::new(Resuming { claims, parameters }))
    })
}
