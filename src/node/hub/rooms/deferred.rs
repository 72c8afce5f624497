//! Data from nodes that have applied more of the log than this one. It waits here until this node
//! has applied the revision that the sending node had: only then the readers are known. Owned by
//! [`super::Rooms`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_model::id::BootId;
use prost::Message as _;

use crate::mesh::proto;

/// Messages of one node that wait for a revision, oldest first.
#[derive(Default)]
pub(super) struct Ahead {
    waiting: VecDeque<(Instant, Waiting)>,
    bytes: usize,
}

/// A message that may have to wait for a revision.
pub(super) enum Waiting {
    Data(proto::Data),
    Wanted(proto::Wanted),
    /// Needs no revision, but must not overtake the answer that it ends.
    Answered(BootId, proto::Answered),
}

impl Waiting {
    const fn revision(&self) -> u64 {
        match self {
            Self::Data(data) => data.revision,
            Self::Wanted(wanted) => wanted.revision,
            Self::Answered(..) => 0,
        }
    }

    /// Bytes of memory, about.
    fn len(&self) -> usize {
        match self {
            Self::Data(data) => data.payload.len(),
            Self::Wanted(wanted) => wanted.encoded_len(),
            Self::Answered(_, answered) => answered.encoded_len(),
        }
    }
}

/// Bytes that may wait for one node. Beyond it the oldest messages are handled with the state as it
/// is.
const AHEAD_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long a message of another region waits. That region may have died before it exported the revision.
const IMPORT_MAX: Duration = Duration::from_secs(1);

impl Ahead {
    pub(super) fn push(&mut self, now: Instant, waiting: Waiting) {
        self.bytes += waiting.len();
        self.waiting.push_back((now, waiting));
    }

    /// The next message that this revision, or the lack of space, lets through. With `now`, also one that
    /// has waited for [`IMPORT_MAX`].
    pub(super) fn pop(&mut self, revision: u64, now: Option<Instant>) -> Option<Waiting> {
        let (since, first) = self.waiting.front()?;
        let is_due = first.revision() <= revision || now >= Some(*since + IMPORT_MAX);
        if !is_due && self.bytes <= AHEAD_BYTES_MAX {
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
