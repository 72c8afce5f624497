//! The mesh: gRPC streams for all traffic between nodes except Raft and media.
//!
//! ```text
//! hub ─ send(node, body) ─ link task ══ ordered stream, acknowledged ══ service ─ inbound ─ hub
//! ```
//!
//! Each pair of nodes has one link per direction. Reliable frames have sequence numbers, are
//! buffered until acknowledged, and are retransmitted after a reconnect. The mesh also collects
//! liveness data for the failure detector.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::liveness::table::Finding;
use flotilla_media::backlog::Share;
use flotilla_model::cluster::Formats;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{Channels, Tunnel};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::receipt::Receipt;
use crate::telemetry::Metrics;
use queue::{Posted, Queue};

mod convert;
pub mod enroll;
mod link;
mod ping;
mod queue;
mod service;
mod ticker;
mod tunnel;

pub use ping::{Ailing, Signs};
pub use service::{Claims, MeshService, ServiceConfig, crash};
pub use ticker::Looks;

/// Generated from `proto/mesh.proto`.
#[expect(missing_docs, reason = "generated code")]
#[expect(
    clippy::large_enum_variant,
    reason = "generated code; frames are what a link mostly carries"
)]
pub mod proto {
    tonic::include_proto!("flotilla.mesh.v1");
}

pub use proto::frame::Body;

/// The version of the protocols between nodes: mesh messages, encrypted payloads and relay packets.
/// Nodes of different versions reject each other. A new optional field needs no new version.
pub const VERSION: u8 = 7;

/// The newest formats that this program reads.
pub const FORMATS: Formats = Formats {
    log: flotilla_model::encoding::VERSION,
    mesh: VERSION,
};

/// Returns this program's version, labelled with [`FORMATS`].
#[must_use]
pub fn software_version() -> String {
    FORMATS.label(env!("CARGO_PKG_VERSION"))
}

/// Default failure timeout: a node that is silent for longer is unreachable.
const BOUND: Duration = Duration::from_millis(500);

/// Failure timeout for nodes in other regions. It only triggers detours, so pings can be
/// infrequent.
pub const REMOTE_BOUND: Duration = Duration::from_secs(2);
/// Silence after which RPCs skip a node. Longer than two cross-region ping intervals.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// Capacity of the queue from the mesh to the hub. A full queue applies backpressure to the links.
pub const INBOUND_MAX: usize = 8192;

/// A message received from another node.
#[derive(Debug)]
pub struct Inbound {
    /// The sending node.
    pub from: NodeId,
    /// The sender's boot id, which may not be in the log yet.
    pub boot: BootId,
    /// Message content.
    pub body: Body,
}

/// Status of the link to one node.
#[derive(Clone, Copy, Default, Debug)]
pub struct Health {
    /// Whether the stream is open and its handshake is complete.
    pub connected: bool,
    /// Time of the node's last response.
    pub heard: Option<Instant>,
    /// When the link was created.
    pub since: Option<Instant>,
    /// RTT of the last heartbeat.
    pub round_trip: Option<Duration>,
    /// Boot id of the process that responded last.
    pub boot: Option<BootId>,
}

/// The identity that this node presents on the mesh.
#[derive(Clone)]
pub struct Own {
    /// This node's id.
    pub node: NodeId,
    /// This process's boot id.
    pub boot: BootId,
    /// The cluster's id.
    pub cluster_id: String,
    /// Hash of the settings that must be equal on all nodes.
    pub config_hash: [u8; 32],
}

/// The sending side of the mesh. Cheap to clone.
#[derive(Clone)]
pub struct Mesh {
    shared: Arc<Shared>,
}

struct Shared {
    own: Own,
    channels: Channels,
    metrics: Arc<Metrics>,
    /// Shared by the hub, which sends, and by the control task, which adds and removes nodes.
    links: Mutex<BTreeMap<NodeId, Link>>,
    /// Written by link tasks, read by failure detection and the admin API.
    health: Arc<Mutex<BTreeMap<NodeId, Health>>>,
    signs: Signs,
    /// Liveness of nodes in other regions. Leases and the failure detector ignore it.
    remote_signs: Signs,
    bound: Duration,
}

struct Link {
    address: String,
    queue: Queue,
    /// Interrupts the reconnect backoff.
    hurry: Arc<Notify>,
    tasks: [AbortHandle; 2],
}

impl Drop for Link {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Mesh {
    /// Creates a mesh with no links and the default failure timeout.
    #[must_use]
    pub fn new(own: Own, channels: Channels, metrics: Arc<Metrics>) -> Self {
        Self::bounded(own, channels, metrics, BOUND)
    }

    /// Creates a mesh with no links and `bound` as its failure timeout.
    #[must_use]
    pub fn bounded(own: Own, channels: Channels, metrics: Arc<Metrics>, bound: Duration) -> Self {
        Self {
            shared: Arc::new(Shared {
                own,
                channels,
                metrics,
                links: Mutex::default(),
                health: Arc::default(),
                signs: Signs::default(),
                remote_signs: Signs::default(),
                bound,
            }),
        }
    }

