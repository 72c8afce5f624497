//! The rate limiter for signalling requests, log writes and packets.
//!
//! It implements the generic cell rate algorithm (GCRA) by virtual scheduling (ITU-T I.371, annex A).
//! Each caller owns its limiter and passes the current time.
#![expect(clippy::disallowed_types, reason = "limiters are not replicated state")]

use std::time::{Duration, Instant};

/// Returns the cost of `amount` units for a [`RateLimiter`]: `amount / per_second` seconds. A rate
/// of 0 means unlimited, so the cost is zero.
#[inline]
#[must_use]
pub const fn cost(amount: usize, per_second: u32) -> Duration {
    match (amount as u64)
        .saturating_mul(1_000_000_000)
        .checked_div(per_second as u64)
    {
        Some(nanos) => Duration::from_nanos(nanos),
        None => Duration::ZERO,
    }
}

/// A GCRA rate limiter. Each request has a [`cost`], expressed as a duration. At 10 requests per
/// second, one request costs 100 ms.
#[derive(Clone, Copy, Debug)]
pub struct RateLimiter {
    /// The burst tolerance: how far requests may run ahead of the rate.
    burst: Duration,
    /// The time at which the whole burst is available again. GCRA calls it the theoretical arrival
    /// time.
    full_at: Option<Instant>,
}

impl Default for RateLimiter {
    /// Creates a limiter with a burst of one second.
    fn default() -> Self {
        Self::new(Duration::from_secs(1))
    }
}

impl RateLimiter {
    /// Whether the limiter allows a full burst at `now`, like a new one.
    #[must_use]
    pub fn is_idle(&self, now: Instant) -> bool {
        self.full_at.is_none_or(|at| at <= now)
    }

    /// Creates a limiter with the whole `burst` available.
    #[must_use]
    pub const fn new(burst: Duration) -> Self {
        Self {
            burst,
            full_at: None,
        }
    }

    /// Returns the earliest time for the next request, which may be in the past. `None` means any time.
    #[inline]
    #[must_use]
    pub fn ready_at(&self) -> Option<Instant> {
        self.full_at?.checked_sub(self.burst)
    }

    /// Returns the time until which requests must wait, or `None` if a request is allowed now.
    #[inline]
    #[must_use]
    pub fn blocked_until(&self, now: Instant) -> Option<Instant> {
        self.ready_at().filter(|at| *at > now)
    }

    /// Counts a request against the limit, even if the limit is exceeded. Any cost beyond the burst
    /// delays the next request.
    #[inline]
    pub fn take(&mut self, now: Instant, cost: Duration) {
        self.full_at = Some(self.full_at.map_or(now, |at| at.max(now)) + cost);
    }

    /// Whether at least half of the burst is available, so that a request of low priority may pass.
    #[must_use]
    pub fn has_headroom(&self, now: Instant) -> bool {
        self.is_idle(now + self.burst / 2)
    }

    /// Counts a request against the limit if it is allowed now.
    ///
    /// # Errors
    /// Returns the earliest time at which the request is allowed.
    #[inline]
    pub fn try_take(&mut self, now: Instant, cost: Duration) -> Result<(), Instant> {
        if let Some(at) = self.blocked_until(now) {
            return Err(at);
        }
        self.take(now, cost);
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need a base instant")]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_allows_an_initial_burst_and_then_only_the_configured_rate() {
        let now = Instant::now();
        let part = Duration::from_millis(100);
        let mut limiter = RateLimiter::new(part * 5);
        let passed = (0..20).take_while(|_| limiter.try_take(now, part).is_ok());
        // The burst covers five requests. A sixth passes, because the limiter checks before it adds
        // a request's cost.
        assert_eq!(passed.count(), 6);
        assert_eq!(limiter.try_take(now, part), Err(now + part));
        let mut passed = 0;
        for step in 1..=100 {
            let at = now + part / 10 * step;
            passed += u32::from(limiter.try_take(at, part).is_ok());
        }
        assert_eq!(passed, 10);
        let later = now + part * 1000;
        assert_eq!(limiter.blocked_until(later), None);
        let passed = (0..20).take_while(|_| limiter.try_take(later, part).is_ok());
        assert_eq!(passed.count(), 6, "unused time does not add up");
    }

    #[test]
    fn rate_limiter_refill_time_is_the_consumed_amount_divided_by_the_rate() {
        assert_eq!(cost(3, 10), Duration::from_millis(300));
        assert_eq!(cost(1 << 20, 1 << 19), Duration::from_secs(2));
        assert_eq!(cost(usize::MAX, 0), Duration::ZERO);
    }

    #[test]
    fn request_larger_than_the_burst_is_allowed_but_delays_the_next() {
        let now = Instant::now();
        let mut limiter = RateLimiter::new(Duration::from_secs(1));
        let large = Duration::from_secs(10);
        assert_eq!(limiter.try_take(now, large), Ok(()));
        assert_eq!(
            limiter.blocked_until(now),
            Some(now + Duration::from_secs(9))
        );
    }

    #[test]
    fn exhausted_rate_limiter_regains_capacity_in_proportion_to_elapsed_time() {
        let start = Instant::now();
        let mut limiter = RateLimiter::default();
        let mut allowed_at = |ms| {
            let now = start + Duration::from_millis(ms);
            (0..1000)
                .filter(|_| limiter.try_take(now, cost(1, 100)).is_ok())
                .count()
        };
        assert_eq!(
            [allowed_at(0), allowed_at(1000), allowed_at(1500)],
            [101, 100, 50]
        );
    }
}
