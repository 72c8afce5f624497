//! Invariant I14: a connected majority elects a leader, even with high latency. Randomized election
//! timeouts ensure this (Raft §9.3).

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::secs;

/// Maximum time that a connected majority may have no leader. It allows many election rounds,
/// because about half of them fail at high latency.
const LEADERLESS_MAX: u64 = secs(15);

/// Checks how long a connected majority stays without a leader.
#[derive(Default)]
pub struct ElectionLiveness;

impl Invariant for ElectionLiveness {
    fn name(&self) -> &'static str {
        "election-ends"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::LeaderSample { leaderless } if *leaderless > LEADERLESS_MAX => Err(format!(
                "no leader for {} ms despite a connected majority",
                leaderless / 1000
            )),
            _ => Ok(()),
        }
    }
}
