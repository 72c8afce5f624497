//! The pool of gRPC connections to other nodes, shared by Raft and all other inter-node RPCs.
//!
//! Each peer address and [`Lane`] has one HTTP/2 connection, which connects and reconnects lazily.
//! HTTP/2 pings detect an unresponsive peer within [`KEEPALIVE_INTERVAL`] plus
//! [`KEEPALIVE_TIMEOUT`]. Recovery from a partition therefore does not wait for TCP retransmission.
//! Callers set a timeout on every RPC.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_model::limit::NODES_MAX;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use hyper_util::rt::TokioIo;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::Notify;
use tonic::codegen::{Service, http::Uri};
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::server::{Connected, TcpIncoming, TlsConnectInfo};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};

pub use crate::connector::Tunnel;
use crate::connector::{CONNECT_TIMEOUT, Connector, RouteTable};
use crate::tls::{PeerChannel, Tls, check_caller};

/// Idle time before an HTTP/2 ping. Lower values detect dead nodes sooner but add idle traffic. The
/// value is just above one second, so a connection with one heartbeat per second never needs a
/// ping.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(1100);
/// Timeout for the acknowledgement of an HTTP/2 ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// HTTP/2 receive window per stream, in bytes. A batch of log entries or snapshot chunks fits
/// without a window update.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Maximum number of concurrent RPCs per connection.
const STREAMS_MAX: u32 = 4096;
/// Timeout for a TLS handshake. It allows a lost packet between distant regions.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that in-flight RPCs get to finish during shutdown.
pub const STOP_GRACE: Duration = Duration::from_millis(1000);

/// A traffic class with its own connection, so that heartbeats never queue behind bulk data.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lane {
    /// Raft appends, commands forwarded to the leader, and ReadIndex requests.
    Consensus,
    /// Leader heartbeats and votes, which must not queue behind a large append.
    Heartbeat,
    /// Raft snapshot transfers.
    Bulk,
    /// Direct messages between nodes, which bypass Raft.
    Mesh,
    /// Liveness pings between nodes. They never use a detour.
    Ping,
    /// Client connections that one node forwards to another. A change of the detour applies only to
    /// new clients.
    Clients,
}

/// An error from creating a channel.
#[derive(Debug, Error)]
pub enum ChannelError {
    /// The address does not parse.
    #[error("{0:?} is not an address: expected host:port")]
    Address(String),
    /// Certificates do not parse.
    #[error("invalid cluster certificates: {0}")]
    Tls(String),
}

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> ByteStream for T {}

/// A connection between two nodes over a custom transport.
pub type Connection = Pin<Box<dyn ByteStream>>;

/// A custom transport that replaces TCP: opens a connection to `host:port`.
pub type Dialer = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync>;

/// Adapts an accepted connection to tonic's server.
struct Accepted(Connection);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_shutdown(context)
    }
}

/// Adapts a [`Dialer`] to tonic's connector interface.
struct DialerService(Dialer);

impl Service<Uri> for DialerService {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let address = uri.authority().map(ToString::to_string).unwrap_or_default();
        let connection = (self.0)(address);
        Box::pin(async move { connection.await.map(TokioIo::new) })
    }
}

/// The pool of connections to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Channels {
    shared: Arc<Shared>,
}

struct Shared {
    transport: Transport,
    /// The tokio runtime that drives inter-node connections. It is separate from the runtime that
    /// serves clients.
    runtime: Option<Handle>,
    /// The channels by peer address and lane. All tasks share the map and lock it only for a
    /// lookup.
    pool: Mutex<Pool>,
    routes: RouteTable,
}

/// The channels of up to [`NODES_MAX`] addresses. A full pool evicts the least recently used address.
#[derive(Default)]
struct Pool {
    peers: HashMap<String, Peer>,
    lookups: u64,
}

#[derive(Default)]
struct Peer {
    channels: HashMap<Lane, PeerChannel>,
    /// The value of [`Pool::lookups`] at the last lookup of this address.
    used_at: u64,
}

impl Pool {
    fn channels_of(&mut self, address: &str) -> &mut HashMap<Lane, PeerChannel> {
        if self.peers.len() >= NODES_MAX && !self.peers.contains_key(address) {
            let oldest = self.peers.values().map(|peer| peer.used_at).min();
            self.peers.retain(|_, peer| Some(peer.used_at) != oldest);
        }
        self.lookups += 1;
        let peer = self.peers.entry(address.to_owned()).or_default();
        peer.used_at = self.lookups;
        &mut peer.channels
    }
}

enum Transport {
    Tcp(Tls),
    Custom(Dialer),
}

impl Channels {
    /// Creates an empty pool. The current tokio runtime drives its connections.
    #[must_use]
    pub fn new(tls: Tls) -> Self {
        Self::with(Transport::Tcp(tls))
    }

