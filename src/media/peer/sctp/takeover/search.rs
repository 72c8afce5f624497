//! Finds the client's lowest outstanding TSN after a takeover, from the chunks that `inbound`
//! receives. The previous home acknowledged all lower TSNs. Guessing too high would acknowledge
//! data that never arrived.
//!
//! A sender retransmits its lowest outstanding TSN first (RFC 9260 §6.3.3). So once a
//! retransmission is detected, the lowest TSN seen is the result.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::peer::sctp::wire::is_before;

/// Maximum number of buffered chunks. On overflow the highest TSNs are dropped, and the client
/// retransmits them.
const HELD_MAX: usize = 256;
/// Reordering window: a chunk that arrives this long after a higher TSN counts as a retransmission.
/// A lower value misclassifies reordering; a higher one delays the search.
const REORDER: Duration = Duration::from_millis(50);
/// Maximum plausible distance of a client TSN from the checkpoint.
const AHEAD_MAX: u32 = 1 << 24;

/// Buffered DATA chunks, sorted by TSN.
#[derive(Default)]
pub(super) struct BufferedChunk(Vec<(u32, Bytes)>);

impl BufferedChunk {
    /// Buffers a chunk. Returns false if it is a duplicate.
    pub(super) fn insert(&mut self, tsn: u32, chunk: Bytes) -> bool {
        let at = self.0.partition_point(|(held, _)| is_before(*held, tsn));
        if self.0.get(at).is_some_and(|(held, _)| *held == tsn) {
            return false;
        }
        self.0.insert(at, (tsn, chunk));
        self.0.truncate(HELD_MAX);
        true
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn lowest(&self) -> Option<u32> {
        self.0.first().map(|(tsn, _)| *tsn)
    }

    pub(super) fn get(&self, tsn: u32) -> Option<&Bytes> {
        let mut held = self.0.iter();
        held.find(|(held, _)| *held == tsn).map(|(_, chunk)| chunk)
    }

    /// Returns the chunks with a TSN below `tsn`.
    pub(super) fn before(&self, tsn: u32) -> impl Iterator<Item = &Bytes> {
        let below = self
            .0
            .iter()
            .take_while(move |(held, _)| is_before(*held, tsn));
        below.map(|(_, chunk)| chunk)
    }

    /// Drops the chunks with a TSN below `tsn`.
    pub(super) fn drop_below(&mut self, tsn: u32) {
        self.0.retain(|(held, _)| !is_before(*held, tsn));
    }

    pub(super) fn take(&mut self) -> Vec<(u32, Bytes)> {
        std::mem::take(&mut self.0)
    }

    fn has_holes(&self) -> bool {
        self.0
            .windows(2)
            .any(|pair| matches!(pair, [(a, _), (b, _)] if a.wrapping_add(1) != *b))
    }
}

/// State of the search for the client's lowest outstanding TSN.
pub(super) struct Search {
    /// The previous home acknowledged at least up to this TSN.
    floor: u32,
    /// The highest TSN received, and its arrival time.
    highest: Option<(u32, Instant)>,
    /// End of the reordering window that an out-of-order chunk started.
    doubt: Option<Instant>,
}

impl Search {
    pub(super) const fn new(floor: u32) -> Self {
        Self {
            floor,
            highest: None,
            doubt: None,
        }
    }

    /// Returns whether `tsn` is after the checkpoint and within [`AHEAD_MAX`] of it.
    pub(super) const fn is_plausible(&self, tsn: u32) -> bool {
        is_before(self.floor, tsn) && tsn.wrapping_sub(self.floor) <= AHEAD_MAX
    }

    /// Records a plausible TSN whose chunk was just buffered. `is_new` is false for a duplicate.
    /// Returns the client's lowest outstanding TSN, if now known.
    pub(super) fn note(
        &mut self,
        now: Instant,
        tsn: u32,
        is_new: bool,
        held: &BufferedChunk,
    ) -> Option<u32> {
        let lowest = held.lowest()?;
        // No TSN up to the floor is outstanding, and a duplicate proves a retransmission.
        if tsn == self.floor.wrapping_add(1) || !is_new {
            return Some(lowest);
        }
        match self.highest {
            Some((highest, at)) if is_before(tsn, highest) => {
                if now.saturating_duration_since(at) >= REORDER {
                    return Some(lowest);
                }
                self.doubt.get_or_insert(now + REORDER);
            }
            _ => self.highest = Some((tsn, now)),
        }
        None
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.doubt
    }

    /// Handles the end of the reordering window. Returns the lowest outstanding TSN, if now known.
    pub(super) fn handle_timeout(&mut self, now: Instant, held: &BufferedChunk) -> Option<u32> {
        self.doubt.take_if(|at| *at <= now)?;
        // Mere reordering would have left no gaps by now, so a gap indicates a retransmission.
        held.lowest().filter(|_| held.has_holes())
    }
}
