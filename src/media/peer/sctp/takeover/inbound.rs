//! Translates the client's TSNs and SSNs on a restored association into those that rtc-sctp
//! expects.
//!
//! DATA chunks are buffered until no earlier reliable chunk can be outstanding. The receive log
//! makes that certain. After the loss of a region there is none, and the client's retransmissions decide.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::log::ReceiveLog;
use super::tracker::AssociationState;
use crate::peer::sctp::wire::{self, Chunk, Data, Packet, is_before};
use crate::peer::sctp::{CUSTOM_MAX, message};

/// The client's initial TSN as seen by rtc-sctp.
pub(super) const INITIAL_TSN: u32 = 1 << 30;
/// Maximum number of tracked client streams. A client normally has three.
const STREAMS_MAX: usize = 2 * CUSTOM_MAX;
/// Maximum number of buffered chunks, in addition to those of the receive log.
const BUFFERED_MAX: usize = 256;
/// Maximum distance of a plausible TSN from the last one that is known to be acknowledged.
const AHEAD_MAX: u32 = 1 << 24;
/// Maximum number of gap ack blocks in a SACK that this module builds.
const GAPS_MAX: usize = 64;
/// A chunk that arrives again within this time was duplicated on its path, or is a tail loss probe.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(100);
/// Replaces the two timeouts below if there is a receive log. Only a home without a live peer leaves a gap then.
const LOGGED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long chunks may stay buffered. Clients retransmit within 4 s.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a missing TSN to arrive. LiveKit's SDKs retransmit within 3 s. A chunk still missing
/// after this timeout was acknowledged by the previous home and will never be resent.
const GAP_TIMEOUT: Duration = Duration::from_secs(4);
/// TSN gaps that appear within this period are attributed to the takeover. The period starts when
/// the base TSN (see `BaseTsn`) is found.
const TAKEOVER_GAP_PERIOD: Duration = Duration::from_secs(10);
/// Receive window in bytes for the SACKs that this module builds itself, before rtc-sctp handles
/// the client's data.
const WINDOW: u32 = 128 * 1024;

/// The first TSN of the client that rtc-sctp receives.
#[derive(Clone, Copy)]
enum BaseTsn {
    /// The client's lowest outstanding TSN is still unknown.
    Unknown,
    /// The next expected TSN is known, but may be in the middle of a message.
    Unaligned(u32),
    /// The client's next TSN is known and starts a message. rtc-sctp sees that TSN as
    /// [`INITIAL_TSN`].
    Aligned(u32),
}

/// Maps the client's TSNs and SSNs to rtc-sctp's numbering after a takeover.
pub(super) struct Inbound {
    base: BaseTsn,
    /// The previous home has acknowledged at least this TSN, and no message needs its chunk.
    floor: u32,
    /// Whether the receive log has every reliable chunk after `floor` that was acknowledged.
    is_logged: bool,
    /// The reliable stream's id, and the last `DataPacket.sequence` already forwarded.
    reliable: Option<(u16, u32)>,
    /// The SSN of that stream's next message, if all other streams are lossy.
    next_ssn: Option<u16>,
    /// Chunks by their distance from `floor`.
    buffered: BTreeMap<u32, Bytes>,
    buffered_max: usize,
    /// When the lowest buffered chunk last arrived, and how often it was retransmitted.
    lowest: Option<(Instant, u8)>,
    /// Whether a stream's SSN offset was learned since the last flush.
    has_new_stream: bool,
    /// Pairs of an ordered stream's id and its SSN offset. The offset is the client's SSN that
    /// rtc-sctp sees as 0.
    streams: Vec<(u16, u16)>,
    /// The next TSN expected from the client. Valid only after the first message boundary has been
    /// found (`BaseTsn::Aligned`).
    next: u32,
    /// When the current period of buffering DATA chunks began.
    buffered_since: Option<Instant>,
    aligned_at: Option<Instant>,
    /// The cumulative TSN before the current gap, and the time when the gap appeared.
    gap: Option<(u32, Instant)>,
    /// Cumulative TSN of a pending SACK. That SACK covers the chunks that rtc-sctp never sees.
    acknowledge: Option<u32>,
    /// Number of messages that were lost in the takeover. Their first fragments reached only the
    /// previous home.
    truncated: u64,
}

