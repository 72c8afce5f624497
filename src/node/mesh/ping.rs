//! Signs of life: one small stream to every other node, on a connection of its own, so that they wait
//! behind nothing.
//!
//! ```text
//! pulse task ══ ping, answered at once ══ service of the other node
//!     └─ signs ─ control/detector (verdicts), control/fence (this node's own fence)
//! ```
//!
//! While both streams work, two nodes take turns with their pings, or rest ([`flotilla_control::liveness::table`]).
//! A stream that breaks is followed by knocking at the other node's port: if nobody listens there any
//! more, the process is gone. The signs are facts; what follows from them is decided in `control`.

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

/// Pings per bound of silence: one or two may be lost or late before a node is suspected.
pub(super) const PINGS_PER_BOUND: u32 = 5;
/// Pings handed to the stream ahead of its flow control. One that does not fit is left out.
const STREAM_QUEUE: usize = 4;
/// Pause between knocks at first. Falls: a dead process is known sooner, at more connections.
const KNOCK_FIRST: Duration = Duration::from_millis(10);
/// Longest pause between knocks.
const KNOCK_LAST: Duration = Duration::from_millis(100);
/// Longest wait for a knock to be answered.
const KNOCK_MAX: Duration = Duration::from_millis(250);
/// The signs of all nodes. Cheap to clone.
#[derive(Clone, Default)]
pub struct Signs {
    /// Written by pulse tasks, the service and failure detection; read by the control tasks.
    book: Arc<Mutex<SignBook>>,
    changed: Arc<Notify>,
    answered: Arc<Notify>,
}

impl Signs {
    /// The signs as they are now.
    #[must_use]
    pub fn book(&self) -> SignBook {
        lock(&self.book).clone()
    }

    /// One node's.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<Sign> {
        lock(&self.book).of(node).copied()
    }

    /// A watcher that should look every `expected` looks now. What it is late is this process's own
    /// delay and will be nobody's silence.
    pub fn look(&self, now: Instant, expected: Duration) {
        lock(&self.book).look(now, expected);
    }

    /// Resolves when a process has been found gone or has come back.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Resolves when a node has renewed its contact since the last call. For one task only.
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

    /// A link's heartbeat of a node arrived, maybe by way of another one.
    pub(super) fn reached(&self, node: NodeId, boot: BootId) {
        lock(&self.book).reached(node, boot, None, Instant::now());
    }

    /// A node answered a link's heartbeat that was sent at `sent`, maybe by way of another one.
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

    /// What this node finds about another one: at once if it is clear, otherwise when it is, and
    /// after `within` at the latest.
    pub async fn find(
        &self,
        node: NodeId,
        boot: BootId,
        bound: Duration,
        within: Duration,
    ) -> Finding {
        /// How often the signs are looked at meanwhile.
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

/// What this node says is wrong with itself; cheap to clone.
#[derive(Clone, Default)]
pub struct Ailing {
    ailment: Arc<AtomicI32>,
}

impl Ailing {
    /// What is wrong now.
    #[must_use]
    pub fn get(&self) -> Ailment {
        proto::Ailment::try_from(self.ailment.load(Ordering::Relaxed))
            .map_or(Ailment::None, Ailment::from)
    }

    /// Says what is wrong from now on.
    pub fn set(&self, ailment: Ailment) {
        self.ailment
            .store(proto::Ailment::from(ailment).into(), Ordering::Relaxed);
    }
}

/// Asks a node what it finds about another one. `None` if it does not answer in time.
pub(super) async fn inquire(
    channels: &Channels,
    address: &str,
    request: InquireRequest,
) -> Option<Finding> {
    let channel = channels.get(address, Lane::Pulse).ok()?;
    // Half as long again for the way there and back.
    let patience = Duration::from_millis(u64::from(request.within_ms) * 3 / 2 + 50);
    let mut client = MeshClient::new(channel);
    let call = client.inquire(request);
    let reply = tokio::time::timeout(patience, call).await.ok()?.ok()?;
    Some(reply.into_inner().finding().into())
}

/// A time on one stream, in microseconds since the stream `started`.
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

    /// Notes a sign of life. A ping gets a reply, a confirmation none.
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
    /// Silence after which a node is unreachable.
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
                    Err(reason) => debug!(peer = %self.node, %reason, "no pulse stream"),
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(KNOCK_LAST);
        }
    }

    /// Whether it may be that somebody listens at the node's port.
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

    /// Pings until the stream breaks. Silence does not end it: only a reset says something.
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
                // A full stream has pings on their way already.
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

    /// Notes a reply and returns its confirmation. The other node renews its lease by that, so the note comes first.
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
