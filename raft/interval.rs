//! Aligned timers, so that the periodic tasks of an idle node share one wakeup.
//!
//! Waking a thread costs more CPU than these tasks do. Ticks fall on wall-clock multiples of their
//! period. The wall clock sets only the phase: timers run on the monotonic clock.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::clock::wall;

/// Returns an interval that starts at [`next_aligned_tick`] and skips missed ticks.
#[must_use]
pub fn aligned_interval(period: Duration) -> Interval {
    let mut ticks = interval_at(next_aligned_tick(period), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Returns the next instant at which the wall clock is a multiple of `period`.
#[must_use]
pub fn next_aligned_tick(period: Duration) -> Instant {
    let wait = until_multiple(wall(), period);
    Instant::now() + wait
}

fn until_multiple(time: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos_u128(time.as_nanos() % period.as_nanos().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_ticks_fall_on_multiples_of_the_period_for_any_start_time() {
        let ms = Duration::from_millis;
        for (begun, period, tick) in [(7_051, 50, 7_100), (7_099, 25, 7_100), (7_000, 100, 7_100)] {
            assert_eq!(ms(begun) + until_multiple(ms(begun), ms(period)), ms(tick));
        }
    }
}
