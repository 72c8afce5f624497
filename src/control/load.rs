//! Decides whether a node is too loaded for new participants.
//!
//! The node feeds a [`LoadLimiter`] with the totals of its media engines. The rule is LiveKit's,
//! for `limit.num_tracks` and `limit.bytes_per_sec`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Period over which the byte rate is averaged, as in LiveKit.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// Compares a node's track count and media rate with their limits.
#[derive(Debug)]
pub struct LoadLimiter {
    tracks_max: usize,
    bytes_per_second_max: usize,
    /// The byte totals that span [`RATE_WINDOW`], oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl LoadLimiter {
    /// Creates a limiter. A limit of 0 is disabled.
    #[must_use]
    pub const fn new(tracks_max: usize, bytes_per_second_max: usize) -> Self {
        Self {
            tracks_max,
            bytes_per_second_max,
            samples: VecDeque::new(),
        }
    }

    /// Records the current number of tracks, and the total of bytes received and sent. Returns
    /// whether a limit is reached.
    pub fn sample(&mut self, now: Instant, tracks: usize, bytes: u64) -> bool {
        // The total falls when a media engine restarts.
        self.samples.retain(|(_, total)| *total <= bytes);
        self.samples.push_back((now, bytes));
        while self
            .samples
            .get(1)
            .is_some_and(|(at, _)| *at + RATE_WINDOW <= now)
        {
            self.samples.pop_front();
        }
        let (since, before) = self.samples[0];
        let millis = now.saturating_duration_since(since).as_millis().max(1);
        let rate = (u128::from(bytes - before) * 1000 / millis) as usize;
        (1..=tracks).contains(&self.tracks_max) || (1..=rate).contains(&self.bytes_per_second_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_limit_applies_to_the_average_of_ten_seconds() {
        let start = Instant::now();
        let mut limiter = LoadLimiter::new(0, 100);
        for (second, bytes, is_reached) in [
            (0, 0, false),
            (5, 499, false),
            (10, 1000, true),
            (15, 1400, false),
            (20, 7, false),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(limiter.sample(now, 9, bytes), is_reached, "{second}");
        }
    }
}
