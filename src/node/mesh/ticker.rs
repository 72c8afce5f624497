//! When the tasks in [`crate::control`] look at the signs of life.
//!
//! While all nodes answer, nothing can become due before the next ping, so one look per ping is
//! enough. A missing answer or a delay of this process makes the looks frequent.

use std::time::Duration;

use flotilla_raft::beat::next_beat;
use tokio::time::{Instant, sleep_until};

use super::Signs;
use super::ping::PINGS_PER_BOUND;

/// Time between looks while something is wrong. Verdicts and detours come later by up to as much.
const ALERT: Duration = Duration::from_millis(25);
/// Longest time between looks.
const CALM_MAX: Duration = Duration::from_millis(100);

/// The timer of one task.
pub struct Looks {
    signs: Signs,
    ping_interval: Duration,
    last: Instant,
    due: Instant,
}

impl Looks {
    /// The first look is due at once. `bound`: silence that makes a node unreachable.
    #[must_use]
    pub fn new(signs: &Signs, bound: Duration) -> Self {
        let now = Instant::now();
        Self {
            signs: signs.clone(),
            ping_interval: bound / PINGS_PER_BOUND,
            last: now,
            due: now,
        }
    }

    /// Brings the next look forward, as a missing answer does.
    pub fn run_soon(&mut self) {
        self.due = self.due.min(next_beat(ALERT));
    }

    /// Whether no answer is missing and this process runs in time.
    #[must_use]
    pub fn is_calm(&self) -> bool {
        self.signs.is_calm(self.ping_interval * 3 / 2)
    }

    /// Waits for the next look, and returns how long after the last one it was due. Cancel safe.
    pub async fn tick(&mut self) -> Duration {
        // The next look then comes before half of the bound, where suspicion begins.
        if !self.is_calm() {
            self.run_soon();
        }
        sleep_until(self.due).await;
        let planned = self.due - self.last;
        self.last = Instant::now();
        self.due = next_beat(self.ping_interval.clamp(ALERT, CALM_MAX));
        planned
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::NodeId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_does_not_answer_brings_the_look_forward() {
        let signs = Signs::default();
        let mut looks = Looks::new(&signs, Duration::from_millis(500));
        looks.due += CALM_MAX;
        assert_eq!(looks.tick().await, CALM_MAX);
        looks.due = looks.last + CALM_MAX;
        signs.insert(NodeId(2));
        assert!(looks.tick().await <= ALERT);
    }
}
