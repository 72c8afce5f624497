//! Sends liveness pings to every other node. Each ping stream has its own connection, to avoid
//! head-of-line blocking.
//!
//! The results go into the liveness table ([`flotilla_control::liveness::table`]), which drives
//! failure detection and self-fencing.
//!
//! When a stream breaks, the ping task tries TCP connections to the node. Refused connections mean
//! that the process has exited.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_control::liveness::table::{
    Finding, HealthFault, IndirectPing, Liveness, LivenessTable,
};
use flotilla_control::pressure::{Cause, Pressure};
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Channels, Lane};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::debug;

use super::proto::mesh_client::MeshClient;
use super::proto::{self, IndirectPingRequest, PingReply, PingRequest};
use super::{LocalNode, Mesh, lock};
use crate::clock::POLL_INTERVAL;

/// Pings per failure timeout. One or two may be lost or late before a node is suspected.
pub(super) const PINGS_PER_TIMEOUT: u32 = 5;
/// Capacity of the channel that feeds the ping stream. Excess pings are dropped.
const STREAM_QUEUE: usize = 4;
/// Initial backoff between TCP connect probes. A lower value detects a node's crash sooner but
/// opens more connections.
const PROBE_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff between TCP connect probes.
const PROBE_BACKOFF_MAX: Duration = Duration::from_millis(100);
/// Timeout for one TCP connect probe, which checks whether a node's process still runs.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// A shared handle to the table that tracks which other nodes are alive. Cheap to clone.
#[derive(Clone, Default)]
pub struct SharedLiveness {
    /// Liveness of the other nodes. Written by ping tasks, the inter-node gRPC service and the
    /// failure detector; read by the control tasks.
    table: Arc<Mutex<LivenessTable>>,
    changed: Arc<Notify>,
    answered: Arc<Notify>,
}

impl SharedLiveness {
    /// Returns a copy of the liveness table.
    #[must_use]
    pub fn table(&self) -> LivenessTable {
        lock(&self.table).clone()
    }

