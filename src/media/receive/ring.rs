//! A ring buffer that stores each packet of a layer once for all receivers.
//!
//! [`crate::receive::stream`] writes the packets. They are read for forwarding, for retransmission,
//! and to start a subscriber at a buffered key frame. Payloads are unencrypted, and headers are
//! built per receiver.

use std::time::{Duration, Instant};

use crate::codec::{Codec, Descriptor};
use crate::rtp::extension::ForwardedExtensions;

/// Maximum length of a payload and its dependency descriptor, in bytes. LiveKit reads packets of up to
/// 1,500 bytes, with a header of 12.
pub const PAYLOAD_LEN_MAX: usize = 1_488;

/// Metadata of an RTP packet in the ring buffer.
#[derive(Clone, Copy, Debug)]
pub struct StoredPacket {
    /// Extended sequence number, or `u64::MAX` in an empty slot.
    pub sequence: u64,
    /// Arrival time at the publisher's node.
    pub arrived: Instant,
    /// RTP timestamp.
    pub timestamp: u32,
    /// Length of the payload; 0 for packets of padding only.
    pub len: u16,
    /// The RTP marker bit.
    pub marker: bool,
    /// Whether the payload is identifiable as part of a key frame
    /// ([`crate::codec::Inspection::is_key_frame`]).
    pub is_key_frame: bool,
    /// Whether the payload marks the start of a frame
    /// ([`crate::codec::Inspection::is_frame_start`]).
    pub is_frame_start: bool,
    /// The payload format.
    pub codec: Codec,
    /// Header extension values to forward.
    pub extensions: ForwardedExtensions,
    /// Picture counters and temporal layer.
    pub descriptor: Descriptor,
    /// The frame number in the dependency descriptor, if the packet has one.
    pub frame_number: Option<u16>,
    /// Length of the dependency descriptor, which the ring stores after the payload.
    pub dependencies_len: u8,
    /// Whether this packet's RED encoding includes the previous packet as a redundant block. This
    /// is decided on arrival, so that retransmissions are identical to the original.
    pub carries_redundant: bool,
    /// Whether this node passed the packet on after a later one.
    pub is_late: bool,
    /// Time from `arrived` until this node passed the packet on, in milliseconds.
    pub delay_ms: u16,
}

impl StoredPacket {
    /// Returns when this node passed the packet on.
    #[must_use]
    pub fn forwarded_at(&self) -> Instant {
        self.arrived + Duration::from_millis(self.delay_ms.into())
    }

    /// Returns whether the packet contains only padding.
    #[must_use]
    pub fn is_padding(&self) -> bool {
        self.len == 0
    }
}

/// Fixed-size packet slots, indexed by sequence number modulo the capacity.
pub struct Ring {
    slots: Vec<StoredPacket>,
    payloads: Box<[u8]>,
}

