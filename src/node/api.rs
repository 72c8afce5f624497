//! The HTTP port: signalling, WHIP and WHEP, server API, health check and demo page, on axum.
//!
//! `run` serves it on the node's own port, and optionally on a port shared by a host's nodes.
//! [`rtc`] passes upgrade requests to `signal` and `session`. [`twirp`] passes API calls to
//! `signal::api`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotilla_config::Config;
use flotilla_control::holders::concerned;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::{NodeId, UnixMillis};
use flotilla_net::memory::Budget;
use flotilla_raft::Group;
use flotilla_signal::token::{self, Claims, TokenError};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, Any, CorsLayer};

use crate::bus::{DurableCatalog, Runner};
use crate::clock::wall_clock_ms;
use crate::inbox::connection::ConnectionIds;
use crate::mesh::Mesh;
use crate::session::Sessions;
use crate::takeover::history::History;
use crate::telemetry::Metrics;

pub mod admin;
mod agent;
mod body;
mod deflate;
mod demo;
mod files;
mod forwarder;
pub mod health;
mod holders;
mod inflate;
pub mod listeners;
mod metrics;
mod pages;
mod placement;
mod regions;
mod resume;
mod rtc;
mod serve;
mod sessions;
mod target;
mod twirp;
mod uploads;
pub mod webhooks;
mod whip;

pub use body::{Bodies, discard};
pub use forwarder::Forwarding;
pub use metrics::router as metrics_router;
pub use rtc::RequestLimit;
pub use serve::{Io, serve, serve_one};

/// How long browsers may cache a CORS preflight response.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(86_400);
/// How long a health check or a token check waits for a Raft leader. The limit is longer than a
/// normal election, but shorter than load balancers' timeouts.
const ELECTION_WAIT_MAX: Duration = Duration::from_millis(500);
/// Listen backlog: the maximum number of connections that the kernel queues for `accept`.
const BACKLOG: i32 = 1024;

/// State shared by all HTTP handlers.
pub struct Shared {
    /// The node's configuration.
    pub config: Arc<Config>,
    /// This node's id.
    pub node: NodeId,
    /// Starts and finds participants' sessions.
    pub sessions: Arc<Sessions>,
    /// Executes API calls of several steps, and reaches LiveKit's workers.
    pub runner: Runner,
    /// Makes changes of trunks and ingresses outlast a restart.
    pub catalog: DurableCatalog,
    /// The region's Raft group.
    pub group: Group,
    /// Whether this node is drained.
    pub drain: crate::control::drain::Progress,
    /// Links to other nodes.
    pub mesh: Mesh,
    /// Passes clients to the nodes that serve them.
    pub forwarding: Forwarding,
    /// The history of calls.
    pub history: crate::history::History,
    /// History of recent takeovers.
    pub takeovers: History,
    /// The client URL of this region.
    pub region_url: String,
    /// Rate limiter for participant joins.
    pub joins: RequestLimit,
    /// Rate limiter for requests with an unknown stream key.
    pub unknown_keys: RequestLimit,
    /// Rate limiter for requests for an unknown WHIP or WHEP session.
    pub unknown_sessions: RequestLimit,
    /// Allocates ids for signal connections.
    pub connections: ConnectionIds,
    /// Reads request bodies within the size, time and memory limits.
    pub bodies: Bodies,
    /// Memory budget for signalling responses that clients have not read yet.
    pub unread_memory: Budget,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Whether the process accepts new participants; see [`Shared::is_open`].
    pub open: Arc<AtomicBool>,
    /// When a health check last found that this node replicates the log.
    pub confirmation: health::Confirmation,
}

impl Shared {
    /// Whether this node accepts joins: it is not stopping or draining, and its region is in
    /// service.
    fn is_open(&self) -> bool {
        let state = self.group.state();
        let own = state.nodes.get(&self.node);
        self.open.load(Ordering::Relaxed)
            && !state.regions.is_closed()
            && own.is_none_or(|own| own.state == NodeState::Serving)
    }

    /// Verifies a token's signature, validity period and revocation.
    async fn verify(&self, token: &str) -> Result<Claims, TokenError> {
        let now = UnixMillis(wall_clock_ms());
        let claims = token::verify(token, &self.sessions.config.keys, now)?;
        self.confirm_key(&claims).await?;
        self.check_revocation(&claims).await?;
        Ok(claims)
    }

