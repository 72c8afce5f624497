//! Proposals that wait to be applied on this node.
//!
//! A command is registered here before [`crate::proposer`] sends it. [`crate::machine`] replies
//! when it applies the entry locally. Replies therefore never cross the network, survive leader
//! changes, and give read-your-writes consistency. Proposing tasks and the state machine share the
//! table under a lock.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::command::{Rejection, Reply};
use flotilla_model::id::RequestId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::ProposeError;

/// Maximum number of pending commands. Further proposals fail as overloaded.
pub(crate) const PENDING_MAX: usize = 16_384;
/// Maximum total size of pending commands in bytes. The largest command fits several times.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// Extra time that a timed-out proposal waits for the leader's response. The response may show that
/// the leader refused the command.
const RETRY_GRACE: Duration = Duration::from_millis(500);

pub(crate) type CommandResult = Result<Reply, Rejection>;
type ProposeResult = Result<Reply, ProposeError>;

/// An encoded command with its request id.
#[derive(Clone, Debug)]
pub(crate) struct EncodedCommand {
    pub(crate) request: RequestId,
    pub(crate) command: Bytes,
    /// Whether a busy leader may hold the command briefly.
    pub(crate) may_wait: bool,
}

#[derive(Default)]
pub(crate) struct Pending {
    waiting: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    by_request: HashMap<RequestId, Proposal>,
    /// Total size of the pending commands in bytes.
    bytes: usize,
}

impl Table {
    fn remove(&mut self, request: &RequestId) -> Option<Proposal> {
        let removed = self.by_request.remove(request)?;
        self.bytes -= removed.item.command.len();
        Some(removed)
    }
}

struct Proposal {
    callers: Vec<oneshot::Sender<ProposeResult>>,
    item: EncodedCommand,
    /// Shared by the commands of the batch that was sent last. Its channel closes when none is pending.
    batch: Option<Arc<oneshot::Sender<()>>>,
    /// Number of send attempts with an unknown outcome. Each may have appended the command to the
    /// leader's log.
    uncertain: u32,
    /// Whether the command was sent before, and all earlier attempts were refused.
    was_refused: bool,
    /// When the leader reported the command as applied. Cleared on a resend.
    acknowledged: Option<Instant>,
}

/// A caller's registration in the pending table. Dropping it unregisters the caller.
pub(crate) struct Ticket {
    pending: Arc<Pending>,
    request: RequestId,
    pub(crate) reply: oneshot::Receiver<ProposeResult>,
    /// Whether this caller registered the request id first, and therefore must send the command.
    pub(crate) first: bool,
}

impl Proposal {
    fn reply(mut self, reply: ProposeResult) {
        let last = self.callers.pop();
        for caller in self.callers {
            // Ignore a send error: the caller may have timed out or been cancelled.
            let _ = caller.send(reply.clone());
        }
        if let Some(caller) = last {
            let _ = caller.send(reply);
        }
    }
}

impl Pending {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the total size of the pending commands.
    pub(crate) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Registers a caller for `item`. Returns `None` if the table is full.
    pub(crate) fn register(self: &Arc<Self>, item: &EncodedCommand) -> Option<Ticket> {
        let (sender, reply) = oneshot::channel();
        let mut guard = self.lock();
        let table = &mut *guard;
        let size = item.command.len();
        if table.by_request.len() >= PENDING_MAX || table.bytes + size > PENDING_BYTES_MAX {
            return None;
        }
        let bytes = &mut table.bytes;
        let entry = table.by_request.entry(item.request).or_insert_with(|| {
            *bytes += size;
            Proposal {
                callers: Vec::with_capacity(1),
                item: item.clone(),
                batch: None,
                uncertain: 0,
                was_refused: false,
                acknowledged: None,
            }
        });
        let first = entry.callers.is_empty();
        entry.callers.push(sender);
        Some(Ticket {
            pending: Arc::clone(self),
            request: item.request,
            reply,
            first,
        })
    }

    /// Returns the pending command with this request id, unless all its callers have stopped
    /// waiting.
    pub(crate) fn item(&self, request: RequestId) -> Option<EncodedCommand> {
        Some(self.lock().by_request.get(&request)?.item.clone())
    }

