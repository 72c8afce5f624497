//! The timer on which the tasks in [`crate::control`] check the liveness table.
//!
//! While all nodes respond, no timeout can expire before the next ping, so one tick per ping
//! suffices. A missing response or a local stall shortens the interval.

use std::time::Duration;

use flotilla_raft::beat::next_beat;
use tokio::time::{Instant, sleep_until};

use super::Signs;
use super::ping::PINGS_PER_BOUND;

/// Tick interval after a missing response or a local stall. It bounds the added delay of failure
/// detection and detours.
const ALERT: Duration = Duration::from_millis(25);
/// Maximum tick interval.
const CALM_MAX: Duration = Duration::from_millis(100);

/// An adaptive timer for one control task.
pub struct Looks {
    signs: Signs,
    ping_interval: Duration,
    last: Instant,
    due: Instant,
}

impl Looks {
    /// Creates a ticker whose first tick is due immediately. `bound` is the failure timeout.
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

    /// Schedules the next tick within the short interval.
    pub fn run_soon(&mut self) {
        self.due = self.due.min(next_beat(ALERT));
    }

    /// Returns whether all nodes respond to pings and this process has not stalled.
    #[must_use]
    pub fn is_calm(&self) -> bool {
        self.signs.is_calm(self.ping_interval * 3 / 2)
    }

    /// Waits for the next tick and returns its scheduled interval. Cancel safe.
    pub async fn tick(&mut self) -> Duration {
        // Tick before half the failure timeout has passed, when a node becomes suspect.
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
    async fn unresponsive_node_shortens_the_tick_interval() {
        let signs = Signs::default();
        let mut looks = Looks::new(&signs, Duration::from_millis(500));
        looks.due += CALM_MAX;
        assert_eq!(looks.tick().await, CALM_MAX);
        looks.due = looks.last + CALM_MAX;
        signs.insert(NodeId(2));
        assert!(looks.tick().await <= ALERT);
    }
}
