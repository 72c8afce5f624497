//! Batches proposals for the leader's log, and retries until they are applied locally or time out.
//!
//! Each Raft group has one driver task. On the leader, it appends each batch as one log entry. On a
//! follower, it forwards the batch to the leader.
//!
//! This node's commands keep their order, unless the leader changes. Only a few batches are in
//! flight, so batches grow with load.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::{NodeId, RequestId, UnixMillis};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::error::ProposeError;
use crate::forward::{AppendOutcome, Forwarder};
use crate::interval::aligned_interval;
use crate::machine::Raft;
use crate::network::Network;
use crate::pending::{EncodedCommand, Pending};
use crate::stop::stopped;
use crate::types::{Batch, Member};

/// Maximum number of commands per log entry. Higher values mean fewer entries but more latency
/// under load.
pub(crate) const BATCH_COMMANDS_MAX: usize = 512;
/// Size in bytes at which a batch accepts no further commands.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// Maximum command size in bytes. It fits the command that moves all participants of a lost node,
/// and keeps a batch below the storage's 8 MiB entry limit.
pub(crate) const COMMAND_MAX: usize = 6 << 20;
/// Maximum number of command batches in flight. A limit of 1 would delay a command by up to two
/// replication round trips. A high limit shrinks batches and adds overhead.
const WINDOW: usize = 3;
/// Delay before retrying a batch that was refused or has an unknown outcome.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Interval between checks for overdue commands. A command is overdue if the leader has applied it
/// and this node still has not.
const OVERDUE_TICK: Duration = Duration::from_millis(500);
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// Generates monotonic batch timestamps on this node. The state machine enforces monotonicity
/// across leaders.
#[derive(Default)]
pub(crate) struct Timestamper {
    clock: Clock,
    last: AtomicU64,
}

impl Timestamper {
    pub(crate) fn new(clock: Clock) -> Self {
        // Read the slewed clock once, to initialize it from the wall clock at startup.
        let _ = clock.steady();
        Self {
            clock,
            last: AtomicU64::new(0),
        }
    }

    /// Returns a timestamp no earlier than `applied` or any previous result.
    pub(crate) fn next(&self, applied: UnixMillis) -> UnixMillis {
        let now = self.clock.steady().max(applied).0;
        UnixMillis(self.last.fetch_max(now, Ordering::Relaxed).max(now))
    }
}

/// Submits a batch to the local openraft instance, in call order. The returned future resolves once
/// the batch is applied or fails.
pub(crate) async fn append(
    raft: &Raft,
    batch: Batch,
) -> impl Future<Output = AppendOutcome> + Send + use<> {
    let (responder, completed) = ProgressResponder::complete_only();
    let submitted = raft.client_write_ff(batch, Some(responder)).await;
    async move {
        if submitted.is_err() {
            return AppendOutcome::Refused;
        }
        match completed.await {
            Ok(Ok(_)) => AppendOutcome::Applied,
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => AppendOutcome::Refused,
            Ok(Err(_)) | Err(_) => AppendOutcome::Unknown,
        }
    }
}

struct CompletedBatch {
    items: Vec<EncodedCommand>,
    outcome: AppendOutcome,
}

type InFlightBatch = Pin<Box<dyn Future<Output = CompletedBatch> + Send>>;

/// The current leader, as known to this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Leader {
    Unknown,
    This,
    Other(NodeId, Member),
}

impl Leader {
    pub(crate) fn of(raft: &Raft, node: NodeId) -> Self {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            None => Self::Unknown,
            Some(leader) if leader == node => Self::This,
            Some(leader) => match metrics.membership_config.membership().get_node(&leader) {
                None => Self::Unknown,
                Some(member) => Self::Other(leader, member.clone()),
            },
        }
    }
}

pub(crate) struct Driver {
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) pending: Arc<Pending>,
    pub(crate) stamp: Arc<Timestamper>,
    pub(crate) applied_at: Arc<dyn Fn() -> UnixMillis + Send + Sync>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The state of a running [`Driver`].
struct Running {
    driver: Driver,
    queue: mpsc::Receiver<RequestId>,
    ready: VecDeque<EncodedCommand>,
    in_flight: FuturesUnordered<InFlightBatch>,
    leader: Leader,
    forwarder: Option<Forwarder>,
    paused_until: Option<Instant>,
}

impl Driver {
    /// Runs until the Raft group stops.
    pub(crate) async fn run(self, queue: mpsc::Receiver<RequestId>) {
        let mut stop = self.stop.clone();
        let leader = Leader::of(&self.raft, self.network.local.node);
        let running = Running {
            driver: self,
            queue,
            ready: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
            leader,
            forwarder: None,
            paused_until: None,
        };
        let pending = Arc::clone(&running.driver.pending);
        tokio::select! {
            () = stopped(&mut stop) => {}
            () = running.run() => {}
        }
        pending.clear();
    }
}