    /// Creates an empty pool for a simulated network. It connects through `dialer`, without TLS.
    #[must_use]
    pub fn with_dialer(dialer: Dialer) -> Self {
        Self::with(Transport::Custom(dialer))
    }

    fn with(transport: Transport) -> Self {
        Self {
            shared: Arc::new(Shared {
                transport,
                runtime: Handle::try_current().ok(),
                pool: Mutex::default(),
                routes: RouteTable::default(),
            }),
        }
    }

    /// Returns the channel to `address` (`host:port`). It connects on the first RPC.
    pub fn get(&self, address: &str, lane: Lane) -> Result<PeerChannel, ChannelError> {
        let mut pool = self.pool();
        let channels = pool.channels_of(address);
        if let Some(channel) = channels.get(&lane) {
            return Ok(channel.clone());
        }
        let endpoint = self.endpoint(address)?;
        let _context = self.enter();
        let channel = match &self.shared.transport {
            Transport::Custom(dialer) => (endpoint.connect_timeout(CONNECT_TIMEOUT))
                .connect_with_connector_lazy(DialerService(dialer.clone())),
            Transport::Tcp(_) => endpoint.connect_with_connector_lazy(Connector {
                address: address.to_owned(),
                routes: self.shared.routes.clone(),
                lane,
            }),
        };
        let channel = PeerChannel(channel);
        channels.insert(lane, channel.clone());
        Ok(channel)
    }

