//! Tracks the missing packets of a layer and schedules NACKs.
//!
//! [`crate::receive::stream`] reports gaps and arrivals, including retransmissions. The router
//! sends due sequence numbers as RTCP NACKs to a publisher, or as repair requests to another node.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum number of missing packets tracked for NACK. A longer run of lost packets is not NACKed,
/// and needs a key frame instead.
pub const MISSING_MAX: usize = 512;
/// Maximum number of NACKs per packet. With 5% loss in each direction, one attempt fails about 10%
/// of the time, so all ten fail with probability 10^-10.
const TRIES_MAX: u8 = 10;
/// Minimum interval between NACKs for one packet, so that a retransmission has time to arrive.
const RETRY_MIN: Duration = Duration::from_millis(25);
/// Limits on how long to wait for a reordered packet before sending a NACK. A longer wait would
/// cost more than a spurious NACK.
const REORDER_TIME_MAX: Duration = Duration::from_millis(40);
const REORDER_PACKETS_MAX: u64 = 96;
/// Maximum age of a packet to NACK. A subscriber's jitter buffer would discard an older one.
const AGE_MAX: Duration = Duration::from_secs(2);

/// Retransmissions cannot keep up if this many packets are missing, the oldest for this long.
const BACKLOG_PACKETS: usize = 10;
const BACKLOG_AGE: Duration = Duration::from_millis(400);

/// Tolerance for packet reordering. A missing packet is NACKed when either threshold is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reordering {
    /// Time to wait for a missing packet before it is NACKed.
    pub time: Duration,
    /// A missing packet is NACKed once it is this many sequence numbers behind the newest packet.
    pub packets: u64,
}

#[derive(Clone, Copy, Debug)]
struct Missing {
    sequence: u64,
    since: Instant,
    /// Times of the first and the latest NACK.
    requested: Option<(Instant, Instant)>,
    tries: u8,
}

/// Whether a packet is a retransmission.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// A first transmission. This is known only if the sender marks its retransmissions, as RTX and
    /// relays do.
    Original,
    /// A retransmission.
    Repair,
    /// Either an original or a retransmission, because the sender does not mark retransmissions.
    Unknown,
}

/// The result of receiving a packet that was missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Repaired {
    /// RTT sample, measured from the packet's first NACK. It is too high if that NACK or its
    /// response was lost. That is safer than an underestimate, which would cause premature retries.
    pub round_trip: Option<Duration>,
    /// Whether the packet arrived in response to a NACK.
    pub was_requested: bool,
}

/// Tracks the missing packets of one layer in sequence number order, and schedules their NACKs.
#[derive(Debug)]
pub struct NackGenerator {
    missing: VecDeque<Missing>,
    /// The minimum reordering tolerance.
    reordering: Reordering,
    /// How much reordering is tolerated before a NACK is sent. It grows when packets arrive out of
    /// order, and shrinks when packets are lost.
    tolerance: Reordering,
    /// Highest sequence number received.
    highest: u64,
    /// Lowest missing sequence number that has not been NACKed yet.
    first_unrequested: Option<u64>,
    next: Option<Instant>,
    /// Number of recovered packets that had been lost rather than reordered.
    losses: u32,
    unrecovered: u64,
    requested: u64,
}

impl NackGenerator {
    /// Creates a generator with the given minimum reordering tolerance.
    #[must_use]
    pub fn new(reordering: Reordering) -> Self {
        Self {
            missing: VecDeque::new(),
            reordering,
            tolerance: reordering,
            highest: 0,
            first_unrequested: None,
            next: None,
            losses: 0,
            unrecovered: 0,
            requested: 0,
        }
    }

    /// Preallocates the list of missing packets. Called when a stream starts.
    pub fn reserve(&mut self) {
        self.missing.reserve(MISSING_MAX);
    }

    /// Returns the number of missing packets that were never recovered.
    #[must_use]
    pub fn unrecovered(&self) -> u64 {
        self.unrecovered
    }

    /// Returns how many sequence numbers were NACKed, including retries.
    #[must_use]
    pub fn requested(&self) -> u64 {
        self.requested
    }

