//! The gRPC admin service, with which operators inspect and manage a cluster.
//!
//! [`serve`] runs the service on its own port, with token authentication, server reflection, the
//! standard health service and the console. Responses come from the replicated state and include
//! its Raft log position. Relay statistics come from the shards.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::Router;
use axum::middleware::from_fn_with_state;
use flotilla_media::stats::Stats;
use flotilla_model::id::NodeId;
use flotilla_net::tcp::Port;
use flotilla_raft::{Group, Role};
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tracing::info;

use self::auth::TokenInterceptor;
use self::proto::admin_server::AdminServer;
use self::service::AdminService;
use crate::audience::Audience;
use crate::hub::Hub;
use crate::mesh::Mesh;
use crate::regions::Remote;
use crate::shard::RelayHealth;
use crate::stats::Stats as CallStats;
use crate::takeover::history::History;

mod access;
mod activity;
mod auth;
mod backups;
mod change;
mod convert;
mod error;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod history;
mod insights;
mod page;
mod peers;
mod projects;
mod read;
mod regions;
mod relay_stats;
mod reports;
mod service;
mod stats;
mod stream;
mod takeovers;
#[cfg(test)]
mod tests;
mod token_file;
mod tokens;
mod viewers;
mod web;
mod webhooks;

pub use access::PROJECT;
pub use auth::NAMED_PREFIX;
pub use error::Starting;
pub use peers::routes_for_peers;
pub use token_file::{Challenge, TokenFile};

#[cfg(feature = "fuzzing")]
pub use page::check_page;

/// gRPC types generated from `proto/admin.proto`. See that file for their documentation.
#[expect(missing_docs, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("flotilla.admin.v1");
}

/// The compiled descriptors of `proto/admin.proto`, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/admin.bin"));

/// The route of all methods of the admin service.
pub const METHODS_PATH: &str = "/flotilla.admin.v1.Admin/{method}";

/// Maximum request size in bytes. The longest field has the presets of a project.
const REQUEST_BYTES_MAX: usize = 64 * 1024;
/// Timeout for unary RPCs. It exceeds the timeout of every Raft operation.
const RPC_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of concurrent RPCs on one connection.
const RPCS_PER_CONNECTION_MAX: usize = 64;
/// HTTP/2 keepalive interval. Keepalives detect dead clients of watch streams.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// Interval between updates of the gRPC health status.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// Grace period for in-flight RPCs at shutdown.
const STOP_GRACE: Duration = Duration::from_secs(2);

pub use backups::Schedule;

/// Callback that returns one [`Stats`] for each responsive shard.
pub type MediaStats = Arc<dyn Fn() -> StatsFuture + Send + Sync>;

/// The future returned by [`MediaStats`].
pub type StatsFuture = Pin<Box<dyn Future<Output = Vec<Stats>> + Send>>;

/// The node's components that the admin service uses.
#[derive(Clone)]
pub struct AdminContext {
    /// The value of `cluster.backup_regions`.
    pub backup_regions: Vec<flotilla_model::id::Region>,
    /// Whether `room.revoke_tokens_on_removal` or `token_revocation.enabled` is set.
    pub revokes_on_removal: bool,
    /// The value of `room.enable_remote_unmute`.
    pub may_unmute: bool,
    /// The value of `agents.enable_user_data_recording`.
    pub user_data_recording: bool,
    /// Knows the certificate that the cluster orders. Tests have none.
    pub acme: Option<super::listeners::acme::Acme>,
    /// Why the last scheduled backup has failed.
    pub backup_problem: Arc<std::sync::Mutex<Option<String>>>,
    /// This node's id.
    pub node: NodeId,
    /// The region's Raft group.
    pub group: Group,
    /// Links to other nodes.
    pub mesh: Mesh,
    /// Knows the numbers of viewers.
    pub hub: Hub,
    /// Reaches the viewers of all nodes.
    pub audience: Audience,
    /// Callback that collects the statistics of each shard's media engine.
    pub media: MediaStats,
    /// Queries the other nodes for their measurements.
    pub stats: CallStats,
    /// The history of calls.
    pub history: crate::history::History,
    /// History of recent takeovers.
    pub takeovers: History,
    /// Whether the node's start is unfinished. Its state may then be older than before its restart.
    pub is_starting: Arc<AtomicBool>,
    /// The state of this node's relay links.
    pub relay_health: RelayHealth,
    /// What a backup records besides the replicated state.
    pub backup_source: crate::backup::Source,
    /// The secrets that open a backup.
    pub keyring: crate::keyring::Keyring,
    /// This node's API keys.
    pub keys: flotilla_signal::token::Keys,
    /// The components that start after the admin port.
    pub late: Arc<Late>,
    /// What keeps this node from being drained.
    pub drain: crate::control::drain::Progress,
    /// Counts the calls that the token check refuses.
    pub refused: crate::telemetry::Counters,
    /// Opens the settings of ingresses.
    pub cipher: flotilla_signal::seal::Cipher,
}

