//! Sends packets again: after a NACK, or as the delayed copies of [`crate::send::redundancy`].
//!
//! Both rebuild the packet from its segment and the ring, so one SRTP index always has the same bytes.
//! For audio, both together never exceed the bytes of the first transmissions.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;
use flotilla_model::unit::Bitrate;

use super::{NO_LAYER, Subscription};
use crate::codec::Codec;
use crate::forward::rewrite::{SharedPacket, abs_send_time, write_media, write_repair};
use crate::receive::stream::Stream;
use crate::rtp::rtcp::ReportBlock;
use crate::rtp::sequence::extend_16;
use crate::send::redundancy::{DISTANCE, Losses};
use crate::send::segment::Segment;
use crate::wire::Wire;

/// From this reported loss, each audio packet is retransmitted only once. In 1/256: 15 %.
const AUDIO_LOSS_HIGH: u8 = 38;
/// How many bytes of first transmissions an audio stream may save up for repairs.
const CREDIT_MAX: u64 = 8 << 10;
/// Maximum number of packets that await their copy: [`DISTANCE`] of Opus's shortest frames.
const UNCOPIED_MAX: u64 = 40;
/// One RED packet is the copy of two packets if they are at most this far apart, in RTP ticks: 20 ms.
const PAIR_TICKS_MAX: u32 = 960;
/// A copy that is overdue by more than this is omitted.
const OVERDUE_MAX: Duration = Duration::from_millis(60);
/// A report may cover this many packets more than were sent since the one before.
const IN_FLIGHT_MAX: u64 = 100;

/// A packet that a subscriber was sent, and that the ring still has.
pub struct SentPacket<'a> {
    /// The extended outbound sequence number.
    pub number: u64,
    /// The packet as received.
    pub packet: SharedPacket<'a>,
    segment: Segment,
    bitrate: Bitrate,
}

/// The losses and repairs of one stream. Sequence numbers are outbound and extended.
#[derive(Default)]
pub(super) struct LossState {
    /// The part of [`Subscription::bytes`] that repairs have used, or that has expired.
    spent: u64,
    copied_up_to: u64,
    nacked_up_to: u64,
    /// Number of packets with a first NACK since `report`.
    nacked: u32,
    /// Number of packets sent out of order since `report`.
    pub(super) late: i64,
    /// Unsent packets that no report has missed yet, as a negative number. Each report halves the older ones.
    carry: i64,
    /// Up to `report`, no packet after this one was unsent or late.
    gaps_up_to: u64,
    report: Option<Report>,
}

/// A receiver report, with the subscription's counters at its arrival.
struct Report {
    block: ReportBlock,
    last_sent: u64,
    packets: u64,
    copies: u64,
}