    /// Removes the channels and the detour of a former node. Each connection closes with its last user.
    pub fn evict(&self, address: &str) {
        self.pool().peers.remove(address);
        self.set_detour(address, None);
        self.shared.routes.evict_unused();
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.shared
            .pool
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Routes connections to `address` through `tunnel`, or directly for `None`. Changing this
    /// setting aborts open connections, except those of [`Lane::Clients`]. [`Lane::Ping`] never uses
    /// the tunnel, because it tests the direct link.
    pub fn set_detour(&self, address: &str, tunnel: Option<Arc<dyn Tunnel>>) {
        self.shared.routes.set(address, tunnel);
        if let Some(peer) = self.pool().peers.get_mut(address) {
            peer.channels.remove(&Lane::Clients);
        }
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, ChannelError> {
        let bad = || ChannelError::Address(address.to_owned());
        if !address.contains(':') || address.contains('/') {
            return Err(bad());
        }
        let scheme = if self.tls().is_some() {
            "https"
        } else {
            "http"
        };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(|_| bad())?;
        let endpoint = endpoint
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        match self.tls() {
            None => Ok(endpoint),
            Some(tls) => endpoint
                .tls_config(
                    ClientTlsConfig::new()
                        .ca_certificate(Certificate::from_pem(&tls.authority))
                        .identity(Identity::from_pem(&tls.certificate, &tls.key))
                        .domain_name(&tls.name)
                        .timeout(HANDSHAKE_TIMEOUT),
                )
                .map_err(|error| ChannelError::Tls(error.to_string())),
        }
    }

    fn tls(&self) -> Option<&Tls> {
        match &self.shared.transport {
            Transport::Tcp(tls) => Some(tls),
            Transport::Custom(_) => None,
        }
    }

    /// Enters the pool's runtime. Tasks spawned while the guard lives run there.
    #[must_use]
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.shared.runtime.as_ref().map(Handle::enter)
    }

    /// Returns a gRPC server builder with the cluster's HTTP/2 and TLS settings.
    pub fn server(&self) -> Result<Server, ChannelError> {
        let server = Server::builder()
            .tcp_nodelay(true)
            .max_concurrent_streams(STREAMS_MAX)
            // After a stall of TCP, all RPCs that have timed out arrive at once. By default, h2 takes more than 20
            // for an attack, and closes the connection. Only nodes with a certificate get this far.
            .http2_max_pending_accept_reset_streams(Some(STREAMS_MAX as usize))
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        match self.tls() {
            None => Ok(server),
            Some(tls) => server
                .tls_config(
                    ServerTlsConfig::new()
                        .identity(Identity::from_pem(&tls.certificate, &tls.key))
                        .client_ca_root(Certificate::from_pem(&tls.authority))
                        .timeout(HANDSHAKE_TIMEOUT),
                )
                .map_err(|error| ChannelError::Tls(error.to_string())),
        }
    }

    /// Serves `routes` until `stop` resolves. In-flight RPCs then get [`STOP_GRACE`] to finish.
    pub async fn serve(
        &self,
        listener: TcpListener,
        routes: Routes,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        self.serve_incoming(incoming, routes, stop).await
    }

    /// Like [`Channels::serve`], for connections of a custom transport.
    pub async fn serve_connections(
        &self,
        incoming: BoxStream<'static, io::Result<Connection>>,
        routes: Routes,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let incoming = incoming.map(|connection| connection.map(Accepted));
        self.serve_incoming(incoming, routes, stop).await
    }

    /// Like [`Channels::serve`], for any connections that implement tonic's `Connected`.
    pub async fn serve_incoming<C>(
        &self,
        incoming: impl Stream<Item = io::Result<C>> + Send,
        routes: Routes,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError>
    where
        C: ByteStream + Connected + Unpin + 'static,
    {
        let stopping = Arc::new(Notify::new());
        let signal = Arc::clone(&stopping);
        let name = self.tls().map(|tls| Arc::<str>::from(&*tls.name));
        let authorize = move |request: tonic::Request<()>| {
            if let Some(name) = &name {
                let connection = request.extensions().get::<TlsConnectInfo<C::ConnectInfo>>();
                let chain = connection.and_then(TlsConnectInfo::peer_certs);
                check_caller(&chain.unwrap_or_default(), name)?;
            }
            Ok(request)
        };
        let serving = self
            .server()?
            .layer(InterceptorLayer::new(authorize))
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, async move {
                stop.await;
                signal.notify_one();
            });
        tokio::select! {
            served = serving => Ok(served?),
            () = async {
                stopping.notified().await;
                tokio::time::sleep(STOP_GRACE).await;
            } => Ok(()),
        }
    }
}

/// An error from running the inter-node gRPC server.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The TLS configuration is invalid.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The transport failed.
    #[error("cluster port: {0}")]
    Transport(#[from] tonic::transport::Error),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::VoteRequest;
    use crate::proto::consensus_client::ConsensusClient;

    #[tokio::test(start_paused = true)]
    async fn connection_survives_the_rpcs_that_were_cancelled_during_a_stall() {
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let only = Mutex::new(Some(Box::pin(ours) as Connection));
        let channels = Channels::with_dialer(Arc::new(move |_| {
            let connection = only.lock().expect("not poisoned").take();
            Box::pin(async { connection.ok_or_else(|| io::Error::other("a second connection")) })
        }));
        let channel = channels.get("peer:1", Lane::Heartbeat).expect("valid");
        let mut client = ConsensusClient::new(channel);
        for _ in 0..50 {
            let call = client.vote(VoteRequest::default());
            let outcome = tokio::time::timeout(Duration::from_millis(10), call).await;
            assert!(outcome.is_err(), "{outcome:?}");
        }
        tokio::spawn(async move {
            let incoming = futures_util::stream::iter([Ok(Box::pin(theirs) as Connection)]);
            let incoming = incoming.chain(futures_util::stream::pending()).boxed();
            let never = std::future::pending();
            channels
                .serve_connections(incoming, Routes::default(), never)
                .await
        });
        let outcome = client.vote(VoteRequest::default()).await;
        let status = outcome.expect_err("the server has no service");
        assert_eq!(status.code(), tonic::Code::Unimplemented, "{status}");
    }

    #[tokio::test]
    async fn pool_keeps_one_grpc_channel_per_node_for_consensus_and_one_for_bulk_transfers() {
        let channels = Channels::new(Tls::from_secrets("s", &[]));
        for _ in 0..3 {
            channels.get("127.0.0.1:1", Lane::Consensus).expect("valid");
            channels.get("127.0.0.1:1", Lane::Bulk).expect("valid");
        }
        assert_eq!(channels.pool().channels_of("127.0.0.1:1").len(), 2);
        channels.evict("127.0.0.1:1");
        assert!(channels.pool().peers.is_empty());
    }

    #[test]
    fn full_pool_evicts_the_least_recently_used_address() {
        let mut pool = Pool::default();
        for port in 0..NODES_MAX {
            pool.channels_of("busy:1");
            pool.channels_of(&format!("node:{port}"));
        }
        assert_eq!(pool.peers.len(), NODES_MAX);
        assert!(pool.peers.contains_key("busy:1") && !pool.peers.contains_key("node:0"));
    }

    #[tokio::test]
    async fn connection_pool_rejects_malformed_node_addresses() {
        let channels = Channels::new(Tls::from_secrets("s", &[]));
        for bad in ["", "host", "http://h:1", "a b:1", "h:1/x"] {
            let result = channels.get(bad, Lane::Consensus);
            assert!(matches!(result, Err(ChannelError::Address(_))), "{bad}");
        }
    }

    #[tokio::test]
    async fn invalid_certificates_give_a_tls_error() {
        let config = Tls {
            authority: "x".into(),
            certificate: "x".into(),
            key: "x".into(),
            name: "flotilla".into(),
        };
        let result = Channels::new(config).get("127.0.0.1:1", Lane::Consensus);
        assert!(matches!(result, Err(ChannelError::Tls(_))));
    }
}
