//! The pressure of one media thread, from how long its datagrams wait and how long it works.
//!
//! On whole cores, datagrams wait only once the thread is nearly always busy. Under a CPU quota, the
//! thread is seldom busy, but waits for the rest of each period. So both count.

use std::time::{Duration, Instant};

use super::{DEGRADED, FULL, MAX, Median, OVERLOADED, SAMPLES, scale};

/// Length of one sample. It spans two periods of a usual CPU quota.
const WINDOW: Duration = Duration::from_millis(200);
/// The longest wait of a sample in milliseconds, and its pressure. At 100 ms, a usual quota is at its end.
const WAIT: [(u64, u32); 4] = [(0, 0), (78, FULL), (100, OVERLOADED), (200, MAX)];
/// This many bad samples in a row count before their median does.
const LASTING: usize = 4;
/// Datagrams that wait longer than this go before commands.
const LATE: Duration = Duration::from_millis(120);
/// Commands then still run after this many datagrams, or after [`COMMAND_DELAY_MAX`].
const DATAGRAMS_PER_TURN: usize = 512;
const COMMAND_DELAY_MAX: Duration = Duration::from_millis(300);
/// At [`MAX`], RTP of this age is discarded. It would be too late for a conversation, and delay all later packets.
const AGE_MAX: Duration = Duration::from_millis(300);

/// Measures a media thread.
#[derive(Debug)]
pub struct ShardMeter {
    /// `limit.shard_load_percent`.
    busy_max: u32,
    window_start: Instant,
    busy: Duration,
    longest_wait: Duration,
    last_wait: Duration,
    /// When commands last ran, and the datagrams since.
    commands_ran: (Instant, usize),
    busy_samples: Median,
    wait_samples: Median,
    percent: u32,
}

impl ShardMeter {
    /// Creates a meter that reports [`FULL`] at a load of `busy_max` percent. With 0, it reports no pressure.
    #[must_use]
    pub fn new(now: Instant, busy_max: u32) -> Self {
        Self {
            busy_max,
            window_start: now,
            busy: Duration::ZERO,
            longest_wait: Duration::ZERO,
            last_wait: Duration::ZERO,
            commands_ran: (now, 0),
            busy_samples: Median::default(),
            wait_samples: Median::default(),
            percent: 0,
        }
    }

    /// Records that the thread has worked from `begun` to `now`, and has read `datagrams`, of which the oldest
    /// had waited for `wait`. Returns whether that completes a sample.
    pub fn record(
        &mut self,
        begun: Instant,
        now: Instant,
        datagrams: usize,
        wait: Duration,
    ) -> bool {
        self.busy += now - begun;
        self.last_wait = wait;
        self.longest_wait = self.longest_wait.max(wait);
        self.commands_ran.1 += datagrams;
        let window = now - self.window_start;
        if window < WINDOW {
            return false;
        }
        self.window_start = now;
        let wait = std::mem::take(&mut self.longest_wait);
        let busy = std::mem::take(&mut self.busy);
        // An idle thread has slept through several samples. A stall is only one.
        let count = window
            .saturating_sub(wait.max(busy))
            .div_duration_f64(WINDOW) as usize;
        for earlier in (0..count.clamp(1, SAMPLES)).rev() {
            self.busy_samples
                .push((100.0 * busy.div_duration_f64(window)) as u32);
            self.wait_samples.push(if earlier > 0 {
                0
            } else {
                scale(wait.as_millis() as u64, &WAIT)
            });
        }
        if self.busy_max > 0 {
            let full = u64::from(self.busy_max);
            let points = [
                (0, 0),
                (full, FULL),
                (full.midpoint(100), OVERLOADED),
                (100, DEGRADED),
            ];
            self.percent = scale(self.busy_percent().into(), &points)
                .max(self.wait_samples.get())
                .max(self.wait_samples.lowest_of_last(LASTING));
        }
        true
    }

    /// Returns the pressure of the last two seconds.
    #[must_use]
    pub const fn percent(&self) -> u32 {
        self.percent
    }

    /// Returns the share of the last two seconds in which the thread has worked.
    #[must_use]
    pub fn busy_percent(&self) -> u32 {
        self.busy_samples.get()
    }

    /// Whether calls suffer, and still did in the newest sample.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.percent >= MAX && self.wait_samples.lowest_of_last(1) >= MAX
    }

    /// Returns the age from which RTP is discarded, if there is one.
    #[must_use]
    pub fn age_max(&self) -> Option<Duration> {
        (self.percent >= MAX).then_some(AGE_MAX)
    }

    /// Returns whether the thread may run commands now. Restores, resumes and joins are costly commands,
    /// so this paces them to what the running calls leave.
    pub fn take_command_turn(&mut self, now: Instant) -> bool {
        let (at, datagrams) = self.commands_ran;
        let has_turn = self.busy_max == 0
            || self.last_wait <= LATE
            || datagrams >= DATAGRAMS_PER_TURN
            || now >= at + COMMAND_DELAY_MAX;
        if has_turn {
            self.commands_ran = (now, 0);
        }
        has_turn
    }
}