impl Ring {
    /// Creates a ring without allocating. It rejects packets until [`Self::grow`] is called.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            slots: vec![],
            payloads: Box::default(),
        }
    }

    /// Number of slots: 0 or a power of two.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.slots.len()
    }

    /// Grows to `capacity` slots, rounded up to a power of two. Keeps the stored packets.
    pub fn grow(&mut self, capacity: usize, now: Instant) {
        let capacity = capacity.next_power_of_two();
        if capacity > self.slots.len() {
            self.resize(capacity, now);
        }
    }

    /// Reallocates the ring with `capacity` slots, a power of two. Keeps the newest packets.
    pub fn resize(&mut self, capacity: usize, now: Instant) {
        let vacant = StoredPacket {
            sequence: u64::MAX,
            arrived: now,
            timestamp: 0,
            len: 0,
            marker: false,
            is_key_frame: false,
            is_frame_start: false,
            codec: Codec::Other,
            extensions: ForwardedExtensions::default(),
            descriptor: Descriptor::default(),
            frame_number: None,
            dependencies_len: 0,
            carries_redundant: false,
            is_late: false,
            delay_ms: 0,
        };
        let new = Self {
            slots: vec![vacant; capacity],
            payloads: vec![0; capacity * PAYLOAD_LEN_MAX].into_boxed_slice(),
        };
        let old = std::mem::replace(self, new);
        for stored in &old.slots {
            if let Some((stored, payload)) = old.get(stored.sequence)
                && let present = self.slots[self.index(stored.sequence)].sequence
                && (present == u64::MAX || present < stored.sequence)
            {
                self.insert(*stored, payload, old.dependencies(stored));
            }
        }
    }

    /// Removes all packets and keeps the allocation.
    pub fn clear(&mut self) {
        for slot in &mut self.slots {
            slot.sequence = u64::MAX;
        }
    }

    fn index(&self, sequence: u64) -> usize {
        sequence as usize & (self.slots.len() - 1)
    }

    /// Stores a packet with its dependency descriptor, and sets both lengths in `stored`. Returns
    /// false if the ring has no slots or they exceed [`PAYLOAD_LEN_MAX`].
    pub fn insert(
        &mut self,
        mut stored: StoredPacket,
        payload: &[u8],
        dependencies: &[u8],
    ) -> bool {
        if self.slots.is_empty() || payload.len() + dependencies.len() > PAYLOAD_LEN_MAX {
            return false;
        }
        let index = self.index(stored.sequence);
        stored.len = payload.len() as u16;
        stored.dependencies_len = dependencies.len() as u8;
        self.slots[index] = stored;
        let start = index * PAYLOAD_LEN_MAX;
        self.payloads[start..start + payload.len()].copy_from_slice(payload);
        self.payloads[start + payload.len()..][..dependencies.len()].copy_from_slice(dependencies);
        true
    }

    /// Records that a stored packet is passed on now.
    pub fn mark_forwarded(&mut self, now: Instant, sequence: u64, is_late: bool) {
        if self.find(sequence).is_some() {
            let index = self.index(sequence);
            let stored = &mut self.slots[index];
            let delay = now.saturating_duration_since(stored.arrived);
            stored.delay_ms = u16::try_from(delay.as_millis()).unwrap_or(u16::MAX);
            stored.is_late = is_late;
        }
    }

    /// Returns the dependency descriptor of a packet in this ring, or nothing.
    #[must_use]
    pub fn dependencies(&self, stored: &StoredPacket) -> &[u8] {
        let start = self.index(stored.sequence) * PAYLOAD_LEN_MAX + usize::from(stored.len);
        &self.payloads[start..start + usize::from(stored.dependencies_len)]
    }

    /// Returns a packet's metadata, if it is still buffered.
    #[must_use]
    pub fn find(&self, sequence: u64) -> Option<&StoredPacket> {
        if self.slots.is_empty() || sequence == u64::MAX {
            return None;
        }
        let stored = &self.slots[self.index(sequence)];
        (stored.sequence == sequence).then_some(stored)
    }

    /// Returns a packet's metadata and payload, if it is still buffered.
    #[must_use]
    pub fn get(&self, sequence: u64) -> Option<(&StoredPacket, &[u8])> {
        let stored = self.find(sequence)?;
        let start = self.index(sequence) * PAYLOAD_LEN_MAX;
        let payload = &self.payloads[start..start + usize::from(stored.len)];
        Some((stored, payload))
    }

    /// Returns the first sequence number of the frame that contains `sequence`. Returns `None` if
    /// an earlier packet of that frame is missing.
    ///
    /// `first_of_stream` is the stream's lowest sequence number, which is treated as a frame start.
    #[must_use]
    pub fn frame_start(&self, sequence: u64, first_of_stream: u64) -> Option<u64> {
        let mut at = sequence;
        let timestamp = self.find(at)?.timestamp;
        for _ in 0..self.slots.len() {
            if self.find(at)?.is_frame_start || at <= first_of_stream {
                return Some(at);
            }
            match self.find(at - 1) {
                Some(before) if before.timestamp == timestamp && !before.is_padding() => at -= 1,
                Some(_) => return Some(at),
                None => return None,
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(now: Instant, sequence: u64, timestamp: u32) -> StoredPacket {
        StoredPacket {
            sequence,
            arrived: now,
            timestamp,
            len: 0,
            marker: false,
            is_key_frame: false,
            is_frame_start: false,
            codec: Codec::Opus,
            extensions: ForwardedExtensions::default(),
            descriptor: Descriptor::default(),
            frame_number: None,
            dependencies_len: 0,
            carries_redundant: false,
            is_late: false,
            delay_ms: 0,
        }
    }

    #[test]
    fn full_ring_buffer_overwrites_the_oldest_packets() {
        let now = crate::test_epoch();
        let mut ring = Ring::empty();
        assert!(!ring.insert(stored(now, 1, 0), b"x", &[]));
        ring.grow(6, now);
        assert_eq!(ring.capacity(), 8);
        for sequence in 100..112_u64 {
            assert!(ring.insert(stored(now, sequence, 0), &sequence.to_be_bytes(), &[]));
        }
        assert!(ring.get(103).is_none());
        assert!(ring.get(112).is_none());
        assert_eq!(
            ring.get(104).map(|(_, payload)| payload),
            Some(&104_u64.to_be_bytes()[..])
        );
        assert!(!ring.insert(stored(now, 112, 0), &[0; PAYLOAD_LEN_MAX + 1], &[]));
    }

    #[test]
    fn ring_buffer_keeps_its_packets_when_it_grows() {
        let now = crate::test_epoch();
        let mut ring = Ring::empty();
        ring.grow(4, now);
        for sequence in 5..9_u64 {
            ring.insert(stored(now, sequence, 0), &[sequence as u8], &[]);
        }
        ring.grow(16, now);
        for sequence in 5..9_u64 {
            assert_eq!(
                ring.get(sequence).map(|(_, payload)| payload.to_vec()),
                Some(vec![sequence as u8])
            );
        }
        ring.clear();
        assert!(ring.get(5).is_none());
    }

    #[test]
    fn search_for_the_first_packet_of_a_video_frame_fails_at_a_sequence_number_gap() {
        let now = crate::test_epoch();
        let mut ring = Ring::empty();
        ring.grow(16, now);
        for (sequence, timestamp) in [(10, 1), (11, 2), (12, 2), (14, 3)] {
            ring.insert(stored(now, sequence, timestamp), b"x", &[]);
        }
        assert_eq!(ring.frame_start(12, 10), Some(11));
        assert_eq!(ring.frame_start(10, 10), Some(10));
        assert_eq!(ring.frame_start(10, 9), None);
        assert_eq!(ring.frame_start(14, 10), None);
    }
}
