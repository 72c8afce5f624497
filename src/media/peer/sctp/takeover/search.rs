//! Finds the client's lowest unacknowledged TSN after a takeover. The result must not be too high,
//! or the new home would acknowledge data that never arrived.
//!
//! A sender retransmits its lowest unacknowledged TSN first (RFC 9260 §6.3.3). The search therefore
//! waits for a retransmission, and then takes the lowest TSN received so far.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::peer::sctp::wire::is_before;

/// Maximum number of buffered chunks. On overflow the highest TSNs are dropped, and the client
/// retransmits them.
const BUFFERED_MAX: usize = 256;
/// Maximum delay attributed to reordering. A chunk that arrives this long after a higher TSN counts
/// as a retransmission. A lower value misclassifies reordering; a higher value delays recovery.
const REORDER_WINDOW: Duration = Duration::from_millis(50);
/// A repeat of the highest TSN within this time is a tail loss probe. libwebrtc's lowest RTO is 400 ms.
const PROBE_WINDOW: Duration = Duration::from_millis(350);
/// Maximum plausible distance between a client's TSN and the last acknowledged TSN in the takeover
/// checkpoint.
const AHEAD_MAX: u32 = 1 << 24;

/// Buffered DATA chunks, sorted by TSN.
#[derive(Default)]
pub(super) struct ChunkBuffer(Vec<(u32, Bytes)>);

impl ChunkBuffer {
    /// Buffers a chunk. Returns false if it is a duplicate.
    pub(super) fn insert(&mut self, tsn: u32, chunk: Bytes) -> bool {
        let at = self
            .0
            .partition_point(|(buffered, _)| is_before(*buffered, tsn));
        if self.0.get(at).is_some_and(|(buffered, _)| *buffered == tsn) {
            return false;
        }
        self.0.insert(at, (tsn, chunk));
        self.0.truncate(BUFFERED_MAX);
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
        let mut buffered = self.0.iter();
        buffered
            .find(|(buffered, _)| *buffered == tsn)
            .map(|(_, chunk)| chunk)
    }

    /// Returns the chunks with a TSN below `tsn`.
    pub(super) fn before(&self, tsn: u32) -> impl Iterator<Item = &Bytes> {
        let below = self
            .0
            .iter()
            .take_while(move |(buffered, _)| is_before(*buffered, tsn));
        below.map(|(_, chunk)| chunk)
    }

    /// Drops the chunks with a TSN below `tsn`.
    pub(super) fn drop_below(&mut self, tsn: u32) {
        self.0.retain(|(buffered, _)| !is_before(*buffered, tsn));
    }

    pub(super) fn take(&mut self) -> Vec<(u32, Bytes)> {
        std::mem::take(&mut self.0)
    }

    fn has_gaps(&self) -> bool {
        self.0
            .windows(2)
            .any(|pair| matches!(pair, [(a, _), (b, _)] if a.wrapping_add(1) != *b))
    }
}

/// State of the search for the client's lowest outstanding TSN.
pub(super) struct TsnSearch {
    /// The highest TSN that the previous home is known to have acknowledged.
    floor: u32,
    /// The highest TSN received, and its arrival time.
    highest: Option<(u32, Instant)>,
    /// Deadline for TSN gaps to close after an out-of-order chunk. If a gap remains, that chunk is
    /// treated as a retransmission.
    reorder_deadline: Option<Instant>,
    /// The last TSN whose repeat was taken for a tail loss probe.
    probed: Option<u32>,
}

impl TsnSearch {
    pub(super) const fn new(floor: u32) -> Self {
        Self {
            floor,
            highest: None,
            reorder_deadline: None,
            probed: None,
        }
    }

    /// Returns whether `tsn` is 1 to [`AHEAD_MAX`] above the last acknowledged TSN in the takeover
    /// checkpoint.
    pub(super) const fn is_plausible(&self, tsn: u32) -> bool {
        is_before(self.floor, tsn) && tsn.wrapping_sub(self.floor) <= AHEAD_MAX
    }

    /// Whether a duplicate may be a tail loss probe (RFC 8985 §7), with which Pion repeats its highest TSN once.
    /// `lacks_earlier` says that the chunk's message number follows a gap.
    pub(super) fn is_probe(&mut self, now: Instant, tsn: u32, lacks_earlier: bool) -> bool {
        let is_suspect = self.highest.is_some_and(|(highest, at)| {
            highest == tsn && (lacks_earlier || now < at + PROBE_WINDOW)
        });
        is_suspect && self.probed.replace(tsn) != Some(tsn)
    }

    /// Records the TSN of a chunk that was just buffered. The TSN must pass `is_plausible`, and
    /// `is_new` is false for a duplicate. Returns the client's lowest unacknowledged TSN once the
    /// search has found it.
    pub(super) fn note(
        &mut self,
        now: Instant,
        tsn: u32,
        is_new: bool,
        buffered: &ChunkBuffer,
    ) -> Option<u32> {
        let lowest = buffered.lowest()?;
        // Two cases reveal the client's lowest outstanding TSN. This chunk may directly follow
        // `floor`, which is already acknowledged. Or it may be a duplicate, and clients retransmit
        // their lowest outstanding TSN first.
        if tsn == self.floor.wrapping_add(1) || !is_new {
            return Some(lowest);
        }
        match self.highest {
            Some((highest, at)) if is_before(tsn, highest) => {
                if now.saturating_duration_since(at) >= REORDER_WINDOW {
                    return Some(lowest);
                }
                self.reorder_deadline.get_or_insert(now + REORDER_WINDOW);
            }
            _ => self.highest = Some((tsn, now)),
        }
        None
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.reorder_deadline
    }

    /// Stops waiting for reordered chunks once the deadline has passed. Returns the client's lowest
    /// outstanding TSN, if it is now known.
    pub(super) fn handle_timeout(&mut self, now: Instant, buffered: &ChunkBuffer) -> Option<u32> {
        self.reorder_deadline.take_if(|at| *at <= now)?;
        // Reordered chunks would have arrived by now. If gaps remain, the lowest buffered chunk
        // must be a retransmission.
        if buffered.has_gaps() {
            buffered.lowest()
        } else {
            None
        }
    }
}