/// The components that a node sets when it has started them.
#[derive(Default)]
pub struct Late {
    /// Posts the test event of a webhook.
    pub poster: OnceLock<Weak<crate::api::webhooks::Poster>>,
    /// Makes changes of the catalog outlast a single node's disk.
    pub catalog: OnceLock<crate::bus::DurableCatalog>,
}

/// Authentication settings of the admin port.
#[derive(Clone, Default)]
pub struct AdminAccess {
    /// Bearer token. If set, every admin RPC must carry it, even over TLS.
    pub token: Option<String>,
    /// Where the token is, if the node has generated it.
    pub token_file: Option<TokenFile>,
    /// TLS settings, or `None` to serve plaintext.
    pub tls: Option<AdminTls>,
}

impl AdminAccess {
    /// Whether a caller needs a token or a client certificate.
    #[must_use]
    pub fn authenticates(&self) -> bool {
        self.token.is_some()
            || self
                .tls
                .as_ref()
                .is_some_and(|tls| tls.client_authority.is_some())
    }
}

/// TLS settings of the admin port, PEM-encoded.
#[derive(Clone)]
pub struct AdminTls {
    /// Certificate chain.
    pub certificate: String,
    /// Private key.
    pub key: String,
    /// CA for client certificates. `None` disables client authentication.
    pub client_authority: Option<String>,
}

