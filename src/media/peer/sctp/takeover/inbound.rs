//! Translates the client's TSNs and SSNs on a restored association into those that rtc-sctp
//! expects.
//!
//! DATA chunks are buffered without acknowledgement until the client's lowest outstanding TSN is
//! known. They are then passed to rtc-sctp, starting with the first chunk that begins a message.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::refill::{Refill, message_sequence};
use super::search::{ChunkBuffer, TsnSearch};
use crate::peer::sctp::CUSTOM_MAX;
use crate::peer::sctp::wire::{self, Chunk, Data, Packet, is_before};

/// The client's initial TSN as seen by rtc-sctp.
pub(super) const INITIAL_TSN: u32 = 1 << 30;
/// Maximum number of tracked client streams. A client normally has three.
const STREAMS_MAX: usize = 2 * CUSTOM_MAX;
/// How long to watch the client's retransmissions for its lowest outstanding TSN. Clients
/// retransmit within 3 s, or 4 s if the previous home was isolated.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a missing TSN to arrive. LiveKit's SDKs retransmit within 3 s. A chunk still missing
/// after this timeout was acknowledged by the previous home and will never be resent.
const GAP_TIMEOUT: Duration = Duration::from_secs(4);
/// TSN gaps that appear within this period are attributed to the takeover. The period starts when
/// the base TSN (see `BaseTsn`) is found.
const TAKEOVER_GAP_PERIOD: Duration = Duration::from_secs(10);
/// Receive window in bytes for the SACKs that this module builds itself, before rtc-sctp handles
/// the client's data.
const WINDOW: u32 = 128 * 1024;

/// State of the search for the base TSN after a takeover. The base TSN identifies the first client
/// chunk that rtc-sctp receives.
enum BaseTsn {
    /// The client's lowest outstanding TSN is still unknown.
    Searching(TsnSearch),
    /// The next expected TSN is known, but may be in the middle of a message.
    Unaligned(u32),
    /// The client's next TSN is known and starts a message. rtc-sctp sees that TSN as
    /// [`INITIAL_TSN`].
    Aligned(u32),
}

/// Maps the client's TSNs and SSNs to rtc-sctp's numbering after a takeover.
pub(super) struct Inbound {
    base: BaseTsn,
    /// The reliable stream's id, and the last `DataPacket.sequence` already forwarded.
    reliable: Option<(u16, u32)>,
    buffered: ChunkBuffer,
    /// Pairs of an ordered stream's id and its SSN offset. The offset is the client's SSN that
    /// rtc-sctp sees as 0.
    streams: Vec<(u16, u16)>,
    /// The next TSN expected from the client. Valid only after the first message boundary has been
    /// found (`BaseTsn::Aligned`).
    next: u32,
    /// When the current period of buffering DATA chunks began.
    buffered_since: Option<Instant>,
    aligned_at: Option<Instant>,
    /// Uses the messages that the client resends to rebuild the chunks that were lost in the
    /// takeover. Dropped after [`TAKEOVER_GAP_PERIOD`].
    refill: Option<Refill>,
    /// The cumulative TSN before the current gap, and the time when the gap appeared.
    gap: Option<(u32, Instant)>,
    /// Cumulative TSN of a pending SACK. That SACK covers the chunks that rtc-sctp never sees.
    acknowledge: Option<u32>,
    /// Number of messages that were lost in the takeover. Their first fragments reached only the
    /// previous home.
    truncated: u64,
}

