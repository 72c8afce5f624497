//! Lets a busy shard collect datagrams before it reads them.
//!
//! In small rooms, a packet has few receivers, so the wakeup and the system calls are most of its
//! cost. One wakeup for several packets shares that cost. See `docs/adr/colocation.md`.

use std::time::{Duration, Instant};

use flotilla_config::READ_INTERVAL_MAX;

/// Period over which the rate of reads is measured.
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A shard pauses only above this many RTP datagrams in [`RATE_WINDOW`]. Fewer would share no wakeup, and the answer
/// to a data message should not wait without need.
const RATE_MIN: usize = 50;
/// A shard does not pause after a read of this size, so that the socket's buffer cannot overflow.
const BATCH_LARGE: usize = 64;

/// Decides how long a shard pauses between two reads.
pub(super) struct ReadPause {
    configured: Duration,
    current: Duration,
    /// Whether a pause is as long as the setting allows, with any traffic.
    pub(super) is_longest: bool,
    window_start: Instant,
    media: usize,
}

impl ReadPause {
    pub(super) const fn new(configured: Duration, now: Instant) -> Self {
        Self {
            configured,
            current: Duration::ZERO,
            is_longest: false,
            window_start: now,
            media: 0,
        }
    }

    /// Records a read of `count` datagrams at `now`, of which `media` had RTP. Returns the earliest time for the next read.
    ///
    /// `has` says whether the shard has video, and whether it has relays. Each halves the pause: video would leave
    /// in larger bursts, and a relayed packet waits on two nodes.
    pub(super) fn next_read(
        &mut self,
        now: Instant,
        (count, media): (usize, usize),
        has: impl FnOnce() -> [bool; 2],
    ) -> Instant {
        if now >= self.window_start + RATE_WINDOW {
            let is_busy = self.media >= RATE_MIN && now < self.window_start + 2 * RATE_WINDOW;
            self.current = if !is_busy || self.configured.is_zero() {
                Duration::ZERO
            } else if self.is_longest {
                READ_INTERVAL_MAX
            } else {
                self.configured / has().map(|it| 1 + u32::from(it)).iter().product::<u32>()
            };
            self.window_start = now;
            self.media = 0;
        }
        self.media += media;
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
            let mut pause = ReadPause::new(2 * MS, start);
            let times = (0..300).map(|step| start + step * gap * MS);
            let pauses = times.map(|now| pause.next_read(now, (count, count), || has) - now);
            assert_eq!(pauses.max(), Some(expected));
            let mut pause = ReadPause::new(2 * MS, start);
            let mut times = (0..300).map(|step| start + step * gap * MS);
            assert!(
                times.all(|now| pause.next_read(now, (count, 0), || has) == now),
                "no RTP"
            );
        }
    }

    #[test]
    fn longest_pause_applies_to_video_unless_pauses_are_off() {
        for (configured, expected) in [(2 * MS, 10 * MS), (Duration::ZERO, Duration::ZERO)] {
            let start = Instant::now();
            let mut pause = ReadPause::new(configured, start);
            pause.is_longest = true;
            let times = (0..300).map(|step| start + step * MS);
            let pauses = times.map(|now| pause.next_read(now, (2, 2), || [true; 2]) - now);
            assert_eq!(pauses.max(), Some(expected));
        }
    }
}
