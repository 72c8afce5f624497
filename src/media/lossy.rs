//! Bounds the delay of lossy data messages, on data channels and on links between nodes.
//!
//! A transport cannot drop the bytes that it has accepted, so a [`SendWindow`] limits them by their
//! measured delay. Other messages wait in a [`LossyQueue`], which drops them by age.
//!
//! A limit in bytes would be too large for a narrow link, and too small for a large frame on a wide
//! one. LiveKit drops new packets above the product of rate and target latency, which truncates
//! every frame that is larger than that product. This queue drops whole frames.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Default for the longest wait in a congested queue, as for LiveKit's data tracks.
pub const TARGET_LATENCY: Duration = Duration::from_millis(100);
/// Longest wait during a burst. A queue that does not drain within this time is congested.
const BURST_WAIT_MAX: Duration = Duration::from_secs(1);
/// Longest wait for the rest of a partly sent frame. A lower value limits the frame size.
const FRAME_WAIT_MAX: Duration = Duration::from_secs(3);
/// Number of dropped frames whose remaining packets are recognised.
const DROPPED_FRAMES_MAX: usize = 32;
/// Memory overhead of a queued message in bytes, so that empty messages also use capacity.
pub(crate) const ENTRY_BYTES: usize = 64;

/// A packet's position in a data track frame that has several packets.
#[derive(Clone, Copy, Debug)]
pub struct Fragment {
    /// The sender, and the track handle with the frame number.
    frame: (u64, [u8; 4]),
    is_first: bool,
}

impl Fragment {
    /// Parses the header of a data track packet. `sender` distinguishes tracks with equal handles.
    /// Returns `None` for a complete frame or a truncated header.
    #[must_use]
    pub fn of(sender: u64, packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<8>()?;
        let is_first = header[0] & 0x10 != 0;
        let is_last = header[0] & 0x08 != 0;
        let frame = (sender, [header[2], header[3], header[6], header[7]]);
        (!is_first || !is_last).then_some(Self { frame, is_first })
    }
}

struct Entry<T> {
    at: Instant,
    len: usize,
    fragment: Option<Fragment>,
    message: T,
}

/// A queue that drops its oldest messages by age and by total size. It drops whole frames.
pub struct LossyQueue<T> {
    target: Duration,
    bytes_max: usize,
    entries: VecDeque<Entry<T>>,
    bytes: usize,
    /// The last time at which the queue was empty without a recent drop.
    busy_since: Option<Instant>,
    dropped_at: Option<Instant>,
    dropped_frames: VecDeque<(u64, [u8; 4])>,
    dropped: u64,
}

impl<T> LossyQueue<T> {
    /// Creates a queue. `target` is the longest wait during congestion; zero selects one second.
    #[must_use]
    pub const fn new(target: Duration, bytes_max: usize) -> Self {
        Self {
            target: if target.is_zero() {
                BURST_WAIT_MAX
            } else {
                target
            },
            bytes_max,
            entries: VecDeque::new(),
            bytes: 0,
            busy_since: None,
            dropped_at: None,
            dropped_frames: VecDeque::new(),
            dropped: 0,
        }
    }

    /// Queues a message of `len` bytes that arrived at `at`.
    pub fn push(&mut self, at: Instant, message: T, len: usize, fragment: Option<Fragment>) {
        if self.is_empty()
            && self
                .dropped_at
                .is_none_or(|dropped| dropped + BURST_WAIT_MAX < at)
        {
            self.busy_since = Some(at);
        }
        if let Some(first) = fragment.filter(|fragment| fragment.is_first) {
            // Frame numbers wrap around.
            self.dropped_frames.retain(|frame| *frame != first.frame);
        }
        self.bytes += len + ENTRY_BYTES;
        self.entries.push_back(Entry {
            at,
            len,
            fragment,
            message,
        });
        self.expire(at);
    }

    /// Returns the oldest message that has not expired.
    pub fn pop(&mut self, now: Instant) -> Option<T> {
        self.expire(now);
        self.pop_entry().map(|entry| entry.message)
    }

    /// Returns whether no message is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of messages dropped since the last call.
    pub fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    fn expire(&mut self, now: Instant) {
        while self
            .entries
            .front()
            .is_some_and(|entry| self.must_drop(now, entry))
        {
            self.dropped += 1;
            self.dropped_at = Some(now);
            if let Some(fragment) = self.pop_entry().and_then(|entry| entry.fragment)
                && !self.dropped_frames.contains(&fragment.frame)
            {
                self.dropped_frames.truncate(DROPPED_FRAMES_MAX - 1);
                self.dropped_frames.push_front(fragment.frame);
            }
        }
    }

