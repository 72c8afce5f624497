//! Rate limits for writes to the Raft log.
//!
//! Each write costs every node memory, disk space and CPU time. Each session therefore has its own
//! limit, and all server API calls on a node share one. Exceeding a limit affects only that session
//! or the API.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::id::ProjectId;
use flotilla_model::rate::{RateLimiter, cost};

/// Burst size of both write rate limits. One burst may use the budget of this much time.
const BURST: Duration = Duration::from_secs(10);
/// Initial burst allowance of the byte rate limit. It is small, so that a client cannot gain a full
/// burst by rejoining.
const INITIAL_BYTE_BURST: Duration = Duration::from_secs(1);

/// A rate limit for Raft log writes. A field of 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRate {
    /// Maximum number of proposed commands per second.
    pub changes: u32,
    /// Maximum bytes of proposed commands per second.
    pub bytes: u32,
}

/// A node's write rate limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRates {
    /// The limit for each session.
    pub session: WriteRate,
    /// The limit for all server API calls together.
    pub api: WriteRate,
    /// `limit.commit_delay`.
    pub commit_delay: Duration,
}

/// Rate limiter for the Raft log writes of one session, or of the server API.
#[derive(Debug)]
pub struct WriteBudget {
    rate: WriteRate,
    changes: RateLimiter,
    bytes: RateLimiter,
}

impl WriteBudget {
    /// Creates a rate limiter with the initial burst allowance.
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

    /// Counts a write of `bytes` bytes against the rate limit. Returns how long the write must be
    /// delayed.
    pub fn take(&mut self, now: Instant, bytes: usize) -> Duration {
        let wait = self.wait(now);
        self.changes.take(now, cost(1, self.rate.changes));
        self.bytes.take(now, cost(bytes, self.rate.bytes));
        wait
    }

    /// Counts a write against the rate limit if the limit allows it now. Otherwise returns false.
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

/// Rate limiter for the server API of one node. Each project other than the default one has its own limit too.
#[derive(Debug)]
pub struct ApiBudget {
    all: WriteBudget,
    projects: HashMap<ProjectId, WriteBudget>,
}

impl ApiBudget {
    /// Creates the limiter for `rate` of all projects together.
    #[must_use]
    pub fn new(rate: WriteRate, now: Instant) -> Self {
        Self {
            all: WriteBudget::new(rate, now),
            projects: HashMap::new(),
        }
    }

    /// Like [`WriteBudget::try_take`]. `changes` is the project's limit. With 0, it gets half of the node's.
    pub fn try_take(
        &mut self,
        now: Instant,
        (project, changes): (&ProjectId, u32),
        bytes: usize,
    ) -> bool {
        if project.is_default() {
            return self.all.try_take(now, bytes);
        }
        if self.projects.len() == self.projects.capacity() {
            (self.projects).retain(|_, own| !(own.changes.is_idle(now) && own.bytes.is_idle(now)));
            // Otherwise, a map that stays nearly full would be searched at each call.
            self.projects.reserve(self.projects.len());
        }
        let all = self.all.rate;
        let rate = WriteRate {
            changes: if changes > 0 {
                changes
            } else {
                all.changes.div_ceil(2)
            },
            bytes: all.bytes.div_ceil(2),
        };
        let own = self
            .projects
            .entry(project.clone())
            .or_insert_with(|| WriteBudget::new(rate, now));
        own.rate = rate;
        own.wait(now).is_zero() && self.all.try_take(now, bytes) && own.try_take(now, bytes)
    }
}

/// Returns a command's encoded size for rate limiting. Returns 0 for participant joins, leaves and
/// moves, which are exempt.
#[must_use]
pub fn size(command: &Command) -> usize {
    match command {
        Command::Join(_)
        | Command::Rejoin(_)
        | Command::Activate { .. }
        | Command::Leave { .. }
        | Command::Rehome { .. }
        | Command::MoveToStandby { .. } => 0,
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
    fn project_that_floods_the_api_leaves_half_to_the_others() {
        let start = Instant::now();
        let mut budget = ApiBudget::new(RATE, start);
        let flooder = ProjectId::generate(0);
        let mut taken = [0; 2];
        for ms in 0..100_000 {
            let now = start + Duration::from_millis(ms);
            taken[0] += u32::from(budget.try_take(now, (&flooder, 0), 0));
            if ms % 250 == 0 {
                taken[1] += u32::from(budget.try_take(now, (&ProjectId::DEFAULT, 0), 0));
            }
        }
        assert!(
            (500..=555).contains(&taken[0]) && taken[1] == 400,
            "{taken:?}"
        );
    }

    #[test]
    fn rate_limiter_delays_raft_writes_that_exceed_the_burst_size() {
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
    fn write_over_the_byte_rate_limit_is_allowed_at_once_but_delays_the_next_write() {
        let now = Instant::now();
        let mut budget = WriteBudget::new(RATE, now);
        assert_eq!(budget.take(now, 15_000), Duration::ZERO);
        assert_eq!(budget.wait(now), Duration::from_secs(14));
        assert_eq!(budget.wait(now + Duration::from_secs(14)), Duration::ZERO);
    }

    #[test]
    fn write_rate_limit_of_zero_means_unlimited() {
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
