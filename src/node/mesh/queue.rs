//! The send queue of an inter-node link, bounded in bytes.
//!
//! Lossy and replayed messages have lower limits, so they cannot crowd out new reliable messages.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use flotilla_media::backlog::Share;
use flotilla_model::id::BootId;
use prost::Message as _;
use tokio::sync::mpsc;

use super::{Body, lock};
use crate::receipt::Delivery;

/// Maximum queued bytes. Above it, new messages are dropped and counted.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Queued bytes above which replayed messages are dropped. This leaves space for new messages when
/// many participants move at once.
const BYTES_REPLAY_MAX: usize = BYTES_MAX / 2;
/// Queued bytes above which lossy messages are dropped.
const BYTES_LOSSY_MAX: usize = 1024 * 1024;
/// Queued bytes above which the link is congested and applies backpressure to senders.
const BYTES_CONGESTED: usize = 1024 * 1024;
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
    /// Returns the queue size in bytes above which this message is dropped.
    fn limit(&self) -> usize {
        match &self.body {
            _ if !self.reliable => BYTES_LOSSY_MAX,
            Body::Data(data) if !data.only.is_empty() => BYTES_REPLAY_MAX,
            Body::Publication(_) => BYTES_REPLAY_MAX,
            _ => BYTES_MAX,
        }
    }

    fn len(&self) -> usize {
        let body = match &self.body {
            Body::Data(data) => data.encoded_len(),
            Body::Publication(publication) => publication.encoded_len(),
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
pub(super) struct Queue {
    sender: mpsc::UnboundedSender<(usize, Queued)>,
    load: Arc<Load>,
}

/// State shared by the queue's sender and receiver.
#[derive(Default)]
struct Load {
    bytes: AtomicUsize,
    /// Whether the link is connected. A disconnected link applies no backpressure.
    is_up: AtomicBool,
    /// One guard per message that was queued during congestion. A guard applies backpressure to the
    /// message's sender until `QueueReceiver` drops it.
    shares: Mutex<Vec<Share>>,
}

/// The receiving half of a link's queue.
pub(super) struct QueueReceiver {
    receiver: mpsc::UnboundedReceiver<(usize, Queued)>,
    load: Arc<Load>,
}

impl Queue {
    /// Creates an empty queue and returns both halves.
    pub(super) fn new() -> (Self, QueueReceiver) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let load = Arc::<Load>::default();
        let waiting = QueueReceiver {
            receiver,
            load: load.clone(),
        };
        (Self { sender, load }, waiting)
    }

    /// Queues a message. Returns false if the queue is full or closed.
    pub(super) fn push(&self, queued: Queued) -> bool {
        if self.load.bytes.load(Ordering::Relaxed) > queued.limit() {
            return false;
        }
        let len = queued.len();
        self.load.bytes.fetch_add(len, Ordering::Relaxed);
        self.sender.send((len, queued)).is_ok()
    }

    /// Keeps the `share` guard alive while the link is congested. This applies backpressure to the
    /// client that sent the message.
    pub(super) fn hold_while_congested(&self, share: Share) {
        let mut shares = lock(&self.load.shares);
        // Check for congestion under the lock. Otherwise the queue could drain and release its
        // guards just before this push, leaving the client paused.
        if self.load.is_congested() && self.load.is_up.load(Ordering::Relaxed) {
            shares.push(share);
        }
    }
}

impl Load {
    fn is_congested(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > BYTES_CONGESTED
    }
}

impl QueueReceiver {
    /// Receives the next message. Returns `None` once the queue is closed and empty. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Queued> {
        let (len, queued) = self.receiver.recv().await?;
        let before = self.load.bytes.fetch_sub(len, Ordering::Relaxed);
        if before > BYTES_CONGESTED && !self.load.is_congested() {
            lock(&self.load.shares).clear();
        }
        Some(queued)
    }

    /// Records whether the link is connected. A disconnect unblocks all senders that this queue was
    /// throttling.
    pub(super) fn set_up(&self, is_up: bool) {
        let mut shares = lock(&self.load.shares);
        self.load.is_up.store(is_up, Ordering::Relaxed);
        if !is_up {
            shares.clear();
        }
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
        assert!(!queue.push(data("", false)), "may be lost");
        let new = (0..1000).take_while(|_| queue.push(data("", true))).count();
        assert!((300..1000).contains(&new), "{new} messages");
        // Messages are dequeued in order, which frees their capacity.
        for _ in 0..replayed {
            let queued = waiting.next().await.expect("waits");
            assert!(matches!(queued.body, Body::Data(data) if data.only == "PA_a"));
        }
        assert!(queue.push(data("", true)));
        drop(queue);
        for _ in 0..=new {
            let queued = waiting.next().await.expect("waits");
            assert!(matches!(queued.body, Body::Data(data) if data.only.is_empty()));
        }
        assert!(waiting.next().await.is_none());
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
            assert!(waiting.next().await.is_some());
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

    #[test]
    fn push_fails_after_the_receiver_is_dropped() {
        let (queue, waiting) = Queue::new();
        assert!(queue.push(data("", true)));
        drop(waiting);
        assert!(!queue.push(data("", true)));
    }
}