    /// Returns whether no packet is missing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.missing.is_empty()
    }

    /// Returns when to call [`Self::due`] next, or `None` if no packet is missing.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.next
    }

    /// Records the sequence numbers `first..end` as missing.
    pub fn lost(&mut self, now: Instant, first: u64, end: u64) {
        let count = end.saturating_sub(first);
        if count > MISSING_MAX as u64 {
            self.unrecovered += count + self.missing.len() as u64;
            self.clear();
            return;
        }
        for sequence in first..end {
            if self.missing.len() == MISSING_MAX {
                self.missing.pop_front();
                self.unrecovered += 1;
            }
            self.missing.push_back(Missing {
                sequence,
                since: now,
                requested: None,
                tries: 0,
            });
        }
        if first < end {
            self.first_unrequested.get_or_insert(first);
            self.schedule(now + self.tolerance.time);
        }
    }

    /// Records the packets `first..end` as missing. They must be older than every packet received
    /// so far.
    pub fn lost_below(&mut self, now: Instant, first: u64, end: u64) {
        let room = (MISSING_MAX - self.missing.len()) as u64;
        for sequence in (first..end).rev().take(room.min(end - first) as usize) {
            self.missing.push_front(Missing {
                sequence,
                since: now,
                requested: None,
                tries: 0,
            });
            self.first_unrequested = Some(sequence);
        }
        self.schedule(now + self.tolerance.time);
    }

    /// Records a new highest sequence number. Schedules a NACK if a missing packet is now too far
    /// behind to be merely reordered.
    pub fn advanced(&mut self, now: Instant, highest: u64) {
        self.highest = highest;
        if let Some(first_unrequested) = self.first_unrequested
            && highest >= first_unrequested + self.tolerance.packets
        {
            self.schedule(now);
        }
    }

    fn schedule(&mut self, at: Instant) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// Records a packet that arrived out of order or by retransmission.
    pub fn arrived(&mut self, now: Instant, sequence: u64, origin: Origin) -> Repaired {
        let found = self
            .missing
            .binary_search_by_key(&sequence, |missing| missing.sequence);
        let Ok(index) = found else {
            return Repaired {
                round_trip: None,
                was_requested: false,
            };
        };
        let Some(missing) = self.missing.remove(index) else {
            unreachable!("the binary search returned this index");
        };
        let waited = missing
            .requested
            .map(|(first, _)| now.saturating_duration_since(first));
        let was_reordered = match origin {
            Origin::Original => true,
            Origin::Repair => false,
            Origin::Unknown => waited.is_none(),
        };
        self.adapt_tolerance(now, &missing, was_reordered);
        if self.missing.is_empty() {
            self.next = None;
        }
        if self.first_unrequested == Some(sequence) {
            self.first_unrequested = self
                .missing
                .range(index..)
                .find(|missing| missing.requested.is_none())
                .map(|missing| missing.sequence);
        }
        Repaired {
            round_trip: if !was_reordered && missing.tries <= 3 {
                waited
            } else {
                None
            },
            was_requested: waited.is_some() && !was_reordered,
        }
    }

    /// Adapts the tolerance to observed reordering. It grows quickly and shrinks slowly.
    fn adapt_tolerance(&mut self, now: Instant, missing: &Missing, was_reordered: bool) {
        let tolerance = &mut self.tolerance;
        if was_reordered {
            let late = now.saturating_duration_since(missing.since);
            let behind = self.highest.saturating_sub(missing.sequence);
            tolerance.time = tolerance.time.max(late + late / 4).min(REORDER_TIME_MAX);
            tolerance.packets = tolerance.packets.max(behind + 2).min(REORDER_PACKETS_MAX);
        } else {
            // Shrink the reordering tolerance only on every 16th loss. A spurious NACK costs a
            // retransmission, while a late NACK costs only milliseconds.
            self.losses = self.losses.wrapping_add(1);
            if self.losses.is_multiple_of(16) {
                let base = self.reordering;
                tolerance.time -= tolerance.time.saturating_sub(base.time) / 4;
                tolerance.packets -= tolerance.packets.saturating_sub(base.packets).div_ceil(4);
            }
        }
    }

    /// Handles a duplicate packet from a sender without RTX. A duplicate suggests that a NACKed
    /// packet was only reordered, so later NACKs wait longer.
    pub fn handle_duplicate(&mut self) {
        let tolerance = &mut self.tolerance;
        tolerance.time = (tolerance.time + Duration::from_millis(1)).min(REORDER_TIME_MAX);
        tolerance.packets = (tolerance.packets + 2).min(REORDER_PACKETS_MAX);
    }

    /// Clears the list of missing packets.
    pub fn clear(&mut self) {
        self.missing.clear();
        self.next = None;
        self.first_unrequested = None;
    }

    /// Writes the sequence numbers due for a NACK to `out` in ascending order, and marks them as
    /// requested. Returns their count; call again if `out` is full. `highest` is the highest
    /// sequence number received.
    pub fn due(&mut self, now: Instant, rtt: Duration, highest: u64, out: &mut [u64]) -> usize {
        self.first_unrequested = None;
        self.highest = highest;
        let mut count = 0;
        let mut index = 0;
        let mut next: Option<Instant> = None;
        while let Some(missing) = self.missing.get_mut(index) {
            let is_expired = missing.tries >= TRIES_MAX || now > missing.since + AGE_MAX;
            let at = missing.due_at(now, rtt, self.tolerance, highest);
            if is_expired && at <= now {
                self.missing.remove(index);
                self.unrecovered += 1;
                continue;
            }
            if at <= now && count < out.len() {
                out[count] = missing.sequence;
                count += 1;
                missing.requested = Some((missing.requested.map_or(now, |(first, _)| first), now));
                missing.tries += 1;
                self.requested += 1;
            }
            if missing.requested.is_none() {
                self.first_unrequested.get_or_insert(missing.sequence);
            }
            let at = missing.due_at(now, rtt, self.tolerance, highest);
            next = Some(next.map_or(at, |next| next.min(at)));
            index += 1;
        }
        self.next = next;
        count
    }

    /// Returns whether retransmissions cannot keep up with the losses.
    #[must_use]
    pub fn has_backlog(&self, now: Instant) -> bool {
        let is_old = |oldest: &Missing| now >= oldest.since + BACKLOG_AGE;
        self.missing.len() >= BACKLOG_PACKETS && self.missing.front().is_some_and(is_old)
    }
}

