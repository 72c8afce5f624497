//! Detects slow consumers by measuring the client's receive rate while reliable messages are
//! queued.
//!
//! | client | queued messages | senders |
//! |---|---|---|
//! | reads at least [`slow_below_bps`](super::DataLimits::slow_below_bps) | kept | get backpressure |
//! | reads less | dropped | not blocked |
//! | reads less than 100 kbit/s, and no threshold is set | kept | not blocked |
//! | is unresponsive with an open window, as in a network change | kept | not blocked |
//!
//! Some SCTP stacks send no window update after a zero window, and data beyond the window takes a
//! second to be retransmitted. So we send only messages that fit, and request immediate SACKs while
//! the window is small. `Sctp` owns this state.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::wire::{self, DATA, IMMEDIATE, INIT, INIT_ACK, Packet, SACK};

/// Duration over which the receive rate is measured. A lower value mistakes short pauses for a slow
/// consumer.
const RATE_WINDOW: Duration = Duration::from_secs(2);
/// Without a configured threshold, a client below this rate stops applying backpressure. A lower
/// value lets one slow client delay the messages of its whole room.
const BACKPRESSURE_BPS_MIN: u64 = 100_000;
/// Interval between samples of the client's acknowledged bytes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A client counts as unresponsive if it acknowledges no new data for this long, although its
/// receive window is open.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Size of a full packet in bytes. A smaller receive window counts as closed.
const PACKET_BYTES: u32 = 1500;
/// Receive window below which immediate SACKs are requested. Without them, clients with small
/// buffers stall for 200 ms per delayed SACK.
const SMALL_WINDOW_BYTES: u32 = 16 * 1024;
/// Delay before a zero-window probe. A higher value slows readers down; a lower one causes more
/// retransmissions.
const PROBE_DELAY: Duration = Duration::from_millis(100);
/// Bounds on the reliable data buffered in rtc-sctp, in bytes. Buffered data cannot be dropped, so
/// a slow client gets a small buffer. A high bandwidth-delay product needs a large buffer.
const BUFFERED_MIN: u64 = 32 * 1024;
const BUFFERED_MAX: u64 = 256 * 1024;

/// Classifies a client by its receive rate, to decide how its queued messages are treated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ConsumerState {
    /// The client reads fast enough. Its queue applies backpressure to senders.
    Steady,
    /// The client is temporarily unreachable, or slow while no threshold is set. Messages stay
    /// queued without blocking senders.
    Unresponsive,
    /// The client reads too slowly. Its queued messages are dropped.
    Slow,
}

pub(super) struct SlowConsumerDetector {
    slow_below_bps: u64,
    /// Samples of the total acknowledged bytes. Empty while the client keeps up.
    samples: VecDeque<(Instant, u64)>,
    acked: u64,
    /// The last time that the client acknowledged new data.
    last_progress: Option<Instant>,
    /// The client's last advertised receive window, in bytes.
    window: u32,
    /// The largest receive window that the client has advertised.
    window_max: u32,
    /// Time of the next zero-window probe. Set if no data is in flight and the next message does
    /// not fit.
    probe_at: Option<Instant>,
    /// Whether the client was classified as slow and has not caught up since.
    is_slow: bool,
}

impl SlowConsumerDetector {
    pub(super) const fn new(slow_below_bps: u64) -> Self {
        Self {
            slow_below_bps,
            samples: VecDeque::new(),
            acked: 0,
            last_progress: None,
            window: u32::MAX,
            window_max: 0,
            probe_at: None,
            is_slow: false,
        }
    }

    /// Records the receive window advertised in a client packet.
    pub(super) fn note_received(&mut self, packet: &[u8]) {
        for chunk in wire::chunks(packet) {
            // All three chunk types have a_rwnd at offset 8 (RFC 9260 §3.3.2 to §3.3.4).
            if matches!(chunk.kind, SACK | INIT | INIT_ACK)
                && let Some(window) = chunk.u32(8)
            {
                self.window = window;
                self.window_max = self.window_max.max(window);
            }
        }
    }

