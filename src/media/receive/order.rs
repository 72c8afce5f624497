//! Holds a publisher's audio behind a gap until its retransmission arrives, for `rtc.audio_repair_wait`.
//!
//! A jitter buffer plays past a missing packet if it has later ones. If the whole stream stalls, it waits
//! and grows, so no word is lost. The payloads stay in the ring; this queue only orders their numbers.

use std::collections::VecDeque;
use std::time::Instant;

use crate::receive::stream::Accepted;

/// A gap is given up once the newest packet is this far ahead. It is half of an audio ring.
const SPAN_MAX: u64 = 64;

/// The packets of one stream that wait for an earlier one.
#[derive(Default)]
pub struct InOrder {
    /// The sequence number to release next. `None` before the first packet.
    next: Option<u64>,
    /// Each packet with its deadline, by sequence number.
    held: VecDeque<(Accepted, Instant)>,
}

impl InOrder {
    /// Queues a packet, until `deadline` at the latest. Returns false if later ones are already released.
    pub fn hold(&mut self, packet: Accepted, deadline: Instant) -> bool {
        if packet.sequence < *self.next.get_or_insert(packet.sequence) {
            return false;
        }
        let at = self
            .held
            .partition_point(|(one, _)| one.sequence < packet.sequence);
        self.held.insert(at, (packet, deadline));
        true
    }

    /// Returns the next packet to forward.
    pub fn poll(&mut self, now: Instant) -> Option<Accepted> {
        let next = self.next?;
        let is_due = self.deadline()? <= now || self.held.back()?.0.sequence >= next + SPAN_MAX;
        let (packet, _) = self
            .held
            .pop_front_if(|(one, _)| is_due || one.sequence == next)?;
        self.next = Some(packet.sequence + 1);
        Some(packet)
    }

    /// Returns when [`Self::poll`] gives up a gap.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.held.iter().map(|(_, deadline)| *deadline).min()
    }
}
