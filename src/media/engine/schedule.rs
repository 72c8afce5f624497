//! A min-heap of peer deadlines, so that the engine never polls idle peers.
//!
//! Entries are never updated. If a deadline moves earlier, the engine adds a second entry. If it
//! moves later, the old entry causes one spurious wakeup. `Peer::scheduled` identifies the current
//! entry, and stale entries are dropped when they reach the top.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

use crate::command::PeerId;

#[derive(Default)]
pub(super) struct Schedule {
    heap: BinaryHeap<Reverse<(Instant, PeerId)>>,
}

impl Schedule {
    pub(super) fn push(&mut self, at: Instant, peer: PeerId) {
        self.heap.push(Reverse((at, peer)));
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }

    /// Returns the time of the earliest entry, which may be stale.
    pub(super) fn next(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((at, _))| *at)
    }

    /// Drops stale entries from the top of the heap.
    pub(super) fn drop_first_while(&mut self, is_stale: impl Fn(Instant, PeerId) -> bool) {
        while let Some(Reverse((at, peer))) = self.heap.peek()
            && is_stale(*at, *peer)
        {
            self.heap.pop();
        }
    }

    /// Pops the earliest entry if its deadline is exactly `at`.
    pub(super) fn pop_at(&mut self, at: Instant) -> Option<PeerId> {
        (self.next()? == at).then(|| self.pop_due(at))?
    }

    /// Pops a peer whose deadline has passed.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<PeerId> {
        if self.next()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, peer))| peer)
    }
}
