//! Lets a busy shard collect datagrams before it reads them.
//!
//! In small rooms, a packet has few receivers, so the wakeup and the system calls are most of its
//! cost. One wakeup for several packets shares that cost. See `docs/adr/colocation.md`.

use std::time::{Duration, Instant};

/// Period over which the rate of reads is measured.
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A shard pauses only above this many datagrams in [`RATE_WINDOW`]. Fewer would share no wakeup.
const RATE_MIN: usize = 50;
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
    /// `has` says whether the shard has video, and whether it has relays. Each halves the pause: video would leave
    /// in larger bursts, and a relayed packet waits on two nodes.
    pub(super) fn next_read(
        &mut self,
        now: Instant,
        count: usize,
        has: impl FnOnce() -> [bool; 2],
    ) -> Instant {
        if now >= self.window_start + RATE_WINDOW {
            let is_busy = self.datagrams >= RATE_MIN && now < self.window_start + 2 * RATE_WINDOW;
            self.current = if is_busy {
                self.configured / has().map(|it| 1 + u32::from(it)).iter().product::<u32>()
            } else {
                Duration::ZERO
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
        // Milliseconds between reads, datagrams per read, video and relays, and the expected pause.
        for (gap, count, has, expected) in [
            (1, 2, [false, false], 2 * MS),
            (1, 2, [true, false], MS),
            (1, 2, [false, true], MS),
            (1, 2, [true, true], MS / 2),
            (20, 2, [false, false], Duration::ZERO),
            (1, BATCH_LARGE, [false, false], Duration::ZERO),
        ] {
            let start = Instant::now();
            let mut pause = ReadPause::new(2 * MS, 100, start);
            let times = (0..300).map(|step| start + step * gap * MS);
            let pauses = times.map(|now| pause.next_read(now, count, || has) - now);
            assert_eq!(pauses.max(), Some(expected));
        }
    }

    #[test]
    fn longest_pause_fills_half_of_the_buffer() {
        let start = Instant::now();
        let mut pause = ReadPause::new(2 * MS, 200, start);
        for step in 0..=10 {
            pause.next_read(start + step * 10 * MS, 80, || [false; 2]);
        }
        assert_eq!(pause.longest(), 25 * MS / 2);
    }
}
