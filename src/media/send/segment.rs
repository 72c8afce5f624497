//! Maps received sequence numbers, timestamps and picture counters to those sent to a subscriber.
//!
//! The offsets change at layer switches, dropped packets and resumes. A [`Segment`] is a range of
//! packets with constant offsets. A sent packet depends only on its segment, the header template
//! and the stored packet. Retransmissions are therefore rebuilt exactly from the shared ring
//! buffer, without per-subscriber packet state.

use std::collections::VecDeque;

use crate::receive::ring::StoredPacket;

/// Number of past [`Segment`]s kept for retransmissions. Each dropped frame of a temporal
/// layer starts one, so the history covers two seconds at least.
const HISTORY: usize = 32;

/// A range of packets from one layer that are forwarded with the same sequence number and timestamp
/// offsets. All arithmetic wraps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    /// Index of the simulcast layer that the packets belong to.
    pub layer: u8,
    /// Number of times that the inbound stream had restarted when this segment began.
    pub generation: u32,
    /// Whether headers carry the mid extension.
    pub has_mid: bool,
    /// First inbound sequence number of the range.
    pub first: u64,
    /// Last inbound sequence number of the range, inclusive. `u64::MAX` while the range is still
    /// being forwarded.
    pub last: u64,
    /// Offset added to a received sequence number to get the sent one.
    pub sequence_offset: u64,
    /// Offset added to a received RTP timestamp to get the sent one.
    pub timestamp_offset: u32,
    /// Offset added to a received picture id to get the sent one.
    pub picture_offset: u16,
    /// Offset added to a received TL0PICIDX to get the sent one.
    pub tl0_offset: u8,
    /// Offset added to the frame number of a received dependency descriptor.
    pub frame_offset: u16,
}

impl Segment {
    /// Returns a segment with an empty range.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            layer: u8::MAX,
            generation: 0,
            has_mid: true,
            first: u64::MAX,
            last: 0,
            sequence_offset: 0,
            timestamp_offset: 0,
            picture_offset: 0,
            tl0_offset: 0,
            frame_offset: 0,
        }
    }

    /// Returns whether the range contains at least one sequence number.
    #[must_use]
    pub fn has_packets(&self) -> bool {
        self.first <= self.last
    }

    /// Maps a received sequence number to the sent one.
    #[must_use]
    pub fn sent(&self, received: u64) -> u64 {
        received.wrapping_add(self.sequence_offset)
    }

    /// Maps a sent sequence number back to the received one, if it is in this segment.
    #[must_use]
    pub fn received(&self, sent: u64) -> Option<u64> {
        let received = sent.wrapping_sub(self.sequence_offset);
        self.contains(received).then_some(received)
    }

    /// Returns whether a received sequence number is in this segment.
    #[must_use]
    pub fn contains(&self, received: u64) -> bool {
        (self.first..=self.last).contains(&received)
    }

    /// Returns the packet's rewritten RTP timestamp.
    #[must_use]
    pub fn timestamp(&self, stored: &StoredPacket) -> u32 {
        stored.timestamp.wrapping_add(self.timestamp_offset)
    }

    /// Returns the packet's rewritten picture id.
    #[must_use]
    pub fn picture(&self, stored: &StoredPacket) -> u16 {
        stored
            .descriptor
            .picture_id
            .wrapping_add(self.picture_offset)
            & 0x7fff
    }

    /// Returns the packet's rewritten TL0PICIDX.
    #[must_use]
    pub fn tl0(&self, stored: &StoredPacket) -> u8 {
        stored.descriptor.tl0.wrapping_add(self.tl0_offset)
    }

    /// Returns the rewritten frame number of the packet's dependency descriptor, if it has one.
    #[must_use]
    pub fn frame_number(&self, stored: &StoredPacket) -> Option<u16> {
        Some(stored.frame_number?.wrapping_add(self.frame_offset))
    }
}

/// A bounded list of a subscription's past sequence number mappings, newest last. Used for
/// retransmissions and late packets.
#[derive(Debug, Default)]
pub struct History {
    /// The past segments. Not preallocated, because most subscriptions rarely switch layers.
    segments: VecDeque<Segment>,
}

impl History {
    /// Appends a sequence number mapping that is no longer current. Evicts the oldest mapping if
    /// the list is full.
    pub fn push(&mut self, segment: Segment) {
        if !segment.has_packets() {
            return;
        }
        if self.segments.len() == HISTORY {
            self.segments.pop_front();
        }
        self.segments.push_back(segment);
    }

    /// Removes all past sequence number mappings, so that earlier packets can no longer be
    /// retransmitted.
    pub fn clear(&mut self) {
        self.segments.clear();
    }

    fn newest_first(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().rev()
    }

    /// Finds the earlier sequence number mapping that applies to the inbound sequence number
    /// `received`.
    #[must_use]
    pub fn find_received(&self, layer: u8, generation: u32, received: u64) -> Option<&Segment> {
        self.newest_first().find(|segment| {
            segment.layer == layer && segment.generation == generation && segment.contains(received)
        })
    }

    /// Returns the sequence number mapping that was in use when the outbound packet `sent` was
    /// sent.
    #[must_use]
    pub fn find_sent(&self, sent: u64) -> Option<&Segment> {
        self.newest_first()
            .find(|segment| segment.received(sent).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(layer: u8, first: u64, last: u64, sent: u64) -> Segment {
        Segment {
            layer,
            first,
            last,
            sequence_offset: sent.wrapping_sub(first),
            ..Segment::empty()
        }
    }

    #[test]
    fn rtp_sequence_numbers_of_forwarded_packets_translate_from_received_to_sent_and_back() {
        let segment = segment(1, 1_000, 1_009, 500);
        assert_eq!(segment.sent(1_003), 503);
        assert_eq!(segment.received(503), Some(1_003));
        assert_eq!(segment.received(499), None);
        assert_eq!(segment.received(510), None);
        assert!(!Segment::empty().contains(0));
        assert!(!Segment::empty().contains(u64::MAX));
    }

    #[test]
    fn history_of_rtp_sequence_number_rewrites_evicts_its_oldest_ranges_when_full() {
        let mut history = History::default();
        history.push(Segment::empty());
        for index in 0..40_u64 {
            history.push(segment(0, index * 10, index * 10 + 9, 1_000 + index * 9));
        }
        assert_eq!(history.find_received(0, 0, 5), None);
        assert_eq!(
            history.find_received(0, 0, 395).map(|found| found.first),
            Some(390)
        );
        assert_eq!(history.find_received(1, 0, 395), None);
        assert_eq!(history.find_received(0, 1, 395), None);
        // Adjacent packet ranges in this test overlap by one outbound sequence number. Check that
        // the lookup returns the newer range.
        assert_eq!(
            history.find_sent(1_000 + 39 * 9).map(|found| found.first),
            Some(390)
        );
        history.clear();
        assert_eq!(history.find_received(0, 0, 395), None);
    }
}
