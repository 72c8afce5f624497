//! A seeded generator of sids and request ids.
//!
//! Each session owns one. The ids are not secret, because resuming a session also requires a token.
//! The algorithm is xoshiro256++ (Blackman and Vigna, 2018).

use std::fmt;

use flotilla_model::id::{ParticipantSid, RequestId, RoomSid, TrackSid};
use flotilla_model::track::{Kind, Source};

/// A deterministic id generator: equal seeds produce equal ids.
#[derive(Clone)]
pub struct IdSource {
    state: [u64; 4],
}

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdSource")
    }
}

/// The characters of sids. It omits easily confused ones, such as 0 and O.
const ALPHABET: &[u8; 32] = b"23456789ABCDEFGHJKLMNPRSTUVWXYZa";
/// Number of random characters in a sid. At 5 bits each they give 60 bits, which makes collisions
/// negligible.
const SID_LETTERS: usize = 12;

impl IdSource {
    /// Creates a generator from a random seed.
    #[must_use]
    pub fn new(seed: [u8; 32]) -> Self {
        let mut state = [0u64; 4];
        for (word, bytes) in state.iter_mut().zip(seed.as_chunks().0) {
            *word = u64::from_be_bytes(*bytes);
        }
        if state == [0; 4] {
            // Replace an all-zero seed, because xoshiro256++ would then produce only zeros.
            state = [0x9e37_79b9_7f4a_7c15, 1, 2, 3];
        }
        let mut source = Self { state };
        for _ in 0..8 {
            source.next_u64();
        }
        source
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let result = a.wrapping_add(d).rotate_left(23).wrapping_add(a);
        let mut c = c ^ a;
        let mut d = d ^ b;
        let b = b ^ c;
        let a = a ^ d;
        c ^= self.state[1] << 17;
        d = d.rotate_left(45);
        self.state = [a, b, c, d];
        result
    }

    /// Generates a request id.
    pub fn request(&mut self) -> RequestId {
        RequestId((u128::from(self.next_u64()) << 64) | u128::from(self.next_u64()))
    }

    /// Generates a room sid, `RM_…`.
    pub fn room(&mut self) -> RoomSid {
        RoomSid(self.sid("RM_"))
    }

    /// Generates a participant sid, `PA_…`.
    pub fn participant(&mut self) -> ParticipantSid {
        ParticipantSid(self.sid("PA_"))
    }

    /// Generates a track sid, `TR_…`, with LiveKit's letters for kind and source.
    pub fn track(&mut self, kind: Kind, source: Source) -> TrackSid {
        let kind = match kind {
            Kind::Audio => 'A',
            Kind::Video => 'V',
        };
        let source = match source {
            Source::Camera => "C",
            Source::Microphone => "M",
            Source::ScreenShare => "S",
            Source::ScreenShareAudio => "s",
            Source::Unknown => "",
        };
        TrackSid(self.sid(&format!("TR_{kind}{source}")))
    }

    /// Generates a sid with the given prefix, such as `DTR_`.
    pub fn sid(&mut self, prefix: &str) -> String {
        format_sid(prefix, self.next_u64())
    }
}

/// Writes the lowest 60 of `bits` as a sid with the given prefix.
#[must_use]
pub fn format_sid(prefix: &str, mut bits: u64) -> String {
    let mut sid = String::with_capacity(prefix.len() + SID_LETTERS);
    sid.push_str(prefix);
    for _ in 0..SID_LETTERS {
        sid.push(char::from(ALPHABET[(bits & 31) as usize]));
        bits >>= 5;
    }
    sid
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn ids_are_determined_by_the_seed() {
        let draw = |seed| {
            let mut source = IdSource::new(seed);
            (source.request(), source.participant(), source.room())
        };
        assert_eq!(draw([1; 32]), draw([1; 32]));
        assert_ne!(draw([1; 32]), draw([2; 32]));
    }

    #[test]
    fn generated_ids_are_unique() {
        let mut source = IdSource::new([0; 32]);
        let sids: BTreeSet<_> = (0..10_000).map(|_| source.participant()).collect();
        assert_eq!(sids.len(), 10_000);
    }

    #[test]
    fn sid_prefixes_match_livekit() {
        let mut source = IdSource::new([7; 32]);
        assert!(source.room().as_str().starts_with("RM_"));
        let track = source.track(Kind::Video, Source::ScreenShare);
        assert!(track.as_str().starts_with("TR_VS"));
        assert_eq!(track.as_str().len(), 17);
    }
}
