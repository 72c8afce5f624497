//! The TCP ports for clients. One port can carry HTTP, TLS, ICE-TCP and TURN; the first bytes tell which.
//!
//! ```text
//! accept ─ PROXY header ─┬─ TLS ─┬─ HTTP ─────────────────────────► router
//!                        └───────┼─ ICE: check of a known peer ──┬─► that peer's shard
//!                                └─ TURN: allocation, first data ┘
//! ```
//! Handshakes and strangers stay on the threads for clients. See `docs/connectivity.md`.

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
use crate::shard::{Order, ShardHandle};
use crate::telemetry::Metrics;

mod proxy;
pub mod tls;
pub mod turn_udp;

use tls::Certificates;

/// First byte of a TLS handshake (RFC 8446 §5.1). Frames of ICE and TURN begin lower, and HTTP higher.
const TLS_HANDSHAKE: u8 = 22;

/// What a port speaks, either inside TLS or without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Protocols {
    /// HTTP and WebSocket.
    pub http: bool,
    /// ICE over TCP.
    pub ice: bool,
    /// TURN, and what clients carry it with.
    pub turn: Option<Carrier>,
}

impl Protocols {
    fn is_http(self, first: u8) -> bool {
        self.http && (first > TLS_HANDSHAKE || !self.ice && self.turn.is_none())
    }
}

/// Everything that one port offers.
#[derive(Clone, Debug, Default)]
pub struct Services {
    /// Without TLS.
    pub plain: Protocols,
    /// Inside TLS.
    pub tls: Protocols,
    /// Connections from these networks begin with a PROXY header.
    pub proxies: Vec<Network>,
}

/// Brings the connections of clients to the router or to a shard.
pub struct Acceptor {
    /// Answers HTTP.
    pub router: Router,
    /// The node's shards.
    pub shards: Vec<ShardHandle>,
    /// Its TURN server, if that is enabled.
    pub turn: Option<Arc<TurnServer>>,
    /// Its certificates.
    pub certificates: Arc<Certificates>,
    /// How long a client may take to say what it wants.
    pub request_timeout: Duration,
    /// The next [`ConnectionId`].
    pub next_id: AtomicU32,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// A connection for media whose shard is not known yet.
struct Opening<'a, S> {
    id: ConnectionId,
    io: &'a mut S,
    activity: &'a Activity,
    unread: &'a mut Vec<u8>,
    deadline: Instant,
}

impl Acceptor {
    /// Serves until the task is dropped.
    pub async fn serve(self: Arc<Self>, mut port: Port, services: Services) -> Infallible {
        let services = Arc::new(services);
        loop {
            let (stream, acceptor, services) =
                (port.accept().await, self.clone(), services.clone());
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
            && let Some(client) = timeout_at(deadline, proxy::read_header(&mut stream)).await??
        {
            stream
                .set_client_address(client)
                .map_err(|_| Closed::ByLimit)?;
        }
        let activity = stream.activity().clone();
        let (id, mut unread) = (self.new_id(), Vec::new());
        let first = timeout_at(deadline, stream.peek()).await??;
        let (stream, tls, (shard, protocol)) = if first == TLS_HANDSHAKE
            && services.tls != Protocols::default()
        {
            let mut io = timeout_at(deadline, Box::pin(self.certificates.accept(stream))).await??;
            let first = timeout_at(deadline, io.fill_buf()).await??.first();
            if services.tls.is_http(*first.ok_or(Closed::ByClient)?) {
                self.spawn_http(io, activity);
                return Ok(());
            }
            let opening = Opening {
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
            let opening = Opening {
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
            .send(Order::Connection(Connection::new(
                id, transport, protocol, unread,
            )))
            .await;
        Ok(())
    }

    fn spawn_http(&self, io: impl api::Io + 'static, activity: Arc<Activity>) {
        let (router, metrics) = (self.router.clone(), self.metrics.for_ports());
        tokio::spawn(api::serve_one(
            Box::new(io),
            (activity, metrics),
            router,
            self.request_timeout,
        ));
    }

    /// Reads up to the first datagram for an engine, and leaves that unread.
    async fn find_shard<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut opening: Opening<'_, S>,
        protocols: Protocols,
    ) -> Result<(&ShardHandle, Protocol), Closed> {
        let (id, client) = (opening.id, opening.activity.client);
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

impl<S: AsyncRead + Unpin> Opening<'_, S> {
    async fn read_until<T>(
        &mut self,
        find: impl Fn(&[u8]) -> Result<Option<T>, Discard>,
    ) -> Result<T, Closed> {
        // A timeout does not end reads that never wait.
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