    /// Sends the result of each applied command to the callers that proposed it.
    pub(crate) fn complete(&self, results: impl Iterator<Item = (RequestId, CommandResult)>) {
        let mut waiting = self.lock();
        if waiting.by_request.is_empty() {
            return;
        }
        for (request, result) in results {
            if let Some(entry) = waiting.remove(&request) {
                entry.reply(result.map_err(ProposeError::Rejected));
            }
        }
    }

    /// Sends `error` to the callers that proposed these commands.
    pub(crate) fn fail(&self, items: &[EncodedCommand], error: &ProposeError) {
        let mut waiting = self.lock();
        for item in items {
            if let Some(entry) = waiting.remove(&item.request) {
                entry.reply(Err(error.clone()));
            }
        }
    }

    /// Records a send attempt for each command, and drops commands whose callers have stopped
    /// waiting. The returned channel closes once none of the commands is pending.
    pub(crate) fn sending(&self, items: &mut Vec<EncodedCommand>) -> oneshot::Receiver<()> {
        let (batch, settled) = oneshot::channel();
        let batch = Arc::new(batch);
        let mut waiting = self.lock();
        items.retain(|item| match waiting.by_request.get_mut(&item.request) {
            None => false,
            Some(entry) => {
                entry.was_refused &= entry.uncertain == 0;
                entry.uncertain += 1;
                entry.batch = Some(Arc::clone(&batch));
                entry.acknowledged = None;
                true
            }
        });
        settled
    }

    /// Records that the last send attempt failed without appending these commands to the log.
    pub(crate) fn refused(&self, items: &[EncodedCommand]) {
        let mut waiting = self.lock();
        for item in items {
            if let Some(entry) = waiting.by_request.get_mut(&item.request) {
                entry.uncertain = entry.uncertain.saturating_sub(1);
                entry.was_refused = entry.uncertain == 0;
            }
        }
    }

    /// Records that the leader has applied these commands.
    pub(crate) fn acknowledged(&self, items: &[EncodedCommand], now: Instant) {
        let mut waiting = self.lock();
        for item in items {
            if let Some(entry) = waiting.by_request.get_mut(&item.request) {
                entry.acknowledged = Some(now);
            }
        }
    }

    /// Returns commands that the leader applied more than `age` ago but that are still pending
    /// here.
    ///
    /// A node that catches up from a Raft snapshot skips log entries, so it never produces their
    /// replies. The caller resends these commands to get the replies from the deduplication table.
    pub(crate) fn overdue(&self, now: Instant, age: Duration) -> Vec<EncodedCommand> {
        let mut waiting = self.lock();
        waiting
            .by_request
            .values_mut()
            .filter(|entry| {
                entry
                    .acknowledged
                    .is_some_and(|at| now.duration_since(at) > age)
            })
            .map(|entry| {
                entry.acknowledged = None;
                entry.item.clone()
            })
            .collect()
    }

    /// Drops all pending proposals. Their callers get [`ProposeError::Stopped`].
    pub(crate) fn clear(&self) {
        *self.lock() = Table::default();
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().by_request.len()
    }
}