    /// Queues a message for a node. Returns false if there is no link or its queue is full.
    ///
    /// Reliable messages arrive once and in order. If the node restarts, its next boot receives the
    /// unacknowledged ones.
    pub fn send(&self, to: NodeId, body: Body, reliable: bool) -> bool {
        self.post(to, None, body, reliable, None)
    }

    /// Like [`Mesh::send`], but for one boot: the message is discarded if the link detects that
    /// this boot has ended. Holds `receipt` until the node acknowledges the message.
    pub fn send_to_start(
        &self,
        to: NodeId,
        boot: BootId,
        body: Body,
        reliable: bool,
        receipt: Option<&Receipt>,
    ) -> bool {
        self.post(to, Some(boot), body, reliable, receipt)
    }

    /// Holds a backlog share while the link to `to` is congested, which applies backpressure to the
    /// sender.
    pub fn keep_while_busy(&self, to: NodeId, share: Share) {
        if let Some(link) = lock(&self.shared.links).get(&to) {
            link.queue.keep_while_busy(share);
        }
    }

    fn post(
        &self,
        to: NodeId,
        boot: Option<BootId>,
        body: Body,
        reliable: bool,
        receipt: Option<&Receipt>,
    ) -> bool {
        let posted = Posted {
            body,
            reliable,
            boot,
            leg: receipt.map(Receipt::leg),
        };
        let taken = lock(&self.shared.links)
            .get(&to)
            .is_some_and(|link| link.queue.push(posted));
        if !taken {
            self.shared.metrics.mesh_dropped.inc();
        }
        taken
    }

    /// Opens and closes links to match `nodes`, which maps ids to cluster addresses. Disconnected
    /// links retry at once, since a change to the node table may mean a recovery.
    pub fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        self.set_all_nodes(nodes, &BTreeMap::new());
    }

    /// Like [`Mesh::set_nodes`], but also links to the `remote` nodes in other regions.
    pub fn set_all_nodes(
        &self,
        nodes: &BTreeMap<NodeId, String>,
        remote: &BTreeMap<NodeId, String>,
    ) {
        let mut links = lock(&self.shared.links);
        links.retain(|node, link| {
            let keep = nodes.get(node).or(remote.get(node)) == Some(&link.address);
            if !keep {
                self.shared.channels.set_detour(&link.address, None);
                lock(&self.shared.health).remove(node);
                self.signs_of(*node).remove(*node);
            }
            keep
        });
        for (node, address) in nodes.iter().chain(remote) {
            if *node != self.shared.own.node && !links.contains_key(node) {
                links.insert(*node, self.open(*node, address, remote.contains_key(node)));
            }
        }
        for link in links.values() {
            link.hurry.notify_one();
        }
    }

    fn open(&self, node: NodeId, address: &str, is_remote: bool) -> Link {
        let (signs, bound, calm_within) = if is_remote {
            (self.remote_signs(), REMOTE_BOUND, UNREACHABLE_AFTER)
        } else {
            (self.signs(), self.shared.bound, link::HEARTBEAT)
        };
        let (queue, waiting) = Queue::new();
        let hurry = Arc::new(Notify::new());
        lock(&self.shared.health).insert(
            node,
            Health {
                since: Some(Instant::now()),
                ..Health::default()
            },
        );
        // Links between nodes must not share threads with the tasks of clients.
        let _context = self.shared.channels.enter();
        let task = tokio::spawn(
            link::LinkTask::new(
                self.shared.own.clone(),
                node,
                address.to_owned(),
                self.shared.channels.clone(),
                waiting,
                hurry.clone(),
                link::Notes {
                    health: self.shared.health.clone(),
                    signs: signs.clone(),
                    calm_within,
                    metrics: self.shared.metrics.clone(),
                },
            )
            .run(),
        );
        signs.insert(node);
        let pulse = ping::PulseTask {
            own: self.shared.own.clone(),
            node,
            address: address.to_owned(),
            channels: self.shared.channels.clone(),
            signs: signs.clone(),
            bound,
        };
        let pulse = tokio::spawn(pulse.run());
        Link {
            address: address.to_owned(),
            queue,
            hurry,
            tasks: [task.abort_handle(), pulse.abort_handle()],
        }
    }

    /// Returns the liveness table for this region's nodes.
    #[must_use]
    pub fn signs(&self) -> &Signs {
        &self.shared.signs
    }

    /// Returns the liveness table for nodes in other regions.
    #[must_use]
    pub fn remote_signs(&self) -> &Signs {
        &self.shared.remote_signs
    }

    fn signs_of(&self, node: NodeId) -> &Signs {
        self.remote_signs()
            .of(node)
            .map_or(self.signs(), |_| self.remote_signs())
    }

