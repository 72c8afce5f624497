//! Waits longer after each rise of the layers that has overloaded the link.
//!
//! A probe is short, so it passes a policer that the higher layer does not pass. A client without
//! transport-cc gets no probes at all, and only this wait holds its layers down.

use std::time::{Duration, Instant};

/// An overload this soon after a rise counts as its failure.
const FAILURE_WINDOW: Duration = Duration::from_secs(3);
/// So does an overload at the same rate as another one within this time.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);
/// The first wait, which doubles with each failure.
const WAIT_MIN: Duration = Duration::from_secs(4);
const WAIT_MAX: Duration = Duration::from_secs(32);

#[derive(Default)]
pub(super) struct Backoff {
    /// The last rise since the last overload.
    upgrade: Option<Upgrade>,
    /// The time of the last overload, and the rate that the link delivered.
    overload: Option<(Instant, u64)>,
    failures: u32,
    limit: Option<Limit>,
}

#[derive(Clone, Copy)]
struct Upgrade {
    at: Instant,
    /// The total before the rise, and the estimate that allowed the rise.
    before: u64,
    estimate: u64,
}

struct Limit {
    bps: u64,
    until: Instant,
    /// The estimate that was wrong.
    estimate: u64,
}

impl Backoff {
    /// Starts with a limit, for a link that the previous home has found narrow.
    pub(super) fn waiting(now: Instant, bps: u64) -> Self {
        let limit = Limit {
            bps,
            until: now + WAIT_MIN,
            estimate: bps,
        };
        Self {
            limit: Some(limit),
            ..Self::default()
        }
    }

    pub(super) fn record_upgrade(&mut self, at: Instant, before: u64, estimate: u64) {
        self.upgrade = Some(Upgrade {
            at,
            before,
            estimate,
        });
    }

    /// Records an overload. If it is the failure of a rise, returns the total that worked before.
    pub(super) fn record_overload(
        &mut self,
        now: Instant,
        delivered: u64,
        has_probes: bool,
    ) -> Option<u64> {
        let last = self.overload.replace((now, delivered));
        let is_repeated = last.is_some_and(|(at, before)| {
            now < at + REPEAT_WINDOW && before.abs_diff(delivered) < before / 4
        });
        let upgrade = self.upgrade.take();
        // If not even half of the former total arrives, the link has narrowed.
        let failed = upgrade.filter(|upgrade| {
            (now < upgrade.at + FAILURE_WINDOW || is_repeated) && delivered >= upgrade.before / 2
        });
        let is_aftermath =
            upgrade.is_none() && last.is_some_and(|(at, _)| now < at + FAILURE_WINDOW);
        if is_aftermath && has_probes {
            return None;
        }
        self.failures = failed.map_or(0, |_| self.failures + 1);
        let worked = failed.map(|upgrade| upgrade.before);
        let doublings = if has_probes {
            self.failures.checked_sub(1)
        } else {
            Some(self.failures + 1)
        };
        self.limit = doublings.map(|doublings| Limit {
            bps: delivered.max(worked.unwrap_or(0)),
            until: now + (WAIT_MIN * (1 << doublings.min(8))).min(WAIT_MAX),
            estimate: match failed {
                Some(upgrade) if has_probes => upgrade.estimate,
                _ => u64::MAX,
            },
        });
        worked.filter(|worked| *worked < delivered * 3 / 2)
    }

    /// Returns the highest rate to use now, in bits per second.
    pub(super) fn limit(&self, now: Instant) -> Option<u64> {
        let limit = self.limit.as_ref().filter(|limit| now < limit.until);
        limit.map(|limit| limit.bps)
    }

    /// Raises the limit to a rate that the client has reported.
    pub(super) fn raise(&mut self, bps: u64) {
        if let Some(limit) = &mut self.limit {
            limit.bps = limit.bps.max(bps);
        }
    }

    /// Ends the wait if the estimate is far above the one that was wrong, because the link has
    /// changed.
    pub(super) fn lift_if_outdated(&mut self, estimate: u64) {
        self.limit
            .take_if(|limit| estimate / 3 * 2 > limit.estimate);
    }
}