impl Ticket {
    /// Cancels the proposal. Returns true if the command never reached the Raft log and will not be
    /// resent.
    ///
    /// A command that the leader refuses is retried every few milliseconds, so a retry is often in
    /// flight. This method waits briefly for that retry's outcome.
    pub(crate) async fn withdraw(self) -> bool {
        let until = Instant::now() + RETRY_GRACE;
        loop {
            {
                let mut table = self.pending.lock();
                let entry = table.by_request.get(&self.request);
                let is_only_caller =
                    |entry: &&Proposal| entry.callers.len() == 1 && self.reply.is_empty();
                match entry.filter(is_only_caller) {
                    Some(entry) if entry.uncertain == 0 => {
                        table.remove(&self.request);
                        return true;
                    }
                    Some(entry) if entry.was_refused && Instant::now() < until => {}
                    _ => return false,
                }
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.reply.close();
        let mut waiting = self.pending.lock();
        if let Some(entry) = waiting.by_request.get_mut(&self.request) {
            entry.callers.retain(|caller| !caller.is_closed());
            if entry.callers.is_empty() {
                waiting.remove(&self.request);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::Outcome;
    use flotilla_model::id::Version;

    use super::*;

    fn item(n: u128) -> EncodedCommand {
        EncodedCommand {
            request: RequestId(n),
            may_wait: false,
            command: Bytes::from_static(b"c"),
        }
    }

    fn done() -> CommandResult {
        Ok(Reply {
            version: Version(1),
            outcome: Outcome::Done,
        })
    }

    #[test]
    fn all_callers_with_the_same_request_id_get_the_reply() {
        let pending = Arc::new(Pending::default());
        let mut first = pending.register(&item(1)).expect("not full");
        let mut second = pending.register(&item(1)).expect("not full");
        assert!(first.first && !second.first);
        pending.complete([(RequestId(1), done()), (RequestId(2), done())].into_iter());
        assert!(first.reply.try_recv().expect("answered").is_ok());
        assert!(second.reply.try_recv().expect("answered").is_ok());
        assert_eq!(pending.len(), 0);
    }

    #[test]
    fn queued_raft_proposal_is_not_sent_once_all_its_callers_stop_waiting() {
        let pending = Arc::new(Pending::default());
        let first = pending.register(&item(1)).expect("not full");
        let second = pending.register(&item(1)).expect("not full");
        drop(first);
        assert_eq!(pending.len(), 1);
        drop(second);
        assert_eq!(pending.len(), 0);
        let mut items = vec![item(1)];
        pending.sending(&mut items);
        assert!(items.is_empty(), "no caller waits");
    }

    #[tokio::test(start_paused = true)]
    async fn timed_out_proposal_counts_as_cancelled_only_if_no_leader_can_have_accepted_it() {
        // Each case lists the events before and after the proposal times out: s = sent, r =
        // refused, a = applied.
        for (before, after, is_withdrawn) in [
            ("", "", true),
            ("s", "", false),
            ("sr", "", true),
            ("ssr", "", false),
            ("sa", "", false),
            ("srs", "r", true),
            ("srs", "a", false),
            ("srs", "", false),
        ] {
            let pending = Arc::new(Pending::default());
            let ticket = pending.register(&item(1)).expect("not full");
            let play = async |steps: &str| {
                for step in steps.chars() {
                    match step {
                        's' => _ = pending.sending(&mut vec![item(1)]),
                        'r' => pending.refused(&[item(1)]),
                        _ => pending.complete([(RequestId(1), done())].into_iter()),
                    }
                }
            };
            play(before).await;
            let (withdrawn, ()) = tokio::join!(biased; ticket.withdraw(), play(after));
            assert_eq!(
                (withdrawn, pending.len()),
                (is_withdrawn, 0),
                "{before} {after}"
            );
        }
    }

    #[test]
    fn proposal_acked_by_the_leader_is_retried_once_if_not_applied_locally_before_a_timeout() {
        let pending = Arc::new(Pending::default());
        let _ticket = pending.register(&item(1)).expect("not full");
        let now = Instant::now();
        pending.acknowledged(&[item(1)], now);
        let age = Duration::from_secs(1);
        assert!(pending.overdue(now, age).is_empty());
        assert_eq!(pending.overdue(now + 2 * age, age).len(), 1);
        assert!(pending.overdue(now + 2 * age, age).is_empty());
    }

    #[test]
    fn new_raft_proposal_is_refused_when_pending_proposals_reach_the_total_byte_limit() {
        let pending = Arc::new(Pending::default());
        let large = |n| EncodedCommand {
            request: RequestId(n),
            may_wait: false,
            command: Bytes::from(vec![0; PENDING_BYTES_MAX / 4]),
        };
        let mut tickets: Vec<_> = (0..4).filter_map(|n| pending.register(&large(n))).collect();
        assert_eq!(tickets.len(), 4);
        assert!(pending.register(&item(9)).is_none());
        tickets.pop();
        assert!(pending.item(RequestId(3)).is_none(), "no caller waits");
        assert!(pending.register(&item(9)).is_some());
        pending.complete([(RequestId(0), done())].into_iter());
        drop(tickets);
        assert_eq!(pending.lock().bytes, 0);
    }

    #[test]
    fn pending_proposals_are_limited_by_count() {
        let pending = Arc::new(Pending::default());
        let tickets: Vec<_> = (0..PENDING_MAX as u128)
            .map(|n| pending.register(&item(n)).expect("not full"))
            .collect();
        assert!(pending.register(&item(u128::MAX)).is_none());
        drop(tickets);
        assert!(pending.register(&item(u128::MAX)).is_some());
    }
}
