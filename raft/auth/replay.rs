//! Replay protection: a sliding window of accepted sequence numbers per caller.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

/// Maximum number of replay windows. Each gRPC channel of each remote process needs its own window.
const CALLERS_MAX: usize = 16_384;
/// Size of the replay window, in sequence numbers.
const WINDOW: u64 = 1024;

/// The unique id of an RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CallId {
    /// The random authentication challenge of the receiving node.
    pub(super) challenge: u128,
    pub(super) caller: u128,
    /// Sequence number, increasing per caller.
    pub(super) number: u64,
}

impl fmt::Display for CallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:x}-{:x}-{:x}",
            self.challenge, self.caller, self.number
        )
    }
}

impl FromStr for CallId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.splitn(3, '-');
        let mut part = || u128::from_str_radix(parts.next().unwrap_or_default(), 16).map_err(drop);
        Ok(Self {
            challenge: part()?,
            caller: part()?,
            number: part()?.try_into().map_err(drop)?,
        })
    }
}

/// Detects replayed RPCs. Stores this node's authentication challenge and one replay window per
/// caller.
pub(super) struct ReplayFilter {
    challenge: u128,
    callers: HashMap<u128, Window>,
}

impl ReplayFilter {
    pub(super) fn new() -> Self {
        Self {
            challenge: rand::random(),
            callers: HashMap::new(),
        }
    }

    pub(super) fn challenge(&self) -> u128 {
        self.challenge
    }

    /// Marks an RPC id as seen. Returns false if the RPC is a replay or uses an outdated
    /// authentication challenge.
    pub(super) fn accept(&mut self, call: &CallId) -> bool {
        if self.callers.len() >= CALLERS_MAX && !self.callers.contains_key(&call.caller) {
            // The table is full, and evicting a caller would allow replays of its RPCs. Reset the
            // filter with a new authentication challenge, which invalidates all earlier RPCs.
            *self = Self::new();
        }
        call.challenge == self.challenge
            && self
                .callers
                .entry(call.caller)
                .or_default()
                .accept(call.number)
    }
}

/// The replay window of one caller.
struct Window {
    newest: u64,
    /// One bit per sequence number, modulo [`WINDOW`].
    seen: [u64; WINDOW as usize / 64],
}

impl Default for Window {
    fn default() -> Self {
        Self {
            newest: 0,
            seen: [0; WINDOW as usize / 64],
        }
    }
}

impl Window {
    fn accept(&mut self, number: u64) -> bool {
        if number == 0 || self.newest.saturating_sub(number) >= WINDOW {
            return false;
        }
        let passed = number.saturating_sub(self.newest).min(WINDOW);
        for step in 0..passed {
            let (word, bit) = bit_position(number - step);
            self.seen[word] &= !bit;
        }
        self.newest = self.newest.max(number);
        let (word, bit) = bit_position(number);
        let is_unseen = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_unseen
    }
}

fn bit_position(number: u64) -> (usize, u64) {
    let bit_position = number % WINDOW;
    ((bit_position / 64) as usize, 1 << (bit_position % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_window_accepts_each_sequence_number_once_in_any_order() {
        let mut window = Window::default();
        for number in [1, 3, 2, 70, 5, 2000, 1999, 2000 - WINDOW + 1] {
            assert!(window.accept(number), "{number}");
            assert!(!window.accept(number), "{number}");
        }
        for number in [0, 1, 70, 2000 - WINDOW] {
            assert!(!window.accept(number), "{number}");
        }
        assert!(window.accept(u64::MAX));
        assert!(!window.accept(u64::MAX) && !window.accept(2001));
    }

    #[test]
    fn replayed_rpc_is_rejected_even_when_there_are_too_many_callers_to_track() {
        let mut replay_filter = ReplayFilter::new();
        let challenge = replay_filter.challenge();
        let call = |caller| CallId {
            challenge,
            caller,
            number: 1,
        };
        for caller in 0..CALLERS_MAX as u128 {
            assert!(replay_filter.accept(&call(caller)));
        }
        assert!(!replay_filter.accept(&call(7)));
        assert!(
            !replay_filter.accept(&call(u128::MAX)),
            "there is a new challenge"
        );
        assert!(!replay_filter.accept(&call(7)));
        assert_ne!(replay_filter.challenge(), challenge);
    }

    #[test]
    fn rpc_id_parser_accepts_only_three_hyphen_separated_numbers() {
        let call = CallId {
            challenge: u128::MAX,
            caller: 0,
            number: u64::MAX,
        };
        assert_eq!(call.to_string().parse(), Ok(call));
        for wrong in [
            "",
            "1",
            "1-2",
            "1-2-",
            "1-2-3-4",
            "x-2-3",
            "1-2-10000000000000000",
        ] {
            assert_eq!(wrong.parse::<CallId>(), Err(()), "{wrong}");
        }
    }
}
