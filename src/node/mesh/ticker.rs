//! The adaptive timer that schedules the node liveness checks in [`crate::control`].
//!
//! While all nodes respond or are down, it ticks once per ping, because no timeout can expire sooner.
//! It ticks faster after a missing ping response or a stall of this process.

use std::time::Duration;

use flotilla_raft::interval::next_aligned_tick;
use tokio::time::{Instant, sleep_until};

use super::SharedLiveness;
use super::ping::PINGS_PER_TIMEOUT;

/// Minimum tick interval. It applies after a missed ping response or a process stall, so that
/// failure detection and detours react quickly.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
/// Maximum tick interval.
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The tick interval of a node without peers. Its lease cannot expire.
const INTERVAL_ALONE: Duration = Duration::from_secs(1);

/// The periodic timer of one control task. It ticks faster after a missed ping response or a stall
/// of this process.
pub struct Ticker {
    liveness: SharedLiveness,
    ping_interval: Duration,
    last: Instant,
    due: Instant,
}

impl Ticker {
    /// Creates a ticker whose first tick is due immediately.
    #[must_use]
    pub fn new(liveness: &SharedLiveness, failure_timeout: Duration) -> Self {
        let now = Instant::now();
        Self {
            liveness: liveness.clone(),
            ping_interval: failure_timeout / PINGS_PER_TIMEOUT,
            last: now,
            due: now,
        }
    }

    /// Schedules the next tick within the minimum tick interval.
    pub fn run_soon(&mut self) {
        self.due = self.due.min(next_aligned_tick(INTERVAL_MIN));
    }

    /// Returns whether all nodes respond to pings.
    #[must_use]
    pub fn all_answer(&self) -> bool {
        self.liveness.all_answer(self.answer_within())
    }

    fn answer_within(&self) -> Duration {
        self.ping_interval * 3 / 2
    }

    /// Waits for the next tick and returns its scheduled interval. Cancel safe.
    pub async fn tick(&mut self) -> Duration {
        // Tick sooner if a ping response is late: a node becomes suspect after half the failure
        // timeout.
        if !self.liveness.is_steady(self.answer_within()) {
            self.run_soon();
        }
        // A caller starts a new wait after each event, such as a new peer's first response.
        if !self.liveness.is_alone() {
            self.due = self
                .due
                .min(next_aligned_tick(INTERVAL_MAX).max(self.last + INTERVAL_MAX));
        }
        sleep_until(self.due).await;
        let planned = self.due - self.last;
        self.last = Instant::now();
        self.due = next_aligned_tick(if self.liveness.is_alone() {
            INTERVAL_ALONE
        } else {
            self.ping_interval.clamp(INTERVAL_MIN, INTERVAL_MAX)
        });
        planned
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::NodeId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn liveness_is_checked_more_often_while_a_node_is_unresponsive() {
        let liveness = SharedLiveness::default();
        let mut ticker = Ticker::new(&liveness, Duration::from_millis(500));
        ticker.due += INTERVAL_MAX;
        assert_eq!(ticker.tick().await, INTERVAL_MAX);
        ticker.due = ticker.last + INTERVAL_MAX;
        liveness.insert(NodeId(2));
        assert!(ticker.tick().await <= INTERVAL_MIN);
    }
}