impl Inbound {
    /// Continues after the position in `log`, or else in `state`. `reliable` has the reliable stream's id and the last
    /// `DataPacket.sequence` already forwarded.
    pub(super) fn new(
        state: &AssociationState,
        reliable: Option<(u16, u32)>,
        log: Option<&ReceiveLog>,
    ) -> Self {
        let next_ssn = log.and_then(|log| log.next_ssn);
        let current = log.filter(|log| !is_before(log.cumulative, state.acknowledged));
        let floor = current.map_or(state.acknowledged, ReceiveLog::boundary);
        Self {
            base: BaseTsn::Unknown,
            floor,
            is_logged: next_ssn.is_some(),
            reliable,
            next_ssn: if state.custom.is_none() {
                next_ssn
            } else {
                None
            },
            buffered: BTreeMap::new(),
            buffered_max: BUFFERED_MAX + log.map_or(0, |log| log.after(floor).count()),
            lowest: None,
            has_new_stream: false,
            streams: Vec::new(),
            next: 0,
            buffered_since: None,
            aligned_at: None,
            gap: None,
            acknowledge: None,
            truncated: 0,
        }
    }

    /// Returns the number of messages that arrived without their first fragments.
    pub(super) const fn truncated(&self) -> u64 {
        self.truncated
    }

    /// Returns the value of the pending SACK chunk, if any.
    pub(super) fn take_acknowledgement(&mut self) -> Option<Vec<u8>> {
        let cumulative = self.acknowledge.take()?;
        let mut gaps: Vec<[u16; 2]> = Vec::new();
        let skipped = self.distance(cumulative);
        let offsets = self
            .buffered
            .keys()
            .take(BUFFERED_MAX)
            .filter_map(|at| u16::try_from(at.checked_sub(skipped)?).ok());
        for offset in offsets.filter(|offset| self.is_logged && *offset > 1) {
            match gaps.last_mut() {
                Some([_, end]) if *end + 1 == offset => *end = offset,
                _ => gaps.push([offset; 2]),
            }
        }
        gaps.truncate(GAPS_MAX);
        let mut value = vec![0; 12];
        wire::set_u32(&mut value, 0, cumulative);
        wire::set_u32(&mut value, 4, WINDOW);
        wire::set_u16(&mut value, 8, gaps.len() as u16);
        value.extend(gaps.into_iter().flatten().flat_map(u16::to_be_bytes));
        Some(value)
    }

    /// Writes a DATA chunk to `out` with its TSN and SSN translated, or buffers it until
    /// translation is possible.
    pub(super) fn handle_data(&mut self, now: Instant, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(data) = Data::of(chunk) else {
            return;
        };
        if matches!(self.base, BaseTsn::Aligned(_)) {
            if !self.deliver(&data, chunk, out) {
                self.buffer(now, data.tsn, chunk);
            }
            return;
        }
        let base = self.base;
        match base {
            // The client has missed a SACK.
            BaseTsn::Unknown if !self.is_plausible(data.tsn) => self.acknowledge = Some(self.floor),
            BaseTsn::Unaligned(next) if is_before(data.tsn, next) => {
                self.acknowledge = Some(next.wrapping_sub(1))
            }
            BaseTsn::Unknown if self.is_first_outstanding(now, &data, chunk) => {
                self.drop_below(data.tsn);
                self.buffered
                    .insert(self.distance(data.tsn), Bytes::copy_from_slice(chunk.bytes));
                self.base = BaseTsn::Unaligned(data.tsn);
                self.acknowledge = None;
            }
            BaseTsn::Unknown => {
                self.buffer(now, data.tsn, chunk);
                // Gap ack blocks make the client retransmit before its timeout.
                self.acknowledge = self.is_logged.then_some(self.floor);
            }
            BaseTsn::Unaligned(_) | BaseTsn::Aligned(_) => self.buffer(now, data.tsn, chunk),
        }
        self.align(now);
    }