    /// Returns the failure timeout for `node`.
    fn bound_of(&self, node: NodeId) -> Duration {
        self.remote_signs()
            .of(node)
            .map_or(self.shared.bound, |_| REMOTE_BOUND)
    }

    /// Returns whether a node refuses connections, or has been silent both directly and over
    /// detours.
    #[must_use]
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        self.signs_of(node).of(node).is_some_and(|sign| {
            let last = sign.silent_from().max(sign.reached.unwrap_or(sign.since));
            sign.refusals > 0 && sign.reached < sign.refused_at
                || last.elapsed() > UNREACHABLE_AFTER.max(self.shared.bound)
        })
    }

    /// Returns the boot id in the node's last response.
    #[must_use]
    pub fn boot_of(&self, node: NodeId) -> Option<BootId> {
        let own = &self.shared.own;
        (node == own.node)
            .then_some(own.boot)
            .or_else(|| self.signs_of(node).of(node)?.boot)
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.shared.own.cluster_id
    }

    /// The connections to other nodes.
    #[must_use]
    pub fn channels(&self) -> &Channels {
        &self.shared.channels
    }

    /// Asks node `via` whether a boot of `node` is alive (SWIM's indirect ping). Returns `None` if
    /// `via` is unknown or does not respond.
    pub async fn inquire(
        &self,
        whom: NodeId,
        node: NodeId,
        boot: BootId,
        within: Duration,
    ) -> Option<Finding> {
        let address = lock(&self.shared.links).get(&whom)?.address.clone();
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let request = proto::InquireRequest {
            node: node.0,
            boot: boot.0,
            within_ms: millis(within),
            bound_ms: millis(self.bound_of(node)),
        };
        ping::inquire(&self.shared.channels, &address, request).await
    }

    /// Routes connections to `node` through `via`, or directly if `None`. Open connections are
    /// re-established. Pings always stay direct.
    pub fn set_detour(&self, node: NodeId, via: Option<NodeId>) {
        let links = lock(&self.shared.links);
        let Some(link) = links.get(&node) else {
            return;
        };
        let tunnel = via.and_then(|via| links.get(&via)).map(|via| {
            let through = tunnel::Through {
                channels: self.shared.channels.clone(),
                via: via.address.clone(),
                target: node,
            };
            Arc::new(through) as Arc<dyn Tunnel>
        });
        self.shared.channels.set_detour(&link.address, tunnel);
    }

    /// Returns a node's cluster address.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        let links = lock(&self.shared.links);
        links.get(&node).map(|link| link.address.clone())
    }

    /// Returns the status of every link.
    #[must_use]
    pub fn health(&self) -> BTreeMap<NodeId, Health> {
        lock(&self.shared.health).clone()
    }

    /// Returns whether a node responded less than `within` ago. Always true for the local node.
    #[must_use]
    pub fn is_alive(&self, node: NodeId, within: Duration) -> bool {
        node == self.shared.own.node
            || lock(&self.shared.health).get(&node).is_some_and(|health| {
                health
                    .heard
                    .or(health.since)
                    .is_some_and(|at| at.elapsed() < within)
            })
    }

    /// Returns the nodes whose link is connected.
    #[must_use]
    pub fn connected(&self) -> Vec<NodeId> {
        lock(&self.shared.health)
            .iter()
            .filter(|(_, health)| health.connected)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Notifies `node` that this node now serves a participant. Returns `None` on failure or
    /// timeout.
    pub async fn claim(
        &self,
        node: NodeId,
        request: proto::ClaimRequest,
        within: Duration,
    ) -> Option<proto::ClaimReply> {
        let address = lock(&self.shared.links).get(&node)?.address.clone();
        let channels = &self.shared.channels;
        let channel = channels.get(&address, flotilla_raft::Lane::Mesh).ok()?;
        let mut client = proto::mesh_client::MeshClient::new(channel);
        let reply = tokio::time::timeout(within, client.claim(request)).await;
        Some(reply.ok()?.ok()?.into_inner())
    }

    /// Asks a node to kill its own process (demo mode only).
    ///
    /// # Errors
    /// Fails if the node refuses or is unreachable.
    pub async fn crash(&self, node: NodeId) -> Result<(), String> {
        let address = lock(&self.shared.links)
            .get(&node)
            .map(|link| link.address.clone())
            .ok_or_else(|| format!("node {node} is not known"))?;
        let channel = self
            .shared
            .channels
            .get(&address, flotilla_raft::Lane::Mesh)
            .map_err(|error| error.to_string())?;
        let mut client = proto::mesh_client::MeshClient::new(channel);
        let call = client.crash(proto::CrashRequest {});
        match tokio::time::timeout(Duration::from_secs(2), call).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                Err(status.message().to_owned())
            }
            // The connection broke: the process ended before it could answer.
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(format!("node {node} does not answer")),
        }
    }

    /// Closes all links.
    pub fn stop(&self) {
        self.set_nodes(&BTreeMap::new());
    }
}

/// Locks a mutex and ignores poisoning, which is safe because each update is a single assignment.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
