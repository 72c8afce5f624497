//! The TCP ports for clients. One port can carry HTTP, TLS, ICE-TCP and TURN. The first bytes of a
//! connection identify its protocol.
//!
//! The listener first handles the PROXY header and TLS, if present. HTTP then goes to the HTTP
//! router. An ICE-TCP or TURN connection moves to the shard that owns the client's peer connection.
//!
//! Handshakes and unauthenticated connections stay on the client runtime. See
//! `docs/connectivity.md`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use flotilla_media::discard::Discard;
use flotilla_media::framing::{FRAME_LEN_MAX, Framing};
use flotilla_media::path::{Carrier, ConnectionId, Path, PathKind};
use flotilla_media::peer::ice::request_ufrag;
use flotilla_net::network::Network;
use flotilla_net::tcp::Port;
use flotilla_net::tcp::stream::{Activity, Phase, Stream};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
};
use tokio::time::{Instant, timeout_at};

use crate::api;
use crate::shard::closed::Closed;
use crate::shard::connection::{Connection, Protocol, Transport};
use crate::shard::turn::{TurnServer, TurnStep};
use crate::shard::{ShardCommand, ShardHandle};
use crate::telemetry::Metrics;

pub mod acme;
mod proxy_protocol;
pub mod tls;
pub mod turn_udp;

use tls::Certificates;

/// First byte of a TLS handshake (RFC 8446 §5.1). The first byte of ICE-TCP and TURN is lower, and
/// that of HTTP is higher.
const TLS_HANDSHAKE: u8 = 22;
/// How long LiveKit's SDKs keep a connection that they have opened for a later join.
const PREPARED_FOR: Duration = Duration::from_secs(30);

/// The protocols that a port accepts, either inside TLS or without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Protocols {
    /// HTTP and WebSocket.
    pub http: bool,
    /// ICE over TCP.
    pub ice: bool,
    /// The transport over which the port accepts TURN, or `None` if it does not accept TURN.
    pub turn: Option<Carrier>,
}

impl Protocols {
    fn is_http(self, first: u8) -> bool {
        self.http && (first > TLS_HANDSHAKE || !self.ice && self.turn.is_none())
    }
}

/// The protocols and trusted proxies of one TCP port.
#[derive(Clone, Debug, Default)]
pub struct Services {
    /// Protocols accepted without TLS.
    pub plain: Protocols,
    /// Protocols accepted inside TLS.
    pub tls: Protocols,
    /// Connections from these networks begin with a PROXY header.
    pub proxies: Vec<Network>,
}

/// Dispatches client connections to the HTTP router or a shard.
pub struct Acceptor {
    /// Handles HTTP requests.
    pub router: Router,
    /// The node's shards.
    pub shards: Vec<ShardHandle>,
    /// The TURN server, if enabled.
    pub turn: Option<Arc<TurnServer>>,
    /// The TLS certificates.
    pub certificates: Arc<Certificates>,
    /// Timeout for a client's handshake and first request.
    pub request_timeout: Duration,
    /// The next [`ConnectionId`].
    pub next_id: AtomicU32,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// An ICE-TCP or TURN connection that is not yet assigned to a shard.
struct PendingConnection<'a, S> {
    id: ConnectionId,
    io: &'a mut S,
    activity: &'a Activity,
    unread: &'a mut Vec<u8>,
    deadline: Instant,
}

impl Acceptor {
    /// Accepts and dispatches connections on `port` until the task is dropped.
    pub async fn serve(self: Arc<Self>, mut port: Port, services: Services) -> Infallible {
        let services = Arc::new(services);
        loop {
            let stream = port.accept().await;
            let acceptor = self.clone();
            let services = services.clone();
            tokio::spawn(async move {
                if let Err(reason) = acceptor.serve_one(stream, &services).await {
                    reason.count(&acceptor.metrics);
                }
            });
        }
    }

