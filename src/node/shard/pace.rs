//! Measures a shard's load, and lets a busy shard collect datagrams before it reads them.
//!
//! In small rooms, a packet has few receivers, so the wakeup and the system calls are most of its
//! cost. One wakeup for several packets shares that cost. See `docs/adr/2026-12-30-colocation.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Period over which the rate of reads is measured.
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A shard pauses only above this many datagrams in [`RATE_WINDOW`]. Fewer would share no wakeup.
const RATE_MIN: usize = 100;
/// A shard does not pause after a read of this size, so that the socket's buffer cannot overflow.
const BATCH_LARGE: usize = 64;
/// Period over which the load is measured.
const LOAD_WINDOW: Duration = Duration::from_secs(1);

/// Decides how long a shard pauses between two reads.
pub(super) struct ReadPause {
    configured: Duration,
    current: Duration,
    window_start: Instant,
    datagrams: usize,
}

impl ReadPause {
    pub(super) const fn new(configured: Duration, now: Instant) -> Self {
        Self {
            configured,
            current: Duration::ZERO,
            window_start: now,
            datagrams: 0,
        }
    }

    /// Records a read of `count` datagrams at `now`. Returns the earliest time for the next read.
    ///
    /// A relayed packet waits on two nodes, so a shard that `relays` pauses half as long.
    pub(super) fn next_read(
        &mut self,
        now: Instant,
        count: usize,
        relays: impl FnOnce() -> bool,
    ) -> Instant {
        if now >= self.window_start + RATE_WINDOW {
            let is_busy = self.datagrams >= RATE_MIN && now < self.window_start + 2 * RATE_WINDOW;
            self.current = match is_busy {
                true if relays() => self.configured / 2,
                true => self.configured,
                false => Duration::ZERO,
            };
            self.window_start = now;
            self.datagrams = 0;
        }
        self.datagrams += count;
        now + self.current * u32::from((1..BATCH_LARGE).contains(&count))
    }
}

/// Publishes the share of the time in which a shard does not wait.
pub(super) struct LoadMeter {
    /// The lower load of the last two windows, in percent. One burst does not raise it.
    percent: Arc<AtomicU32>,
    previous: u32,
    window_start: Instant,
    busy: Duration,
}

impl LoadMeter {
    pub(super) const fn new(percent: Arc<AtomicU32>, now: Instant) -> Self {
        Self {
            percent,
            previous: 0,
            window_start: now,
            busy: Duration::ZERO,
        }
    }

    /// Records that the shard has worked from `begun` to `now`.
    pub(super) fn record(&mut self, begun: Instant, now: Instant) {
        self.busy += now - begun;
        let window = now - self.window_start;
        if window >= LOAD_WINDOW {
            let load = (100 * self.busy.as_micros() / window.as_micros()) as u32;
            self.percent
                .store(load.min(self.previous), Ordering::Relaxed);
            self.previous = load;
            self.window_start = now;
            self.busy = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn shard_pauses_only_while_many_small_reads_arrive() {
        // Milliseconds between reads, datagrams per read, relays, and the expected pause.
        for (gap, count, relays, expected) in [
            (1, 2, false, 2 * MS),
            (1, 2, true, MS),
            (20, 2, false, Duration::ZERO),
            (1, BATCH_LARGE, false, Duration::ZERO),
        ] {
            let start = Instant::now();
            let mut pause = ReadPause::new(2 * MS, start);
            let times = (0..300).map(|step| start + step * gap * MS);
            let pauses = times.map(|now| pause.next_read(now, count, || relays) - now);
            assert_eq!(pauses.max(), Some(expected));
        }
    }

    #[test]
    fn load_rises_after_two_busy_seconds_and_falls_after_one() {
        let percent = Arc::new(AtomicU32::new(0));
        let mut now = Instant::now();
        let mut meter = LoadMeter::new(percent.clone(), now);
        for (busy_ms, expected) in [(900, 0), (950, 90), (100, 10)] {
            now += LOAD_WINDOW;
            meter.record(now - busy_ms * MS, now);
            assert_eq!(percent.load(Ordering::Relaxed), expected);
        }
    }
}