impl Inbound {
    /// Starts the search for the client's lowest outstanding TSN. `floor` is the highest TSN known
    /// to be acknowledged. `reliable` has the reliable stream's id and the last
    /// `DataPacket.sequence` already forwarded.
    pub(super) fn new(floor: u32, reliable: Option<(u16, u32)>) -> Self {
        Self {
            base: BaseTsn::Searching(TsnSearch::new(floor)),
            reliable,
            buffered: ChunkBuffer::default(),
            streams: Vec::new(),
            next: 0,
            buffered_since: None,
            aligned_at: None,
            refill: reliable.map(|(stream, forwarded)| Refill::new(stream, forwarded)),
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
    pub(super) fn take_acknowledgement(&mut self) -> Option<[u8; 12]> {
        let cumulative = self.acknowledge.take()?;
        let mut value = [0; 12];
        wire::set_u32(&mut value, 0, cumulative);
        wire::set_u32(&mut value, 4, WINDOW);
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
        let is_new = match &self.base {
            BaseTsn::Searching(search) if !search.is_plausible(data.tsn) => return,
            BaseTsn::Unaligned(next) if is_before(data.tsn, *next) => {
                // Repeat the SACK, because the client retransmitted a chunk that was already
                // acknowledged and discarded.
                self.acknowledge = Some(next.wrapping_sub(1));
                return;
            }
            _ => self.buffer(now, data.tsn, chunk),
        };
        let follows_forwarded = self.follows_forwarded(&data, chunk);
        if let BaseTsn::Searching(search) = &mut self.base {
            if follows_forwarded {
                self.buffered.drop_below(data.tsn);
                self.base = BaseTsn::Unaligned(data.tsn);
            } else if (is_new
                || !search.is_probe(now, data.tsn, message_sequence(&data, chunk).is_some()))
                && let Some(lowest) = search.note(now, data.tsn, is_new, &self.buffered)
            {
                self.base = BaseTsn::Unaligned(lowest);
            }
        }
        self.align(now);
    }

    /// Renumbers a client's DATA chunk for rtc-sctp and writes it to `out`. May also write rebuilt
    /// chunks that fill a TSN gap. Returns false if the chunk cannot be renumbered yet.
    fn deliver(&mut self, data: &Data, chunk: &Chunk<'_>, out: &mut Packet) -> bool {
        let next = self.next;
        let Some(numbers) = self.translate(data) else {
            return false;
        };
        numbers.write(out, chunk.bytes);
        let BaseTsn::Aligned(first) = self.base else {
            return true;
        };
        let is_old = is_before(data.tsn, next);
        if let Some(mut refill) = self.refill.take_if(|_| !is_old)
            && refill.note(data.tsn.wrapping_sub(first), data, chunk)
        {
            self.refill_gaps(&mut refill, next.wrapping_sub(first), first, out);
            self.refill = Some(refill);
        }
        true
    }

    /// Fills TSN gaps with chunks built from replayed messages. `next` is the next expected TSN, as
    /// an offset from the base TSN `first`.
    fn refill_gaps(&mut self, refill: &mut Refill, next: u32, first: u32, out: &mut Packet) {
        let mut next = refill.advance(next);
        loop {
            self.next = first.wrapping_add(next);
            let chunks = refill.fill(next, first);
            if chunks.is_empty() {
                return;
            }
            tracing::debug!(
                count = chunks.len(),
                "filled a TSN gap from replayed messages"
            );
            for bytes in chunks {
                if let Some((chunk, data)) = Data::parse(&bytes)
                    && let Some(numbers) = self.translate(&data)
                {
                    numbers.write(out, &bytes);
                    refill.note(data.tsn.wrapping_sub(first), &data, &chunk);
                }
            }
            let filled = refill.advance(next);
            if filled == next {
                return;
            }
            next = filled;
        }
    }

    /// Handles a FORWARD TSN chunk, with which the client abandons earlier data.
    pub(super) fn handle_forward_tsn(&mut self, now: Instant, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(cumulative) = chunk.u32(4) else {
            return;
        };
        let next = cumulative.wrapping_add(1);
        match &self.base {
            BaseTsn::Searching(search) if !search.is_plausible(cumulative) => return,
            BaseTsn::Unaligned(found) if !is_before(*found, next) => return,
            BaseTsn::Searching(_) | BaseTsn::Unaligned(_) => {
                self.base = BaseTsn::Unaligned(next);
                self.buffered.drop_below(next);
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
        let is_reset = |refill: &mut Refill| ids.is_empty() || ids.contains(&refill.stream());
        self.refill.take_if(is_reset);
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
            BaseTsn::Searching(_) | BaseTsn::Unaligned(_) => None,
        }
    }

    /// Records a SACK that is sent to the client.
    pub(super) fn note_sack(&mut self, now: Instant, cumulative: u32, has_gaps: bool) {
        let next = cumulative.wrapping_add(1);
        if is_before(self.next, next) {
            self.next = next;
        }
        // By now, the client has retransmitted the chunks lost in the takeover. Replayed messages
        // are no longer needed to fill TSN gaps.
        if self
            .aligned_at
            .is_some_and(|at| now >= at + TAKEOVER_GAP_PERIOD)
        {
            self.refill = None;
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
        if self.buffered.is_empty() || !matches!(self.base, BaseTsn::Aligned(_)) {
            return;
        }
        for (tsn, bytes) in self.buffered.take() {
            let mut packet = Packet::new(tag);
            let parsed = Data::parse(&bytes);
            if parsed.is_some_and(|(chunk, data)| self.deliver(&data, &chunk, &mut packet)) {
                inbox.extend(packet.finish());
            } else {
                self.buffered.insert(tsn, bytes);
            }
        }
        if self.buffered.is_empty() {
            self.buffered_since = None;
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let search = match &self.base {
            BaseTsn::Searching(search) => search.deadline(),
            BaseTsn::Unaligned(_) | BaseTsn::Aligned(_) => None,
        };
        let buffered = self.buffered_since.map(|since| since + SEARCH_TIMEOUT);
        let gap = self.takeover_gap_since().map(|since| since + GAP_TIMEOUT);
        [search, buffered, gap].into_iter().flatten().min()
    }

    /// Handles the timeouts of the TSN search and of an unfilled TSN gap.
    ///
    /// # Errors
    /// Returns the reason why the association must be restarted.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Result<(), &'static str> {
        if let BaseTsn::Searching(search) = &mut self.base
            && let Some(lowest) = search.handle_timeout(now, &self.buffered)
        {
            self.base = BaseTsn::Unaligned(lowest);
            self.align(now);
        }
        if self
            .buffered_since
            .is_some_and(|since| now >= since + SEARCH_TIMEOUT)
        {
            return Err("timed out searching for the client's TSN");
        }
        if self
            .takeover_gap_since()
            .is_some_and(|since| now >= since + GAP_TIMEOUT)
        {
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
            let parsed = self.buffered.get(next).and_then(|bytes| Data::parse(bytes));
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
            self.buffered.drop_below(next);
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
            let number = message_sequence(data, chunk);
            if data.stream == stream { number } else { None }
        };
        let Some(number) = number_on(data, chunk) else {
            return false;
        };
        let before = self.buffered.before(data.tsn);
        let mut before = before.filter_map(|bytes| wire::parse(bytes));
        number <= forwarded.saturating_add(1)
            && before.all(|chunk| {
                let data = Data::of(&chunk);
                let number_before = data.and_then(|data| number_on(&data, &chunk));
                number_before.is_none_or(|before| before <= number)
            })
    }

    fn buffer(&mut self, now: Instant, tsn: u32, chunk: &Chunk<'_>) -> bool {
        self.buffered_since.get_or_insert(now);
        self.buffered
            .insert(tsn, Bytes::copy_from_slice(chunk.bytes))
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
        let mut inbound = Inbound::new(90, Some((1, 7)));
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
