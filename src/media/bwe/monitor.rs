//! Detects a persistent queue, loss and overload in transport-cc feedback.
//!
//! The queuing delay of a window is its lowest delay. Jitter, a key frame and a stalled client
//! delay only some packets, so they do not count as a queue.

use std::collections::VecDeque;
use std::time::Duration;

use super::history::PacketResult;

/// Lengths of the two windows, in microseconds of send time.
const SHORT_US: i64 = 250_000;
const LONG_US: i64 = 1_000_000;
/// The arrival time over which the rate of a suddenly narrow link is measured, in microseconds.
const RECENT_US: i64 = 150_000;
/// Samples older than this are dropped, in microseconds.
const AGE_US_MAX: i64 = 2_500_000;
/// Maximum number of samples. Clients send about 20 feedback packets a second.
const SAMPLES_MAX: usize = 256;
/// Minimum number of packets in a window.
const PACKETS_MIN: u32 = 5;
/// The lowest delay is that of the last one or two periods of this length, in microseconds.
const BASE_PERIOD_US: i64 = 10_000_000;
/// Queuing delays that count as a persistent queue, and as a deep one, in microseconds.
const QUEUE_US: i64 = 60_000;
const DEEP_QUEUE_US: i64 = 400_000;
/// Fewer losses than this prove nothing without a queue.
const LOSSES_MIN: u32 = 8;

/// The state of the link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Load {
    Clear,
    /// The link has a persistent queue or much loss. Other traffic or random loss may be the cause.
    Congested,
    /// The link delivers less than it is offered, at this rate in bits per second.
    Overloaded {
        delivered: u64,
    },
}

/// The totals of one feedback packet, or of a window.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The latest send time and arrival time. In a window, these are its lengths.
    sent_at: i64,
    arrived_at: i64,
    sent: u64,
    delivered: u64,
    packets: u32,
    lost: u32,
    /// The lowest one-way delay. In a window, it counts from the link's lowest delay.
    delay: i64,
}

impl Sample {
    const EMPTY: Self = Self {
        sent_at: i64::MIN,
        arrived_at: i64::MIN,
        sent: 0,
        delivered: 0,
        packets: 0,
        lost: 0,
        delay: i64::MAX,
    };

    fn of(result: &PacketResult) -> Self {
        Self {
            sent_at: result.sent_at,
            arrived_at: result.arrived_at.unwrap_or(i64::MIN),
            sent: result.size.into(),
            delivered: result.arrived_at.map_or(0, |_| result.size.into()),
            packets: 1,
            lost: result.arrived_at.is_none().into(),
            delay: result.arrived_at.map_or(i64::MAX, |at| at - result.sent_at),
        }
    }

    fn merge(self, other: Self) -> Self {
        Self {
            sent_at: self.sent_at.max(other.sent_at),
            arrived_at: self.arrived_at.max(other.arrived_at),
            sent: self.sent + other.sent,
            delivered: self.delivered + other.delivered,
            packets: self.packets + other.packets,
            lost: self.lost + other.lost,
            delay: self.delay.min(other.delay),
        }
    }

    fn delivered_bps(&self) -> u64 {
        self.delivered * 8_000_000 / self.arrived_at.max(1) as u64
    }

    /// Returns whether the delivered rate is below `percent` of the offered rate.
    fn delivers_under(&self, percent: u64) -> bool {
        self.delivered_bps() < self.sent * 80_000 * percent / self.sent_at.max(1) as u64
    }

    fn loses(&self, percent: u32) -> bool {
        self.lost * 100 >= self.packets * percent
    }
}

#[derive(Default)]
pub(super) struct Monitor {
    samples: VecDeque<Sample>,
    /// The number of the current period, and the lowest delays of this period and the last.
    base: Option<(i64, i64, i64)>,
}

impl Monitor {
    /// Forgets the samples, but not the link's lowest delay.
    pub(super) fn clear(&mut self) {
        self.samples.clear();
    }

    /// Returns the queuing delay of the latest feedback.
    pub(super) fn queue(&self) -> Duration {
        let latest = self.samples.back().zip(self.base);
        let delay = latest.map_or(0, |(sample, (_, current, last))| {
            sample.delay - current.min(last)
        });
        Duration::from_micros(delay.max(0) as u64)
    }

    /// Returns whether the latest feedback shows a queue.
    pub(super) fn has_queue(&self) -> bool {
        self.queue().as_micros() as i64 >= QUEUE_US
    }

