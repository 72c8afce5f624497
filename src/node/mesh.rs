//! The mesh: gRPC streams for all traffic between nodes except Raft and media.
//!
//! Each pair of nodes has one ordered link per direction. Reliable frames have sequence numbers,
//! are buffered until acknowledged, and are retransmitted after a reconnect. The mesh also collects
//! liveness data for the failure detector. A link to another region exists only while it is in use.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::liveness::table::Finding;
use flotilla_control::pressure::Pressure;
use flotilla_media::backlog::Share;
use flotilla_model::cluster::Formats;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{Channels, Tunnel};
use flotilla_rooms::receipt::Receipt;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::telemetry::Metrics;
use queue::{Queue, Queued};

mod call;
mod claims;
mod convert;
pub mod enroll;
mod link;
mod lossy;
mod ping;
mod queue;
mod service;
mod ticker;
pub(crate) mod tunnel;

pub use call::{Replies, Unreachable};
pub use ping::SharedLiveness;
pub use service::{Claims, MeshService, ServiceConfig, crash};
pub use ticker::Ticker;

/// Generated from `proto/mesh.proto`.
#[expect(missing_docs, clippy::use_self, reason = "generated code")]
#[expect(
    clippy::large_enum_variant,
    reason = "generated code; frames are what a link mostly carries"
)]
pub mod proto {
    pub use flotilla_rooms::link::proto::*;

    tonic::include_proto!("flotilla.mesh.v1");
}

pub use flotilla_rooms::link::{Body, Inbound};

/// The version of the inter-node protocols: gRPC messages, encrypted payloads and relay packets.
/// Nodes of different versions reject each other. A new optional field needs no new version.
pub const VERSION: u8 = 13;

/// The newest Raft log format and inter-node protocol versions that this build supports.
pub const FORMATS: Formats = Formats {
    log: flotilla_model::encoding::VERSION,
    mesh: VERSION,
};

/// Returns a version string with the package version and the format versions in [`FORMATS`].
#[must_use]
pub fn software_version() -> String {
    FORMATS.label(env!("CARGO_PKG_VERSION"))
}

/// Default failure timeout: the time without a response after which a node counts as unreachable.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

/// Failure timeout for nodes in other regions. It can be long, because its expiry only starts a
/// detour.
pub const REMOTE_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a response after which a node is no longer chosen for RPCs. It exceeds two
/// cross-region ping intervals.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// Time without use after which a link to another region closes. It exceeds the interval of audience reports.
const REMOTE_LINGER: Duration = Duration::from_secs(10);
/// Capacity of the queue of messages received from other nodes. A full queue applies backpressure
/// to the inter-node links.
pub const INBOUND_MAX: usize = 8192;

/// Status of the link to one node.
#[derive(Clone, Copy, Default, Debug)]
pub struct Health {
    /// Whether the stream is open and its handshake is complete.
    pub connected: bool,
    /// Time of the node's last response.
    pub last_response: Option<Instant>,
    /// When the link was created.
    pub since: Option<Instant>,
    /// RTT of the last heartbeat.
    pub round_trip: Option<Duration>,
    /// The node's process incarnation, as of its last response.
    pub boot: Option<BootId>,
}

/// The identity that this node presents to other nodes.
#[derive(Clone)]
pub struct LocalNode {
    /// This node's id.
    pub node: NodeId,
    /// Identifies this process incarnation. It changes on every restart.
    pub boot: BootId,
    /// The cluster's id.
    pub cluster_id: String,
    /// Hash of the settings that must be equal on all nodes.
    pub config_hash: [u8; 32],
}

/// This node's outgoing links to all other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Mesh {
    shared: Arc<Shared>,
}

struct Shared {
    own: LocalNode,
    channels: Channels,
    metrics: Arc<Metrics>,
    /// The outgoing link to each node. Links are added and removed as the cluster membership
    /// changes.
    links: Mutex<BTreeMap<NodeId, Link>>,
    /// The cluster addresses of the nodes in other regions, with or without a link. Locked after `links`.
    remote: Mutex<BTreeMap<NodeId, String>>,
    /// The status of each link. Written by link tasks, read by failure detection and the admin API.
    health: Arc<Mutex<BTreeMap<NodeId, Health>>>,
    liveness: SharedLiveness,
    /// Liveness of nodes in other regions. Leases and the failure detector ignore it.
    remote_liveness: SharedLiveness,
    failure_timeout: Duration,
}

