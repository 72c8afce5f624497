//! The inter-node gRPC server: accepts links from other nodes, delivers their frames once and in
//! order, and enrolls nodes.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_model::id::{BootId, NodeId};
use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use super::enroll::{Enrollment, check_mesh_version};
use super::proto::indirect_ping_reply::Finding;
use super::proto::mesh_server::Mesh;
use super::proto::{
    Acknowledgement, ClaimReply, ClaimRequest, CrashReply, CrashRequest, EnrollReply,
    EnrollRequest, Frame, HeartbeatReply, Hello, IndirectPingReply, IndirectPingRequest, LinkReply,
    LinkRequest, PingReply, PingRequest, TunnelChunk, Welcome, link_reply, link_request,
};
use super::{Body, Inbound, LocalNode, lock, tunnel};
use crate::telemetry::Metrics;

/// Capacity of the channel that feeds a response stream.
const REPLIES_MAX: usize = 64;
/// Maximum number of frames between acknowledgements.
const ACKNOWLEDGE_EVERY: u64 = 64;
/// Maximum bytes between acknowledgements, so that the sender's window stays open.
const ACKNOWLEDGE_BYTES: usize = super::link::WINDOW_MIN / 4;
/// Size in bytes above which a participant's receive logs stay out of the reply to a batch of claims.
const BATCHED_LOG_BYTES: usize = 64 * 1024;
/// Delay before acknowledging a data frame. After 50 ms, its sender would also copy the message to a standby.
const ACKNOWLEDGE_DATA_AFTER: Duration = Duration::from_millis(30);
/// Maximum acknowledgement delay for any frame.
const ACKNOWLEDGE_AFTER: Duration = Duration::from_millis(50);
/// Upper limit for the timeout that a caller requests for an indirect ping.
const INDIRECT_PING_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of concurrent detour tunnels through this node. Each pair of nodes without a
/// direct link needs three.
const TUNNELS_MAX: usize = 1024;
/// Maximum number of sending nodes tracked.
const NODES_MAX: usize = 4096;

/// Dependencies of [`MeshService`].
pub struct ServiceConfig {
    /// This node's identity.
    pub own: LocalNode,
    /// Queue for received messages.
    pub inbound: mpsc::Sender<Inbound>,
    /// Validates enrollment requests.
    pub enrollment: Enrollment,
    /// Handles takeover claims from other nodes.
    pub claims: Arc<dyn Claims>,
    /// This node's outgoing links, which provide the other nodes' addresses and liveness.
    pub mesh: super::Mesh,
    /// Whether the `Crash` RPC, which kills this process, is allowed.
    pub may_crash: bool,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Releases sessions that another node has taken over, and takes the frames that their claims depend on.
#[tonic::async_trait]
pub trait Claims: Send + Sync {
    /// Handles a takeover claim. Ends the participant's local session, if any, and returns the
    /// participant's stored state.
    async fn claim(&self, request: ClaimRequest) -> ClaimReply;

    /// Handles a frame before it is acknowledged, or returns it for the queue. It must not wait.
    fn receive(&self, inbound: Inbound) -> Option<Inbound>;
}

/// The gRPC service for inter-node links, pings, tunnels, enrollment and takeover claims.
#[derive(Clone)]
pub struct MeshService {
    shared: Arc<Shared>,
}

struct Shared {
    config: ServiceConfig,
    /// Receive state for each sending node. It persists across reconnects.
    senders: Mutex<BTreeMap<NodeId, Arc<AsyncMutex<Sender>>>>,
    /// Permits that limit the number of concurrent tunnels.
    tunnels: Arc<Semaphore>,
}

/// Receive state for one sending node. A stream locks this state while it checks and delivers a
/// frame, so two streams cannot reorder frames.
#[derive(Default)]
struct Sender {
    boot: BootId,
    sequence: u64,
    /// Number of the sender's newest gRPC stream. A stream with a lower number is outdated and ends
    /// itself.
    stream: u64,
}

impl MeshService {
    /// Creates the service.
    #[must_use]
    pub fn new(config: ServiceConfig) -> Self {
        Self {
            shared: Arc::new(Shared {
                config,
                senders: Mutex::default(),
                tunnels: Arc::new(Semaphore::new(TUNNELS_MAX)),
            }),
        }
    }
}

impl Shared {
    fn sender(&self, node: NodeId) -> Result<Arc<AsyncMutex<Sender>>, Status> {
        let mut senders = lock(&self.senders);
        if senders.len() >= NODES_MAX && !senders.contains_key(&node) {
            return Err(Status::resource_exhausted("too many nodes"));
        }
        Ok(senders.entry(node).or_default().clone())
    }

