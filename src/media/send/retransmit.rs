//! Rate-limits and deduplicates retransmissions.
//!
//! Each subscription and outgoing relay has its own limiter. Without one, NACKs from a congested
//! receiver would add to the congestion.

use std::time::{Duration, Instant};

use flotilla_model::unit::Bitrate;

/// Number of recent retransmissions kept to detect duplicate requests within an RTT.
const RECENT: usize = 64;
/// Token bucket capacity in bytes, enough for a large key frame.
const BURST: u64 = 96 * 1_024;
/// Minimum refill rate in bytes per second, so that audio can always be retransmitted.
const RATE_MIN: u64 = 16 * 1_024;

/// A token bucket that rate-limits retransmissions. It also records recently retransmitted packets,
/// to ignore duplicate NACKs.
#[derive(Debug)]
pub struct Retransmissions {
    recent: [(u64, Option<Instant>); RECENT],
    next: usize,
    tokens: u64,
    filled: Option<Instant>,
    sent: u64,
}

impl Default for Retransmissions {
    fn default() -> Self {
        Self {
            recent: [(0, None); RECENT],
            next: 0,
            tokens: BURST,
            filled: None,
            sent: 0,
        }
    }
}

impl Retransmissions {
    /// Returns the number of retransmitted packets.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns whether packet `key` is among the recent retransmissions.
    #[must_use]
    pub fn has_sent(&self, key: u64) -> bool {
        self.recent
            .iter()
            .any(|(known, at)| *known == key && at.is_some())
    }

    /// Returns whether packet `key` may be retransmitted now. If so, takes `bytes` from a token
    /// bucket. The bucket refills at the stream's `bitrate`, so retransmissions at most double the
    /// load.
    pub fn allow(
        &mut self,
        now: Instant,
        key: u64,
        bytes: usize,
        rtt: Duration,
        bitrate: Bitrate,
    ) -> bool {
        let pause = (rtt * 3 / 4).clamp(Duration::from_millis(5), Duration::from_millis(250));
        let is_duplicate = self.recent.iter().any(|(known, at)| {
            *known == key && at.is_some_and(|at| now.saturating_duration_since(at) < pause)
        });
        if is_duplicate {
            return false;
        }
        let since = self.filled.replace(now).unwrap_or(now);
        let elapsed_ms = now.saturating_duration_since(since).as_millis() as u64;
        let rate = (bitrate.0 / 8).max(RATE_MIN);
        self.tokens = (self.tokens + rate * elapsed_ms.min(10_000) / 1_000).min(BURST);
        if elapsed_ms == 0 {
            // No tokens were added, so restore the previous refill time. Otherwise sub-millisecond
            // intervals would never add tokens.
            self.filled = Some(since);
        }
        let bytes = bytes as u64;
        if self.tokens < bytes {
            return false;
        }
        self.tokens -= bytes;
        self.recent[self.next % RECENT] = (key, Some(now));
        self.next += 1;
        self.sent += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(40);

    #[test]
    fn duplicate_nacks_within_an_rtt_are_ignored() {
        let now = crate::test_epoch();
        let mut limiter = Retransmissions::default();
        let mut request = |at, key| limiter.allow(at, key, 1_000, RTT, Bitrate(1_000_000));
        assert!(request(now, 7));
        assert!(!request(now + RTT / 2, 7));
        assert!(request(now + RTT / 2, 8));
        assert!(request(now + RTT, 7));
        assert_eq!(limiter.sent(), 3);
    }

    #[test]
    fn retransmission_rate_is_limited_to_the_stream_bitrate() {
        let mut now = crate::test_epoch();
        let mut limiter = Retransmissions::default();
        let mut bytes = 0;
        for key in 0..100_000 {
            if limiter.allow(now, key, 1_000, RTT, Bitrate(800_000)) {
                bytes += 1_000;
            }
            now += Duration::from_micros(100);
        }
        // Expect ten seconds at 100 kB/s, plus the token bucket's initial capacity.
        assert!((1_000_000..1_110_000).contains(&bytes), "{bytes}");
    }
}
