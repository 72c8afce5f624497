//! Sliding windows of SRTP packet indices, one per SSRC (RFC 3711 §3.3.1-3.3.2). The receiver uses
//! them for replay protection, and the sender to prevent nonce reuse.

use smallvec::SmallVec;

/// Size of the replay window in packets: two seconds at 5 Mbit/s. Without RTX, a retransmission
/// reuses its original packet index, so older packets cannot be retransmitted.
const WINDOW: u64 = 1024;
const WORDS: usize = (WINDOW / 64) as usize;
/// Usable size of the replay window in packets. It excludes the newest 64-bit bitmap word, which is
/// only partly filled.
const SPAN: u64 = WINDOW - 64;

/// The replay window of one SSRC: a bitmap of recently seen packet indices. The bitmap is a ring
/// buffer, so each packet touches only one of its cache lines.
#[derive(Clone, Default)]
pub(in crate::peer) struct Window {
    /// Highest index seen, plus one; 0 if none.
    next: u64,
    bits: [u64; WORDS],
}

impl Window {
    /// Returns the highest packet index seen, if any.
    pub(super) fn highest(&self) -> Option<u64> {
        self.next.checked_sub(1)
    }

    /// Estimates the packet index of `sequence` as the one nearest to the highest seen.
    pub(super) fn index_of(&self, sequence: u16) -> u64 {
        let Some(highest) = self.highest() else {
            return u64::from(sequence);
        };
        let distance = sequence.wrapping_sub(highest as u16).cast_signed();
        // If the nearest index would be negative, assume a forward jump with a rollover counter of
        // 0.
        highest
            .checked_add_signed(i64::from(distance))
            .unwrap_or(u64::from(sequence))
    }

    /// Extends `sequence` to an SRTP packet index for sending. Returns `None` if that index is
    /// outside the 48-bit range.
    pub(super) fn index_to_send(&self, sequence: u16) -> Option<u64> {
        let Some(highest) = self.highest() else {
            return Some(u64::from(sequence));
        };
        let distance = sequence.wrapping_sub(highest as u16).cast_signed();
        highest
            .checked_add_signed(i64::from(distance))
            .filter(|index| index >> 48 == 0)
    }

    /// Returns whether `index` is unseen and not older than the window.
    pub(in crate::peer) fn is_new(&self, index: u64) -> bool {
        if index >= self.next {
            return true;
        }
        index + SPAN >= self.next && self.bits[word(index)] & bit(index) == 0
    }

    /// Marks `index` as seen. Returns false if it is a duplicate or too old.
    pub(in crate::peer) fn accept(&mut self, index: u64) -> bool {
        if !self.is_new(index) {
            return false;
        }
        self.clear_up_to(index);
        self.bits[word(index)] |= bit(index);
        self.next = self.next.max(index + 1);
        true
    }

    /// Marks all indices through `index` as seen. Does nothing unless `index` exceeds the highest
    /// seen.
    pub(super) fn advance(&mut self, index: u64) {
        if index >= self.next {
            self.bits = [u64::MAX; WORDS];
            self.next = index + 1;
        }
        // Leave the bits above `index` clear in its bitmap word, because those packets have not
        // been seen.
        let in_word = self.next % 64;
        if in_word != 0 {
            self.bits[word(self.next)] &= (1 << in_word) - 1;
        }
    }

    /// Clears the bitmap words that the window reuses when it advances to `index`.
    fn clear_up_to(&mut self, index: u64) {
        let Some(highest) = self.highest() else {
            return;
        };
        let from = highest / 64;
        let to = index / 64;
        if to <= from {
            return;
        }
        for step in 1..=(to - from).min(WORDS as u64) {
            self.bits[((from + step) % WORDS as u64) as usize] = 0;
        }
    }
}

const fn word(index: u64) -> usize {
    ((index / 64) % WORDS as u64) as usize
}

const fn bit(index: u64) -> u64 {
    1 << (index % 64)
}

/// Number of streams stored without heap allocation: enough for one audio and one video track.
const INLINE: usize = 2;

/// A map from SSRC to densely stored values. Its open-addressing index has a power-of-two size and
/// is at most half full. A lookup usually takes one multiplication and one probe.
pub(super) struct Streams<V> {
    values: SmallVec<Stream<V>, INLINE>,
    /// Each slot holds an SSRC and its 1-based index into `values`. Index 0 marks an empty slot.
    slots: SmallVec<(u32, u32), { 2 * INLINE }>,
    max: usize,
    /// A logical clock for LRU eviction, incremented by each `touch`.
    clock: u64,
}

struct Stream<V> {
    ssrc: u32,
    used: u64,
    value: V,
}

impl<V: Default> Streams<V> {
    pub(super) fn new(max: usize) -> Self {
        Self {
            values: SmallVec::new(),
            slots: SmallVec::from([(0, 0); 2 * INLINE]),
            max,
            clock: 0,
        }
    }

    pub(super) fn get(&self, ssrc: u32) -> Option<&V> {
        self.find(ssrc).map(|at| &self.values[at].value)
    }

    /// Returns the value for `ssrc`, inserting a default if absent. Returns `None` for a new SSRC
    /// if it is forbidden or the table is full.
    pub(super) fn get_or_insert(
        &mut self,
        ssrc: u32,
        is_forbidden: impl FnOnce() -> bool,
    ) -> Option<&mut V> {
        let at = match self.find(ssrc) {
            Some(at) => at,
            None if self.values.len() < self.max && !is_forbidden() => self.insert(ssrc),
            None => return None,
        };
        Some(&mut self.values[at].value)
    }