    /// Checks a key of the catalog again if this node has been out of touch, and may have missed its deletion.
    /// Without a quorum, this node's own state decides.
    async fn confirm_key(&self, claims: &Claims) -> Result<(), TokenError> {
        let keys = &self.sessions.config.keys;
        let is_in_touch = self
            .sessions
            .shards
            .lease()
            .holds(std::time::Instant::now());
        if is_in_touch || keys.configured_secret(&claims.iss).is_some() {
            return Ok(());
        }
        self.read_or_local().await;
        keys.secret_of(claims)
            .map(drop)
            .ok_or(TokenError::UnknownKey)
    }

    /// Fails if the token is revoked. Without a quorum, this node's own state decides.
    async fn check_revocation(&self, claims: &Claims) -> Result<(), TokenError> {
        // A backend's token names no participant, so it cannot be revoked.
        if claims.identity().is_empty() {
            return Ok(());
        }
        let state = self.read_or_local().await;
        // A revocation is acknowledged once the room's replicas have it.
        let room = claims.room_name();
        if state.is_held_elsewhere(&room) {
            self.sessions
                .remote
                .catch_up_with(concerned(&state, Some(&room)))
                .await;
        }
        let state = self.group.state();
        claims.check_revocation(&state)?;
        claims.check_permission_change(&state)
    }

    /// Returns the state after a linearizable read. Without a quorum, returns this node's own state.
    async fn read_or_local(&self) -> Arc<flotilla_model::State> {
        let read = tokio::time::timeout(ELECTION_WAIT_MAX, self.group.read()).await;
        let state = read.ok().and_then(Result::ok);
        state.unwrap_or_else(|| self.group.state())
    }
}

/// All routes of the HTTP port.
pub fn router(shared: Arc<Shared>) -> Router {
    let cors = CorsLayer::new()
        // Allow any CORS origin, as LiveKit does, because access tokens authorize the requests.
        .allow_origin(AllowOrigin::mirror_request())
        .expose_headers(Any)
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_MAX_AGE);
    Router::new()
        .merge(health::routes())
        .route("/agent", get(agent::open))
        .merge(rtc::routes())
        .merge(regions::routes())
        .merge(sessions::routes())
        .merge(uploads::routes())
        .merge(files::routes(shared.history.clone()))
        .merge(twirp::routes())
        // HAProxy's and Apache's checks can be `OPTIONS *`, which the CORS layer answers.
        .fallback(not_found)
        .layer(cors.clone())
        .merge(whip::routes(cors))
        // The demo API needs no token, so it stays outside the permissive CORS layer.
        .merge(demo::routes(&shared))
        .with_state(shared)
}

async fn not_found(uri: http::Uri, headers: HeaderMap) -> StatusCode {
    if headers.contains_key(header::UPGRADE) {
        // The sender needs no token, so it must not choose the length of a log line.
        let path: String = uri.path().chars().take(256).collect();
        tracing::info!(
            path,
            "upgrade refused: the path is not /rtc, /rtc/v1 or /agent; a proxy must remove its prefix"
        );
    }
    StatusCode::NOT_FOUND
}

/// Opens a TCP listener. `shared` sets `SO_REUSEPORT`, so that several processes can share the
/// port.
///
/// # Errors
/// Returns the OS error, for example `AddrInUse`.
pub fn listen(address: SocketAddr, shared: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    if shared {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Returns the HTTP listen addresses for the configured bind IPs and port.
#[must_use]
pub fn addresses(bind: &[IpAddr], port: u16) -> Vec<SocketAddr> {
    if bind.is_empty() {
        return vec![SocketAddr::new(flotilla_net::interfaces::wildcard(), port)];
    }
    bind.iter().map(|ip| SocketAddr::new(*ip, port)).collect()
}

/// Returns a header's value, if it is visible ASCII.
fn header_text(headers: &HeaderMap, name: impl header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the token in the `Authorization` header. The `Bearer` prefix (RFC 6750 §2.1) is
/// optional.
fn bearer(headers: &HeaderMap) -> &str {
    let value = header_text(headers, header::AUTHORIZATION).unwrap_or_default();
    match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
        _ => value,
    }
}

/// Builds a plain text response. Status 503 gets a `Retry-After` header (RFC 9110 §10.2.3).
fn text(status: u16, text: impl Into<String>) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let retry = (status == StatusCode::SERVICE_UNAVAILABLE).then_some([(header::RETRY_AFTER, "5")]);
    (status, retry, text.into()).into_response()
}

#[cfg(test)]
mod tests;
