//! Liveness pings: one stream to every other node, on a dedicated connection to avoid head-of-line
//! blocking.
//!
//! ```text
//! ping task ══ ping, immediate response ══ the other node's service
//!     └─ liveness table ─ control/detector (failure detection), control/fence (self-fencing)
//! ```
//!
//! Two healthy nodes alternate their pings, and pause them while idle
//! ([`flotilla_control::liveness::table`]). When a stream breaks, the task probes the node's port
//! with TCP connects. Refused connections mean that the process has exited.

use std::io;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_control::liveness::table::{Ailment, Finding, Question, Sign, SignBook, has_turn};
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::beat::beat;
use flotilla_raft::{Channels, Lane, wall};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::debug;

use super::proto::mesh_client::MeshClient;
use super::proto::{self, InquireRequest, PulseReply, PulseRequest};
use super::{Mesh, Own, lock};

/// Pings per failure timeout. One or two may be lost or late before a node is suspected.
pub(super) const PINGS_PER_BOUND: u32 = 5;
/// Capacity of the channel that feeds the ping stream. Excess pings are dropped.
const STREAM_QUEUE: usize = 4;
/// Initial backoff between connect probes. A lower value detects a crash sooner but opens more
/// connections.
const KNOCK_FIRST: Duration = Duration::from_millis(10);
/// Maximum backoff between connect probes.
const KNOCK_LAST: Duration = Duration::from_millis(100);
/// Timeout for one connect probe.
const KNOCK_MAX: Duration = Duration::from_millis(250);
/// A shared handle to the liveness table. Cheap to clone.
#[derive(Clone, Default)]
pub struct Signs {
    /// Written by ping tasks, the mesh service and the failure detector. Read by the control tasks.
    book: Arc<Mutex<SignBook>>,
    changed: Arc<Notify>,
    answered: Arc<Notify>,
}

impl Signs {
    /// Returns a copy of the liveness table.
    #[must_use]
    pub fn book(&self) -> SignBook {
        lock(&self.book).clone()
    }