    fn must_drop(&self, now: Instant, entry: &Entry<T>) -> bool {
        let is_congested = self
            .busy_since
            .is_some_and(|since| since + BURST_WAIT_MAX < now);
        let wait_max = match entry.fragment {
            Some(fragment) if self.dropped_frames.contains(&fragment.frame) => return true,
            Some(fragment) if !fragment.is_first => self.target.saturating_add(FRAME_WAIT_MAX),
            _ if is_congested => self.target,
            _ => self.target.max(BURST_WAIT_MAX),
        };
        self.bytes > self.bytes_max || now.saturating_duration_since(entry.at) > wait_max
    }

    fn pop_entry(&mut self) -> Option<Entry<T>> {
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.len + ENTRY_BYTES;
        Some(entry)
    }
}

/// Queueing delay in the transport and the network above which a window shrinks (RFC 6817 §2.5).
const DELAY_TARGET: Duration = Duration::from_millis(100);

/// A limit on unacknowledged bytes that follows the queueing delay, similar to LEDBAT (RFC 6817).
pub struct SendWindow {
    size: usize,
    size_min: usize,
    size_max: usize,
    /// Time and length of each unacknowledged write.
    writes: VecDeque<(Instant, usize)>,
    unacked: usize,
    /// The lowest delay since the window last had its minimum size.
    base_delay: Duration,
}

impl SendWindow {
    /// Creates a window that stays between `size_min` and `size_max` bytes.
    #[must_use]
    pub fn new(size_min: usize, size_max: usize) -> Self {
        Self {
            size: size_max.min(2 * size_min),
            size_min,
            size_max,
            writes: VecDeque::new(),
            unacked: 0,
            base_delay: Duration::MAX,
        }
    }

    /// Returns whether another message may be written.
    #[must_use]
    pub const fn has_room(&self) -> bool {
        self.unacked < self.size
    }

    /// Records that the transport accepted `len` bytes.
    pub fn handle_write(&mut self, now: Instant, len: usize) {
        self.unacked += len;
        self.writes.push_back((now, len));
    }

    /// Records that all but the last `unacked` bytes are acknowledged.
    pub fn handle_ack(&mut self, now: Instant, unacked: usize) {
        // Adapt only a full window. On an idle transport, delayed acknowledgements look like congestion.
        let was_full = !self.has_room();
        while let Some((at, len)) = self
            .writes
            .pop_front_if(|(_, len)| self.unacked - *len >= unacked)
        {
            self.unacked -= len;
            let delay = now.saturating_duration_since(at);
            // A delay that remains at the minimum size belongs to the path, whose RTT may have risen.
            if delay < self.base_delay || self.size == self.size_min {
                self.base_delay = delay;
            }
            if was_full && delay > self.base_delay + DELAY_TARGET {
                self.size = self.size.saturating_sub(len / 2).max(self.size_min);
            } else if was_full && delay <= self.base_delay + DELAY_TARGET / 2 {
                self.size = self.size_max.min(self.size + len);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_lossy_queue_drops_the_oldest_message() {
        let now = crate::test_epoch();
        let mut queue = LossyQueue::new(TARGET_LATENCY, 1000);
        for index in 0..8 {
            queue.push(now, index, 136, None);
        }
        assert_eq!((queue.take_dropped(), queue.pop(now)), (3, Some(3)));
    }

    #[test]
    fn late_frame_is_dropped_whole_unless_it_is_partly_sent() {
        let start = crate::test_epoch();
        let mut queue = LossyQueue::new(TARGET_LATENCY, 1000);
        for (index, (flags, frame)) in [(0x10, 1), (8, 1), (0x10, 2), (8, 2)]
            .into_iter()
            .enumerate()
        {
            queue.push(
                start,
                index,
                8,
                Fragment::of(0, &[flags, 0, 0, 1, 0, 0, 0, frame]),
            );
        }
        assert_eq!(queue.pop(start + BURST_WAIT_MAX), Some(0));
        assert_eq!(queue.pop(start + 2 * BURST_WAIT_MAX), Some(1));
        assert_eq!(queue.pop(start + 2 * BURST_WAIT_MAX), None);
    }
}
