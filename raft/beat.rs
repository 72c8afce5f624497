//! The beat that all periodic tasks of a node share, so that an idle node wakes up once for them.
//!
//! Waking up costs more than the work of such a task. Ticks fall on multiples of their period by
//! the wall clock, which gives the phase only: waits run on the monotonic clock.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::clock::wall;

/// Ticks every `period`, from [`next_beat`] on. A tick that was missed is left out.
#[must_use]
pub fn beat(period: Duration) -> Interval {
    let mut ticks = interval_at(next_beat(period), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// The next multiple of `period`: later than now, by `period` at most.
#[must_use]
pub fn next_beat(period: Duration) -> Instant {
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
    fn tasks_that_begin_apart_tick_together() {
        let ms = Duration::from_millis;
        for (begun, period, tick) in [(7_051, 50, 7_100), (7_099, 25, 7_100), (7_000, 100, 7_100)] {
            assert_eq!(ms(begun) + until_multiple(ms(begun), ms(period)), ms(tick));
        }
    }
}
