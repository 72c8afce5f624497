//! How much one source may write into the log.
//!
//! Each change costs every node memory, disk and time, so a session has a rate of its own, and the
//! server API of a node another one. What comes faster waits, and with it only the client that sent
//! it.

use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::rate::{RateLimiter, cost};

/// Burst tolerance of both write rates.
const BURST: Duration = Duration::from_secs(10);
/// Initial burst of the byte rate. It is small, so that a client cannot gain a full burst by rejoining.
const INITIAL_BYTE_BURST: Duration = Duration::from_secs(1);

/// A rate of changes. 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRate {
    /// Changes per second.
    pub changes: u32,
    /// Bytes of changes per second.
    pub bytes: u32,
}

/// The rates of a node's sources.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRates {
    /// Of each session.
    pub session: WriteRate,
    /// Of all calls of the server API together.
    pub api: WriteRate,
}

/// What is left of a source's rate.
#[derive(Debug)]
pub struct WriteBudget {
    rate: WriteRate,
    changes: RateLimiter,
    bytes: RateLimiter,
}

impl WriteBudget {
    /// The budget of a new source.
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

    /// Takes a change of this many bytes from the budget. Returns how long it has to wait: until
    /// what was taken before is paid off.
    pub fn take(&mut self, now: Instant, bytes: usize) -> Duration {
        let wait = self.wait(now);
        self.changes.take(now, cost(1, self.rate.changes));
        self.bytes.take(now, cost(bytes, self.rate.bytes));
        wait
    }

    /// Takes a change if it need not wait. Returns whether it was taken.
    pub fn try_take(&mut self, now: Instant, bytes: usize) -> bool {
        self.wait(now).is_zero() && self.take(now, bytes).is_zero()
    }

    /// How long a change has to wait now.
    #[must_use]
    pub fn wait(&self, now: Instant) -> Duration {
        let ready_at = self.changes.ready_at().max(self.bytes.ready_at());
        ready_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }
}

/// Bytes of a change in the log; 0 for those by which a client comes and goes, which never wait.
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
    fn a_burst_is_free_and_what_follows_comes_at_the_rate() {
        let now = Instant::now();
        let mut budget = WriteBudget::new(RATE, now);
        for _ in 0..=100 {
            assert_eq!(budget.take(now, 1), Duration::ZERO);
        }
        // One more than the burst has been taken: a tenth of a second.
        assert_eq!(budget.take(now, 1), Duration::from_millis(100));
        assert_eq!(budget.take(now, 1), Duration::from_millis(200));
        // Unused time does not add up.
        let later = now + Duration::from_secs(3600);
        for _ in 0..=100 {
            assert_eq!(budget.take(later, 1), Duration::ZERO);
        }
        assert_eq!(budget.take(later, 1), Duration::from_millis(100));
    }

    #[test]
    fn large_changes_are_paid_off_by_those_that_follow() {
        let now = Instant::now();
        let mut budget = WriteBudget::new(RATE, now);
        assert_eq!(budget.take(now, 15_000), Duration::ZERO);
        assert_eq!(budget.wait(now), Duration::from_secs(14));
        assert_eq!(budget.wait(now + Duration::from_secs(14)), Duration::ZERO);
    }

    #[test]
    fn zero_is_no_limit() {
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
