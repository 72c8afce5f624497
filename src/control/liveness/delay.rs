//! Tracks this process's scheduling delays, so that they are not mistaken for failures of other
//! nodes.
//!
//! A CPU-starved or paused process reads pings late, which makes other nodes appear silent.
//! [`super::table::LivenessTable`] therefore subtracts the delays from each node's silent time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum normal timer jitter. If a tick is late by more than this, the process records a
/// scheduling delay.
const JITTER_MAX: Duration = Duration::from_millis(10);
/// Maximum number of recorded delays, enough for several seconds of late ticks. The oldest is
/// dropped first.
const HISTORY_MAX: usize = 256;
/// How long the failure timeout stays extended after a scheduling delay of this process.
const RECENT_WINDOW: Duration = Duration::from_secs(3);
/// The failure timeout is extended if this process was scheduled at least this late.
const EXTENSION_THRESHOLD: Duration = Duration::from_millis(100);

/// History of this process's scheduling delays, measured as late timer ticks.
#[derive(Clone, Default)]
pub(super) struct Delays {
    last_tick: Option<Instant>,
    late: VecDeque<(Instant, Duration)>,
}

impl Delays {
    /// Records that the timer fired at `now`. `expected` is the timer's period.
    pub(super) fn tick(&mut self, now: Instant, expected: Duration) {
        let before = self.last_tick.replace(now);
        let Some(before) = before else {
            return;
        };
        let late = now.saturating_duration_since(before + expected);
        if late <= JITTER_MAX {
            return;
        }
        if self.late.len() >= HISTORY_MAX {
            self.late.pop_front();
        }
        self.late.push_back((now, late));
    }

    /// Returns the sum of this process's scheduling delays since `at`.
    pub(super) fn since(&self, at: Instant) -> Duration {
        self.late
            .iter()
            .rev()
            .take_while(|(noticed, _)| *noticed > at)
            .map(|(noticed, late)| (*late).min(noticed.saturating_duration_since(at)))
            .sum()
    }

    /// Returns this process's scheduling delays within [`RECENT_WINDOW`], newest first.
    pub(super) fn recent(&self, now: Instant) -> impl Iterator<Item = Duration> {
        self.late
            .iter()
            .rev()
            .take_while(move |(noticed, _)| now.saturating_duration_since(*noticed) < RECENT_WINDOW)
            .map(|(_, late)| *late)
    }

    /// Returns the extra failure timeout to allow after this process was starved of CPU. Other
    /// nodes on the same host may still be starved, and must not be declared lost.
    pub(super) fn allowance(&self, now: Instant) -> Duration {
        let longest = self.recent(now).max().unwrap_or_default();
        if longest < EXTENSION_THRESHOLD {
            Duration::ZERO
        } else {
            longest * 2
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(25);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn time_this_node_was_suspended_does_not_count_toward_another_nodes_failure_timeout() {
        let start = Instant::now();
        let mut delays = Delays::default();
        delays.tick(start, TICK);
        delays.tick(start + ms(25), TICK);
        // The last ping arrives just before a ten-second pause.
        let last_ping = start + ms(30);
        let awake = start + ms(10_000);
        delays.tick(awake, TICK);
        let silence = (awake - last_ping) - delays.since(last_ping);
        assert!(silence <= ms(25), "{silence:?}");
        // After this process resumes, time without a ping counts toward the failure timeout again.
        let later = awake + ms(400);
        for step in 1..=16 {
            delays.tick(awake + TICK * step, TICK);
        }
        assert!((later - last_ping) - delays.since(last_ping) >= ms(400));
        assert_eq!(delays.since(awake), Duration::ZERO);
    }

    #[test]
    fn measured_cpu_scheduling_delay_is_the_total_lateness_of_timer_ticks() {
        let start = Instant::now();
        let mut delays = Delays::default();
        // Every tick is 75 ms late, so three quarters of the time count as local delay.
        for step in 0..=10 {
            delays.tick(start + ms(100) * step, TICK);
        }
        assert_eq!(delays.since(start), ms(750));
        assert_eq!(delays.since(start + ms(500)), ms(375));
    }

    #[test]
    fn failure_detector_records_no_process_stall_for_ticks_a_few_milliseconds_late() {
        let start = Instant::now();
        let mut delays = Delays::default();
        for step in 0..=100 {
            delays.tick(start + ms(33) * step, TICK);
        }
        assert_eq!(delays.since(start), Duration::ZERO);
    }

    #[test]
    fn node_recently_starved_of_cpu_waits_longer_before_declaring_other_nodes_lost() {
        let start = Instant::now();
        let mut delays = Delays::default();
        delays.tick(start, TICK);
        delays.tick(start + ms(75), TICK);
        assert_eq!(delays.allowance(start + ms(75)), Duration::ZERO);
        let awake = start + ms(800);
        delays.tick(awake, TICK);
        assert_eq!(delays.allowance(awake), ms(1_400));
        delays.tick(awake + ms(225), TICK);
        assert_eq!(delays.allowance(awake + ms(2_999)), ms(1_400));
        assert_eq!(delays.allowance(awake + ms(3_100)), ms(400));
        assert_eq!(delays.allowance(awake + ms(3_300)), Duration::ZERO);
    }

    #[test]
    fn history_of_late_failure_detector_ticks_stops_growing_at_its_size_limit() {
        let start = Instant::now();
        let mut delays = Delays::default();
        for step in 0..10_000 {
            delays.tick(start + ms(100) * step, TICK);
        }
        assert_eq!(delays.late.len(), HISTORY_MAX);
    }
}