    /// Returns whether the client has no reliable chunk left to send before this one.
    fn is_first_outstanding(&mut self, now: Instant, data: &Data, chunk: &Chunk<'_>) -> bool {
        let distance = self.distance(data.tsn);
        let is_next_message = if self.is_logged {
            data.begins()
                && data.is_ordered()
                && self.reliable.map(|(stream, _)| stream).zip(self.next_ssn)
                    == Some((data.stream, data.ssn))
        } else {
            self.follows_forwarded(data, chunk)
        };
        if distance == 1 || is_next_message {
            return true;
        }
        // A sender retransmits its lowest outstanding TSN first (RFC 9260 §6.3.3).
        let count = match self.buffered.keys().next().zip(self.lowest) {
            Some((lowest, (at, _)))
                if *lowest < distance || *lowest == distance && now < at + RETRANSMISSION_MIN =>
            {
                return false;
            }
            Some((lowest, (_, count))) if *lowest == distance => count + 1,
            Some((_, (at, _))) => u8::from(now >= at + RETRANSMISSION_MIN),
            None => 0,
        };
        self.lowest = Some((now, count));
        // Pion also repeats its highest TSN once, as a tail loss probe (RFC 8985 §7).
        let is_highest = self.buffered.keys().next_back() == Some(&distance);
        // A log is wrong only if its home had no live peer, so that needs more evidence.
        count
            > if self.is_logged {
                3
            } else {
                u8::from(is_highest)
            }
    }

    const fn distance(&self, tsn: u32) -> u32 {
        tsn.wrapping_sub(self.floor)
    }

    fn is_plausible(&self, tsn: u32) -> bool {
        (1..=AHEAD_MAX).contains(&self.distance(tsn))
    }

    fn drop_below(&mut self, tsn: u32) {
        self.buffered = self.buffered.split_off(&self.distance(tsn));
        if self.buffered.is_empty() {
            self.buffered_since = None;
        }
    }

    /// Renumbers a client's DATA chunk for rtc-sctp and writes it to `out`. Returns false if that is not possible yet.
    fn deliver(&mut self, data: &Data, chunk: &Chunk<'_>, out: &mut Packet) -> bool {
        self.translate(data)
            .map(|numbers| numbers.write(out, chunk.bytes))
            .is_some()
    }

    /// Handles a FORWARD TSN chunk, with which the client abandons earlier data.
    pub(super) fn handle_forward_tsn(&mut self, now: Instant, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(cumulative) = chunk.u32(4) else {
            return;
        };
        let next = cumulative.wrapping_add(1);
        match &self.base {
            BaseTsn::Unknown if !self.is_plausible(cumulative) => {
                return self.acknowledge = Some(self.floor);
            }
            BaseTsn::Unaligned(found) if !is_before(*found, next) => {
                return self.acknowledge = Some(found.wrapping_sub(1));
            }
            BaseTsn::Unknown | BaseTsn::Unaligned(_) => {
                self.base = BaseTsn::Unaligned(next);
                self.drop_below(next);
                self.acknowledge = Some(cumulative);
                self.translate_skipped_streams(chunk);
                self.align(now);
                return;
            }
            BaseTsn::Aligned(_) => {}
        }
        let Some(offset) = self.offset() else {
            return;
        };
        let streams = self.translate_skipped_streams(chunk);
        let mut value = Vec::with_capacity(chunk.bytes.len());
        value.extend_from_slice(&cumulative.wrapping_add(offset).to_be_bytes());
        for (stream, ssn) in streams {
            value.extend_from_slice(&stream.to_be_bytes());
            value.extend_from_slice(&ssn.to_be_bytes());
        }
        out.push(wire::FORWARD_TSN, &value);
        if is_before(self.next, next) {
            self.next = next;
        }
    }

    /// Returns the (stream, SSN) pairs of a FORWARD TSN, renumbered for rtc-sctp. An unknown stream
    /// is left out. Its numbering starts after the skipped SSN.
    fn translate_skipped_streams(&mut self, chunk: &Chunk<'_>) -> Vec<(u16, u16)> {
        let mut known = Vec::new();
        for at in (8..chunk.bytes.len()).step_by(4) {
            let (Some(stream), Some(ssn)) = (chunk.u16(at), chunk.u16(at + 2)) else {
                break;
            };
            match self.stream(stream) {
                Some(offset) => known.push((stream, ssn.wrapping_sub(offset))),
                None => self.add_stream(stream, ssn.wrapping_add(1)),
            }
        }
        known
    }

    /// Handles the client's reset of the streams `ids`, or of all streams if `ids` is empty.
    pub(super) fn reset(&mut self, ids: &[u16]) {
        for (stream, offset) in &mut self.streams {
            if ids.is_empty() || ids.contains(stream) {
                *offset = 0;
            }
        }
        for id in ids {
            if self.stream(*id).is_none() {
                self.add_stream(*id, 0);
            }
        }
    }