impl Running {
    async fn run(mut self) {
        let mut leaders = self.driver.raft.server_metrics();
        let mut overdue = aligned_interval(OVERDUE_TICK);
        loop {
            self.dispatch().await;
            let may_send = self.may_send();
            let paused = self.paused_until;
            tokio::select! {
                biased;
                Some(batch) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.complete(batch);
                }
                changed = leaders.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.set_leader(Leader::of(&self.driver.raft, self.driver.network.local.node));
                }
                request = self.queue.recv(), if may_send => match request {
                    Some(request) => self.ready.extend(self.driver.pending.item(request)),
                    None => return,
                },
                () = tokio::time::sleep_until(paused.unwrap_or_else(Instant::now)),
                    if paused.is_some() => self.paused_until = None,
                _ = overdue.tick() => {
                    let now = Instant::now();
                    self.ready.extend(self.driver.pending.overdue(now, OVERDUE_AFTER));
                }
            }
        }
    }

    fn may_send(&self) -> bool {
        self.in_flight.len() < WINDOW
            && self.leader != Leader::Unknown
            && self.paused_until.is_none()
    }

    fn set_leader(&mut self, leader: Leader) {
        if self.leader != leader {
            tracing::debug!(?leader, "leader changed");
            // Close the forwarding stream to the old leader, so that its unanswered batches are
            // retried with the new leader.
            self.forwarder = None;
            self.paused_until = None;
            self.leader = leader;
        }
    }

    /// Sends queued commands until the in-flight window is full.
    async fn dispatch(&mut self) {
        while self.may_send() {
            let items = self.collect();
            if !items.is_empty() {
                self.send(items).await;
            } else if self.ready.is_empty() {
                return;
            }
        }
    }

    fn collect(&mut self) -> Vec<EncodedCommand> {
        let mut items = Vec::new();
        let mut bytes = 0;
        while items.len() < BATCH_COMMANDS_MAX && bytes < BATCH_BYTES {
            let next = self.ready.pop_front();
            let Some(item) = next.or_else(|| self.next_queued()) else {
                break;
            };
            bytes += item.command.len();
            items.push(item);
        }
        self.driver.pending.sending(&mut items);
        items
    }

    /// Dequeues the next command, skipping commands whose callers have stopped waiting.
    fn next_queued(&mut self) -> Option<EncodedCommand> {
        loop {
            let request = self.queue.try_recv().ok()?;
            let item = self.driver.pending.item(request);
            if item.is_some() {
                return item;
            }
        }
    }

    async fn send(&mut self, items: Vec<EncodedCommand>) {
        let commands: Vec<Bytes> = items.iter().map(|item| item.command.clone()).collect();
        match &self.leader {
            Leader::Unknown => self.complete(CompletedBatch {
                items,
                outcome: AppendOutcome::Refused,
            }),
            Leader::This => {
                let at = self.driver.stamp.next((self.driver.applied_at)());
                let outcome = append(&self.driver.raft, Batch { at, commands }).await;
                self.in_flight.push(Box::pin(async move {
                    CompletedBatch {
                        items,
                        outcome: outcome.await,
                    }
                }));
            }
            Leader::Other(leader, member) => {
                let forwarder = match &mut self.forwarder {
                    Some(forwarder) if forwarder.is_open() => forwarder,
                    slot => slot.insert(Forwarder::open(
                        self.driver.network.clone(),
                        *leader,
                        member.clone(),
                    )),
                };
                let outcome = forwarder.send(commands).await;
                self.in_flight.push(Box::pin(async move {
                    CompletedBatch {
                        items,
                        outcome: outcome.await,
                    }
                }));
            }
        }
    }

    fn complete(&mut self, batch: CompletedBatch) {
        let CompletedBatch { items, outcome } = batch;
        match outcome {
            AppendOutcome::Applied => {
                self.driver.pending.acknowledged(&items, Instant::now());
                return;
            }
            AppendOutcome::Invalid(reason) => {
                self.driver
                    .pending
                    .fail(&items, &ProposeError::Refused(reason));
                return;
            }
            AppendOutcome::Refused => self.driver.pending.refused(&items),
            AppendOutcome::Unknown => {}
        }
        self.paused_until = Some(Instant::now() + RETRY_DELAY);
        // Requeue the commands at the front, preserving their order.
        for item in items.into_iter().rev() {
            self.ready.push_front(item);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_timestamps_never_decrease_when_the_clock_jumps_back() {
        let clock = Clock::default();
        let stamp = Timestamper::new(clock.clone());
        let first = stamp.next(UnixMillis(0));
        clock.set_offset(-3_600_000);
        let second = stamp.next(UnixMillis(0));
        assert!(second >= first);
        let applied = UnixMillis(second.0 + 10_000_000);
        let third = stamp.next(applied);
        assert_eq!(third, applied);
        assert!(stamp.next(UnixMillis(0)) >= third);
    }
}