    fn check(&self, hello: &Hello) -> Result<(), Status> {
        let own = &self.config.own;
        if let Err(refusal) = check_mesh_version(hello.mesh_version, super::VERSION.into()) {
            warn!(peer = hello.node, %refusal, "refused a connection from another node; check its version and cluster");
            return Err(Status::failed_precondition(refusal.to_string()));
        }
        if hello.cluster_id != own.cluster_id {
            return Err(Status::failed_precondition(
                "this node belongs to another cluster",
            ));
        }
        if hello.node == own.node.0 {
            return Err(Status::already_exists(format!(
                "node {} is this node; give each node its own cluster.node_id",
                hello.node
            )));
        }
        if hello.config_hash[..] != own.config_hash {
            warn!(
                peer = hello.node,
                "settings that must be equal on all nodes differ; see the keys marked cluster in docs/config.md"
            );
        }
        Ok(())
    }

    async fn serve(
        self: Arc<Self>,
        hello: Hello,
        mut requests: Streaming<LinkRequest>,
        replies: mpsc::Sender<Result<LinkReply, Status>>,
    ) -> Result<(), Status> {
        let node = NodeId(hello.node);
        let sender = self.sender(node)?;
        let (stream, sequence) = {
            let mut sender = sender.lock().await;
            if sender.boot != BootId(hello.boot) {
                sender.boot = BootId(hello.boot);
                sender.sequence = 0;
            }
            sender.stream += 1;
            (sender.stream, sender.sequence)
        };
        let welcome = Welcome {
            node: self.config.own.node.0,
            boot: self.config.own.boot.0,
            sequence,
        };
        reply(&replies, link_reply::Message::Welcome(welcome)).await?;
        let mut handled = sequence;
        let mut acknowledged = sequence;
        let mut bytes = 0;
        let mut is_soon = false;
        let mut is_awaited = false;
        let mut due = tokio::time::interval(ACKNOWLEDGE_AFTER);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let message = tokio::select! {
                biased;
                message = requests.message() => message?,
                () = async { if !is_awaited { due.tick().await; } }, if handled > acknowledged => {
                    bytes = 0;
                    is_awaited = false;
                    is_soon = false;
                    acknowledged = handled;
                    acknowledge(&replies, handled).await?;
                    continue;
                }
            };
            match message.and_then(|request| request.message) {
                Some(link_request::Message::Frame(frame)) => {
                    // A client's SACK or an API call waits for these, so their batch is acknowledged at once.
                    is_awaited |= match &frame.body {
                        Some(Body::LogCopy(copy)) => !copy.log.is_empty(),
                        Some(Body::Data(data)) => data.is_standby_copy() || data.is_awaited(),
                        _ => false,
                    };
                    let is_data = frame.sequence != 0 && matches!(frame.body, Some(Body::Data(_)));
                    if is_data && !std::mem::replace(&mut is_soon, true) {
                        due.reset_after(ACKNOWLEDGE_DATA_AFTER);
                    }
                    if frame.sequence != 0 {
                        bytes += frame.encoded_len();
                    }
                    match self.handle_frame(node, &sender, stream, frame).await {
                        Some(sequence) => handled = handled.max(sequence),
                        None => return Ok(()),
                    }
                    if handled - acknowledged >= ACKNOWLEDGE_EVERY || bytes >= ACKNOWLEDGE_BYTES {
                        bytes = 0;
                        is_soon = false;
                        acknowledged = handled;
                        acknowledge(&replies, handled).await?;
                    }
                }
                Some(link_request::Message::Heartbeat(beat)) => {
                    let liveness = self.config.mesh.liveness_of(node);
                    liveness.reached(node, BootId(hello.boot));
                    let beat = HeartbeatReply { token: beat.token };
                    reply(&replies, link_reply::Message::Heartbeat(beat)).await?;
                }
                Some(link_request::Message::Hello(_)) => {
                    return Err(Status::invalid_argument("duplicate hello"));
                }
                None => return Ok(()),
            }
        }
    }

