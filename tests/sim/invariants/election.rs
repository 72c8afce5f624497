//! I14: a connected majority elects a leader, even with high latency. Randomized election timeouts
//! ensure this (Raft §9.3).

use super::Invariant;
use crate::time::secs;
use crate::witness::{Fact, Scene};

/// Maximum time without a leader: about 24 rounds of the longest election timeout. Half of the
/// rounds succeed if the one-way delay is a third of the timeout range.
const MOST: u64 = secs(15);

/// Checks how long a connected majority stays without a leader.
#[derive(Default)]
pub struct Ends;

impl Invariant for Ends {
    fn name(&self) -> &'static str {
        "election-ends"
    }

    fn see(&mut self, _scene: &Scene, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Watched { leaderless } if *leaderless > MOST => Err(format!(
                "no leader for {} ms despite a connected majority",
                leaderless / 1000
            )),
            _ => Ok(()),
        }
    }
}