    /// Returns whether the client's receive window is effectively closed.
    const fn is_full(&self) -> bool {
        self.window < PACKET_BYTES
    }

    /// Returns whether a message of `len` bytes may be sent while `buffered` bytes are unacknowledged.
    pub(super) fn has_room(&mut self, now: Instant, buffered: usize, len: usize) -> bool {
        let fits = buffered + len <= self.window as usize;
        // Also send if the client's receive buffer appears empty. Otherwise a message larger than
        // that buffer would never be sent.
        let is_empty = buffered == 0 && self.window >= self.window_max / 2;
        if buffered > 0 || fits || is_empty {
            self.probe_at = None;
            return fits || is_empty;
        }
        let at = *self.probe_at.get_or_insert(now + PROBE_DELAY);
        if at > now {
            return false;
        }
        self.probe_at = None;
        true
    }

    /// Returns the time at which [`Self::has_room`] permits a zero-window probe.
    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.probe_at
    }

    /// Sets the I bit (RFC 7053) on DATA chunks if the client's receive window is small.
    pub(super) fn request_immediate_sack(&self, packet: Bytes) -> Bytes {
        if self.window >= SMALL_WINDOW_BYTES
            || !wire::chunks(&packet).any(|chunk| chunk.kind == DATA)
        {
            return packet;
        }
        let mut out = Packet::with_ports_of(&packet, wire::tag(&packet).unwrap_or_default());
        for chunk in wire::chunks(&packet) {
            let bytes = out.copy(chunk.bytes);
            if let (DATA, Some(flags)) = (chunk.kind, bytes.get_mut(1)) {
                *flags |= IMMEDIATE;
            }
        }
        out.finish().unwrap_or(packet)
    }

    /// Records the client's progress. `acked` is the total of acknowledged bytes. `is_behind` means
    /// that the send queue has messages. `is_drained` means that rtc-sctp's buffer is empty.
    pub(super) fn note(&mut self, now: Instant, acked: u64, is_behind: bool, is_drained: bool) {
        let last_progress = self.last_progress.unwrap_or(now);
        if acked != self.acked {
            let was_unresponsive = !self.is_full()
                && now.saturating_duration_since(last_progress) > UNRESPONSIVE_TIMEOUT;
            if was_unresponsive {
                // Discard the samples, so that the time in which the client was unresponsive does
                // not lower its measured rate.
                self.samples.clear();
            }
            self.acked = acked;
            self.last_progress = Some(now);
        }
        // Clear the slow flag only once rtc-sctp's buffer is empty. An empty send queue proves
        // nothing, because its messages may have been dropped.
        self.is_slow &= !is_drained;
        if !is_behind && !self.is_slow {
            self.samples.clear();
            self.last_progress = None;
            return;
        }
        self.last_progress.get_or_insert(now);
        let last = self.samples.back();
        if last.is_none_or(|(at, _)| now.saturating_duration_since(*at) >= SAMPLE_INTERVAL) {
            self.samples.push_back((now, acked));
        }
        let is_old = |(at, _): &(Instant, u64)| now.saturating_duration_since(*at) >= RATE_WINDOW;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    /// Classifies the client by its current receive rate.
    pub(super) fn classify(&mut self, now: Instant) -> ConsumerState {
        let state = self.measure(now);
        self.is_slow = state == ConsumerState::Slow;
        state
    }

    fn measure(&self, now: Instant) -> ConsumerState {
        let Some((since, before)) = self.samples.front() else {
            return ConsumerState::Steady;
        };
        let span = now.saturating_duration_since(*since);
        let acked = self.acked.saturating_sub(*before);
        let bps = acked * 8 * 1000 / (span.as_millis() as u64).max(1);
        let last_progress = self.last_progress.unwrap_or(now);
        let is_stalled = now.saturating_duration_since(last_progress) > UNRESPONSIVE_TIMEOUT;
        let is_lagging =
            self.slow_below_bps == 0 && span >= RATE_WINDOW && bps < BACKPRESSURE_BPS_MIN;
        if is_lagging || is_stalled && !self.is_full() {
            ConsumerState::Unresponsive
        } else if span >= RATE_WINDOW && bps < self.slow_below_bps {
            ConsumerState::Slow
        } else {
            ConsumerState::Steady
        }
    }

    /// Returns the number of bytes to buffer in rtc-sctp: about one second at the client's rate.
    pub(super) fn buffer_limit(&self, now: Instant) -> usize {
        let second = |(at, _): &&(Instant, u64)| {
            now.saturating_duration_since(*at) <= Duration::from_secs(1)
        };
        let before = self.samples.iter().find(second);
        let acked = before.map_or(0, |(_, before)| self.acked.saturating_sub(*before));
        acked.clamp(BUFFERED_MIN, BUFFERED_MAX) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BPS: u64 = 80_000;

    /// Simulates `times` acknowledgements of `bytes` each, 100 ms apart. Returns the detector's
    /// resulting state.
    fn acknowledge(
        detector: &mut SlowConsumerDetector,
        now: &mut Instant,
        bytes: u64,
        times: u32,
    ) -> ConsumerState {
        for _ in 0..times {
            *now += SAMPLE_INTERVAL;
            detector.note(*now, detector.acked + bytes, true, false);
        }
        detector.classify(*now)
    }

    #[test]
    fn data_channel_receiver_counts_as_slow_while_it_acks_below_the_minimum_bitrate() {
        let mut now = crate::test_epoch();
        let mut detector = SlowConsumerDetector::new(BPS);
        detector.note(now, 0, true, false);
        assert_eq!(
            acknowledge(&mut detector, &mut now, 500, 19),
            ConsumerState::Steady
        );
        assert_eq!(
            acknowledge(&mut detector, &mut now, 500, 2),
            ConsumerState::Slow
        );
        assert_eq!(
            acknowledge(&mut detector, &mut now, 10_000, 5),
            ConsumerState::Steady
        );
        assert_eq!(
            acknowledge(&mut detector, &mut now, 1100, 100),
            ConsumerState::Steady
        );
        assert_eq!(
            acknowledge(&mut detector, &mut now, 900, 100),
            ConsumerState::Slow
        );
        // Simulate a send queue that was emptied by dropping messages, while rtc-sctp still has
        // unacknowledged data.
        detector.note(now, detector.acked, false, false);
        assert_eq!(detector.classify(now), ConsumerState::Slow);
        detector.note(now, detector.acked, false, true);
        assert_eq!(detector.classify(now), ConsumerState::Steady);
    }

    #[test]
    fn client_that_acks_no_data_is_classified_as_slow_only_if_its_receive_window_is_full() {
        let mut now = crate::test_epoch();
        let mut detector = SlowConsumerDetector::new(BPS);
        detector.note(now, 0, true, false);
        assert_eq!(
            acknowledge(&mut detector, &mut now, 0, 50),
            ConsumerState::Unresponsive
        );
        // The outage does not lower the measured rate.
        assert_eq!(
            acknowledge(&mut detector, &mut now, 5000, 19),
            ConsumerState::Steady
        );
        // A closed window shows that the client is reachable but not reading.
        detector.window = 100;
        assert_eq!(
            acknowledge(&mut detector, &mut now, 0, 30),
            ConsumerState::Slow
        );
    }

    #[test]
    fn sctp_send_buffer_is_limited_to_the_bytes_that_the_client_acks_in_one_second() {
        let mut now = crate::test_epoch();
        let mut detector = SlowConsumerDetector::new(BPS);
        assert_eq!(detector.buffer_limit(now), BUFFERED_MIN as usize);
        detector.note(now, 0, true, false);
        acknowledge(&mut detector, &mut now, 10_000, 20);
        assert!((90_000..=110_000).contains(&detector.buffer_limit(now)));
        acknowledge(&mut detector, &mut now, 100_000, 20);
        assert_eq!(detector.buffer_limit(now), BUFFERED_MAX as usize);
    }
}
