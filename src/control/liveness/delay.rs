//! Tracks this process's scheduling delays, so that they do not count as other nodes' silence.
//!
//! A CPU-starved or paused process runs its timers late and also reads pings late. The failure
//! detector reports its ticks to [`super::table::SignBook`], which subtracts the delays from each
//! node's silence.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Normal timer jitter. A tick that is later than this counts as a delay.
const SLACK: Duration = Duration::from_millis(10);
/// Maximum number of recorded delays, enough for several seconds of late ticks. The oldest is
/// dropped first.
const KEPT_MAX: usize = 256;
/// How long a local delay extends the failure timeout.
const DOUBT: Duration = Duration::from_secs(3);
/// Shortest local delay that extends the failure timeout.
const DOUBT_MIN: Duration = Duration::from_millis(100);

/// The record of this process's delays.
#[derive(Clone, Default)]
pub(super) struct Delays {
    looked: Option<Instant>,
    late: VecDeque<(Instant, Duration)>,
}

impl Delays {
    /// Records a tick at `now` of a timer with period `expected`.
    pub(super) fn look(&mut self, now: Instant, expected: Duration) {
        let before = self.looked.replace(now);
        let Some(before) = before else {
            return;
        };
        let late = now.saturating_duration_since(before + expected);
        if late <= SLACK {
            return;
        }
        if self.late.len() >= KEPT_MAX {
            self.late.pop_front();
        }
        self.late.push_back((now, late));
    }

    /// Returns the total delay since `at`.
    pub(super) fn since(&self, at: Instant) -> Duration {
        self.late
            .iter()
            .rev()
            .take_while(|(noticed, _)| *noticed > at)
            .map(|(noticed, late)| (*late).min(noticed.saturating_duration_since(at)))
            .sum()
    }

    /// The delays of the last few seconds, newest first.
    pub(super) fn recent(&self, now: Instant) -> impl Iterator<Item = Duration> {
        self.late
            .iter()
            .rev()
            .take_while(move |(noticed, _)| now.saturating_duration_since(*noticed) < DOUBT)
            .map(|(_, late)| *late)
    }

    /// Returns the extension of the failure timeout after a recent local delay. Nodes on one host
    /// are starved together, and the first to recover must not declare the others lost.
    pub(super) fn allowance(&self, now: Instant) -> Duration {
        let longest = self.recent(now).max().unwrap_or_default();
        if longest < DOUBT_MIN {
            Duration::ZERO
        } else {
            longest * 2
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOK: Duration = Duration::from_millis(25);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn local_pause_does_not_count_as_peer_silence() {
        let start = Instant::now();
        let mut delays = Delays::default();
        delays.look(start, LOOK);
        delays.look(start + ms(25), LOOK);
        // The last ping arrives just before a ten-second pause.
        let heard = start + ms(30);
        let awake = start + ms(10_000);
        delays.look(awake, LOOK);
        let silence = (awake - heard) - delays.since(heard);
        assert!(silence <= ms(25), "{silence:?}");
        // Silence counts again after the pause.
        let later = awake + ms(400);
        for step in 1..=16 {
            delays.look(awake + LOOK * step, LOOK);
        }
        assert!((later - heard) - delays.since(heard) >= ms(400));
        assert_eq!(delays.since(awake), Duration::ZERO);
    }

    #[test]
    fn delays_of_late_ticks_add_up() {
        let start = Instant::now();
        let mut delays = Delays::default();
        // Every tick is 75 ms late, so three quarters of the time count as local delay.
        for step in 0..=10 {
            delays.look(start + ms(100) * step, LOOK);
        }
        assert_eq!(delays.since(start), ms(750));
        assert_eq!(delays.since(start + ms(500)), ms(375));
    }

    #[test]
    fn timer_jitter_does_not_count_as_delay() {
        let start = Instant::now();
        let mut delays = Delays::default();
        for step in 0..=100 {
            delays.look(start + ms(33) * step, LOOK);
        }
        assert_eq!(delays.since(start), Duration::ZERO);
    }

    #[test]
    fn recent_local_delay_extends_the_failure_timeout() {
        let start = Instant::now();
        let mut delays = Delays::default();
        delays.look(start, LOOK);
        delays.look(start + ms(75), LOOK);
        assert_eq!(delays.allowance(start + ms(75)), Duration::ZERO);
        let awake = start + ms(800);
        delays.look(awake, LOOK);
        assert_eq!(delays.allowance(awake), ms(1_400));
        delays.look(awake + ms(225), LOOK);
        assert_eq!(delays.allowance(awake + ms(2_999)), ms(1_400));
        assert_eq!(delays.allowance(awake + ms(3_100)), ms(400));
        assert_eq!(delays.allowance(awake + ms(3_300)), Duration::ZERO);
    }

    #[test]
    fn delay_history_is_bounded() {
        let start = Instant::now();
        let mut delays = Delays::default();
        for step in 0..10_000 {
            delays.look(start + ms(100) * step, LOOK);
        }
        assert_eq!(delays.late.len(), KEPT_MAX);
    }
}
