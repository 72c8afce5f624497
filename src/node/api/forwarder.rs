//! Passes a client's HTTP request, and its WebSocket, to the node that serves the client.
//!
//! This node acts as a reverse proxy over a gRPC stream. The other node sees an ordinary HTTP
//! connection, and [`relay`] keeps the client's socket if that node is lost.
//! See `docs/adr/colocation.md`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use flotilla_model::State;
use flotilla_model::id::NodeId;
use flotilla_raft::Lane;
use flotilla_signal::session::RESUME_SETTLE;

use hyper_util::rt::TokioIo;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::mesh::Mesh;
use crate::mesh::proto::TunnelChunk;
use crate::mesh::proto::forwarding_client::ForwardingClient;
use crate::mesh::proto::forwarding_server;
use crate::mesh::tunnel::{CLIENT_WINDOW, STREAM_QUEUE, byte_stream};

mod journal;
mod relay;

pub(super) use relay::Reattachable;

/// Timeout for opening a stream to a node. After it, the next node gets the client.
const OPEN_TIMEOUT: Duration = Duration::from_millis(1000);
/// Timeout for the other node's response. A join waits for a commit, which may need an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// What a request needs beyond the usual timeouts.
#[derive(Clone, Copy, Default)]
pub(super) struct ExtraTime {
    /// The round trip to a node in another region. A new connection takes three.
    pub(super) round_trip: Duration,
    /// How long the request itself may wait, as in `PerformRpc`.
    pub(super) wait: Duration,
}

/// When a resume reached this node, and how long it had waited on others.
#[derive(Clone, Copy)]
pub(super) struct Arrived {
    pub(super) at: Instant,
    pub(super) waited: Duration,
}

/// Marks a request that another node has passed on. It is passed on again only from another region or
/// a sick node, to the room's node in this region.
#[derive(Clone, Copy)]
pub(super) struct Forwarded;

impl Forwarded {
    /// The header with the id of the forwarding node. That node replaces any value from the client.
    const HEADER: &str = "flotilla-forwarder";
    /// The header with which a forwarder asks for confirmations. It has 0, or the digest of a socket to reattach.
    const DIGEST: &str = "flotilla-digest";
    /// The header with the milliseconds that a resume has spent on the nodes before.
    const WAITED: &str = "flotilla-waited";

    /// Returns the value of [`Self::WAITED`].
    pub(super) fn waited(self, headers: &http::HeaderMap) -> Duration {
        let millis = super::header_text(headers, Self::WAITED).and_then(|text| text.parse().ok());
        Duration::from_millis(millis.unwrap_or(0))
    }

    /// Returns the value of [`Self::DIGEST`].
    pub(super) fn digest(self, headers: &http::HeaderMap) -> Option<u64> {
        headers.get(Self::DIGEST)?.to_str().ok()?.parse().ok()
    }

    /// Returns the node that has passed the request on, or id 0 if it does not say.
    pub(super) fn node(self, headers: &http::HeaderMap) -> NodeId {
        let id = headers
            .get(Self::HEADER)
            .and_then(|id| id.to_str().ok()?.parse().ok());
        NodeId(id.unwrap_or(0))
    }
}

/// Both ends of forwarded connections. Cheap to clone.
#[derive(Clone)]
pub struct Forwarding {
    mesh: Mesh,
    /// The routes that serve other nodes' clients, and their runtime. Unset until this node has
    /// started.
    router: Arc<OnceLock<(Router, Handle)>>,
    open: Arc<Mutex<OpenConnections>>,
}

/// The WebSockets that this node forwards, oldest first. Dropping a sender closes its connection,
/// and a message reports the loss of its home.
#[derive(Default)]
struct OpenConnections {
    by_number: BTreeMap<u64, (Instant, NodeId, oneshot::Sender<()>)>,
    next_number: u64,
}

impl Forwarding {
    /// Creates the service, which is unavailable until [`Self::serve`].
    #[must_use]
    pub fn new(mesh: Mesh) -> Self {
        Self {
            mesh,
            router: Arc::default(),
            open: Arc::default(),
        }
    }

    /// Lets other nodes pass their clients to `router`, which runs on `runtime`.
    pub fn serve(&self, router: Router, runtime: Handle) {
        self.router.get_or_init(|| (router, runtime));
    }

    fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of WebSockets that this node forwards to others.
    #[must_use]
    pub fn count(&self) -> usize {
        self.open().by_number.len()
    }

