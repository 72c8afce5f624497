//! Numbers the video packets sent to one subscriber, and matches transport-cc feedback to them.
//!
//! Audio has no transport-wide sequence numbers: it has no RTX, and a retransmission under the same
//! SRTP index must not differ. Each video packet instead counts the audio sent since the last one.

use std::time::{Duration, Instant};

use crate::discard::Discard;
use crate::rtp::sequence::extend_16;
use crate::rtp::twcc;

/// Bytes that IP, UDP and SRTP add to an RTP packet.
const OVERHEAD_LEN: u64 = 44;
/// Initial and maximum number of packets kept. The maximum covers two seconds at 40 Mbit/s.
const CAPACITY_MIN: usize = 256;
const CAPACITY_MAX: usize = 8_192;
/// Fewer packets without feedback may be a random loss.
const UNREPORTED_MIN: u64 = 10;
/// Maximum time whose audio one packet counts, in microseconds.
const AUDIO_US_MAX: i64 = 250_000;
/// Period of the feedback's reference time, in microseconds.
const REFERENCE_PERIOD_US: i64 = 64_000 << 24;
/// A one-way delay that differs from the first one by more than this is impossible.
const DELAY_US_MAX: i64 = 30_000_000;

#[derive(Clone, Copy, Default)]
struct Sent {
    at: i64,
    size: u32,
    is_reported: bool,
}

/// What became of one packet. Times are microseconds on the history's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct PacketResult {
    pub(super) number: u64,
    pub(super) sent_at: i64,
    /// Bytes on the network, with the packet's share of audio.
    pub(super) size: u32,
    /// The arrival time, shifted by an unknown constant. `None` if the packet was lost.
    pub(super) arrived_at: Option<i64>,
}

pub(super) struct History {
    origin: Instant,
    /// Indexed by the extended sequence number, modulo the length, which is a power of two.
    packets: Vec<Sent>,
    /// The oldest packet whose feedback counts.
    first: u64,
    next: u64,
    /// The number after the newest packet that feedback has covered.
    reported: u64,
    bytes: u64,
    last_at: i64,
    first_sent: Option<Instant>,
    audio_bps: u64,
    /// The client's clock minus the history's clock, including the first one-way delay.
    offset: Option<i64>,
    /// Losses that wait for the next feedback with an arrival time.
    losses: Vec<PacketResult>,
}

impl History {
    pub(super) fn new(origin: Instant, first: u16) -> Self {
        let first = (1 << 16) + u64::from(first);
        Self {
            origin,
            packets: vec![Sent::default(); CAPACITY_MIN],
            first,
            next: first,
            reported: first,
            bytes: 0,
            last_at: 0,
            first_sent: None,
            audio_bps: 0,
            offset: None,
            losses: Vec::new(),
        }
    }

    /// Converts a time to microseconds on the history's clock.
    pub(super) fn time(&self, now: Instant) -> i64 {
        now.saturating_duration_since(self.origin).as_micros() as i64
    }

    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    pub(super) const fn reported(&self) -> u64 {
        self.reported
    }

    /// Returns the total size of all packets, and the time of the last one.
    pub(super) const fn total(&self) -> (u64, i64) {
        (self.bytes, self.last_at)
    }

    pub(super) const fn first_sent(&self) -> Option<Instant> {
        self.first_sent
    }

    /// Returns whether many packets have had no feedback, the oldest of them for `timeout`.
    pub(super) fn is_overdue(&self, now: Instant, timeout: Duration) -> bool {
        let oldest = self.oldest().max(self.reported);
        let sent = self.packets[oldest as usize & (self.packets.len() - 1)];
        self.next - oldest >= UNREPORTED_MIN
            && self.time(now) - sent.at >= timeout.as_micros() as i64
    }

    /// Returns the oldest packet that is still kept, and whose feedback counts.
    fn oldest(&self) -> u64 {
        self.first.max(self.next - self.packets.len() as u64)
    }

    fn slot(&mut self, number: u64) -> &mut Sent {
        let index = number as usize & (self.packets.len() - 1);
        &mut self.packets[index]
    }

    /// Records an RTP packet of `len` bytes, and returns its sequence number.
    #[inline]
    pub(super) fn record(&mut self, now: Instant, len: usize) -> u16 {
        let at = self.time(now).max(self.last_at);
        let audio = self.audio_bps * (at - self.last_at).min(AUDIO_US_MAX) as u64 / 8_000_000;
        let size = len as u64 + OVERHEAD_LEN + audio;
        let number = self.next;
        *self.slot(number) = Sent {
            at,
            size: size as u32,
            is_reported: false,
        };
        self.first_sent.get_or_insert(now);
        self.next = number + 1;
        self.last_at = at;
        self.bytes += size;
        number as u16
    }

    /// Makes the next packet count no audio from before `now`.
    pub(super) fn skip_audio(&mut self, now: Instant) {
        self.last_at = self.last_at.max(self.time(now));
    }