struct Link {
    address: String,
    /// The last use of a link to another region.
    used_at: Option<Instant>,
    queue: Queue,
    claims: claims::ClaimQueue,
    /// Interrupts the reconnect backoff.
    reconnect: Arc<Notify>,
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
    pub fn new(own: LocalNode, channels: Channels, metrics: Arc<Metrics>) -> Self {
        Self::with_timeout(own, channels, metrics, FAILURE_TIMEOUT)
    }

    /// Creates a mesh with no links and `failure_timeout` as its failure timeout.
    #[must_use]
    pub fn with_timeout(
        own: LocalNode,
        channels: Channels,
        metrics: Arc<Metrics>,
        failure_timeout: Duration,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                own,
                channels,
                metrics,
                links: Mutex::default(),
                remote: Mutex::default(),
                health: Arc::default(),
                liveness: SharedLiveness::default(),
                remote_liveness: SharedLiveness::default(),
                failure_timeout,
            }),
        }
    }

    /// Queues a message for a node. Returns false if there is no link or its queue is full.
    ///
    /// Reliable messages arrive once and in order. If the node restarts, unacknowledged messages
    /// are retransmitted to its new process.
    pub fn send(&self, to: NodeId, body: Body, reliable: bool) -> bool {
        self.enqueue(to, None, body, reliable, None)
    }

    /// Like [`Mesh::send`], but only for the destination process with the id `boot`. The message is
    /// discarded if that process has exited. Keeps `receipt` alive until the node acknowledges the
    /// message.
    pub fn send_to_boot(
        &self,
        to: NodeId,
        boot: BootId,
        body: Body,
        reliable: bool,
        receipt: Option<&Receipt>,
    ) -> bool {
        self.enqueue(to, Some(boot), body, reliable, receipt)
    }

    /// Returns whether a node is lost, refuses connections, or has been silent for several seconds. No receipt waits for it.
    #[must_use]
    pub fn is_down(&self, node: NodeId) -> bool {
        lock(&self.shared.links)
            .get(&node)
            .is_some_and(|link| link.queue.is_down())
    }

    /// Records which nodes the log has declared lost.
    pub fn set_lost(&self, is_lost: impl Fn(NodeId) -> bool) {
        for (node, link) in lock(&self.shared.links).iter() {
            link.queue.set_lost(is_lost(*node));
        }
    }

    /// Keeps the `share` guard alive while the link to node `to` is congested. This applies
    /// backpressure to the client that sent the message.
    pub fn hold_while_congested(&self, to: NodeId, share: Share) {
        if let Some(link) = lock(&self.shared.links).get(&to) {
            link.queue.hold_while_congested(share);
        }
    }

    fn enqueue(
        &self,
        to: NodeId,
        boot: Option<BootId>,
        body: Body,
        reliable: bool,
        receipt: Option<&Receipt>,
    ) -> bool {
        let queued = Queued {
            at: Instant::now(),
            body,
            reliable,
            boot,
            delivery: receipt.map(Receipt::delivery),
        };
        let taken = self
            .links_with(to)
            .get(&to)
            .is_some_and(|link| link.queue.push(queued));
        if !taken {
            self.shared.metrics.mesh_dropped.inc();
        }
        taken
    }

    /// Opens and closes links to match `nodes`, which maps ids to cluster addresses. Disconnected
    /// links reconnect at once, because the update may mean that their node has recovered.
    pub fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        self.set_all_nodes(nodes, &BTreeMap::new());
    }

    /// Like [`Mesh::set_nodes`], but also knows the `remote` nodes in other regions. Their links open on use.
    pub fn set_all_nodes(
        &self,
        nodes: &BTreeMap<NodeId, String>,
        remote: &BTreeMap<NodeId, String>,
    ) {
        let mut links = lock(&self.shared.links);
        lock(&self.shared.remote).clone_from(remote);
        self.retain(&mut links, |node, link| {
            nodes.get(&node).or(remote.get(&node)) == Some(&link.address)
        });
        for (node, address) in nodes {
            if *node != self.shared.own.node && !links.contains_key(node) {
                links.insert(*node, self.open(*node, address, false));
            }
        }
        for link in links.values() {
            link.reconnect.notify_one();
        }
    }

    /// Opens the link to a node of another region, or keeps it open for [`REMOTE_LINGER`].
    pub(crate) fn use_link(&self, node: NodeId) {
        drop(self.links_with(node));
    }

    /// Closes the links to other regions that nothing has used for [`REMOTE_LINGER`].
    pub(crate) fn close_unused(&self, now: Instant) {
        self.retain(&mut lock(&self.shared.links), |_, link| {
            link.used_at.is_none_or(|at| now < at + REMOTE_LINGER)
        });
    }

    /// Locks the links, after [`Self::use_link`] for `node`.
    fn links_with(&self, node: NodeId) -> MutexGuard<'_, BTreeMap<NodeId, Link>> {
        let mut links = lock(&self.shared.links);
        if let Some(link) = links.get_mut(&node) {
            link.used_at = link.used_at.map(|_| Instant::now());
        } else if let Some(address) = lock(&self.shared.remote).get(&node) {
            links.insert(node, self.open(node, address, true));
        }
        links
    }

    fn retain(&self, links: &mut BTreeMap<NodeId, Link>, keeps: impl Fn(NodeId, &Link) -> bool) {
        for (node, link) in links.extract_if(.., |node, link| !keeps(*node, link)) {
            self.shared.channels.evict(&link.address);
            lock(&self.shared.health).remove(&node);
            self.liveness_of(node).remove(node);
        }
    }

    fn open(&self, node: NodeId, address: &str, is_remote: bool) -> Link {
        let (liveness, failure_timeout, steady_within) = if is_remote {
            (
                self.remote_liveness(),
                REMOTE_FAILURE_TIMEOUT,
                UNREACHABLE_AFTER,
            )
        } else {
            (
                self.liveness(),
                self.shared.failure_timeout,
                link::HEARTBEAT,
            )
        };
        let (queue, waiting) = Queue::new();
        let reconnect = Arc::new(Notify::new());
        lock(&self.shared.health).insert(
            node,
            Health {
                since: Some(Instant::now()),
                ..Health::default()
            },
        );
        // Spawn the link tasks on the inter-node runtime, so that client load cannot delay them.
        let _context = self.shared.channels.enter();
        let task = tokio::spawn(
            link::LinkTask::new(
                self.shared.own.clone(),
                node,
                address.to_owned(),
                self.shared.channels.clone(),
                waiting,
                reconnect.clone(),
                link::LinkContext {
                    health: self.shared.health.clone(),
                    liveness: liveness.clone(),
                    steady_within,
                    failure_timeout,
                    metrics: self.shared.metrics.clone(),
                },
            )
            .run(),
        );
        liveness.insert(node);
        let ping = ping::PingTask {
            own: self.shared.own.clone(),
            node,
            address: address.to_owned(),
            channels: self.shared.channels.clone(),
            liveness: liveness.clone(),
            failure_timeout,
        };
        let ping = tokio::spawn(ping.run());
        Link {
            address: address.to_owned(),
            queue,
            used_at: is_remote.then(Instant::now),
            claims: Default::default(),
            reconnect,
            tasks: [task.abort_handle(), ping.abort_handle()],
        }
    }

    /// Returns the liveness table for this region's nodes.
    #[must_use]
    pub fn liveness(&self) -> &SharedLiveness {
        &self.shared.liveness
    }

    /// Returns the liveness table for nodes in other regions.
    #[must_use]
    pub fn remote_liveness(&self) -> &SharedLiveness {
        &self.shared.remote_liveness
    }

    fn liveness_of(&self, node: NodeId) -> &SharedLiveness {
        self.remote_liveness()
            .of(node)
            .map_or(self.liveness(), |_| self.remote_liveness())
    }

    /// Returns the failure timeout for `node`.
    fn failure_timeout_of(&self, node: NodeId) -> Duration {
        self.remote_liveness()
            .of(node)
            .map_or(self.shared.failure_timeout, |_| REMOTE_FAILURE_TIMEOUT)
    }

    /// Returns whether a node refuses connections, or has been silent both directly and over
    /// detours.
    #[must_use]
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        self.liveness_of(node).of(node).is_some_and(|peer| {
            let last = peer.silent_from().max(peer.reached.unwrap_or(peer.since));
            peer.refusals > 0 && peer.reached < peer.refused_at
                || last.elapsed() > UNREACHABLE_AFTER.max(self.shared.failure_timeout)
        })
    }

    /// Returns the pressure that this node or a peer in its region last reported.
    #[must_use]
    pub fn reported_pressure(&self, node: NodeId) -> Option<Pressure> {
        if node == self.shared.own.node {
            return Some(self.liveness().own_condition().1);
        }
        self.liveness().of(node)?.pressure
    }

    /// Returns a node's pressure, or `None` if it is unreachable. A node that reports none counts as idle.
    #[must_use]
    pub fn pressure_of(&self, node: NodeId) -> Option<Pressure> {
        (!self.is_unreachable(node)).then(|| self.reported_pressure(node).unwrap_or_default())
    }

    /// Returns this node's id.
    #[must_use]
    pub fn own_id(&self) -> NodeId {
        self.shared.own.node
    }

    /// Returns the node's process incarnation, as of its last response.
    #[must_use]
    pub fn boot_of(&self, node: NodeId) -> Option<BootId> {
        let own = &self.shared.own;
        (node == own.node)
            .then_some(own.boot)
            .or_else(|| self.liveness_of(node).of(node)?.boot)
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

    /// Sends a SWIM indirect ping: node `via` checks whether the given process incarnation of
    /// `node` is alive. Returns `None` if `via` is unknown or does not respond.
    pub async fn indirect_ping(
        &self,
        via: NodeId,
        node: NodeId,
        boot: BootId,
        within: Duration,
    ) -> Option<Finding> {
        let address = self.address(via)?;
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let request = proto::IndirectPingRequest {
            node: node.0,
            boot: boot.0,
            within_ms: millis(within),
            failure_timeout_ms: millis(self.failure_timeout_of(node)),
        };
        ping::indirect_ping(&self.shared.channels, &address, request).await
    }

    /// Routes connections to `node` through `via`, or directly if `None`. Open connections are
    /// re-established, except those of forwarded clients. Pings always stay direct.
    pub fn set_detour(&self, node: NodeId, via: Option<NodeId>) {
        let links = lock(&self.shared.links);
        let Some(link) = links.get(&node) else {
            return;
        };
        let tunnel = via.and_then(|via| links.get(&via)).map(|via| {
            let through = tunnel::MeshTunnel {
                channels: self.shared.channels.clone(),
                via: via.address.clone(),
                target: node,
            };
            Arc::new(through) as Arc<dyn Tunnel>
        });
        self.shared.channels.set_detour(&link.address, tunnel);
    }

    /// Returns a node's cluster address. That counts as a use of its link.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        let links = self.links_with(node);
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
                    .last_response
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

    /// Sends a takeover claim to `node` and returns its reply. Returns `None` on failure or
    /// timeout.
    pub async fn claim(
        &self,
        node: NodeId,
        request: proto::ClaimRequest,
        within: Duration,
    ) -> Option<proto::ClaimReply> {
        let (claims, address) = {
            let links = self.links_with(node);
            let link = links.get(&node)?;
            (link.claims.clone(), link.address.clone())
        };
        let channel = self
            .shared
            .channels
            .get(&address, flotilla_raft::Lane::Mesh);
        let reply = claims.send(channel.ok()?, request, within);
        tokio::time::timeout(within, reply).await.ok()?.ok()
    }

    /// Asks a node to kill its own process (demo mode only).
    ///
    /// # Errors
    /// Fails if the node refuses or is unreachable.
    pub async fn crash(&self, node: NodeId) -> Result<(), String> {
        let address = self
            .address(node)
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
            // Treat a broken connection as success, because the process was killed before it could
            // respond.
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