    /// Returns the offset to add to the client's TSNs, once it is known.
    pub(super) const fn offset(&self) -> Option<u32> {
        match self.base {
            BaseTsn::Aligned(first) => Some(INITIAL_TSN.wrapping_sub(first)),
            BaseTsn::Unknown | BaseTsn::Unaligned(_) => None,
        }
    }

    /// Records a SACK that is sent to the client.
    pub(super) fn note_sack(&mut self, now: Instant, cumulative: u32, has_gaps: bool) {
        let next = cumulative.wrapping_add(1);
        if is_before(self.next, next) {
            self.next = next;
        }
        if !has_gaps {
            self.gap = None;
        } else if self.gap.is_none_or(|(known, _)| known != cumulative) {
            self.gap = Some((cumulative, now));
        }
    }

    /// Renumbers buffered chunks for rtc-sctp and appends them to `inbox`. Chunks that cannot be
    /// renumbered yet stay buffered.
    pub(super) fn flush_buffered(&mut self, tag: u32, inbox: &mut impl Extend<Bytes>) {
        // Nothing else makes a buffered chunk translatable.
        let has_next = self
            .buffered
            .keys()
            .next()
            .is_some_and(|lowest| *lowest <= self.distance(self.next));
        if !matches!(self.base, BaseTsn::Aligned(_))
            || !(std::mem::take(&mut self.has_new_stream) || has_next)
        {
            return;
        }
        for (distance, bytes) in std::mem::take(&mut self.buffered) {
            let mut packet = Packet::new(tag);
            let parsed = Data::parse(&bytes);
            if parsed.is_some_and(|(chunk, data)| self.deliver(&data, &chunk, &mut packet)) {
                inbox.extend(packet.finish());
            } else {
                self.buffered.insert(distance, bytes);
            }
        }
        if self.buffered.is_empty() {
            self.buffered_since = None;
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let timeout = |unlogged| {
            if self.is_logged {
                LOGGED_TIMEOUT
            } else {
                unlogged
            }
        };
        let buffered = self
            .buffered_since
            .map(|since| since + timeout(BUFFER_TIMEOUT));
        let gap = self
            .takeover_gap_since()
            .map(|since| since + timeout(GAP_TIMEOUT));
        buffered.into_iter().chain(gap).min()
    }

    /// Checks that no TSN gap has lasted too long.
    ///
    /// # Errors
    /// Returns the reason why the association must be restarted.
    pub(super) fn check_timeouts(&self, now: Instant) -> Result<(), &'static str> {
        if self.deadline().is_some_and(|at| at <= now) {
            return Err("the client did not retransmit a missing chunk");
        }
        Ok(())
    }

    /// Returns the time when the current TSN gap appeared, if the takeover may have caused the gap.
    fn takeover_gap_since(&self) -> Option<Instant> {
        let (_, since) = self.gap?;
        let until = self.aligned_at? + TAKEOVER_GAP_PERIOD;
        (since < until).then_some(since)
    }

    /// Skips ahead to the first chunk that starts a message, so that rtc-sctp begins there. Earlier
    /// fragments cannot be reassembled, so they are acknowledged and discarded.
    fn align(&mut self, now: Instant) {
        let BaseTsn::Unaligned(mut next) = self.base else {
            return;
        };
        let found = next;
        let is_aligned = loop {
            let parsed = self
                .buffered
                .get(&self.distance(next))
                .and_then(|bytes| Data::parse(bytes));
            let Some((_, data)) = parsed else {
                break false;
            };
            if data.begins() {
                break true;
            }
            next = next.wrapping_add(1);
            if data.ends() {
                self.truncated += 1;
                tracing::warn!(
                    stream = data.stream,
                    "dropped a message truncated by the takeover"
                );
                break true;
            }
        };
        if next != found {
            self.acknowledge = Some(next.wrapping_sub(1));
            self.drop_below(next);
            self.buffered_since = (!self.buffered.is_empty()).then_some(now);
        }
        self.base = if is_aligned {
            tracing::debug!(
                found,
                next,
                buffered = self.buffered.len(),
                "found the client's base TSN"
            );
            self.next = next;
            self.aligned_at = Some(now);
            BaseTsn::Aligned(next)
        } else {
            BaseTsn::Unaligned(next)
        };
    }

