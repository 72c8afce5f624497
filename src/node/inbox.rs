//! The bounded input queue of a session task, with an overflow policy for each kind of message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_media::event::Urgency;
use flotilla_media::id::PeerId;
use flotilla_media::peer::credit::SendCredit;
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::id::Epoch;
use flotilla_rooms::Update;
use flotilla_signal::connect::HttpError;
use flotilla_signal::media::{self, Target};
use flotilla_signal::proto::SignalRequest;
use flotilla_signal::session::Resuming;
use flotilla_signal::whip;
use tokio::sync::{mpsc, oneshot};

pub mod connection;

use connection::Connection;

/// Inbox capacity in messages. On overflow the session ends and its client must resume.
const INBOX_MAX: usize = 64 * 1024;
/// Number of inbox slots that replaceable messages may not use.
const RESERVED: usize = INBOX_MAX / 2;

/// Carries a session's response to the handler of a WHIP or WHEP request.
pub type HttpResponder = oneshot::Sender<Result<whip::Response, HttpError>>;

/// A message for a session.
#[derive(Debug)]
pub enum Message {
    /// News of the session's room.
    Room(Update),
    /// An event from the media engine.
    Media(media::Event),
    /// The media engine asks for [`flotilla_media::command::Command::Echo`].
    Echo(PeerId),
    /// A signalling request from the client.
    Request {
        /// Id of the signal connection.
        connection: u64,
        /// The request's position on that connection, from 1.
        number: u64,
        /// The decoded request.
        request: Box<SignalRequest>,
    },
    /// A PATCH request of a WHIP or WHEP client.
    Patch(Box<whip::Patch>, HttpResponder),
    /// The first signal connection is established.
    Connected(Connection),
    /// The client resumes on a new signal connection.
    Resume(Box<Resuming>, Connection),
    /// A signal connection closed.
    SignalClosed {
        /// Id of the connection, or 0 if the first connection was never established.
        connection: u64,
    },
    /// A snapshot of one of the session's peer connections, to send to the standbys as a takeover
    /// checkpoint.
    Checkpoint {
        /// The peer connection.
        target: Target,
        /// Its state.
        snapshot: Box<ConnectionSnapshot>,
        /// The SRTP indices that it may use once the checkpoint is stored.
        credit: SendCredit,
        /// How soon the standbys need it.
        urgency: Urgency,
    },
    /// Another node serves the participant as of the given epoch. The session ends at once and
    /// confirms through the oneshot sender.
    Release(Epoch, oneshot::Sender<()>),
    /// The shard's media engine restarted and lost all peer connections.
    EngineLost {
        /// Whether a packet from this session's client caused the failure.
        is_cause: bool,
    },
    /// The node is draining.
    Drain,
    /// The node's lease expired, so other nodes may take over its participants.
    LeaseExpired,
    /// The node has a valid lease again.
    LeaseRenewed,
    /// The node begins to stop. Sessions that cannot move end now, while their leave can commit.
    Stopping,
    /// The node is shutting down.
    Shutdown,
}

/// The sending half of a session's inbox. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Inbox {
    queue: mpsc::Sender<Message>,
    overrun: Arc<AtomicBool>,
    has_socket: Arc<AtomicBool>,
}

/// The receiving half of a session's inbox.
#[derive(Debug)]
pub struct InboxReceiver {
    queue: mpsc::Receiver<Message>,
    overrun: Arc<AtomicBool>,
}

impl Inbox {
    /// Creates an empty inbox and returns both halves.
    #[must_use]
    pub fn new() -> (Self, InboxReceiver) {
        let (sender, receiver) = mpsc::channel(INBOX_MAX);
        let overrun = Arc::new(AtomicBool::new(false));
        let inbox = Self {
            queue: sender,
            overrun: overrun.clone(),
            has_socket: Arc::default(),
        };
        let receiver = InboxReceiver {
            queue: receiver,
            overrun,
        };
        (inbox, receiver)
    }

    /// Queues a message that must not be lost. If the queue is full, sets the `overrun` flag, which
    /// ends the session.
    pub fn deliver(&self, message: Message) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.queue.try_send(message) {
            self.overrun.store(true, Ordering::Relaxed);
        }
    }

    /// Queues a message that may be dropped. Drops it and returns false if the queue is at least
    /// half full.
    pub fn offer(&self, message: Message) -> bool {
        self.queue.capacity() > RESERVED && self.queue.try_send(message).is_ok()
    }

    /// Whether the session's client has an open WebSocket.
    #[must_use]
    pub fn has_socket(&self) -> bool {
        self.has_socket.load(Ordering::Relaxed)
    }

    /// Sets what [`Self::has_socket`] returns.
    pub fn set_has_socket(&self, has_socket: bool) {
        self.has_socket.store(has_socket, Ordering::Relaxed);
    }

    /// Queues a message, waiting for capacity. Returns false if the session has ended.
    pub async fn send(&self, message: Message) -> bool {
        self.queue.send(message).await.is_ok()
    }
}

impl flotilla_rooms::Inbox for Inbox {
    type ChangeLock = Arc<tokio::sync::Mutex<()>>;

    fn update(&self, update: Update) {
        self.deliver(match update {
            Update::Drain => Message::Drain,
            update => Message::Room(update),
        });
    }

    fn offer_update(&self, update: Update) {
        self.offer(Message::Room(update));
    }

    fn release(&self) {
        self.deliver(Message::Release(Epoch(u64::MAX), oneshot::channel().0));
    }

    fn is_same(&self, other: &Self) -> bool {
        self.queue.same_channel(&other.queue)
    }

    fn is_idle(&self) -> bool {
        !self.queue.is_closed() && self.queue.capacity() == INBOX_MAX
    }
}

impl InboxReceiver {
    /// Receives the next message. Returns `None` if the inbox is overrun, or closed and empty.
    /// Cancel safe.
    pub async fn receive(&mut self) -> Option<Message> {
        if self.overrun.load(Ordering::Relaxed) {
            return None;
        }
        self.queue.recv().await
    }

    /// Returns the next message without waiting.
    pub fn try_receive(&mut self) -> Option<Message> {
        self.queue.try_recv().ok()
    }

    /// Returns whether [`Inbox::deliver`] dropped a message because the queue was full.
    #[must_use]
    pub fn is_overrun(&self) -> bool {
        self.overrun.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nearly_full_session_queue_drops_replaceable_messages_but_accepts_control_messages() {
        let (inbox, mut receiver) = Inbox::new();
        let mut taken = 0;
        while inbox.offer(Message::Shutdown) {
            taken += 1;
        }
        assert_eq!(taken, INBOX_MAX - RESERVED);
        assert!(!receiver.is_overrun());
        for _ in 0..RESERVED {
            inbox.deliver(Message::Shutdown);
        }
        assert!(!receiver.is_overrun());
        assert!(receiver.receive().await.is_some());
        inbox.deliver(Message::Shutdown);
        inbox.deliver(Message::Shutdown);
        assert!(receiver.is_overrun());
        assert!(receiver.receive().await.is_none());
    }
}
