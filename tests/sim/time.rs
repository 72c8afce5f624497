//! Virtual time in microseconds, and its conversion to `Instant` and wall clock time.

use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use flotilla_model::id::UnixMillis;

/// A point in virtual time, in microseconds since the simulation started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Time(pub u64);

/// Converts milliseconds to microseconds, the unit of virtual time.
#[must_use]
pub const fn ms(count: u64) -> u64 {
    count * 1000
}

/// Converts seconds to microseconds, the unit of virtual time.
#[must_use]
pub const fn secs(count: u64) -> u64 {
    count * 1_000_000
}

impl Add<u64> for Time {
    type Output = Self;

    fn add(self, micros: u64) -> Self {
        Self(self.0 + micros)
    }
}

impl Sub for Time {
    type Output = u64;

    fn sub(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The `Instant` at which virtual time is zero.
#[derive(Clone, Copy, Debug)]
pub struct Base(Instant);

impl Base {
    /// Maps virtual time zero to one hour from now, so that subtracting a duration from an
    /// `Instant` cannot underflow.
    #[must_use]
    pub fn new() -> Self {
        Self(Instant::now() + Duration::from_secs(3600))
    }

    /// Converts virtual time to an `Instant`.
    #[must_use]
    pub fn instant(self, time: Time) -> Instant {
        self.0 + Duration::from_micros(time.0)
    }

    /// Converts an `Instant` to virtual time, saturating at zero.
    #[must_use]
    pub fn time(self, instant: Instant) -> Time {
        let since = instant.saturating_duration_since(self.0);
        // Round up. A timer that fired early would have to be scheduled again.
        Time(since.as_nanos().div_ceil(1000) as u64)
    }
}

impl Default for Base {
    fn default() -> Self {
        Self::new()
    }
}

/// Wall clock time at the start of every run, in Unix milliseconds.
const WALL: u64 = 1_700_000_000_000;

/// A node's wall clock, which may drift and jump. It is used for timestamps, never for timeouts.
#[derive(Clone, Copy, Debug, Default)]
pub struct WallClock {
    /// Offset from true time, in milliseconds.
    pub offset_ms: i64,
    /// Drift, in microseconds per second.
    pub drift_ppm: i64,
}

impl WallClock {
    /// Returns the clock's reading at a virtual time.
    #[must_use]
    pub const fn at(self, time: Time) -> UnixMillis {
        let drifted = (time.0 / 1000) as i64 * self.drift_ppm / 1_000_000;
        let shown = WALL as i64 + (time.0 / 1000) as i64 + drifted + self.offset_ms;
        UnixMillis(shown as u64)
    }
}
