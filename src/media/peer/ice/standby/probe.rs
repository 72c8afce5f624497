//! Tells from a client's checks whether it has lost its home, while a standby cannot reach that home's region.
//!
//! The standby leaves the checks unanswered, so the client keeps checking, and selects nothing. libwebrtc sends
//! one check in 480 ms while its selected pair works. After 2.5 s without a packet there, it sends one in 48 ms.

use std::time::{Duration, Instant};

/// How long a probe lasts after its last poll.
const LIFETIME: Duration = Duration::from_secs(2);
/// libwebrtc sends this many checks on a new pair at the fast rate.
const FIRST_CHECKS: u32 = 3;
/// Checks that arrive closer than this were queued in the network, and count as one.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
/// A shorter interval between two checks is a sign of the fast rate. The client shares that rate among its pairs.
const INTERVAL_SLOW: Duration = Duration::from_millis(400);
/// The client has lost its home once the intervals fall short by this much. That takes five checks or more.
const LEAD_MAX: Duration = Duration::from_millis(1600);

/// The checks that a standby has got during one silence of a client's region.
#[derive(Debug)]
pub(super) struct Probe {
    until: Instant,
    checks: u32,
    checked_at: Instant,
    /// How far the recent checks are ahead of the slow rate.
    lead: Duration,
}

impl Probe {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            until: now + LIFETIME,
            checks: 0,
            checked_at: now,
            lead: Duration::ZERO,
        }
    }

    pub(super) fn has_ended(&self, now: Instant) -> bool {
        now >= self.until
    }

    pub(super) fn handle_check(&mut self, now: Instant) {
        let interval = now.saturating_duration_since(std::mem::replace(&mut self.checked_at, now));
        self.checks = self.checks.saturating_add(1);
        if self.checks > FIRST_CHECKS && interval >= INTERVAL_MIN {
            self.lead = (self.lead + INTERVAL_SLOW).saturating_sub(interval);
        }
    }

    /// Extends the probe. Returns whether the client has lost its home, and then counts anew.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        self.until = now + LIFETIME;
        let has_lost_home = self.lead >= LEAD_MAX;
        if has_lost_home {
            self.lead = Duration::ZERO;
        }
        has_lost_home
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a client has lost its home, if these intervals in milliseconds follow its first checks.
    fn has_lost_home(intervals: &[u64]) -> bool {
        let mut now = crate::test_epoch();
        let mut probe = Probe::new(now);
        [48; 3].iter().chain(intervals).any(|interval| {
            now += Duration::from_millis(*interval);
            probe.handle_check(now);
            probe.poll(now)
        })
    }

    #[test]
    fn only_a_lasting_fast_rate_shows_a_lost_home() {
        assert!(!has_lost_home(&[480; 100]));
        assert!(
            !has_lost_home(&[480, 2400, 1, 1, 1, 1, 1, 480]),
            "a stall of the uplink"
        );
        assert!(
            !has_lost_home(&[480, 96, 96, 96, 480, 480]),
            "the first checks of other pairs"
        );
        assert!(has_lost_home(&[480, 48, 48, 48, 48, 48]));
        assert!(has_lost_home(&[240; 10]), "five pairs share the rate");
    }
}
