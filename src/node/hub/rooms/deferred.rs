//! Defers messages from nodes that are ahead of this node in applying the Raft log.
//!
//! This node can determine a message's recipients only after it reaches the sending node's state
//! revision. [`super::Rooms`] owns the queues.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_model::id::BootId;
use prost::Message as _;

use crate::mesh::proto;

/// Deferred messages from one node, oldest first.
#[derive(Default)]
pub(super) struct DeferredQueue {
    waiting: VecDeque<(Instant, Deferred)>,
    bytes: usize,
}

/// A message that is deferred until this node reaches the sender's revision.
pub(super) enum Deferred {
    Data(proto::Data),
    ReplayRequest(proto::ReplayRequest),
    /// Marks the end of a data message replay. It is queued only so that it cannot overtake the
    /// replayed messages.
    ReplayEnd(BootId, proto::ReplayEnd),
}

impl Deferred {
    const fn revision(&self) -> u64 {
        match self {
            Self::Data(data) => data.revision,
            Self::ReplayRequest(request) => request.revision,
            Self::ReplayEnd(..) => 0,
        }
    }

    /// Returns the approximate size in bytes.
    fn len(&self) -> usize {
        match self {
            Self::Data(data) => data.payload.len(),
            Self::ReplayRequest(request) => request.encoded_len(),
            Self::ReplayEnd(_, end) => end.encoded_len(),
        }
    }
}

/// Maximum bytes of deferred messages per sending node. A message normally waits until this node
/// reaches the sender's state revision. Above this limit, the oldest messages stop waiting.
const DEFERRED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum time to defer a message from another region. That region may fail before this node has
/// imported the message's revision.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl DeferredQueue {
    pub(super) fn push(&mut self, now: Instant, waiting: Deferred) {
        self.bytes += waiting.len();
        self.waiting.push_back((now, waiting));
    }

    /// Pops the oldest message once `revision` has reached the state revision at which the message
    /// was sent. Pops it earlier if the queue is too large, or if [`IMPORT_TIMEOUT`] has passed by
    /// `now`.
    pub(super) fn pop(&mut self, revision: u64, now: Option<Instant>) -> Option<Deferred> {
        let (since, first) = self.waiting.front()?;
        let is_due = first.revision() <= revision || now >= Some(*since + IMPORT_TIMEOUT);
        if !is_due && self.bytes <= DEFERRED_BYTES_MAX {
            return None;
        }
        let (_, waiting) = self.waiting.pop_front()?;
        self.bytes -= waiting.len();
        Some(waiting)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}
