//! How much one source may write into the log.
//!
//! Each change costs every node memory, disk and time, so a session has a rate of its own, and the
//! server API of a node another one. What comes faster waits, and with it only the client that sent
//! it.

use std::time::{Duration, Instant};

use flotilla_model::command::Command;

/// Seconds of its rate that a source may use at once after a pause.
const BURST: f64 = 10.0;
/// Seconds of its rate of bytes that a new source has. Less than [`BURST`]: a client could join again
/// and again, and write a burst each time.
const FRESH_BYTES: f64 = 1.0;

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
    /// Seconds of the rate that are unused, for changes and for bytes. Below 0: the source has to
    /// wait.
    unused: [f64; 2],
    at: Instant,
}

impl WriteBudget {
    /// The budget of a new source.
    #[must_use]
    pub fn new(rate: WriteRate, now: Instant) -> Self {
        Self {
            rate,
            unused: [BURST, FRESH_BYTES],
            at: now,
        }
    }

    /// Takes a change of this many bytes from the budget. Returns how long it has to wait: until
    /// what was taken before is paid off.
    pub fn take(&mut self, now: Instant, bytes: usize) -> Duration {
        let wait = self.wait(now);
        let costs = [(1.0, self.rate.changes), (bytes as f64, self.rate.bytes)];
        for (unused, (cost, rate)) in self.unused.iter_mut().zip(costs) {
            if rate > 0 {
                *unused -= cost / f64::from(rate);
            }
        }
        wait
    }

    /// Takes a change if it need not wait. Returns whether it was taken.
    pub fn try_take(&mut self, now: Instant, bytes: usize) -> bool {
        self.wait(now).is_zero() && self.take(now, bytes).is_zero()
    }

    /// How long a change has to wait now.
    pub fn wait(&mut self, now: Instant) -> Duration {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.at = self.at.max(now);
        self.unused = self.unused.map(|unused| (unused + passed).min(BURST));
        let [changes, bytes] = self.unused;
        Duration::from_secs_f64(-changes.min(bytes).min(0.0))
    }
}

/// Bytes of a change in the log; 0 for those by which a client comes and goes, which never wait.
#[must_use]
pub fn size(command: &Command) -> usize {
    match command {
        Command::Join(_)
        | Command::JoinWith(..)
        | Command::Rejoin(_)
        | Command::Activate { .. }
        | Command::Leave { .. }
        | Command::Depart { .. }
        | Command::Rehome { .. } => 0,
        // Every command can be encoded; if not, the group refuses it.
        _ => postcard::experimental::serialized_size(command).unwrap_or(0),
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
