//! Batches proposals for the leader's log, and retries until they are applied locally or time out.
//!
//! Each Raft group has one driver task. On the leader, it passes each batch to [`crate::appender`]. On a
//! follower, it forwards the batch to the leader.
//!
//! This node's commands keep their order, unless the leader changes. Only a few batches are in
//! flight, so batches grow with load.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::id::{NodeId, RequestId};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::error::ProposeError;
use crate::interval::aligned_interval;
use crate::leader_stream::{AppendOutcome, Forwarder, QueuedBatch, enqueue};
use crate::machine::Raft;
use crate::network::Network;
use crate::pending::{EncodedCommand, Pending};
use crate::stop::stopped;
use crate::types::Member;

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
    pub(crate) appender: mpsc::Sender<QueuedBatch>,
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
            let mut items = self.collect();
            let settled = self.driver.pending.sending(&mut items);
            if !items.is_empty() {
                self.send(items, settled).await;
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

    async fn send(&mut self, items: Vec<EncodedCommand>, settled: oneshot::Receiver<()>) {
        let network = &self.driver.network;
        let queue = match &self.leader {
            Leader::Unknown | Leader::This => &self.driver.appender,
            Leader::Other(leader, member) => {
                self.forwarder.take_if(|forwarder| !forwarder.is_open());
                let open = || Forwarder::open(network.clone(), *leader, member.clone());
                &self.forwarder.get_or_insert_with(open).batches
            }
        };
        let commands = items.iter().map(|item| item.command.clone()).collect();
        // A window of waiting batches would delay an urgent command.
        let may_wait = self.in_flight.len() + 1 < WINDOW && items.iter().all(|item| item.may_wait);
        let outcome = enqueue(queue, network.local.node, commands, may_wait).await;
        let is_forwarded = self.leader != Leader::This;
        self.in_flight.push(Box::pin(async move {
            tokio::select! {
                biased;
                outcome = outcome => CompletedBatch { items, outcome },
                // The leader reports success late, because this node usually sees it in its own log.
                _ = settled, if is_forwarded => CompletedBatch { items: Vec::new(), outcome: AppendOutcome::Applied },
            }
        }));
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