    /// Returns the liveness record of `node`.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<Liveness> {
        lock(&self.table).of(node).copied()
    }

    /// Returns the health fault and the pressure that this node reports in its ping replies.
    #[must_use]
    pub fn own_condition(&self) -> (HealthFault, Pressure) {
        let table = lock(&self.table);
        (table.own_fault(), table.own_pressure)
    }

    /// Sets what this node reports.
    pub fn set_own_condition(&self, fault: HealthFault, pressure: Pressure) {
        let mut table = lock(&self.table);
        table.set_own_fault(fault);
        table.own_pressure = pressure;
    }

    /// Records a tick of a timer with period `expected`. A late tick means that this process
    /// stalled. The stall does not count toward other nodes' failure timeouts.
    pub fn tick(&self, now: Instant, expected: Duration) {
        lock(&self.table).tick(now, expected);
    }

    /// Waits until this node detects that another node's process has exited or is running again.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Resolves once any node has responded since the last call. Supports only one waiting task.
    pub async fn answered(&self) {
        self.answered.notified().await;
    }

    /// See [`LivenessTable::honor_previous_grace`].
    pub fn honor_previous_grace(&self) {
        lock(&self.table).honor_previous_grace();
    }

    /// See [`LivenessTable::all_answer`].
    pub(super) fn all_answer(&self, within: Duration) -> bool {
        lock(&self.table).all_answer(Instant::now(), within)
    }

    /// See [`LivenessTable::is_steady`].
    pub(super) fn is_steady(&self, within: Duration) -> bool {
        lock(&self.table).is_steady(Instant::now(), within)
    }

    pub(super) fn is_alone(&self) -> bool {
        lock(&self.table).is_alone()
    }

    /// Records a link heartbeat from `node`, which may have arrived over a detour.
    pub(super) fn reached(&self, node: NodeId, boot: BootId) {
        lock(&self.table).record_link_message(node, boot, None, Instant::now());
    }

    /// Records a response to the link heartbeat that was sent at `sent`. The response may have
    /// taken a detour.
    pub(super) fn echoed(&self, node: NodeId, boot: BootId, sent: Instant) {
        lock(&self.table).record_link_message(node, boot, Some(sent), Instant::now());
    }

    pub(super) fn insert(&self, node: NodeId) {
        lock(&self.table).insert(node, Instant::now());
    }

    pub(super) fn remove(&self, node: NodeId) {
        lock(&self.table).remove(node);
    }

    fn update(&self, node: NodeId, change: impl FnOnce(&mut LivenessTable, Instant)) {
        let now = Instant::now();
        let mut table = lock(&self.table);
        let is_gone = |table: &LivenessTable| table.of(node).map(|peer| peer.is_gone(now));
        let before = is_gone(&table);
        change(&mut table, now);
        if is_gone(&table) != before {
            drop(table);
            self.changed.notify_waiters();
        }
    }

    /// Checks whether the given process incarnation of `node` is alive. Waits up to `within` for a
    /// conclusive result.
    pub async fn find(
        &self,
        node: NodeId,
        boot: BootId,
        failure_timeout: Duration,
        within: Duration,
    ) -> Finding {
        let request = IndirectPing {
            node,
            boot,
            failure_timeout,
            within,
            received_at: Instant::now(),
        };
        loop {
            let finding = lock(&self.table).find(&request, Instant::now());
            if let Some(finding) = finding {
                return finding;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Sends an indirect ping request to the node at `address`. Returns `None` on failure or timeout.
pub(super) async fn indirect_ping(
    channels: &Channels,
    address: &str,
    request: IndirectPingRequest,
) -> Option<Finding> {
    let channel = channels.get(address, Lane::Ping).ok()?;
    // Extend the remote node's deadline by 50% to allow for the RPC's round trip.
    let timeout = Duration::from_millis(u64::from(request.within_ms) * 3 / 2 + 50);
    let mut client = MeshClient::new(channel);
    let call = client.indirect_ping(request);
    let reply = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
    Some(reply.into_inner().finding().into())
}

impl Mesh {
    /// Records a ping in the liveness table and returns the reply.
    pub(super) fn answer_ping(&self, request: &PingRequest) -> PingReply {
        let node = NodeId(request.node);
        let own = &self.shared.own;
        let (own_fault, pressure) = self.liveness().own_condition();
        lock(&self.liveness_of(node).table).record_ping(node, BootId(request.boot), Instant::now());
        PingReply {
            token: request.token,
            node: own.node.0,
            boot: own.boot.0,
            health_fault: proto::HealthFault::from(own_fault).into(),
            pressure: Some(pressure.percent),
            pressure_cause: pressure.cause as u32,
        }
    }
}

/// The task that pings one node.
pub(super) struct PingTask {
    pub(super) own: LocalNode,
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) channels: Channels,
    pub(super) liveness: SharedLiveness,
    /// Time without a response after which the pinged node is considered unreachable.
    pub(super) failure_timeout: Duration,
}

impl PingTask {
    pub(super) async fn run(self) {
        let mut backoff = PROBE_BACKOFF_MIN;
        loop {
            if self.connect_probe().await {
                match self.open().await {
                    Ok((requests, replies, started)) => {
                        backoff = PROBE_BACKOFF_MIN;
                        self.pump(requests, replies, started).await;
                        self.liveness.update(self.node, |table, now| {
                            table.record_broken_stream(self.node, now)
                        });
                        continue;
                    }
                    Err(reason) => debug!(peer = %self.node, %reason, "cannot open ping stream"),
                }
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(PROBE_BACKOFF_MAX);
        }
    }

    /// Probes the node's port with a TCP connect. Returns false only if the connection is refused.
    async fn connect_probe(&self) -> bool {
        let connected =
            tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(&self.address)).await;
        let refused = matches!(
            &connected,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused
        );
        self.liveness.update(self.node, |table, now| {
            table.record_probe(self.node, refused, now)
        });
        !refused
    }

    async fn open(
        &self,
    ) -> Result<(mpsc::Sender<PingRequest>, Streaming<PingReply>, Instant), String> {
        let channel = self
            .channels
            .get(&self.address, Lane::Ping)
            .map_err(|error| error.to_string())?;
        let (requests, outgoing) = mpsc::channel(STREAM_QUEUE);
        let started = Instant::now();
        let mut client = MeshClient::new(channel);
        let _ = requests.try_send(self.ping(started));
        let opening = client.ping(ReceiverStream::new(outgoing));
        let replies = tokio::time::timeout(self.failure_timeout, opening)
            .await
            .map_err(|_| "no answer".to_owned())?
            .map_err(|status| status.message().to_owned())?;
        Ok((requests, replies.into_inner(), started))
    }

    fn ping(&self, started: Instant) -> PingRequest {
        PingRequest {
            node: self.own.node.0,
            boot: self.own.boot.0,
            cluster_id: self.own.cluster_id.clone(),
            token: u64::try_from(started.elapsed().as_micros()).unwrap_or_default(),
        }
    }

    /// Sends pings until the stream fails. The stream stays open when replies stop, so that a later
    /// connection reset can show that the remote process exited.
    async fn pump(
        &self,
        requests: mpsc::Sender<PingRequest>,
        mut replies: Streaming<PingReply>,
        started: Instant,
    ) {
        let mut due = aligned_interval(self.failure_timeout / PINGS_PER_TIMEOUT);
        loop {
            tokio::select! {
                biased;
                reply = replies.message() => match reply {
                    Ok(Some(reply)) if reply.node == self.node.0 => self.handle_reply(&reply, started),
                    _ => return,
                },
                _ = due.tick() => {
                    // Drop the ping if the queue is full, because earlier pings are still pending.
                    let _ = requests.try_send(self.ping(started));
                }
            }
        }
    }

    fn handle_reply(&self, reply: &PingReply, started: Instant) {
        let sent = started + Duration::from_micros(reply.token);
        let boot = BootId(reply.boot);
        self.liveness.update(self.node, |table, now| {
            table.record_reply(self.node, boot, sent, reply.health_fault().into(), now);
            let cause = Cause::ALL
                .get(reply.pressure_cause as usize)
                .copied()
                .unwrap_or_default();
            table.record_pressure(self.node, Pressure::new(reply.pressure(), cause));
        });
        self.liveness.answered.notify_one();
    }
}