    fn new_id(&self) -> ConnectionId {
        ConnectionId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    async fn serve_one(&self, mut stream: Stream, services: &Services) -> Result<(), Closed> {
        let deadline = Instant::now() + self.request_timeout;
        let source = stream.activity().client.ip();
        if services.proxies.iter().any(|net| net.contains(source))
            && let Some(client) =
                timeout_at(deadline, proxy_protocol::read_header(&mut stream)).await??
        {
            stream
                .set_client_address(client)
                .map_err(|_| Closed::ByLimit)?;
        }
        let activity = stream.activity().clone();
        let id = self.new_id();
        let mut unread = Vec::new();
        let begins_by = if services.plain.http || services.tls.http {
            deadline + PREPARED_FOR
        } else {
            deadline
        };
        let first = timeout_at(begins_by, stream.peek()).await??;
        let deadline = Instant::now() + self.request_timeout;
        let (stream, tls, (shard, protocol)) = if first == TLS_HANDSHAKE
            && services.tls != Protocols::default()
        {
            let mut io = timeout_at(deadline, Box::pin(self.certificates.accept(stream))).await??;
            let first = timeout_at(begins_by, io.fill_buf()).await??.first();
            if services.tls.is_http(*first.ok_or(Closed::ByClient)?) {
                self.spawn_http(io, activity);
                return Ok(());
            }
            let opening = PendingConnection {
                id,
                io: &mut io,
                activity: &activity,
                unread: &mut unread,
                deadline,
            };
            let found = self.find_shard(opening, services.tls).await?;
            let (stream, tls) = io.into_inner();
            (stream, Some(Box::new(tls)), found)
        } else if services.plain.is_http(first) {
            self.spawn_http(stream, activity);
            return Ok(());
        } else {
            let opening = PendingConnection {
                id,
                io: &mut stream,
                activity: &activity,
                unread: &mut unread,
                deadline,
            };
            let found = self.find_shard(opening, services.plain).await?;
            (stream, None, found)
        };
        activity.enter(Phase::Request);
        let transport = Transport::Tcp {
            socket: stream.into_socket()?,
            tls,
            activity,
        };
        shard
            .send(ShardCommand::Connection(Connection::new(
                id, transport, protocol, unread,
            )))
            .await;
        Ok(())
    }

    fn spawn_http(&self, io: impl api::Io + 'static, activity: Arc<Activity>) {
        // The time for the headers counts from their first byte.
        activity.enter(Phase::Headers);
        let router = self.router.clone();
        let metrics = self.metrics.for_ports();
        tokio::spawn(api::serve_one(
            Box::new(io),
            (activity, metrics),
            router,
            self.request_timeout,
        ));
    }

    /// Finds the shard that serves an ICE-TCP or TURN connection. The client's first datagram stays
    /// buffered, so that the shard can process it.
    async fn find_shard<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut opening: PendingConnection<'_, S>,
        protocols: Protocols,
    ) -> Result<(&ShardHandle, Protocol), Closed> {
        let id = opening.id;
        let client = opening.activity.client;
        let framing = opening.read_until(Framing::detect).await?;
        if framing == Framing::Ice && protocols.ice {
            let frame = opening.read_until(|bytes| framing.next(bytes)).await?;
            let ufrag = request_ufrag(&opening.unread[frame.content]).ok_or(Closed::UnknownPeer)?;
            for shard in &self.shards {
                if shard.has_ufrag(ufrag).await {
                    return Ok((shard, Protocol::Ice(Path::new(client, PathKind::Tcp(id)))));
                }
            }
            return Err(Closed::UnknownPeer);
        }
        let (Framing::Turn, Some(carrier), Some(server)) = (framing, protocols.turn, &self.turn)
        else {
            return Err(Closed::UnknownProtocol);
        };
        let mut turn = server.client(id, client, carrier);
        loop {
            let frame = opening.read_until(|bytes| framing.next(bytes)).await?;
            match turn.handle(std::time::Instant::now(), &opening.unread[frame.content]) {
                TurnStep::Data(_, (_, shard), _) => {
                    return Ok((&self.shards[shard], Protocol::Turn(turn)));
                }
                TurnStep::Reply(reply) => {
                    opening.io.write_all(&reply).await?;
                    opening.io.flush().await?;
                }
                TurnStep::Discard => {}
            }
            opening.unread.drain(..frame.end);
            if let Some(deadline) = turn.session.deadline() {
                opening.activity.enter(Phase::Request);
                opening.deadline = deadline.into();
            }
        }
    }
}

impl<S: AsyncRead + Unpin> PendingConnection<'_, S> {
    async fn read_until<T>(
        &mut self,
        find: impl Fn(&[u8]) -> Result<Option<T>, Discard>,
    ) -> Result<T, Closed> {
        // Check the deadline here too: `timeout_at` never fires while reads are ready.
        while Instant::now() < self.deadline {
            if let Some(found) = find(self.unread)? {
                return Ok(found);
            }
            self.unread.reserve(FRAME_LEN_MAX);
            if timeout_at(self.deadline, self.io.read_buf(self.unread)).await?? == 0 {
                return Err(Closed::ByClient);
            }
        }
        Err(Closed::Silent)
    }
}
