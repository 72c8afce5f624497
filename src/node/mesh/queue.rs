//! The send queue of an inter-node link, bounded in bytes.
//!
//! Lossy and replayed messages have lower limits, so they cannot crowd out new reliable messages.
//! Copies for a standby wait for the next batch, because a wakeup of both nodes costs more than many copies.
//! Lossy messages and small receive logs overtake the rest, so that one client's bulk data delays no other client's SACKs.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_media::backlog::Share;
use flotilla_model::id::BootId;
use flotilla_raft::interval::next_aligned_tick;
use flotilla_rooms::receipt::Delivery;
use prost::Message as _;
use tokio::sync::Notify;

use super::{Body, lock};
use crate::clock::sleep_until;

/// Maximum queued bytes. Above it, new messages are dropped and counted.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Queued bytes above which replayed messages are dropped. This leaves space for new messages when
/// many participants move at once.
const BYTES_REPLAY_MAX: usize = BYTES_MAX / 2;
/// Queued bytes of overtaking messages above which lossy messages are dropped.
const BYTES_LOSSY_MAX: usize = 1024 * 1024;
/// Queued bytes above which the link is congested and applies backpressure to senders.
const BYTES_CONGESTED: usize = 1024 * 1024;
/// Interval of the batches. All links share its phase, and the media threads tick just before.
const BATCH_INTERVAL: Duration = flotilla_media::tick::TICK;
/// Queued bytes at which a batch is full.
const BATCH_BYTES: usize = 64 * 1024;
/// Size in bytes up to which a receive log overtakes.
const SMALL_BYTES: usize = 4 * 1024;
/// Memory overhead per message in bytes.
const BYTES_OVERHEAD: usize = 256;

/// A message in a link's send queue.
pub(super) struct Queued {
    pub(super) at: Instant,
    pub(super) body: Body,
    pub(super) reliable: bool,
    /// The boot id that the destination node must have, or `None` if the message stays valid after
    /// that node restarts.
    pub(super) boot: Option<BootId>,
    pub(super) delivery: Option<Delivery>,
}

impl Queued {
    fn fits(&self, state: &State) -> bool {
        match &self.body {
            _ if !self.reliable => state.priority_bytes <= BYTES_LOSSY_MAX,
            Body::Data(data) if !data.only.is_empty() && !data.is_standby_copy() => {
                state.bytes <= BYTES_REPLAY_MAX
            }
            Body::Publication(_) => state.bytes <= BYTES_REPLAY_MAX,
            _ => state.bytes <= BYTES_MAX,
        }
    }

    fn may_wait(&self) -> bool {
        match &self.body {
            Body::LogCopy(copy) => !copy.is_urgent,
            Body::Checkpoint(checkpoint) => checkpoint.is_periodic,
            Body::CheckpointAck(_) => true,
            Body::Data(data) => data.is_standby_copy() && !data.is_awaited(),
            _ => false,
        }
    }

    fn len(&self) -> usize {
        let body = match &self.body {
            Body::Data(data) => data.encoded_len(),
            Body::Publication(publication) => publication.encoded_len(),
            Body::LogCopy(copy) => copy.encoded_len(),
            Body::Speakers(speakers) => speakers.encoded_len(),
            Body::Checkpoint(checkpoint) => checkpoint.encoded_len(),
            Body::ReplayRequest(request) => request.encoded_len(),
            Body::ReplayEnd(end) => end.encoded_len(),
            Body::CheckpointAck(ack) => ack.encoded_len(),
            Body::Backpressure(update) => update.encoded_len(),
            Body::AudienceReport(report) => report.encoded_len(),
            Body::ViewerCheckpoint(checkpoint) => checkpoint.encoded_len(),
        };
        body + BYTES_OVERHEAD
    }
}

/// The sending half of a link's queue.
pub(super) struct Queue(Arc<Shared>);