    /// Returns the liveness record of `node`.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<Sign> {
        lock(&self.book).of(node).copied()
    }

    /// Records a tick that was due `expected` after the last one. Any lateness is a local stall and
    /// does not count as silence of other nodes.
    pub fn look(&self, now: Instant, expected: Duration) {
        lock(&self.book).look(now, expected);
    }

    /// Resolves when a node's process is detected as exited, or as running again.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Resolves when contact with a node was renewed since the last call. Supports only one waiting
    /// task.
    pub async fn answered(&self) {
        self.answered.notified().await;
    }

    /// See [`SignBook::set_idle`].
    pub fn set_idle(&self, is_idle: bool) {
        lock(&self.book).set_idle(is_idle);
    }

    /// See [`SignBook::keep_former_promises`].
    pub fn keep_former_promises(&self) {
        lock(&self.book).keep_former_promises();
    }

    /// See [`SignBook::is_calm`].
    pub(super) fn is_calm(&self, within: Duration) -> bool {
        lock(&self.book).is_calm(Instant::now(), within)
    }

    /// Records a link heartbeat from `node`, which may have arrived over a detour.
    pub(super) fn reached(&self, node: NodeId, boot: BootId) {
        lock(&self.book).reached(node, boot, None, Instant::now());
    }

    /// Records the response to a link heartbeat sent at `sent`, which may have used a detour.
    pub(super) fn echoed(&self, node: NodeId, boot: BootId, sent: Instant) {
        lock(&self.book).reached(node, boot, Some(sent), Instant::now());
    }

    pub(super) fn insert(&self, node: NodeId) {
        lock(&self.book).insert(node, Instant::now());
    }

    pub(super) fn remove(&self, node: NodeId) {
        lock(&self.book).remove(node);
    }

    fn note(&self, node: NodeId, change: impl FnOnce(&mut SignBook, Instant)) {
        let now = Instant::now();
        let mut book = lock(&self.book);
        let is_gone = |book: &SignBook| book.of(node).map(|sign| sign.is_gone(now));
        let before = is_gone(&book);
        change(&mut book, now);
        if is_gone(&book) != before {
            drop(book);
            self.changed.notify_waiters();
        }
    }

    /// Returns this node's view of whether a boot of `node` is alive. Waits up to `within` for a
    /// conclusive result.
    pub async fn find(
        &self,
        node: NodeId,
        boot: BootId,
        bound: Duration,
        within: Duration,
    ) -> Finding {
        /// Interval for polling the liveness table.
        const LOOK: Duration = Duration::from_millis(10);
        let question = Question {
            node,
            boot,
            bound,
            within,
            asked: Instant::now(),
        };
        lock(&self.book).end_rest(node);
        loop {
            let finding = lock(&self.book).find(&question, Instant::now());
            if let Some(finding) = finding {
                return finding;
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// The health fault that this node reports in its ping responses. Cheap to clone.
#[derive(Clone, Default)]
pub struct Ailing {
    ailment: Arc<AtomicI32>,
}

impl Ailing {
    /// Returns the current health fault.
    #[must_use]
    pub fn get(&self) -> Ailment {
        proto::Ailment::try_from(self.ailment.load(Ordering::Relaxed))
            .map_or(Ailment::None, Ailment::from)
    }

    /// Sets the health fault to report.
    pub fn set(&self, ailment: Ailment) {
        self.ailment
            .store(proto::Ailment::from(ailment).into(), Ordering::Relaxed);
    }
}

/// Sends an indirect ping request to the node at `address`. Returns `None` on failure or timeout.
pub(super) async fn inquire(
    channels: &Channels,
    address: &str,
    request: InquireRequest,
) -> Option<Finding> {
    let channel = channels.get(address, Lane::Pulse).ok()?;
    // Allow 50% more than the callee's deadline for the round trip.
    let patience = Duration::from_millis(u64::from(request.within_ms) * 3 / 2 + 50);
    let mut client = MeshClient::new(channel);
    let call = client.inquire(request);
    let reply = tokio::time::timeout(patience, call).await.ok()?.ok()?;
    Some(reply.into_inner().finding().into())
}

/// Returns a timestamp token: the microseconds since the stream `started`.
fn token(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_micros()).unwrap_or_default()
}

/// The receiving end of one stream of pings.
pub(super) struct Responder {
    mesh: Mesh,
    ailing: Ailing,
    started: Instant,
}

impl Responder {
    pub(super) fn new(mesh: Mesh, ailing: Ailing) -> Self {
        Self {
            mesh,
            ailing,
            started: Instant::now(),
        }
    }

    /// Records a ping or a confirmation in the liveness table. Returns a reply only for a ping.
    pub(super) fn respond(&self, request: &PulseRequest) -> Option<PulseReply> {
        let (node, boot) = (NodeId(request.node), BootId(request.boot));
        let (signs, own) = (self.mesh.signs_of(node), &self.mesh.shared.own);
        if let Some(token) = request.confirms {
            let sent = self.started.checked_add(Duration::from_micros(token))?;
            let interval = self.mesh.bound_of(node) / PINGS_PER_BOUND;
            lock(&signs.book).confirmed(node, boot, sent, interval, Instant::now());
            signs.answered.notify_one();
            return None;
        }
        let (mut book, now) = (lock(&signs.book), Instant::now());
        book.heard(node, boot, now);
        let rest = if request.is_idle {
            book.promise(node, boot, now)
        } else {
            None
        };
        Some(PulseReply {
            token: request.token,
            node: own.node.0,
            boot: own.boot.0,
            ailment: proto::Ailment::from(self.ailing.get()).into(),
            own_token: (request.has_turn && rest.is_none()).then(|| token(self.started)),
            rest_ms: rest.and_then(|length| length.as_millis().try_into().ok()),
        })
    }
}

/// The task that pings one node.
pub(super) struct PulseTask {
    pub(super) own: Own,
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) channels: Channels,
    pub(super) signs: Signs,
    /// Failure timeout: the node is unreachable after this much silence.
    pub(super) bound: Duration,
}

impl PulseTask {
    pub(super) async fn run(self) {
        let mut pause = KNOCK_FIRST;
        loop {
            if self.knock().await {
                match self.open().await {
                    Ok((requests, replies, started)) => {
                        pause = KNOCK_FIRST;
                        self.pump(requests, replies, started).await;
                        self.signs
                            .note(self.node, |book, now| book.broke(self.node, now));
                        continue;
                    }
                    Err(reason) => debug!(peer = %self.node, %reason, "cannot open ping stream"),
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(KNOCK_LAST);
        }
    }

    /// Probes the node's port with a TCP connect. Returns false only if the connection is refused.
    async fn knock(&self) -> bool {
        let connected = tokio::time::timeout(KNOCK_MAX, TcpStream::connect(&self.address)).await;
        let refused = matches!(
            &connected,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused
        );
        self.signs
            .note(self.node, |book, now| book.knocked(self.node, refused, now));
        !refused
    }

    async fn open(
        &self,
    ) -> Result<(mpsc::Sender<PulseRequest>, Streaming<PulseReply>, Instant), String> {
        let channel = self
            .channels
            .get(&self.address, Lane::Pulse)
            .map_err(|error| error.to_string())?;
        let (requests, outgoing) = mpsc::channel(STREAM_QUEUE);
        let started = Instant::now();
        let mut client = MeshClient::new(channel);
        let _ = requests.try_send(self.ping(started));
        let opening = client.pulse(ReceiverStream::new(outgoing));
        let replies = tokio::time::timeout(self.bound, opening)
            .await
            .map_err(|_| "no answer".to_owned())?
            .map_err(|status| status.message().to_owned())?;
        Ok((requests, replies.into_inner(), started))
    }

    fn ping(&self, started: Instant) -> PulseRequest {
        PulseRequest {
            node: self.own.node.0,
            boot: self.own.boot.0,
            cluster_id: self.own.cluster_id.clone(),
            token: token(started),
            has_turn: false,
            confirms: None,
            is_idle: false,
        }
    }

    /// Pings until the stream breaks. A silent stream stays open, because only a reset indicates
    /// that the process exited.
    async fn pump(
        &self,
        requests: mpsc::Sender<PulseRequest>,
        mut replies: Streaming<PulseReply>,
        started: Instant,
    ) {
        let interval = self.bound / PINGS_PER_BOUND;
        let mut due = beat(interval);
        loop {
            let request = tokio::select! {
                biased;
                reply = replies.message() => match reply {
                    Ok(Some(reply)) if reply.node == self.node.0 => self.take(&reply, started),
                    _ => return,
                },
                _ = due.tick() => self.ping_of_beat(interval, started),
            };
            if let Some(request) = request {
                // A full queue means that pings are already pending.
                let _ = requests.try_send(request);
            }
        }
    }

    fn ping_of_beat(&self, interval: Duration, started: Instant) -> Option<PulseRequest> {
        let (mut book, now) = (lock(&self.signs.book), Instant::now());
        if book.rest(self.node, now) {
            self.signs.answered.notify_one();
            return None;
        }
        let has_turn = has_turn(self.own.node, self.node, interval, wall());
        let may_skip = |sign: &Sign| sign.may_skip_ping(interval, now);
        (has_turn || !book.of(self.node).is_some_and(may_skip)).then(|| PulseRequest {
            has_turn,
            is_idle: book.wants_rest(interval),
            ..self.ping(started)
        })
    }

    /// Records a reply and returns the confirmation, if requested. Recording must come first,
    /// because the confirmation renews the other node's lease.
    fn take(&self, reply: &PulseReply, started: Instant) -> Option<PulseRequest> {
        let sent = started + Duration::from_micros(reply.token);
        let boot = BootId(reply.boot);
        self.signs.note(self.node, |book, now| {
            book.answered(self.node, boot, sent, reply.ailment().into(), now);
            if let Some(length) = reply.rest_ms {
                book.begin_rest(self.node, sent, Duration::from_millis(length.into()));
            }
        });
        self.signs.answered.notify_one();
        reply.own_token.map(|token| PulseRequest {
            confirms: Some(token),
            ..self.ping(started)
        })
    }
}
