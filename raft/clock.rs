//! The wall clock for log timestamps, with an offset for tests.
//!
//! It serves [`crate::appender`] (timestamps), [`crate::membership`] (skew) and [`crate::maintenance`]
//! (deadlines). Consensus itself uses only the runtime's monotonic clock. One wrong clock must not expire rooms
//! or revocations, so timestamps follow a step only after [`crate::clock_step`] has confirmed it.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use flotilla_model::id::UnixMillis;

/// A larger difference from the wall clock is a step.
pub(crate) const STEP_MIN: Duration = Duration::from_secs(2);
/// A smaller one is corrected by at most one second every `SLEW_DIVISOR` seconds.
const SLEW_DIVISOR: u32 = 20;

/// The machine's wall clock, shifted by an offset that is zero outside tests.
#[derive(Clone, Default, Debug)]
pub struct Clock {
    offset_ms: Arc<AtomicI64>,
    /// State of the slewed clock. All clones share it, so that their timestamps agree.
    steady: Arc<Mutex<Option<SlewedClock>>>,
}

impl Clock {
    /// Returns the current wall-clock time, which may jump.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        millis(self.shifted())
    }

    /// Returns the time for timestamps and deadlines. It advances with the monotonic clock, and follows small
    /// corrections of the wall clock.
    #[must_use]
    pub fn steady(&self) -> UnixMillis {
        let now = Instant::now();
        let wall = self.shifted();
        let mut steady = self.lock();
        let steady = steady.get_or_insert(SlewedClock {
            at: now,
            reading: wall,
        });
        millis(steady.advance(now, wall))
    }

    /// Sets [`Self::steady`] to the wall clock.
    pub(crate) fn step(&self) {
        *self.lock() = Some(SlewedClock {
            at: Instant::now(),
            reading: self.shifted(),
        });
    }

    /// Sets the offset from the system clock, in milliseconds.
    pub fn set_offset(&self, offset_ms: i64) {
        self.offset_ms.store(offset_ms, Ordering::Relaxed);
    }

    fn shifted(&self) -> Duration {
        let offset_ms = self.offset_ms.load(Ordering::Relaxed);
        let offset = Duration::from_millis(offset_ms.unsigned_abs());
        if offset_ms < 0 {
            wall().saturating_sub(offset)
        } else {
            wall() + offset
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<SlewedClock>> {
        self.steady.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn millis(time: Duration) -> UnixMillis {
    UnixMillis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the system time since the Unix epoch.
#[must_use]
pub fn wall() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default()
}

/// A clock that follows the wall clock gradually. Stores its last reading and the instant of that
/// reading.
#[derive(Clone, Copy, Debug)]
struct SlewedClock {
    at: Instant,
    reading: Duration,
}

impl SlewedClock {
    /// Advances to `now`, slewing toward the system time `wall` unless that has stepped. Returns the new reading.
    fn advance(&mut self, now: Instant, wall: Duration) -> Duration {
        let elapsed = now.saturating_duration_since(self.at);
        let expected = self.reading + elapsed;
        let slew = if wall.abs_diff(expected) > STEP_MIN {
            Duration::ZERO
        } else {
            elapsed / SLEW_DIVISOR
        };
        self.reading = wall.clamp(expected.saturating_sub(slew), expected + slew);
        self.at = self.at.max(now);
        self.reading
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positive_clock_offset_advances_the_reported_time_and_negative_offset_sets_it_back() {
        let clock = Clock::default();
        let unshifted = clock.now().0;
        clock.set_offset(60_000);
        assert!(clock.now().0 >= unshifted + 60_000);
        assert!(clock.steady().0 >= unshifted + 60_000);
        clock.set_offset(i64::MIN);
        assert_eq!(clock.now(), UnixMillis(0));
    }

    /// Simulates a wall clock that is off by `jump` seconds for two seconds. Returns the slewed
    /// clock's error in milliseconds, sampled once per second.
    fn errors_ms(jump: i64) -> Vec<i64> {
        let start = Instant::now();
        let epoch = 1_000_000_000;
        let mut steady = SlewedClock {
            at: start,
            reading: Duration::from_secs(epoch),
        };
        (0..6)
            .map(|second: i64| {
                let ahead = if (1..3).contains(&second) { jump } else { 0 };
                let wall = epoch.saturating_add_signed(second + ahead);
                let now = start + Duration::from_secs(second.unsigned_abs());
                let reading = steady.advance(now, Duration::from_secs(wall));
                reading.as_millis() as i64 - epoch as i64 * 1000 - second * 1000
            })
            .collect()
    }

    #[test]
    fn step_of_the_wall_clock_is_ignored_and_a_correction_is_applied_gradually() {
        assert_eq!(errors_ms(86_400), [0; 6]);
        assert_eq!(errors_ms(-86_400), [0; 6]);
        assert_eq!(errors_ms(1), [0, 50, 100, 50, 0, 0]);
        assert_eq!(errors_ms(-1), [0, -50, -100, -50, 0, 0]);
    }

    #[test]
    fn small_wall_clock_jump_is_applied_immediately() {
        let start = Instant::now();
        let mut steady = SlewedClock {
            at: start,
            reading: Duration::from_secs(100),
        };
        let now = start + Duration::from_secs(10);
        let wall = Duration::from_millis(110_400);
        assert_eq!(steady.advance(now, wall), wall);
    }
}