    /// Sets the audio rate, and grows the history if feedback arrives for its older half.
    pub(super) fn update(&mut self, audio_bps: u64) {
        self.audio_bps = audio_bps;
        let len = self.packets.len();
        if self.offset.is_some() && self.next - self.reported > len as u64 / 2 && len < CAPACITY_MAX
        {
            // Each packet is now at its index modulo both lengths.
            self.packets.extend_from_within(..);
            self.first = self.first.max(self.next - len as u64);
        }
    }

    /// Ignores all further feedback about the packets sent so far.
    pub(super) fn forget(&mut self) {
        self.first = self.next;
        self.losses.clear();
    }

    /// Returns the new results of a feedback packet, in send order. At least one has an arrival
    /// time. Ignores packets that are no longer kept, or that a previous home sent.
    pub(super) fn read(&mut self, packet: &[u8]) -> Result<Option<Vec<PacketResult>>, Discard> {
        let oldest = self.oldest();
        let mut results = Vec::new();
        let mut number = None;
        let mut is_possible = true;
        let mut offset = self.offset;
        let is_valid = twcc::read(packet, |sequence, arrival| {
            let extended = number.map_or_else(|| extend_16(self.next, sequence), |last| last + 1);
            number = Some(extended);
            is_possible &= extended < self.next;
            let sent = *self.slot(extended);
            if !is_possible || extended < oldest || sent.is_reported {
                return;
            }
            let delay = arrival.map(|arrival| {
                let difference = arrival as i64 - sent.at;
                let change = difference - *offset.get_or_insert(difference);
                (change + REFERENCE_PERIOD_US / 2).rem_euclid(REFERENCE_PERIOD_US)
                    - REFERENCE_PERIOD_US / 2
            });
            if delay.is_some_and(|delay| delay.abs() > DELAY_US_MAX) {
                // The client's clock may have jumped, so the next feedback sets a new offset.
                is_possible = false;
                self.offset = None;
            }
            results.push(PacketResult {
                number: extended,
                sent_at: sent.at,
                size: sent.size,
                arrived_at: delay.map(|delay| sent.at + delay),
            });
        });
        if !is_valid {
            return Err(Discard::Malformed);
        }
        if !is_possible {
            return Err(Discard::ImpossibleFeedback);
        }
        self.offset = offset;
        self.reported = self.reported.max(number.map_or(0, |last| last + 1));
        for result in &results {
            self.slot(result.number).is_reported = true;
        }
        if results.iter().all(|result| result.arrived_at.is_none()) {
            self.losses.append(&mut results);
            self.losses.truncate(CAPACITY_MAX);
            return Ok(None);
        }
        results.splice(..0, self.losses.drain(..));
        Ok(Some(results))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rtp::rtcp::Writer;
    use crate::rtp::twcc::Arrivals;

    fn feedback(arrivals: &[(u16, u64)]) -> Vec<u8> {
        let mut recorded = Arrivals::default();
        let mut buffer = [0; 1_200];
        arrivals
            .iter()
            .for_each(|(number, at)| recorded.record(*number, *at));
        let mut writer = Writer::new(&mut buffer);
        writer.twcc(|body| recorded.write(1, 2, body));
        let len = writer.len();
        buffer[..len].to_vec()
    }

    #[test]
    fn feedback_is_matched_once_across_both_wraparounds() {
        let now = crate::test_epoch();
        let mut history = History::new(now, u16::MAX);
        for ms in 0..4 {
            history.record(now + Duration::from_millis(ms), 1_000);
        }
        let mut delays = |arrivals: &[(u16, u64)]| {
            let results = history.read(&feedback(arrivals)).expect("is possible");
            let delay = |one: PacketResult| one.arrived_at.map(|at| at - one.sent_at);
            results.into_iter().flatten().map(delay).collect::<Vec<_>>()
        };
        let end = REFERENCE_PERIOD_US as u64;
        let first = [(u16::MAX, end - 5_000), (1, end - 1_000)];
        assert_eq!(delays(&first), [Some(0), None, Some(2_000)]);
        assert_eq!(delays(&first), []);
        assert_eq!(delays(&[(2, 4_000)]), [Some(6_000)]);
    }

    #[test]
    fn feedback_about_unsent_packets_or_with_impossible_times_is_refused() {
        let now = crate::test_epoch();
        let mut history = History::new(now, 100);
        for _ in 0..3 {
            history.record(now, 1_000);
        }
        let mut read = |arrivals: &[(u16, u64)]| {
            history
                .read(&feedback(arrivals))
                .map(|results| results.is_some())
        };
        assert_eq!(
            read(&[(102, 1_000), (103, 2_000)]),
            Err(Discard::ImpossibleFeedback)
        );
        assert_eq!(read(&[(7, 1_000)]), Ok(false), "sent by a previous home");
        assert_eq!(read(&[(100, 1_000)]), Ok(true));
        assert_eq!(
            read(&[(101, 100_000_000)]),
            Err(Discard::ImpossibleFeedback)
        );
        assert_eq!(
            read(&[(102, 100_000_000)]),
            Ok(true),
            "the clock has jumped"
        );
    }
}