    /// Delivers a frame unless it is a duplicate, and returns the sequence number to acknowledge.
    /// Returns `None` if the stream was replaced or the node is stopping.
    async fn handle_frame(
        &self,
        from: NodeId,
        sender: &AsyncMutex<Sender>,
        stream: u64,
        frame: Frame,
    ) -> Option<u64> {
        let mut sender = sender.lock().await;
        if sender.stream != stream {
            return None;
        }
        let sequence = frame.sequence;
        if sequence != 0 && sequence <= sender.sequence {
            return Some(sender.sequence);
        }
        self.config.metrics.mesh_received.inc();
        let boot = sender.boot;
        let inbound = frame.body.map(|body| Inbound { from, boot, body });
        if let Some(inbound) = inbound.and_then(|one| self.config.claims.receive(one)) {
            if sequence == 0 {
                if self.config.inbound.try_send(inbound).is_err() {
                    self.config.metrics.mesh_dropped.inc();
                }
            } else {
                // Reserve queue capacity first: the sequence number may advance only once delivery
                // is certain.
                self.config.inbound.reserve().await.ok()?.send(inbound);
            }
        }
        if sequence != 0 {
            sender.sequence = sequence;
        }
        Some(sequence)
    }
}

async fn acknowledge(
    replies: &mpsc::Sender<Result<LinkReply, Status>>,
    sequence: u64,
) -> Result<(), Status> {
    let message = link_reply::Message::Acknowledgement(Acknowledgement { sequence });
    reply(replies, message).await
}

async fn reply(
    replies: &mpsc::Sender<Result<LinkReply, Status>>,
    message: link_reply::Message,
) -> Result<(), Status> {
    replies
        .send(Ok(LinkReply {
            message: Some(message),
        }))
        .await
        .map_err(|_| Status::cancelled("the caller is gone"))
}

#[tonic::async_trait]
impl Mesh for MeshService {
    type LinkStream =
        Pin<Box<dyn tokio_stream::Stream<Item = Result<LinkReply, Status>> + Send + 'static>>;

    async fn enroll(
        &self,
        request: Request<EnrollRequest>,
    ) -> Result<Response<EnrollReply>, Status> {
        let request = request.into_inner();
        let node = request.node;
        match self.shared.config.enrollment.enroll(request) {
            Ok(reply) => Ok(Response::new(reply)),
            Err(refusal) => {
                warn!(peer = node, %refusal, "refused a node that asked to join; its own log has the remedy");
                Err(refusal.into())
            }
        }
    }