    /// Returns the value for `ssrc`, inserting a default if absent. A full table evicts the least
    /// recently used entry.
    pub(super) fn touch(&mut self, ssrc: u32) -> &mut V {
        let at = match self.find(ssrc) {
            Some(at) => at,
            None if self.values.len() < self.max => self.insert(ssrc),
            None => self.replace_oldest(ssrc),
        };
        self.clock += 1;
        let stream = &mut self.values[at];
        stream.used = self.clock;
        &mut stream.value
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns the logical time, which each call to [`Streams::touch`] increments.
    pub(super) const fn clock(&self) -> u64 {
        self.clock
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &V)> {
        self.values
            .iter()
            .map(|stream| (stream.ssrc, &stream.value))
    }

    fn find(&self, ssrc: u32) -> Option<usize> {
        let mut slot = self.start(ssrc);
        loop {
            match self.slots[slot] {
                (_, 0) => return None,
                (key, at) if key == ssrc => return Some(at as usize - 1),
                _ => slot = (slot + 1) & (self.slots.len() - 1),
            }
        }
    }

    /// Returns the first slot to probe, using multiplicative hashing.
    fn start(&self, ssrc: u32) -> usize {
        let mixed = ssrc.wrapping_mul(0x9e37_79b1);
        (mixed >> (32 - self.slots.len().trailing_zeros())) as usize
    }

    fn insert(&mut self, ssrc: u32) -> usize {
        self.values.push(Stream {
            ssrc,
            used: 0,
            value: V::default(),
        });
        if self.values.len() * 2 > self.slots.len() {
            self.slots = vec![(0, 0); self.slots.len() * 2].into();
            self.index_all();
        } else {
            self.index_one(self.values.len() - 1);
        }
        self.values.len() - 1
    }

    fn replace_oldest(&mut self, ssrc: u32) -> usize {
        let at = (0..self.values.len())
            .min_by_key(|at| self.values[*at].used)
            .unwrap_or(0);
        self.values[at] = Stream {
            ssrc,
            used: 0,
            value: V::default(),
        };
        self.slots.fill((0, 0));
        self.index_all();
        at
    }

    fn index_all(&mut self) {
        for at in 0..self.values.len() {
            self.index_one(at);
        }
    }

    fn index_one(&mut self, at: usize) {
        let ssrc = self.values[at].ssrc;
        let mut slot = self.start(ssrc);
        while self.slots[slot].1 != 0 {
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        self.slots[slot] = (ssrc, at as u32 + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_window_rejects_duplicate_and_too_old_indices() {
        let mut window = Window::default();
        assert!(window.accept(5));
        assert!(!window.accept(5));
        assert!(window.accept(3));
        assert!(window.accept(2000));
        assert!(!window.accept(2000));
        assert!(!window.accept(2000 - SPAN));
        assert!(window.accept(2000 - SPAN + 1));
        assert!(window.accept(1999));
        assert!(!window.accept(1999));
    }

    #[test]
    fn anti_replay_window_rejects_only_duplicates_and_packets_older_than_the_window() {
        use rand::{RngExt, SeedableRng};
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(7);
        let mut window = Window::default();
        let mut seen = std::collections::HashSet::new();
        let mut highest = 0_u64;
        for _ in 0..200_000 {
            let index =
                (highest + rng.random_range(0..80)).saturating_sub(rng.random_range(0..SPAN / 2));
            let fresh = !seen.contains(&index);
            if index + SPAN > highest {
                assert_eq!(window.accept(index), fresh, "{index} of {highest}");
                seen.insert(index);
                highest = highest.max(index);
            }
        }
    }

    #[test]
    fn srtp_replay_window_advanced_to_an_index_rejects_packets_at_or_below_that_index() {
        for index in [0, 62, 63, 64, 70_000] {
            let mut window = Window::default();
            window.accept(0);
            window.advance(index);
            assert!(!window.is_new(index), "{index}");
            assert!(!window.is_new(index.saturating_sub(500)));
            for next in 1..200 {
                assert!(window.accept(index + next), "{index} + {next}");
            }
        }
    }

    #[test]
    fn index_estimate_uses_the_nearest_rollover_counter() {
        let mut window = Window::default();
        window.accept(65_530);
        assert_eq!(window.index_of(65_531), 65_531);
        assert_eq!(window.index_of(2), 65_538);
        window.accept(65_538);
        assert_eq!(window.index_of(65_535), 65_535);
        assert_eq!(window.index_of(3), 65_539);
    }

    #[test]
    fn sender_rejects_an_index_with_a_negative_rollover_counter() {
        let mut window = Window::default();
        window.accept(0);
        assert_eq!(window.index_to_send(65_535), None);
        assert_eq!(window.index_of(65_535), 65_535);
    }

    #[test]
    fn stream_table_evicts_the_least_recently_used_ssrc() {
        let mut streams = Streams::<u32>::new(100);
        for ssrc in 0..100_u32 {
            *streams.touch(ssrc.wrapping_mul(0x1_0001)) = ssrc;
        }
        for ssrc in 1..100_u32 {
            assert_eq!(*streams.touch(ssrc.wrapping_mul(0x1_0001)), ssrc);
        }
        assert!(streams.get_or_insert(7777, || false).is_none());
        assert!(streams.get_or_insert(0, || true).is_some(), "it is there");
        *streams.touch(7777) = 1;
        assert_eq!(streams.get(0), None);
        assert_eq!(streams.get(7777), Some(&1));
        assert_eq!(streams.iter().count(), 100);
        for ssrc in 1..100_u32 {
            assert_eq!(streams.get(ssrc.wrapping_mul(0x1_0001)), Some(&ssrc));
        }
    }
}