    /// Returns whether the link has recently lost more than 8 % of the packets.
    pub(super) fn has_loss(&self) -> bool {
        let all = self
            .samples
            .iter()
            .copied()
            .fold(Sample::EMPTY, Sample::merge);
        all.lost >= LOSSES_MIN / 2 && all.loses(8)
    }

    /// Adds the results of one feedback packet, and returns the state of the link.
    pub(super) fn update<'a>(&mut self, results: impl Iterator<Item = &'a PacketResult>) -> Load {
        let sample = results.map(Sample::of).fold(Sample::EMPTY, Sample::merge);
        if sample.lost == sample.packets {
            return Load::Clear;
        }
        let period = sample.sent_at / BASE_PERIOD_US;
        let (current, last) = match self.base {
            Some((known, current, last)) if known >= period => (current.min(sample.delay), last),
            Some((_, current, _)) => (sample.delay, current),
            None => (sample.delay, sample.delay),
        };
        self.base = Some((period, current, last));
        let expired = self
            .samples
            .partition_point(|old| old.sent_at < sample.sent_at - AGE_US_MAX);
        self.samples
            .drain(..expired.max(usize::from(self.samples.len() == SAMPLES_MAX)));
        self.samples.push_back(sample);
        self.classify(current.min(last))
    }

    /// Sums the newest samples that span `length` microseconds. Returns `None` if there are too few.
    fn window(&self, length: i64, base: i64) -> Option<Sample> {
        let mut sum = Sample::EMPTY;
        for sample in self.samples.iter().rev() {
            if sum.packets >= PACKETS_MIN && sum.sent_at - sample.sent_at >= length {
                return Some(Sample {
                    sent_at: sum.sent_at - sample.sent_at,
                    arrived_at: sum.arrived_at - sample.arrived_at,
                    delay: sum.delay - base,
                    ..sum
                });
            }
            sum = sum.merge(*sample);
        }
        None
    }

    /// Returns the delivered rate of the latest arrivals.
    fn recent_bps(&self) -> Option<u64> {
        let mut sum = Sample::EMPTY;
        for sample in self.samples.iter().rev() {
            if sum.packets > sum.lost + 1 && sum.arrived_at - sample.arrived_at >= RECENT_US {
                sum.arrived_at -= sample.arrived_at;
                return Some(sum.delivered_bps());
            }
            sum = sum.merge(*sample);
        }
        None
    }

    /// Returns whether the queue has shrunk during the last `length` microseconds of send time.
    fn is_draining(&self, length: i64) -> bool {
        let Some(newest) = self.samples.back() else {
            return false;
        };
        let oldest = self
            .samples
            .iter()
            .find(|sample| sample.sent_at > newest.sent_at - length);
        oldest.is_some_and(|oldest| newest.delay < oldest.delay - QUEUE_US)
    }

    fn classify(&self, base: i64) -> Load {
        let Some(short) = self.window(SHORT_US, base) else {
            return Load::Clear;
        };
        let long = self.window(LONG_US, base);
        // An outage is no overload. After it, the losses stop at once, and the queue drains.
        let is_losing = self
            .samples
            .iter()
            .rev()
            .take(4)
            .filter(|sample| sample.lost > 0)
            .count()
            >= 3;
        let has_loss = |window: &Sample, percent| {
            is_losing && window.lost >= LOSSES_MIN && window.loses(percent)
        };
        let has_queue =
            |window: &Sample, us| window.delay >= us && !self.is_draining(window.sent_at);
        // A link that is far too narrow, with or without a queue.
        let is_sudden =
            has_queue(&short, QUEUE_US) && short.delivers_under(70) || has_loss(&short, 40);
        // A link that is a little too narrow: a full queue, a growing deep queue, or a policer.
        let slow = long.filter(|long| {
            has_queue(long, QUEUE_US) && (long.loses(4) || long.delivers_under(90))
                || has_queue(long, DEEP_QUEUE_US) && long.delivers_under(98)
                || has_loss(long, 25)
        });
        if is_sudden {
            // The window may begin before the link narrowed.
            let recent = self.recent_bps().unwrap_or(u64::MAX);
            return Load::Overloaded {
                delivered: short.delivered_bps().min(recent),
            };
        }
        if let Some(long) = slow {
            return Load::Overloaded {
                delivered: long.delivered_bps(),
            };
        }
        if has_queue(&short, QUEUE_US) || long.is_some_and(|long| has_loss(&long, 10)) {
            Load::Congested
        } else {
            Load::Clear
        }
    }
}