/// The receiving half of a link's queue.
pub(super) struct QueueReceiver(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The messages that wait for `batch_at`. Each list has the messages with their sizes.
    batch: Vec<(usize, Queued)>,
    batch_at: Option<Instant>,
    /// The messages that the link takes first, even if its window is full.
    priority: VecDeque<(usize, Queued)>,
    ordinary: VecDeque<(usize, Queued)>,
    /// The number of each participant's receive logs in `ordinary`. A confirmation also covers
    /// the earlier updates, so no update may overtake them.
    ordinary_logs: HashMap<String, usize>,
    bytes: usize,
    batch_bytes: usize,
    priority_bytes: usize,
    /// One guard per message that was queued during congestion. Each applies backpressure to its message's sender.
    shares: Vec<Share>,
    /// Whether the link is connected. A disconnected link applies no backpressure.
    is_up: bool,
    has_failed: bool,
    is_lost: bool,
    is_closed: bool,
}

impl State {
    const fn is_down(&self) -> bool {
        self.has_failed || self.is_lost
    }

    fn drop_deliveries(&mut self) {
        let ready = self.priority.iter_mut().chain(&mut self.ordinary);
        for (_, queued) in ready.chain(&mut self.batch) {
            queued.delivery = None;
        }
    }

    fn release_batch(&mut self) {
        self.batch_bytes = 0;
        for (len, queued) in self.batch.drain(..) {
            let overtakes = match &queued.body {
                Body::LogCopy(copy)
                    if len > SMALL_BYTES || self.ordinary_logs.contains_key(&copy.sid) =>
                {
                    *self.ordinary_logs.entry(copy.sid.clone()).or_default() += 1;
                    false
                }
                Body::LogCopy(_) => true,
                _ => !queued.reliable,
            };
            if overtakes {
                self.priority_bytes += len;
                self.priority.push_back((len, queued));
            } else {
                self.ordinary.push_back((len, queued));
            }
        }
    }

    fn pop_ordinary(&mut self) -> Option<(usize, Queued)> {
        let (len, queued) = self.ordinary.pop_front()?;
        if let Body::LogCopy(copy) = &queued.body
            && let Some(count) = self.ordinary_logs.get_mut(&copy.sid)
        {
            *count -= 1;
            if *count == 0 {
                self.ordinary_logs.remove(&copy.sid);
            }
        }
        Some((len, queued))
    }

    fn pop(&mut self, is_window_open: bool) -> Option<Queued> {
        if self.batch_at.is_some_and(|at| at <= Instant::now()) {
            // A timer that stays set saves the wakeup by the next batch's first message.
            self.batch_at = (!self.batch.is_empty()).then(next_batch);
            self.release_batch();
        }
        let (len, queued) = match self.priority.pop_front() {
            Some((len, queued)) => {
                self.priority_bytes -= len;
                (len, queued)
            }
            None if is_window_open => self.pop_ordinary()?,
            None => return None,
        };
        self.bytes -= len;
        if self.bytes <= BYTES_CONGESTED {
            self.shares.clear();
        }
        Some(queued)
    }
}

fn next_batch() -> Instant {
    next_aligned_tick(BATCH_INTERVAL).into_std()
}

impl Queue {
    /// Creates an empty queue and returns both halves.
    pub(super) fn new() -> (Self, QueueReceiver) {
        let shared = Arc::<Shared>::default();
        (Self(shared.clone()), QueueReceiver(shared))
    }

    /// Queues a message. Returns false if the queue is full or closed.
    pub(super) fn push(&self, mut queued: Queued) -> bool {
        let len = queued.len();
        let mut state = lock(&self.0.state);
        if state.is_closed || !queued.fits(&state) {
            return false;
        }
        if state.is_down() {
            queued.delivery = None;
        }
        state.bytes += len;
        state.batch_bytes += len;
        let waits = queued.may_wait() && state.batch_bytes < BATCH_BYTES;
        state.batch.push((len, queued));
        if !waits {
            state.release_batch();
        } else if state.batch_at.is_none() {
            state.batch_at = Some(next_batch());
        } else {
            return true;
        }
        drop(state);
        self.0.changed.notify_one();
        true
    }