    /// Returns whether the TSNs below this chunk can be skipped without losing a reliable message.
    /// All earlier reliable messages must already be forwarded. No buffered chunk with a lower TSN
    /// may carry a newer message.
    fn follows_forwarded(&self, data: &Data, chunk: &Chunk<'_>) -> bool {
        let Some((stream, forwarded)) = self.reliable else {
            return false;
        };
        let number_on = |data: &Data, chunk: &Chunk<'_>| {
            let is_whole = data.stream == stream && data.begins() && data.ends();
            is_whole.then(|| message::sequence(chunk.bytes.get(Data::PAYLOAD_AT..)?))?
        };
        let Some(number) = number_on(data, chunk) else {
            return false;
        };
        let before = self.buffered.range(..self.distance(data.tsn));
        let mut before = before.filter_map(|(_, bytes)| wire::parse(bytes));
        number <= forwarded.saturating_add(1)
            && before.all(|chunk| {
                let data = Data::of(&chunk);
                let number_before = data.and_then(|data| number_on(&data, &chunk));
                number_before.is_none_or(|before| before <= number)
            })
    }

    /// Buffers a chunk if there is room. No chunk is evicted, because a SACK may have named it.
    fn buffer(&mut self, now: Instant, tsn: u32, chunk: &Chunk<'_>) {
        let distance = self.distance(tsn);
        let is_lowest = self
            .buffered
            .keys()
            .next()
            .is_none_or(|lowest| distance < *lowest);
        if self.buffered.len() < self.buffered_max + usize::from(is_lowest) * BUFFERED_MAX {
            self.buffered_since.get_or_insert(now);
            self.buffered
                .insert(distance, Bytes::copy_from_slice(chunk.bytes));
        }
    }

    /// Translates a chunk's TSN and SSN. Returns `None` while an offset is unknown. A stream's SSN
    /// offset is learned only from a chunk that arrives in TSN order.
    fn translate(&mut self, data: &Data) -> Option<TranslatedNumbers> {
        let tsn = data.tsn.wrapping_add(self.offset()?);
        let is_next = data.tsn == self.next;
        let is_old = is_before(data.tsn, self.next);
        let ssn = match self.stream(data.stream) {
            _ if !data.is_ordered() => data.ssn,
            Some(offset) => data.ssn.wrapping_sub(offset),
            // Leave the SSN untranslated, because rtc-sctp discards this chunk as a duplicate TSN.
            None if is_old => data.ssn,
            None if is_next => {
                self.add_stream(data.stream, data.ssn);
                0
            }
            None => return None,
        };
        if is_next {
            self.next = self.next.wrapping_add(1);
        }
        Some(TranslatedNumbers { tsn, ssn })
    }

    fn stream(&self, stream: u16) -> Option<u16> {
        let mut streams = self.streams.iter();
        streams.find(|(id, _)| *id == stream).map(|(_, ssn)| *ssn)
    }

    fn add_stream(&mut self, stream: u16, first: u16) {
        if self.streams.len() < STREAMS_MAX {
            self.streams.push((stream, first));
            self.has_new_stream = true;
        }
    }
}

/// A DATA chunk's TSN and SSN as seen by rtc-sctp.
struct TranslatedNumbers {
    tsn: u32,
    ssn: u16,
}

impl TranslatedNumbers {
    fn write(&self, out: &mut Packet, chunk: &[u8]) {
        let chunk = out.copy(chunk);
        wire::set_u32(chunk, Data::TSN_AT, self.tsn);
        wire::set_u16(chunk, Data::SSN_AT, self.ssn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_loss_probe_does_not_skip_the_messages_before_it() {
        let mut now = crate::test_epoch();
        let state = AssociationState {
            acknowledged: 90,
            ..Default::default()
        };
        let mut inbound = Inbound::new(&state, Some((1, 7)), None);
        let mut receive = |tsn: u8, number: u8| {
            let bytes = [
                0, 3, 0, 19, 0, 0, 0, tsn, 0, 1, 0, number, 0, 0, 0, 53, 0x80, 1, number,
            ];
            now += Duration::from_millis(500);
            inbound.handle_data(
                now,
                &wire::parse(&bytes).expect("a DATA chunk"),
                &mut Packet::new(1),
            );
            inbound.offset()
        };
        assert_eq!(
            [receive(101, 9), receive(101, 9), receive(100, 8)],
            [None, None, Some(INITIAL_TSN - 100)]
        );
    }
}
