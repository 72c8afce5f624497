//! The HTTP port: signalling, server API, health and demo page, on axum.
//!
//! `run` starts it on the node's own port and, if configured, on one that several nodes of a machine
//! share. It decides nothing: [`rtc`] hands upgrade requests to `signal` and `session`, [`twirp`]
//! hands API calls to `signal::api`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotilla_config::Config;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::NodeId;
use flotilla_net::memory::Budget;
use flotilla_raft::Group;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, Any, CorsLayer};

use crate::clock::wait_until;
use crate::inbox::connection::ConnectionIds;
use crate::mesh::Mesh;
use crate::proposal::can_change;
use crate::session::Sessions;
use crate::takeover::history::History;
use crate::telemetry::Metrics;

pub mod admin;
mod agent;
mod body;
mod demo;
mod inflate;
pub mod listeners;
mod metrics;
mod regions;
mod rtc;
mod serve;
mod target;
mod twirp;
pub mod webhooks;

pub use body::{Bodies, discard};
pub use metrics::router as metrics_router;
pub use rtc::JoinLimit;
pub use serve::{Io, serve, serve_one};

/// How long browsers may remember the answer to a preflight request.
const PREFLIGHT_AGE: Duration = Duration::from_secs(86_400);
/// How long the answer about this node's health waits for a new leader. Elections after a leader's death take less, and
/// load balancers wait longer.
const ELECTION_MAX: Duration = Duration::from_millis(500);
/// Connections the kernel holds before they are accepted.
const BACKLOG: i32 = 1024;

/// What the handlers work with.
pub struct Shared {
    /// Configuration.
    pub config: Arc<Config>,
    /// This node.
    pub node: NodeId,
    /// Sessions.
    pub sessions: Arc<Sessions>,
    /// The region's group.
    pub group: Group,
    /// Links to other nodes.
    pub mesh: Mesh,
    /// Who was taken over.
    pub takeovers: History,
    /// Where clients reach this region.
    pub region_url: String,
    /// Limits new joins.
    pub joins: JoinLimit,
    /// Numbers signal connections.
    pub connections: ConnectionIds,
    /// Reads requests' bodies.
    pub bodies: Bodies,
    /// Memory for responses that clients have not read yet.
    pub unread_memory: Budget,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Whether the process takes new participants; see [`Shared::is_open`].
    pub open: Arc<AtomicBool>,
}

impl Shared {
    /// Whether new participants are welcome: the process is not stopping, and the log says that this node
    /// serves. A draining one takes nobody, and balancers are to know.
    fn is_open(&self) -> bool {
        let state = self.group.state();
        let own = state.nodes.get(&self.node);
        self.open.load(Ordering::Relaxed)
            && !state.regions.is_closed()
            && own.is_none_or(|own| own.state == NodeState::Serving)
    }
}

/// All routes of the HTTP port.
pub fn router(shared: Arc<Shared>) -> Router {
    let cors = CorsLayer::new()
        // As LiveKit answers. Any page may ask: tokens decide what it gets.
        .allow_origin(AllowOrigin::mirror_request())
        .expose_headers(Any)
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_AGE);
    Router::new()
        .route("/", get(health))
        .route("/agent", get(agent::open))
        .merge(rtc::routes())
        .merge(regions::routes())
        .merge(twirp::routes())
        .layer(cors)
        // Not for the pages of others: what it answers needs no token.
        .merge(demo::routes(&shared))
        .with_state(shared)
}

/// 200 while this node can take participants, 406 otherwise, as load balancers know it.
async fn health(State(shared): State<Arc<Shared>>) -> Response {
    if !shared.is_open() {
        (StatusCode::NOT_ACCEPTABLE, "Not Ready").into_response()
    } else if is_led(&shared.group).await {
        (StatusCode::OK, "OK").into_response()
    } else {
        (
            StatusCode::NOT_ACCEPTABLE,
            "Not Ready: the region's group has no leader with a majority",
        )
            .into_response()
    }
}

/// As [`can_change`], once an election that is under way is over. A load balancer that asks in that moment would
/// otherwise find no node ready, and turn away clients whose node has just died.
async fn is_led(group: &Group) -> bool {
    wait_until(ELECTION_MAX, || can_change(&group.status())).await
}

/// Opens a listening TCP port. `shared`: other processes of this machine may open it too, and the
/// kernel deals new connections out among them.
///
/// # Errors
/// The system's, for example `AddrInUse`.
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

/// Addresses that HTTP listens on.
#[must_use]
pub fn addresses(bind: &[IpAddr], port: u16) -> Vec<SocketAddr> {
    if bind.is_empty() {
        return vec![SocketAddr::new(flotilla_net::interfaces::wildcard(), port)];
    }
    bind.iter().map(|ip| SocketAddr::new(*ip, port)).collect()
}

/// The token of a request's `Authorization` header, with or without the scheme of RFC 6750 §2.1.
fn bearer(headers: &HeaderMap) -> &str {
    let value = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok());
    let value = value.unwrap_or_default();
    match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
        _ => value,
    }
}

/// A plain text answer.
fn text(status: u16, text: impl Into<String>) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, text.into()).into_response()
}