    /// Closes up to `count` forwarded WebSockets, so that their clients resume through other nodes.
    /// Their media is not affected. Returns how many it has closed.
    pub fn drain(&self, count: usize) -> usize {
        let connections = &mut self.open().by_number;
        // An SDK that loses its connection right after a resume joins again.
        let oldest = connections.values().take(count);
        let due = oldest.take_while(|(since, ..)| since.elapsed() > RESUME_SETTLE);
        let due = due.count();
        (0..due).for_each(|_| drop(connections.pop_first()));
        due
    }

    /// Detaches the WebSockets from lost nodes, so that their clients continue elsewhere at once. A silent
    /// node would keep them open until the link's keepalive fails.
    pub fn close_lost(&self, state: &State) {
        let is_alive = |node| {
            state
                .node(node)
                .is_some_and(|node| !node.state.may_return())
        };
        for (_, (.., lost)) in self
            .open()
            .by_number
            .extract_if(.., |_, (_, node, _)| !is_alive(*node))
        {
            let _ = lost.send(());
        }
    }

    /// Sends a copy of `request`, with `body`, to `node`. If that node accepts a WebSocket, this
    /// node forwards it until either end closes. The request may have the extensions [`ExtraTime`], [`Arrived`] and [`Reattachable`].
    ///
    /// # Errors
    /// [`crate::mesh::Unreachable`] means that the request was not sent.
    pub(super) async fn send(
        &self,
        node: NodeId,
        request: &mut http::request::Parts,
        body: Body,
    ) -> anyhow::Result<Response> {
        let extra = request.extensions.get().copied().unwrap_or_default();
        let target = request.extensions.get::<Reattachable>().cloned();
        let mut copy = Request::new(body);
        *copy.method_mut() = request.method.clone();
        *copy.uri_mut() = request.uri.clone();
        *copy.headers_mut() = request.headers.clone();
        copy.headers_mut().insert(Forwarded::DIGEST, 0.into());
        if let Some(Arrived { at, waited }) = request.extensions.get() {
            let millis = waited.saturating_add(at.elapsed()).as_millis() as u64;
            copy.headers_mut().insert(Forwarded::WAITED, millis.into());
        }
        let mut response = self.exchange(node, copy, extra).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let client = request.extensions.remove().context("no upgrade")?;
            tokio::spawn(self.clone().relay(
                node,
                (client, hyper::upgrade::on(&mut response)),
                target,
            ));
        }
        Ok(response)
    }

    /// Sends a request on a new connection to `node`, which may be this node.
    async fn exchange(
        &self,
        node: NodeId,
        mut request: Request,
        extra: ExtraTime,
    ) -> anyhow::Result<Response> {
        let stream = if node == self.mesh.own_id() {
            let (router, clients) = self.router.get().context(super::health::STARTING)?;
            let (near, far) = tokio::io::duplex(CLIENT_WINDOW);
            clients.spawn(super::serve::serve_forwarded(Box::new(far), router.clone()));
            near
        } else {
            let (chunks, outgoing) = mpsc::channel(STREAM_QUEUE);
            let open = async |channel| {
                ForwardingClient::new(channel)
                    .http(ReceiverStream::new(outgoing))
                    .await
            };
            let incoming = self
                .mesh
                .call(
                    node,
                    Lane::Clients,
                    OPEN_TIMEOUT + 3 * extra.round_trip,
                    open,
                )
                .await?;
            byte_stream(incoming, chunks, |chunk| chunk, CLIENT_WINDOW)
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection.with_upgrades());
        request
            .headers_mut()
            .insert(Forwarded::HEADER, self.mesh.own_id().0.into());
        let response =
            timeout(RESPONSE_TIMEOUT + extra.wait, sender.send_request(request)).await??;
        Ok(response.map(Body::new))
    }

    fn register(&self, node: NodeId) -> (u64, oneshot::Receiver<()>) {
        let (close, closed) = oneshot::channel();
        let mut open = self.open();
        open.next_number += 1;
        let number = open.next_number;
        open.by_number.insert(number, (Instant::now(), node, close));
        (number, closed)
    }
}

#[tonic::async_trait]
impl forwarding_server::Forwarding for Forwarding {
    type HttpStream = ReceiverStream<Result<TunnelChunk, Status>>;

    async fn http(
        &self,
        request: tonic::Request<Streaming<TunnelChunk>>,
    ) -> Result<tonic::Response<Self::HttpStream>, Status> {
        let starting = || Status::unavailable(super::health::STARTING);
        let (router, clients) = self.router.get().ok_or_else(starting)?.clone();
        let (chunks, outgoing) = mpsc::channel(STREAM_QUEUE);
        let _context = clients.enter();
        let stream = byte_stream(request.into_inner(), chunks, Ok, CLIENT_WINDOW);
        tokio::spawn(super::serve::serve_forwarded(Box::new(stream), router));
        Ok(tonic::Response::new(ReceiverStream::new(outgoing)))
    }
}
