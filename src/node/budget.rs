//! Rate limits for writes to the log.
//!
//! Each change costs every node memory, disk and time. Each session therefore has its own limit,
//! and a node's server API has another. Exceeding a limit affects only that writer.

use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::rate::{RateLimiter, cost};

/// Burst allowance of the change and byte rate limits, as a duration at the full rate.
const BURST: Duration = Duration::from_secs(10);
/// A new writer's burst allowance for bytes. It is small, so that a client cannot gain a full burst
/// by rejoining.
const INITIAL_BYTE_BURST: Duration = Duration::from_secs(1);

/// A rate limit for Raft log writes. A field of 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRate {
    /// Changes per second.
    pub changes: u32,
    /// Bytes of changes per second.
    pub bytes: u32,
}

/// A node's write rate limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRates {
    /// The limit for each session.
    pub session: WriteRate,
    /// The limit for all server API calls together.
    pub api: WriteRate,
}

/// Rate limiter for one writer's changes and bytes.
#[derive(Debug)]
pub struct WriteBudget {
    rate: WriteRate,
    changes: RateLimiter,
    bytes: RateLimiter,
}

impl WriteBudget {
    /// Creates the budget of a new writer.
    #[must_use]
    pub fn new(rate: WriteRate, now: Instant) -> Self {
        let [changes, mut bytes] = [RateLimiter::new(BURST); 2];
        bytes.take(now, BURST - INITIAL_BYTE_BURST);
        Self {
            rate,
            changes,
            bytes,
        }
    }

    /// Charges a change of `bytes` bytes. Returns the delay that earlier changes impose on it.
    pub fn take(&mut self, now: Instant, bytes: usize) -> Duration {
        let wait = self.wait(now);
        self.changes.take(now, cost(1, self.rate.changes));
        self.bytes.take(now, cost(bytes, self.rate.bytes));
        wait
    }

    /// Charges a change only if it needs no delay. Returns whether it was charged.
    pub fn try_take(&mut self, now: Instant, bytes: usize) -> bool {
        self.wait(now).is_zero() && self.take(now, bytes).is_zero()
    }

    /// Returns the delay that the rate limit imposes on a change at `now`.
    #[must_use]
    pub fn wait(&self, now: Instant) -> Duration {
        let ready_at = self.changes.ready_at().max(self.bytes.ready_at());
        ready_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }
}

/// Returns a command's encoded size, or 0 for joins, leaves and moves, which are never delayed.
#[must_use]
pub fn size(command: &Command) -> usize {
    match command {
        Command::Join(_)
        | Command::Rejoin(_)
        | Command::Activate { .. }
        | Command::Leave { .. }
        | Command::Rehome { .. } => 0,
        _ => flotilla_model::encoding::encoded_len(command),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: WriteRate = WriteRate {
        changes: 10,
        bytes: 1000,
    };

    #[test]
    fn writes_beyond_the_burst_allowance_are_paced_at_the_rate_limit() {
        let now = Instant::now();
        let mut budget = WriteBudget::new(RATE, now);
        for _ in 0..=100 {
            assert_eq!(budget.take(now, 1), Duration::ZERO);
        }
        // The burst allowance is used up, so each further change waits another 100 ms.
        assert_eq!(budget.take(now, 1), Duration::from_millis(100));
        assert_eq!(budget.take(now, 1), Duration::from_millis(200));
        // A long idle period refills the allowance only up to the burst size.
        let later = now + Duration::from_secs(3600);
        for _ in 0..=100 {
            assert_eq!(budget.take(later, 1), Duration::ZERO);
        }
        assert_eq!(budget.take(later, 1), Duration::from_millis(100));
    }

    #[test]
    fn large_change_delays_the_following_changes() {
        let now = Instant::now();
        let mut budget = WriteBudget::new(RATE, now);
        assert_eq!(budget.take(now, 15_000), Duration::ZERO);
        assert_eq!(budget.wait(now), Duration::from_secs(14));
        assert_eq!(budget.wait(now + Duration::from_secs(14)), Duration::ZERO);
    }

    #[test]
    fn zero_rate_disables_the_limit() {
        let now = Instant::now();
        let rate = WriteRate {
            changes: 0,
            bytes: 0,
        };
        let mut budget = WriteBudget::new(rate, now);
        for _ in 0..1000 {
            assert_eq!(budget.take(now, usize::MAX), Duration::ZERO);
        }
    }
}
