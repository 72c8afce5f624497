//! Bounds the delay of lossy data messages on an inter-node link.
//!
//! The other node does not acknowledge lossy frames. The link therefore sends heartbeats between
//! them, and treats each echo as the acknowledgement of all earlier frames.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::time::Instant;

use flotilla_media::lossy::{Fragment, LossyQueue, SendWindow, TARGET_LATENCY};
use prost::Message as _;

use super::Body;
use super::proto::link_request::Message;
use super::proto::{Data, Frame, Heartbeat};

/// Bytes between two heartbeats. A lower value costs more CPU time.
const HEARTBEAT_BYTES: usize = 8 * 1024;
/// Minimum size of the send window in bytes.
const WINDOW_MIN: usize = 2 * HEARTBEAT_BYTES;
/// Maximum size of the send window, and of the queue, in bytes.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The value of `Data.channel` for data tracks.
const DATA_TRACK: u32 = 2;

/// The lossy data messages of one gRPC stream.
pub(super) struct LossySender {
    queue: LossyQueue<Data>,
    window: SendWindow,
    hasher: RandomState,
    /// Bytes sent since the last heartbeat.
    recent: usize,
    /// The token of each unanswered heartbeat, and the bytes that its echo acknowledges.
    heartbeats: VecDeque<(u64, usize)>,
    unacked: usize,
}

impl LossySender {
    pub(super) fn new() -> Self {
        Self {
            queue: LossyQueue::new(TARGET_LATENCY, BYTES_MAX),
            window: SendWindow::new(WINDOW_MIN, BYTES_MAX),
            hasher: RandomState::new(),
            recent: 0,
            heartbeats: VecDeque::new(),
            unacked: 0,
        }
    }

    pub(super) fn push(&mut self, at: Instant, data: Data) {
        let fragment = (data.channel == DATA_TRACK)
            .then(|| Fragment::of(self.hasher.hash_one(&data.from), &data.payload));
        let len = data.encoded_len();
        self.queue.push(at, data, len, fragment.flatten());
    }

    /// Returns whether the link should call [`Self::poll`].
    pub(super) fn is_ready(&self) -> bool {
        self.recent >= HEARTBEAT_BYTES || self.window.has_room() && !self.queue.is_empty()
    }

    /// Returns the next frame, or a heartbeat with `token`.
    pub(super) fn poll(&mut self, now: Instant, token: u64) -> Option<Message> {
        if self.recent >= HEARTBEAT_BYTES {
            let len = std::mem::take(&mut self.recent);
            self.unacked += len;
            self.heartbeats.push_back((token, len));
            self.window.handle_write(now, len);
            return Some(Message::Heartbeat(Heartbeat { token }));
        }
        let data = self.queue.pop(now)?;
        self.recent += data.encoded_len();
        Some(Message::Frame(Frame {
            sequence: 0,
            body: Some(Body::Data(data)),
        }))
    }

    pub(super) fn handle_echo(&mut self, now: Instant, token: u64) {
        while let Some((_, len)) = self.heartbeats.pop_front_if(|(sent, _)| *sent <= token) {
            self.unacked -= len;
        }
        self.window.handle_ack(now, self.unacked);
    }

    /// Returns the number of messages dropped since the last call.
    pub(super) fn take_dropped(&mut self) -> u64 {
        self.queue.take_dropped()
    }
}