impl Missing {
    fn due_at(&self, now: Instant, rtt: Duration, tolerance: Reordering, highest: u64) -> Instant {
        match self.requested {
            None if highest >= self.sequence + tolerance.packets => now,
            None => self.since + tolerance.time,
            Some((_, requested)) => {
                let interval = (rtt + rtt / 4 + Duration::from_millis(5)).max(RETRY_MIN);
                // Double the retry interval after more than three NACKs for the packet.
                requested + interval * if self.tries > 3 { 2 } else { 1 }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REORDER: Reordering = Reordering {
        time: Duration::from_millis(10),
        packets: 3,
    };
    const RTT: Duration = Duration::from_millis(40);

    fn due(nack: &mut NackGenerator, now: Instant, highest: u64) -> Vec<u64> {
        let mut out = [0; 64];
        let count = nack.due(now, RTT, highest, &mut out);
        out[..count].to_vec()
    }

    #[test]
    fn missing_packet_is_not_nacked_within_the_reordering_tolerance() {
        let now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 5, 6);
        assert_eq!(nack.deadline(), Some(now + REORDER.time));
        assert!(due(&mut nack, now, 6).is_empty());
        let repaired = nack.arrived(now, 5, Origin::Unknown);
        assert!(!repaired.was_requested);
        assert!(nack.is_empty());
        assert_eq!(nack.deadline(), None);
    }

    #[test]
    fn missing_packet_is_nacked_after_three_newer_packets_arrive() {
        let now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 5, 7);
        assert_eq!(due(&mut nack, now, 8), [5]);
        assert_eq!(due(&mut nack, now, 9), [6]);
    }

    #[test]
    fn nack_retries_are_spaced_by_rtt_up_to_a_retry_limit() {
        let mut now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 5, 6);
        let mut requested = vec![];
        for _ in 0..4_000 {
            if !due(&mut nack, now, 100).is_empty() {
                requested.push(now);
            }
            now += Duration::from_millis(1);
        }
        assert_eq!(requested.len(), usize::from(TRIES_MAX));
        assert_eq!(requested[1] - requested[0], Duration::from_millis(55));
        assert_eq!(nack.unrecovered(), 1);
        assert!(nack.is_empty());
    }

    #[test]
    fn retransmission_yields_an_rtt_sample() {
        let now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 5, 6);
        assert_eq!(due(&mut nack, now, 50), [5]);
        let repaired = nack.arrived(now + RTT, 5, Origin::Repair);
        assert_eq!(repaired.round_trip, Some(RTT));
        assert!(due(&mut nack, now + RTT * 9, 60).is_empty());
    }

    #[test]
    fn packet_loss_burst_that_exceeds_the_nack_list_capacity_is_not_nacked() {
        let now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 0, MISSING_MAX as u64 + 1);
        assert!(nack.is_empty());
        assert_eq!(nack.unrecovered(), MISSING_MAX as u64 + 1);
        for burst in 0..3 {
            nack.lost(now, 10_000 + burst * 300, 10_200 + burst * 300);
        }
        let mut out = [0; 1_024];
        assert_eq!(nack.due(now, RTT, 20_000, &mut out), MISSING_MAX);
    }

    #[test]
    fn nack_delay_adapts_to_observed_reordering() {
        let mut now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        // Simulate reordering without loss: each delayed packet arrives 20 ms late, after ten newer
        // packets.
        for base in 0..10_u64 {
            let lost = base * 20 + 5;
            nack.lost(now, lost, lost + 1);
            nack.advanced(now, lost + 10);
            let requested = due(&mut nack, now, lost + 10);
            assert_eq!(requested.is_empty(), base > 0, "{base}");
            let repaired = nack.arrived(now + RTT / 2, lost, Origin::Original);
            assert!(!repaired.was_requested);
            now += RTT;
        }
        // Check that real losses shrink the reordering tolerance back to its minimum.
        for base in 20..220_u64 {
            let lost = base * 20 + 5;
            nack.lost(now, lost, lost + 1);
            nack.advanced(now, lost + 12);
            now += RTT;
            due(&mut nack, now, lost + 12);
            nack.arrived(now + RTT, lost, Origin::Repair);
            now += RTT * 2;
        }
        nack.lost(now, 5_000, 5_001);
        nack.advanced(now, 5_003);
        assert_eq!(due(&mut nack, now, 5_003), [5_000]);
    }

    #[test]
    fn missing_packets_older_than_the_first_received_packet_are_nacked() {
        let now = crate::test_epoch();
        let mut nack = NackGenerator::new(REORDER);
        nack.lost(now, 20, 21);
        nack.lost_below(now, 11, 14);
        assert_eq!(due(&mut nack, now, 40), [11, 12, 13, 20]);
    }
}