impl Subscription {
    /// Finds the packet that was sent with this sequence number. `stream` returns a layer's stream.
    pub fn find_sent<'a>(
        &self,
        sequence: u16,
        started_at: Instant,
        stream: impl FnOnce(usize) -> Option<&'a Stream>,
    ) -> Option<SentPacket<'a>> {
        let number = extend_16(self.last_sent, sequence);
        if number > self.last_sent || !self.is_active() {
            return None;
        }
        // Ignore the current sequence number mapping while paused. It includes the numbers of
        // silence and padding packets. Retransmitting media with those numbers would reuse an SRTP
        // index.
        let is_current = self.layer != NO_LAYER && self.segment.received(number).is_some();
        let current = is_current.then_some(&self.segment);
        let segment = *current.or_else(|| self.cold.history.find_sent(number))?;
        let stream =
            stream(segment.layer.into()).filter(|one| one.generation == segment.generation)?;
        Some(SentPacket {
            number,
            packet: SharedPacket::find(&stream.ring, segment.received(number)?, started_at)?,
            segment,
            bitrate: stream.bitrate,
        })
    }

    /// Retransmits a NACKed packet, if the rate limits allow it. Returns about the bytes sent.
    pub fn retransmit<W: Wire>(
        &mut self,
        now: Instant,
        sent: &SentPacket<'_>,
        started_at: Instant,
        wire: &mut W,
    ) -> Option<usize> {
        // Behind a full queue, a client repeats each NACK before the answer can arrive. Repeated
        // audio would then keep the queue full.
        let is_lossy_audio =
            self.cold.codec == Codec::Opus && self.cold.reports.fraction_lost() >= AUDIO_LOSS_HIGH;
        if is_lossy_audio && self.cold.retransmissions.has_sent(sent.number) || !self.has_credit() {
            return None;
        }
        let rtt = self.rtt();
        let len = sent.packet.payload.len() + self.template.header_len();
        if !self
            .cold
            .retransmissions
            .allow(now, sent.number, len, rtt, sent.bitrate)
        {
            return None;
        }
        let cold = &mut *self.cold;
        cold.counts.retransmitted += 1;
        cold.counts.retransmitted_bytes += len as u64;
        if let Some(repair) = &cold.repair {
            let number = cold.repair_sequence;
            cold.repair_sequence = number.wrapping_add(1);
            let stamp = abs_send_time(started_at, now);
            wire.send_rtp(self.peer, |buffer| {
                let len = write_repair(buffer, repair, &sent.segment, &sent.packet, number, stamp);
                cold.losses.spent += len as u64;
                len
            });
        } else {
            self.repeat(sent, wire);
        }
        Some(len)
    }

    /// Sends the copies that are due of the audio `stream`. Returns when the next one is.
    pub fn send_copies<W: Wire>(
        &mut self,
        now: Instant,
        stream: &Stream,
        started_at: Instant,
        wire: &mut W,
    ) -> Option<Instant> {
        loop {
            let number = self
                .cold
                .losses
                .copied_up_to
                .max(self.last_sent - UNCOPIED_MAX)
                + 1;
            if number > self.last_sent {
                return None;
            }
            let find = |number: u64| {
                let sent = self.find_sent(number as u16, started_at, |_| Some(stream))?;
                (!sent.packet.stored.is_late).then_some(sent)
            };
            let carries_previous = |next: &SentPacket<'_>| {
                self.template.has_red()
                    && next
                        .packet
                        .redundant
                        .is_some_and(|(ticks, _)| ticks <= PAIR_TICKS_MAX)
            };
            let Some(sent) = find(number + 1)
                .filter(carries_previous)
                .or_else(|| find(number))
            else {
                self.cold.losses.copied_up_to = number;
                continue;
            };
            let due = sent.packet.stored.forwarded_at() + DISTANCE;
            if now < due {
                return Some(due);
            }
            self.cold.losses.copied_up_to = sent.number;
            if now < due + OVERDUE_MAX
                && !self.cold.retransmissions.has_sent(sent.number)
                && self.has_credit()
            {
                self.repeat(&sent, wire);
                self.cold.copies += 1;
            }
        }
    }

    /// Records the NACK of a packet. Returns whether it shows a new loss on the subscriber's link.
    pub fn record_nack(&mut self, sent: &SentPacket<'_>) -> bool {
        let losses = &mut self.cold.losses;
        let is_new = sent.number > losses.nacked_up_to && !sent.packet.stored.is_late;
        if is_new {
            losses.nacked_up_to = sent.number;
            losses.nacked = losses.nacked.saturating_add(1);
        }
        is_new
    }

    /// Returns the losses on the subscriber's link since the report before `block`. Returns `None` for the
    /// first report, for one without progress, and for one that spans the sequence numbers that a takeover skips.
    pub fn record_report(&mut self, block: ReportBlock) -> Option<Losses> {
        let previous = self.cold.losses.report.as_ref();
        if previous.is_some_and(|one| {
            one.block.highest_sequence == block.highest_sequence && one.packets < self.packets
        }) {
            return None;
        }
        let nacked = std::mem::take(&mut self.cold.losses.nacked);
        let late = std::mem::take(&mut self.cold.losses.late);
        let before = self.cold.losses.report.replace(Report {
            block,
            last_sent: self.last_sent,
            packets: self.packets,
            copies: self.cold.copies,
        })?;
        let expected = u16::try_from(
            block
                .highest_sequence
                .wrapping_sub(before.block.highest_sequence),
        )
        .ok()?;
        let numbers = self.last_sent.checked_sub(before.last_sent)?;
        if u64::from(expected) > numbers + IN_FLIGHT_MAX {
            return None;
        }
        // The client also misses the packets that never reached this node.
        let unsent = u32::try_from(numbers.saturating_sub(self.packets - before.packets)).ok()?;
        let sent = u32::from(expected).saturating_sub(unsent);
        let missing = u32::try_from(block.packets_lost - before.block.packets_lost).unwrap_or(0);
        let beyond_gaps = self.cold.losses.carry + i64::from(missing) - i64::from(unsent);
        if unsent > 0 || late > 0 {
            self.cold.losses.gaps_up_to = self.last_sent;
        }
        // Reports lag behind the stream, so a gap may show several reports later.
        let has_gaps = extend_16(before.last_sent, before.block.highest_sequence as u16)
            < self.cold.losses.gaps_up_to;
        self.cold.losses.carry =
            beyond_gaps.clamp(self.cold.losses.carry / 2 - i64::from(unsent), 0);
        let reported = match self.cold.counts.nacks {
            // A report also misses a late packet that is still on its way.
            0 => lost_before_copies(beyond_gaps - late, self.cold.copies - before.copies, sent),
            // NACKs name their packets, so the gaps of earlier hops cannot distort them.
            _ if has_gaps => 0,
            _ => missing.into(),
        };
        self.cold.counts.expected += u64::from(sent);
        self.cold.counts.lost += reported.max(nacked.into()).min(sent.into()) as u64;
        Some(Losses {
            sent,
            lost: missing.saturating_sub(unsent).min(sent),
            nacked,
            has_red: self.template.has_red(),
            rtt: self.cold.reports.latest_rtt,
        })
    }

    /// Returns whether payloads are sent as RED.
    #[must_use]
    pub const fn has_red(&self) -> bool {
        self.template.has_red()
    }

    fn has_credit(&mut self) -> bool {
        let cold = &mut *self.cold;
        cold.losses.spent = cold.losses.spent.max(self.bytes.saturating_sub(CREDIT_MAX));
        cold.losses.spent < self.bytes
            || cold
                .section
                .as_ref()
                .is_some_and(|one| one.kind == Kind::Video)
    }

    fn repeat<W: Wire>(&mut self, sent: &SentPacket<'_>, wire: &mut W) {
        let mut len = 0;
        wire.repeat_rtp(self.peer, |buffer| {
            len = write_media(
                buffer,
                self.template_of(&sent.segment),
                &sent.segment,
                &sent.packet,
            );
            len
        });
        self.cold.losses.spent += len as u64;
    }
}

/// Estimates the lost first transmissions among `sent` packets, if `missing` remain after `copies`.
///
/// With the loss p and the copied share c, the missing share is (1 - c) p + c p².
fn lost_before_copies(missing: i64, copies: u64, sent: u32) -> i64 {
    if missing <= 0 || copies == 0 || sent == 0 {
        return missing;
    }
    let sent = f64::from(sent);
    let copied = (copies as f64 / sent).min(1.0);
    let single = 1.0 - copied;
    let loss =
        ((single * single + 4.0 * copied * missing as f64 / sent).sqrt() - single) / (2.0 * copied);
    (loss * sent).round() as i64
}
