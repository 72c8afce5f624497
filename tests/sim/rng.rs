//! The only source of randomness in a run. A seed gives the same numbers on every platform.
//!
//! SplitMix64 (Steele, Lea, Flood 2014) is implemented here so that dependency updates cannot
//! change runs.

/// A seeded random number generator. Independent components each derive a generator with
/// [`Self::fork`].
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed ^ 0x5851_f42d_4c95_7f2d)
    }

    /// Derives a generator from the current state and a label, without advancing this one.
    #[must_use]
    pub const fn fork(&self, label: u64) -> Self {
        let mut forked = Self(self.0 ^ label.wrapping_mul(0xd134_2543_de82_ef95));
        forked.0 = forked.0.rotate_left(17) ^ label;
        forked
    }

    /// Returns the next random number.
    pub const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns a random number in `0..bound`. `bound` must not be 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// Returns a random number in `low..=high`.
    pub const fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with probability `count` / 1000.
    pub const fn per_mille(&mut self, count: u64) -> bool {
        self.below(1000) < count
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        if of.is_empty() {
            return None;
        }
        of.get(self.below(of.len() as u64) as usize)
    }

    /// Returns 32 random bytes.
    pub fn seed(&mut self) -> [u8; 32] {
        let mut seed = [0; 32];
        for part in seed.as_chunks_mut().0 {
            *part = self.next().to_le_bytes();
        }
        seed
    }
}
