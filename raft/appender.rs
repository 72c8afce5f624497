//! Group commit: merges the batches of all nodes into log entries, on the leader.
//!
//! An entry costs every voter a message and an fdatasync, however many commands it has. Batches keep their order.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::NodeId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::group::Core;
use crate::leader_stream::{AppendOutcome, QueuedBatch};
use crate::network::sleep_until;
use crate::proposer::{BATCH_BYTES, BATCH_COMMANDS_MAX};
use crate::stop::stopped;
use crate::types::Batch;

/// Capacity of the channel to the task. The proposers' windows bound the batches behind it.
pub(crate) const QUEUE_MAX: usize = 256;
/// Number of unapplied entries at which further batches wait, and merge.
const WINDOW: usize = 2;
/// Longest wait for the window. Without a quorum it never opens, and proposers must get their refusals.
const WINDOW_TIMEOUT: Duration = Duration::from_millis(50);
/// Time between the entries of a busy log, unless a command may not wait.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// The log is busy once it is this many entries ahead of one per [`BUSY_INTERVAL`]. The setup of a
/// call needs fewer, so an idle region holds nothing.
const BURST: u32 = 16;

/// The batches that wait for an entry. It does no I/O.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Instant, QueuedBatch)>,
    /// When the last entry would end at one entry per [`BUSY_INTERVAL`].
    busy_until: Option<Instant>,
}

impl Queue {
    /// Returns the number of batches that fit into the next entry.
    fn fitting(&self) -> usize {
        let mut commands = 0;
        let mut bytes = 0;
        let fitting = self.waiting.iter().take_while(|(_, batch)| {
            commands += batch.commands.len();
            bytes += batch.commands.iter().map(Bytes::len).sum::<usize>();
            commands <= BATCH_COMMANDS_MAX && bytes <= BATCH_BYTES
        });
        fitting.count()
    }

    /// Returns when the next entry is due, or `None` without a batch.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        let since = self.waiting.front()?.0;
        Some(if self.fitting() < self.waiting.len() {
            since
        } else if in_flight >= WINDOW {
            since + WINDOW_TIMEOUT
        } else if let Some(until) = self.busy_until
            && self.waiting.iter().all(|(_, batch)| batch.may_wait)
        {
            since + until.saturating_duration_since(since + BUSY_INTERVAL * (BURST - 1))
        } else {
            since
        })
    }

    /// Removes the batches of the next entry. The queue must not be empty.
    fn take(&mut self, now: Instant) -> Vec<QueuedBatch> {
        let start = self.busy_until.map_or(now, |until| until.max(now));
        self.busy_until = Some((start + BUSY_INTERVAL).min(now + BUSY_INTERVAL * BURST));
        let count = self.fitting().max(1);
        self.waiting
            .drain(..count)
            .map(|(_, batch)| batch)
            .collect()
    }
}

/// Appends the batches from `batches` until the Raft group stops.
pub(crate) async fn run(core: Arc<Core>, mut batches: mpsc::Receiver<QueuedBatch>) {
    let mut stop = core.stop.subscribe();
    let mut queue = Queue::default();
    let mut in_flight = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        while let Ok(batch) = batches.try_recv() {
            queue.waiting.push_back((now, batch));
        }
        let due = queue.due(in_flight.len());
        if due.is_some_and(|due| due <= now) {
            let mut commands = Vec::new();
            let mut proposers = BTreeSet::new();
            let mut senders: Vec<oneshot::Sender<_>> = Vec::new();
            for batch in queue.take(now) {
                commands.extend(batch.commands);
                proposers.insert(batch.from);
                senders.push(batch.outcome);
            }
            let outcome = append(&core, commands, proposers).await;
            in_flight.push(async move { (senders, outcome.await) });
            continue;
        }
        tokio::select! {
            biased;
            Some((senders, outcome)) = in_flight.next() => for sender in senders {
                // Ignore a send error: the proposer's stream may have ended.
                let _ = sender.send(outcome.clone());
            },
            Some(batch) = batches.recv() => queue.waiting.push_back((Instant::now(), batch)),
            () = sleep_until(due) => {}
            () = stopped(&mut stop) => return,
        }
    }
}

/// Submits one entry to the local openraft instance, in call order. The returned future tells
/// `proposers` of the commit, and resolves once the entry is applied or fails.
pub(crate) async fn append(
    core: &Core,
    commands: Vec<Bytes>,
    proposers: BTreeSet<NodeId>,
) -> impl Future<Output = AppendOutcome> + Send {
    // The state machine keeps the timestamps in order.
    let at = core.config.clock.steady();
    let (responder, committed, completed) = ProgressResponder::new();
    let submitted = core
        .raft
        .client_write_ff(Batch { at, commands }, Some(responder))
        .await;
    async move {
        if submitted.is_err() {
            return AppendOutcome::Refused;
        }
        if let Ok(id) = committed.await {
            proposers
                .into_iter()
                .for_each(|node| core.network.demand.raise(node, id.index));
        }
        match completed.await {
            Ok(Ok(_)) => AppendOutcome::Applied,
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => AppendOutcome::Refused,
            Ok(Err(_)) | Err(_) => AppendOutcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut Queue, now: Instant, bytes: usize, may_wait: bool) {
        let batch = QueuedBatch {
            from: NodeId(1),
            commands: vec![vec![0; bytes].into()],
            may_wait,
            outcome: oneshot::channel().0,
        };
        queue.waiting.push_back((now, batch));
    }

    #[test]
    fn only_a_busy_log_holds_commands_and_an_urgent_one_ends_the_wait() {
        let now = Instant::now();
        let mut queue = Queue::default();
        for _ in 0..BURST {
            push(&mut queue, now, 1, true);
            assert_eq!(queue.due(0), Some(now));
            queue.take(now);
        }
        for _ in 0..100 {
            push(&mut queue, now, 1, true);
            assert_eq!(queue.due(0), Some(now + BUSY_INTERVAL));
            push(&mut queue, now, 1, false);
            assert_eq!(queue.due(0), Some(now));
            assert_eq!(queue.take(now).len(), 2);
        }
    }

    #[test]
    fn batches_merge_behind_a_full_window_up_to_the_size_of_an_entry() {
        let now = Instant::now();
        let mut queue = Queue::default();
        push(&mut queue, now, 1, false);
        push(&mut queue, now, 1, false);
        assert_eq!(queue.due(WINDOW), Some(now + WINDOW_TIMEOUT));
        push(&mut queue, now, BATCH_BYTES + 1, false);
        for count in [2, 1] {
            assert_eq!(queue.due(WINDOW), Some(now));
            assert_eq!(queue.take(now).len(), count);
        }
        assert_eq!(queue.due(0), None);
    }
}
