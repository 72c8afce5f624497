//! The engine's periodic tick.
//!
//! The router's timers, the long SCTP timers and all takeover checkpoints share one tick, because a thread wakeup costs
//! more than the work for one connection.
//!
//! A shard that has just forwarded media runs a tick early if it is nearly due, which saves a
//! wakeup of about 150 µs. Ticks are therefore 15 to 85 ms apart. They cannot be longer, because
//! publishers' estimators need transport-cc feedback every 20 to 100 ms.
//!
//! A sender report that is due follows the subscriber's next frame, so that both leave in one GSO
//! message. After 100 ms without a frame, the tick sends it.

use std::time::{Duration, Instant};

/// Tick interval. Each tick sends TWCC feedback, which publishers need every 20–100 ms.
pub const TICK: Duration = Duration::from_millis(50);

/// A shard that is already awake may run a tick this much early: about one frame at 30 fps. Ticks
/// are therefore [`TICK`] apart, plus or minus this value.
pub(crate) const TICK_ADVANCE_MAX: Duration = Duration::from_millis(35);

/// Returns the time of the last tick at or before `now`. Ticks are counted from `started_at`.
pub(crate) fn last_tick(started_at: Instant, now: Instant) -> Instant {
    let since = now.saturating_duration_since(started_at).as_nanos() % TICK.as_nanos();
    now - Duration::from_nanos_u128(since)
}

/// Returns when a timer runs that may be late by a tick. A short one is exact, because a transfer waits for it.
pub(crate) fn postpone(started_at: Instant, now: Instant, due: Instant) -> Instant {
    const SHORT: Duration = Duration::from_millis(10);
    if due < now + SHORT {
        return due;
    }
    last_tick(started_at, due + TICK - Duration::from_nanos(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_timer_runs_at_the_next_tick_and_a_short_one_on_time() {
        let start = crate::test_epoch();
        let at = |ms| start + Duration::from_millis(ms);
        for (due, expected) in [(3, 3), (12, 12), (13, 50), (50, 50), (203, 250)] {
            assert_eq!(postpone(start, at(3), at(due)), at(expected));
        }
    }
}