    /// Keeps the `share` guard alive while the link is congested. This applies backpressure to the
    /// client that sent the message.
    pub(super) fn hold_while_congested(&self, share: Share) {
        let mut state = lock(&self.0.state);
        if state.bytes > BYTES_CONGESTED && state.is_up {
            state.shares.push(share);
        }
    }

    /// Returns whether the node is lost or has failed. The queue then keeps no deliveries.
    pub(super) fn is_down(&self) -> bool {
        lock(&self.0.state).is_down()
    }

    pub(super) fn set_lost(&self, is_lost: bool) {
        let mut state = lock(&self.0.state);
        state.is_lost = is_lost;
        if is_lost {
            state.drop_deliveries();
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        lock(&self.0.state).is_closed = true;
        self.0.changed.notify_one();
    }
}

impl QueueReceiver {
    /// Receives the next message, but only an overtaking one unless `is_window_open`.
    /// Returns `None` once the queue is closed and empty. Cancel safe.
    pub(super) async fn next(&mut self, is_window_open: bool) -> Option<Queued> {
        loop {
            let batch_at = {
                let mut state = lock(&self.0.state);
                let next = state.pop(is_window_open);
                if next.is_some() || state.is_closed && state.bytes == 0 {
                    return next;
                }
                state.batch_at
            };
            tokio::select! {
                () = self.0.changed.notified() => {}
                () = sleep_until(batch_at) => {}
            }
        }
    }

    /// Records whether the link is connected. A disconnect unblocks all senders that this queue was
    /// throttling.
    pub(super) fn set_up(&self, is_up: bool) {
        let mut state = lock(&self.0.state);
        state.is_up = is_up;
        if is_up {
            state.has_failed = false;
        } else {
            state.shares.clear();
        }
    }

    /// Marks the node as down until the link is connected again.
    pub(super) fn set_failed(&self) {
        let mut state = lock(&self.0.state);
        if !std::mem::replace(&mut state.has_failed, true) {
            state.drop_deliveries();
        }
    }

