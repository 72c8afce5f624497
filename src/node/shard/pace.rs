//! Lets a busy shard collect datagrams before it reads them.
//!
//! In small rooms, a packet has few receivers, so the wakeup and the system calls are most of its
//! cost. One wakeup for several packets shares that cost. See `docs/adr/2026-12-30-colocation.md`.

use std::time::{Duration, Instant};

/// Period over which the rate of reads is measured.
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A shard pauses only above this many datagrams in [`RATE_WINDOW`]. Fewer would share no wakeup.
const RATE_MIN: usize = 100;
/// A shard does not pause after a read of this size, so that the socket's buffer cannot overflow.
const BATCH_LARGE: usize = 64;

/// Decides how long a shard pauses between two reads.
pub(super) struct ReadPause {
    configured: Duration,
    current: Duration,
    /// The datagrams that the socket's buffer holds.
    capacity: usize,
    longest: Duration,
    window_start: Instant,
    datagrams: usize,
}

impl ReadPause {
    pub(super) const fn new(configured: Duration, capacity: usize, now: Instant) -> Self {
        Self {
            configured,
            current: Duration::ZERO,
            capacity,
            longest: Duration::ZERO,
            window_start: now,
            datagrams: 0,
        }
    }

    /// Returns the time in which datagrams fill half of the socket's buffer, at their recent rate.
    pub(super) const fn longest(&self) -> Duration {
        self.longest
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
            let share = self.capacity as f64 / (2 * self.datagrams.max(1)) as f64;
            self.longest = (now - self.window_start).mul_f64(share);
            self.window_start = now;
            self.datagrams = 0;
        }
        self.datagrams += count;
        now + self.current * u32::from((1..BATCH_LARGE).contains(&count))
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
            let mut pause = ReadPause::new(2 * MS, 100, start);
            let times = (0..300).map(|step| start + step * gap * MS);
            let pauses = times.map(|now| pause.next_read(now, count, || relays) - now);
            assert_eq!(pauses.max(), Some(expected));
        }
    }

    #[test]
    fn longest_pause_fills_half_of_the_buffer() {
        let start = Instant::now();
        let mut pause = ReadPause::new(2 * MS, 200, start);
        for step in 0..=10 {
            pause.next_read(start + step * 10 * MS, 80, || false);
        }
        assert_eq!(pause.longest(), 25 * MS / 2);
    }
}