/// An error that prevents serving the admin port.
#[derive(Debug, Error)]
pub enum AdminError {
    /// The port is reachable from other hosts without authentication.
    #[error(
        "the admin port {address} is open to other hosts: set `admin.token`, or \
         `admin.tls.client_ca_file`, or bind it to a loopback address"
    )]
    Unprotected {
        /// The listening address.
        address: std::net::SocketAddr,
    },
    /// The TLS configuration is invalid, or the gRPC transport failed.
    #[error("the admin port cannot be served: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// Reading the listener's local address failed.
    #[error("the admin port cannot be served: {0}")]
    Listener(#[from] std::io::Error),
    /// The reflection descriptors are invalid.
    #[error("the admin service's description: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// Checks the access settings and certificates of an admin port at `address`.
///
/// # Errors
/// As [`serve`].
pub fn check(address: std::net::SocketAddr, access: AdminAccess) -> Result<(), AdminError> {
    check_access(address, &access)?;
    server(access.tls).map(drop)
}

/// Serves the console, and answers every call with `UNAVAILABLE` and the node's `activity`, until `stopped` resolves.
///
/// # Errors
/// As [`serve`].
pub async fn serve_while_starting(
    port: Port,
    access: AdminAccess,
    refused: crate::telemetry::Counters,
    activity: watch::Receiver<String>,
    stopped: impl Future<Output = ()> + Send,
) -> Result<(), AdminError> {
    let respond = async move || {
        let reason = format!("{}: {}", super::health::STARTING, *activity.borrow());
        tonic::Status::from(Starting(reason)).into_http::<axum::body::Body>()
    };
    let unavailable = async || {
        tonic::Status::unavailable(super::health::STARTING).into_http::<axum::body::Body>()
    };
    let routes = web::routes(
        &access,
        TokenInterceptor::new(&access, refused),
        Router::new().fallback(respond),
        Router::new().fallback(unavailable),
    );
    let serving = server(access.tls)?.add_routes(routes.into());
    Ok(serving
        .serve_with_incoming_shutdown(port.into_incoming(), stopped)
        .await?)
}

/// Serves the admin port until `stopped` resolves. Watch streams then end, and in-flight calls get
/// a grace period.
///
/// # Errors
/// Fails if the port would be public without authentication, or cannot be served.
pub async fn serve(
    port: Port,
    context: AdminContext,
    access: AdminAccess,
    stopped: impl Future<Output = ()> + Send,
) -> Result<(), AdminError> {
    let address = port.address()?;
    check_access(address, &access)?;
    let (stop, stopping) = watch::channel(false);
    let auth =
        TokenInterceptor::new(&access, context.refused.clone()).with_named(context.group.clone());
    let (health, health_service) = tonic_health::server::health_reporter();
    let group = context.group.clone();
    // Set the health status before the first call arrives.
    set_health(&health, status(&group)).await;
    let remote = Remote::new(group.clone(), context.mesh.clone());
    let files = super::files::routes(context.history.clone());
    let admin = methods(context, stopping)
        .layer(from_fn_with_state(remote, peers::forward))
        .layer(from_fn_with_state(group.clone(), access::authorize));
    let v1 = reflection().build_v1()?;
    let v1alpha = reflection().build_v1alpha()?;
    let incoming = port.into_incoming();
    let (begin_stop, begun) = oneshot::channel::<()>();
    let other = Routes::new(health_service)
        .add_service(InterceptedService::new(v1, auth.clone()))
        .add_service(InterceptedService::new(v1alpha, auth.clone()));
    let routes = web::routes(&access, auth, admin, other.into_axum_router()).merge(files);
    let serving = server(access.tls)?
        .add_routes(routes.into())
        .serve_with_incoming_shutdown(incoming, async {
            let _ = begun.await;
        });
    info!(%address, "admin port is open");
    let stop_in_order = async {
        stopped.await;
        stop.send_replace(true);
        let _ = begin_stop.send(());
        tokio::time::sleep(STOP_GRACE).await;
    };
    tokio::select! {
        served = serving => Ok(served?),
        () = stop_in_order => Ok(()),
        never = report_health(&health, &group) => match never {},
    }
}

fn methods(context: AdminContext, stopping: watch::Receiver<bool>) -> Router {
    let service = AdminServer::new(AdminService::new(context, stopping))
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    Router::new().fallback_service(service)
}

fn check_access(address: std::net::SocketAddr, access: &AdminAccess) -> Result<(), AdminError> {
    if access.authenticates() || address.ip().is_loopback() {
        return Ok(());
    }
    Err(AdminError::Unprotected { address })
}

fn server(tls: Option<AdminTls>) -> Result<Server, AdminError> {
    let mut server = Server::builder()
        .accept_http1(true)
        .timeout(RPC_TIMEOUT)
        .concurrency_limit_per_connection(RPCS_PER_CONNECTION_MAX)
        .max_concurrent_streams(RPCS_PER_CONNECTION_MAX as u32)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE));
    if let Some(tls) = tls {
        let mut config =
            ServerTlsConfig::new().identity(Identity::from_pem(tls.certificate, tls.key));
        if let Some(authority) = tls.client_authority {
            config = config.client_ca_root(Certificate::from_pem(authority));
        }
        server = server.tls_config(config)?;
    }
    Ok(server)
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

fn status(group: &Group) -> ServingStatus {
    match group.status().role {
        Role::Stopped => ServingStatus::NotServing,
        _ => ServingStatus::Serving,
    }
}

async fn set_health(health: &HealthReporter, status: ServingStatus) {
    health.set_service_status("", status).await;
    health.set_service_status(service::NAME, status).await;
}

/// Reports the service as healthy while the local Raft group runs.
async fn report_health(health: &HealthReporter, group: &Group) -> std::convert::Infallible {
    let mut interval = tokio::time::interval(HEALTH_INTERVAL);
    let mut before = None;
    loop {
        interval.tick().await;
        let status = status(group);
        if before != Some(status) {
            set_health(health, status).await;
            before = Some(status);
        }
    }
}