    /// See [`Queue::is_down`].
    pub(super) fn is_down(&self) -> bool {
        lock(&self.0.state).is_down()
    }
}

impl Drop for QueueReceiver {
    fn drop(&mut self) {
        lock(&self.0.state).is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::proto;

    fn data(only: &str, reliable: bool) -> Queued {
        let data = proto::Data {
            only: only.into(),
            payload: vec![0; 100_000].into(),
            ..proto::Data::default()
        };
        Queued {
            at: Instant::now(),
            body: Body::Data(data),
            reliable,
            boot: None,
            delivery: None,
        }
    }

    #[tokio::test]
    async fn inter_node_queue_full_of_resent_data_messages_still_accepts_new_reliable_messages() {
        let (queue, mut waiting) = Queue::new();
        let replayed = (0..1000).take_while(|_| queue.push(data("PA_a", true)));
        let replayed = replayed.count();
        assert!((300..1000).contains(&replayed), "{replayed} messages");
        let lossy = (0..1000).take_while(|_| queue.push(data("", false)));
        assert_eq!(lossy.count(), 11);
        for _ in 0..11 {
            assert!(!waiting.next(false).await.expect("waits").reliable);
        }
        let new = (0..1000).take_while(|_| queue.push(data("", true))).count();
        assert!((300..1000).contains(&new), "{new} messages");
        // Messages are dequeued in order, which frees their capacity.
        for _ in 0..replayed {
            let queued = waiting.next(true).await.expect("waits");
            assert!(matches!(queued.body, Body::Data(data) if data.only == "PA_a"));
        }
        assert!(queue.push(data("", true)));
        drop(queue);
        for _ in 0..=new {
            let queued = waiting.next(true).await.expect("waits");
            assert!(matches!(queued.body, Body::Data(data) if data.only.is_empty()));
        }
        assert!(waiting.next(true).await.is_none());
    }

    #[tokio::test]
    async fn congested_inter_node_link_throttles_data_senders_until_it_empties_or_disconnects() {
        let backlog = flotilla_media::backlog::Backlog::default();
        let (queue, mut waiting) = Queue::new();
        waiting.set_up(true);
        queue.hold_while_congested(backlog.add(1));
        assert_eq!(backlog.bytes(), 0, "nothing waits");
        let queued = (0..20).filter(|_| queue.push(data("", true))).count();
        queue.hold_while_congested(backlog.add(1));
        assert!(backlog.bytes() > 0);
        for _ in 0..queued {
            assert!(waiting.next(true).await.is_some());
        }
        assert_eq!(backlog.bytes(), 0);
        for _ in 0..20 {
            assert!(queue.push(data("", true)));
        }
        queue.hold_while_congested(backlog.add(1));
        assert!(backlog.bytes() > 0);
        waiting.set_up(false);
        queue.hold_while_congested(backlog.add(1));
        assert_eq!(backlog.bytes(), 0);
    }

    fn copy() -> Queued {
        Queued {
            body: Body::LogCopy(proto::LogCopy::default()),
            ..data("", true)
        }
    }

    #[tokio::test]
    async fn copies_wait_for_the_timer_a_full_batch_or_another_message() {
        let (queue, mut waiting) = Queue::new();
        let ready = || {
            let state = lock(&queue.0.state);
            state.priority.len() + state.ordinary.len()
        };
        assert!(queue.push(copy()) && queue.push(copy()));
        assert_eq!(ready(), 0);
        assert!(waiting.next(true).await.is_some());
        assert_eq!(ready(), 1);
        assert!(
            queue.push(copy())
                && queue.push(Queued {
                    body: Body::ReplayEnd(Default::default()),
                    ..copy()
                })
        );
        assert_eq!(ready(), 3);
        let batch = (0..1000)
            .take_while(|_| queue.push(copy()) && ready() == 3)
            .count();
        assert!((200..300).contains(&batch), "{batch}");
    }

    #[test]
    fn small_receive_log_overtakes_all_but_the_earlier_logs_of_its_participant() {
        let (queue, _waiting) = Queue::new();
        let push = |sid: &str, len| {
            let copy = proto::LogCopy {
                sid: sid.into(),
                log: vec![0; len].into(),
                is_urgent: true,
                ..Default::default()
            };
            assert!(queue.push(Queued {
                body: Body::LogCopy(copy),
                ..data("", true)
            }));
        };
        let take = |is_window_open| {
            let taken = std::iter::from_fn(|| lock(&queue.0.state).pop(is_window_open));
            Vec::from_iter(taken.map(|queued| match queued.body {
                Body::LogCopy(copy) => copy.log.len(),
                _ => 0,
            }))
        };
        assert!(queue.push(data("", true)));
        push("PA_bulk", 9000);
        push("PA_bulk", 1);
        push("PA_other", 2);
        assert_eq!(take(false), [2]);
        assert_eq!(take(true), [0, 9000, 1]);
        push("PA_bulk", 3);
        assert_eq!(take(false), [3]);
    }

    #[test]
    fn receipt_is_dropped_unconfirmed_while_the_node_is_down() {
        let (queue, waiting) = Queue::new();
        let guard = Arc::new(());
        let push = || {
            let held = guard.clone();
            let receipt =
                flotilla_rooms::receipt::Receipt::new(move || panic!("confirmed {held:?}"));
            queue.push(Queued {
                delivery: Some(receipt.delivery()),
                ..copy()
            });
            drop(receipt);
            Arc::strong_count(&guard) - 1
        };
        assert_eq!(push(), 1);
        waiting.set_failed();
        assert_eq!(push(), 0);
        waiting.set_up(true);
        assert_eq!(push(), 1);
        queue.set_lost(true);
        assert_eq!(push(), 0);
    }

    #[test]
    fn push_fails_after_the_receiver_is_dropped() {
        let (queue, waiting) = Queue::new();
        assert!(queue.push(data("", true)));
        drop(waiting);
        assert!(!queue.push(data("", true)));
    }
}