    async fn link(
        &self,
        request: Request<Streaming<LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests
            .message()
            .await?
            .and_then(|request| request.message);
        let Some(link_request::Message::Hello(hello)) = first else {
            return Err(Status::invalid_argument("the first message must be hello"));
        };
        self.shared.check(&hello)?;
        let (replies, outgoing) = mpsc::channel(REPLIES_MAX);
        let shared = self.shared.clone();
        tokio::spawn(async move {
            // End the stream on any error. The remote node reconnects.
            if let Err(status) = shared.serve(hello, requests, replies.clone()).await {
                let _ = replies.try_send(Err(status));
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn claim(&self, request: Request<ClaimRequest>) -> Result<Response<ClaimReply>, Status> {
        let claims = Arc::clone(&self.shared.config.claims);
        let mut first = request.into_inner();
        // The new home proceeds after its timeout, so a cancelled claim must still stop the session.
        let answering = tokio::spawn(async move {
            let batch = std::mem::take(&mut first.batch).into_iter();
            let batch = join_all(batch.map(|request| claims.claim(request)));
            let (mut reply, mut batch) = tokio::join!(claims.claim(first), batch);
            // A hostile participant can fill its logs with megabytes, which must delay no other claim.
            if !batch.is_empty() {
                for one in batch.iter_mut().chain([&mut reply]) {
                    let bytes: usize = one
                        .logs
                        .iter()
                        .map(|copy| copy.log.len() + copy.sent.len())
                        .sum();
                    if bytes > BATCHED_LOG_BYTES {
                        one.logs.clear();
                        one.omits_logs = true;
                    }
                }
            }
            Response::new(ClaimReply { batch, ..reply })
        });
        answering
            .await
            .map_err(|error| Status::internal(error.to_string()))
    }

    type TunnelStream =
        Pin<Box<dyn tokio_stream::Stream<Item = Result<TunnelChunk, Status>> + Send>>;
    type PingStream =
        Pin<Box<dyn tokio_stream::Stream<Item = Result<PingReply, Status>> + Send + 'static>>;

    async fn ping(
        &self,
        request: Request<Streaming<PingRequest>>,
    ) -> Result<Response<Self::PingStream>, Status> {
        let shared = self.shared.clone();
        let config = &shared.config;
        let mesh = config.mesh.clone();
        // End the stream on an error or on a ping from another cluster. The remote node reconnects.
        let is_ours = move |ping: &PingRequest| ping.cluster_id == shared.config.own.cluster_id;
        let replies = request
            .into_inner()
            .map_while(move |request| request.ok().filter(&is_ours))
            .map(move |request| Ok(mesh.answer_ping(&request)));
        Ok(Response::new(Box::pin(replies)))
    }

    async fn indirect_ping(
        &self,
        request: Request<IndirectPingRequest>,
    ) -> Result<Response<IndirectPingReply>, Status> {
        let request = request.into_inner();
        self.shared.config.mesh.use_link(NodeId(request.node));
        let millis = |count: u32| Duration::from_millis(count.into());
        let finding = self
            .shared
            .config
            .mesh
            .liveness_of(NodeId(request.node))
            .find(
                NodeId(request.node),
                BootId(request.boot),
                millis(request.failure_timeout_ms),
                millis(request.within_ms).min(INDIRECT_PING_TIMEOUT_MAX),
            );
        Ok(Response::new(IndirectPingReply {
            finding: Finding::from(finding.await).into(),
        }))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelChunk>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let permit = self.shared.tunnels.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Status::resource_exhausted("too many tunnels"))?;
        let mut chunks = request.into_inner();
        let first = chunks.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("missing tunnel target"))?;
        let node = NodeId(first.node);
        let address = self.shared.config.mesh.address(node);
        let address = address.ok_or_else(|| Status::not_found(format!("no node {node}")))?;
        let (replies, outgoing) = mpsc::channel(REPLIES_MAX);
        tunnel::forward(chunks, &address, replies, permit).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn crash(&self, _: Request<CrashRequest>) -> Result<Response<CrashReply>, Status> {
        if !self.shared.config.may_crash {
            return Err(Status::permission_denied("only in demo mode"));
        }
        info!("ending this process, as the demo page asked");
        crash();
    }
}

/// Kills this process with SIGKILL. No destructor runs and no other node is notified.
pub fn crash() -> ! {
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    std::process::abort()
}
