//! What waits for a link's task: bounded in bytes, each kind of message by a bound of its own, so that none keeps one
//! out that matters more.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use flotilla_media::backlog::Share;
use flotilla_model::id::BootId;
use prost::Message as _;
use tokio::sync::mpsc;

use super::{Body, lock};
use crate::receipt::Leg;

/// Bytes that may wait. When there are more, the newest message is dropped and counted: the node behind the link has
/// not taken anything for long.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Before what is sent again to one participant: when many move at once, what is new still has room behind it.
const BYTES_AGAIN_MAX: usize = BYTES_MAX / 2;
/// Before what may be lost.
const BYTES_LOSSY_MAX: usize = 1024 * 1024;
/// Waiting bytes from which the link is busy: the senders of new messages wait.
const BYTES_BUSY: usize = 1024 * 1024;
/// What a message takes beside its body.
const BYTES_EACH: usize = 256;

/// Something that waits for a link.
pub(super) struct Posted {
    pub(super) body: Body,
    pub(super) reliable: bool,
    /// The start of the node that it is for; `None`: whichever is there.
    pub(super) boot: Option<BootId>,
    pub(super) leg: Option<Leg>,
}

impl Posted {
    /// How many bytes may wait before this for it to wait as well.
    fn bound(&self) -> usize {
        match &self.body {
            _ if !self.reliable => BYTES_LOSSY_MAX,
            Body::Data(data) if !data.only.is_empty() => BYTES_AGAIN_MAX,
            _ => BYTES_MAX,
        }
    }

    fn len(&self) -> usize {
        let body = match &self.body {
            Body::Data(data) => data.encoded_len(),
            Body::Speakers(speakers) => speakers.encoded_len(),
            Body::Checkpoint(checkpoint) => checkpoint.encoded_len(),
            Body::Wanted(wanted) => wanted.encoded_len(),
            Body::Answered(answered) => answered.encoded_len(),
            Body::CheckpointAck(ack) => ack.encoded_len(),
            Body::Pace(pace) => pace.encoded_len(),
        };
        body + BYTES_EACH
    }
}

/// The giving end.
pub(super) struct Queue {
    sender: mpsc::UnboundedSender<(usize, Posted)>,
    load: Arc<Load>,
}

/// Shared by both ends.
#[derive(Default)]
struct Load {
    bytes: AtomicUsize,
    /// The link is connected. Senders do not wait for one that is not.
    is_up: AtomicBool,
    /// Of messages whose senders wait. Behind a lock because the giving end adds them and the
    /// taking end drops them.
    shares: Mutex<Vec<Share>>,
}

/// The taking end.
pub(super) struct Waiting {
    receiver: mpsc::UnboundedReceiver<(usize, Posted)>,
    load: Arc<Load>,
}

impl Queue {
    /// Both ends of an empty queue.
    pub(super) fn new() -> (Self, Waiting) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let load = Arc::<Load>::default();
        let waiting = Waiting {
            receiver,
            load: load.clone(),
        };
        (Self { sender, load }, waiting)
    }

    /// Lets something wait; false if too much does already, or nobody takes anything any more.
    pub(super) fn push(&self, posted: Posted) -> bool {
        if self.load.bytes.load(Ordering::Relaxed) > posted.bound() {
            return false;
        }
        let len = posted.len();
        self.load.bytes.fetch_add(len, Ordering::Relaxed);
        self.sender.send((len, posted)).is_ok()
    }

    /// Keeps the share of the message that was pushed last, if the link is busy.
    pub(super) fn keep_while_busy(&self, share: Share) {
        let mut shares = lock(&self.load.shares);
        // Checked under the lock: the taking end changes both values first and then locks to drop
        // the shares.
        if self.load.is_busy() && self.load.is_up.load(Ordering::Relaxed) {
            shares.push(share);
        }
    }
}

impl Load {
    fn is_busy(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > BYTES_BUSY
    }
}

impl Waiting {
    /// The next one; `None`: there will be none. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Posted> {
        let (len, posted) = self.receiver.recv().await?;
        let before = self.load.bytes.fetch_sub(len, Ordering::Relaxed);
        if before > BYTES_BUSY && !self.load.is_busy() {
            lock(&self.load.shares).clear();
        }
        Some(posted)
    }

    /// The link is up or down.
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

    fn data(only: &str, reliable: bool) -> Posted {
        let data = proto::Data {
            only: only.into(),
            payload: vec![0; 100_000].into(),
            ..proto::Data::default()
        };
        Posted {
            body: Body::Data(data),
            reliable,
            boot: None,
            leg: None,
        }
    }

    #[tokio::test]
    async fn what_is_sent_again_leaves_room_for_what_is_new() {
        let (queue, mut waiting) = Queue::new();
        let again = (0..1000).take_while(|_| queue.push(data("PA_a", true)));
        let again = again.count();
        assert!((300..1000).contains(&again), "{again} messages");
        assert!(!queue.push(data("", false)), "may be lost");
        let new = (0..1000).take_while(|_| queue.push(data("", true))).count();
        assert!((300..1000).contains(&new), "{new} messages");
        // In order, and with what was taken the room comes back.
        for _ in 0..again {
            let posted = waiting.next().await.expect("waits");
            assert!(matches!(posted.body, Body::Data(data) if data.only == "PA_a"));
        }
        assert!(queue.push(data("", true)));
        drop(queue);
        for _ in 0..=new {
            let posted = waiting.next().await.expect("waits");
            assert!(matches!(posted.body, Body::Data(data) if data.only.is_empty()));
        }
        assert!(waiting.next().await.is_none());
    }

    #[tokio::test]
    async fn senders_wait_for_a_busy_link_unless_it_is_down() {
        let backlog = flotilla_media::backlog::Backlog::default();
        let (queue, mut waiting) = Queue::new();
        waiting.set_up(true);
        queue.keep_while_busy(backlog.add(1));
        assert_eq!(backlog.bytes(), 0, "nothing waits");
        let posted = (0..20).filter(|_| queue.push(data("", true))).count();
        queue.keep_while_busy(backlog.add(1));
        assert!(backlog.bytes() > 0);
        for _ in 0..posted {
            assert!(waiting.next().await.is_some());
        }
        assert_eq!(backlog.bytes(), 0);
        for _ in 0..20 {
            assert!(queue.push(data("", true)));
        }
        queue.keep_while_busy(backlog.add(1));
        assert!(backlog.bytes() > 0);
        waiting.set_up(false);
        queue.keep_while_busy(backlog.add(1));
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn nothing_waits_for_nobody() {
        let (queue, waiting) = Queue::new();
        assert!(queue.push(data("", true)));
        drop(waiting);
        assert!(!queue.push(data("", true)));
    }
}
