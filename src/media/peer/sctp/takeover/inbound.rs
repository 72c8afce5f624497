//! Translates the client's TSNs and SSNs on a restored association into those that rtc-sctp
//! expects. Chunks are buffered until the client's lowest outstanding TSN is known.
//!
//! ```text
//! client ─ DATA ─► search for the lowest TSN ─► align to a message start ─► rtc-sctp
//!                  (buffered, unacknowledged)
//! ```

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::refill::{Refill, number_of};
use super::search::{BufferedChunk, Search};
use crate::peer::sctp::wire::{self, Chunk, Data, Packet, is_before};

/// The client's initial TSN as seen by rtc-sctp.
pub(super) const FIRST: u32 = 1 << 30;
/// Maximum number of tracked client streams. A client normally has three.
const STREAMS_MAX: usize = 64;
/// Timeout for the TSN search. Clients retransmit within 3 s, or 4 s if the previous home was
/// isolated, so a longer search will not succeed.
const SEARCH_MAX: Duration = Duration::from_secs(8);
/// Timeout for a TSN gap. LiveKit's SDKs retransmit within 3 s, so the previous home must have
/// acknowledged a chunk that is missing for longer.
const GAP_MAX: Duration = Duration::from_secs(4);
/// Period after the TSN search in which a new gap can be due to the takeover.
const GAP_WATCH: Duration = Duration::from_secs(10);
/// Receive window in bytes that is advertised until rtc-sctp generates the SACKs.
const WINDOW: u32 = 128 * 1024;

/// Progress in determining the client's base TSN for translation.
enum Base {
    /// The client's lowest outstanding TSN is still unknown.
    Sought(Search),
    /// The next expected TSN is known, but may be in the middle of a message.
    Found(u32),
    /// This TSN starts a message and is translated to [`FIRST`].
    Settled(u32),
}

/// Translation state for chunks from the client.
pub(super) struct Inbound {
    base: Base,
    /// The reliable stream's id, and the last `DataPacket.sequence` already forwarded.
    reliable: Option<(u16, u32)>,
    held: BufferedChunk,
    /// For each ordered stream, its id and the client SSN that is translated to 0.
    streams: Vec<(u16, u16)>,
    /// The client's next expected TSN. Valid once the base is `Settled`.
    next: u32,
    /// The time since which chunks have been buffered.
    held_since: Option<Instant>,
    settled_at: Option<Instant>,
    /// Fills TSN gaps caused by the path change. Dropped after [`GAP_WATCH`].
    refill: Option<Refill>,
    /// The cumulative TSN before the current gap, and the time when the gap appeared.
    gap: Option<(u32, Instant)>,
    /// Cumulative TSN to acknowledge for chunks that never reach rtc-sctp.
    acknowledge: Option<u32>,
    /// Number of messages lost because their first fragments went to the previous home.
    torn: u64,
}

impl Inbound {
    /// Starts the search above `floor`, the highest TSN known to be acknowledged. `reliable` has
    /// the reliable stream's id and the last `DataPacket.sequence` already forwarded.
    pub(super) fn new(floor: u32, reliable: Option<(u16, u32)>) -> Self {
        Self {
            base: Base::Sought(Search::new(floor)),
            reliable,
            held: BufferedChunk::default(),
            streams: Vec::new(),
            next: 0,
            held_since: None,
            settled_at: None,
            refill: reliable.map(|(stream, passed)| Refill::new(stream, passed)),
            gap: None,
            acknowledge: None,
            torn: 0,
        }
    }

    /// Returns the number of messages of which only the last fragments arrived.
    pub(super) const fn torn(&self) -> u64 {
        self.torn
    }

    /// Returns the value of the pending SACK chunk, if any.
    pub(super) fn take_acknowledgement(&mut self) -> Option<[u8; 12]> {
        let cumulative = self.acknowledge.take()?;
        let mut value = [0; 12];
        wire::set_u32(&mut value, 0, cumulative);
        wire::set_u32(&mut value, 4, WINDOW);
        Some(value)
    }

    /// Translates a DATA chunk into `out`, or buffers it.
    pub(super) fn take_data(&mut self, now: Instant, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(data) = Data::of(chunk) else {
            return;
        };
        if matches!(self.base, Base::Settled(_)) {
            if !self.give(&data, chunk, out) {
                self.hold(now, data.tsn, chunk);
            }
            return;
        }
        let is_new = match &self.base {
            Base::Sought(search) if !search.is_plausible(data.tsn) => return,
            Base::Found(next) if is_before(data.tsn, *next) => {
                // This chunk was discarded earlier, and the client missed the SACK.
                self.acknowledge = Some(next.wrapping_sub(1));
                return;
            }
            _ => self.hold(now, data.tsn, chunk),
        };
        let follows = self.follows(&data, chunk);
        if let Base::Sought(search) = &mut self.base {
            if follows {
                self.held.drop_below(data.tsn);
                self.base = Base::Found(data.tsn);
            } else if let Some(lowest) = search.note(now, data.tsn, is_new, &self.held) {
                self.base = Base::Found(lowest);
            }
        }
        self.settle(now);
    }

    /// Writes the translated chunk to `out`, followed by any chunks that now fill a gap. Returns
    /// false if the chunk cannot be translated yet.
    fn give(&mut self, data: &Data, chunk: &Chunk<'_>, out: &mut Packet) -> bool {
        let next = self.next;
        let Some(place) = self.place(data) else {
            return false;
        };
        place.write(out, chunk.bytes);
        let Base::Settled(first) = self.base else {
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

    /// Fills TSN gaps, starting at `next`, which is relative to the base TSN `first`.
    fn refill_gaps(&mut self, refill: &mut Refill, next: u32, first: u32, out: &mut Packet) {
        let mut next = refill.advance(next);
        loop {
            self.next = first.wrapping_add(next);
            let chunks = refill.fill(next, first);
            if chunks.is_empty() {
                return;
            }
            tracing::debug!(count = chunks.len(), "filled a TSN gap from replayed messages");
            for bytes in chunks {
                if let Some((chunk, data)) = Data::parse(&bytes)
                    && let Some(place) = self.place(&data)
                {
                    place.write(out, &bytes);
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
    pub(super) fn take_forward(&mut self, now: Instant, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(cumulative) = chunk.u32(4) else {
            return;
        };
        let next = cumulative.wrapping_add(1);
        match &self.base {
            Base::Sought(search) if !search.is_plausible(cumulative) => return,
            Base::Found(found) if !is_before(*found, next) => return,
            Base::Sought(_) | Base::Found(_) => {
                self.base = Base::Found(next);
                self.held.drop_below(next);
                self.acknowledge = Some(cumulative);
                self.learn_skipped(chunk);
                self.settle(now);
                return;
            }
            Base::Settled(_) => {}
        }
        let Some(offset) = self.offset() else {
            return;
        };
        let streams = self.learn_skipped(chunk);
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

    /// Returns the translated (stream, SSN) pairs of a FORWARD TSN. An unknown stream is omitted,
    /// and starts after the skipped SSN.
    fn learn_skipped(&mut self, chunk: &Chunk<'_>) -> Vec<(u16, u16)> {
        let mut known = Vec::new();
        for at in (8..chunk.bytes.len()).step_by(4) {
            let (Some(stream), Some(ssn)) = (chunk.u16(at), chunk.u16(at + 2)) else {
                break;
            };
            match self.stream(stream) {
                Some(offset) => known.push((stream, ssn.wrapping_sub(offset))),
                None => self.learn(stream, ssn.wrapping_add(1)),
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
                self.learn(*id, 0);
            }
        }
    }

    /// Returns the offset to add to the client's TSNs, once it is known.
    pub(super) const fn offset(&self) -> Option<u32> {
        match self.base {
            Base::Settled(first) => Some(FIRST.wrapping_sub(first)),
            Base::Sought(_) | Base::Found(_) => None,
        }
    }

    /// Records a SACK that is sent to the client.
    pub(super) fn note_sack(&mut self, now: Instant, cumulative: u32, has_gaps: bool) {
        let next = cumulative.wrapping_add(1);
        if is_before(self.next, next) {
            self.next = next;
        }
        // Chunks lost during the path change have been retransmitted by now.
        if self.settled_at.is_some_and(|at| now >= at + GAP_WATCH) {
            self.refill = None;
        }
        if !has_gaps {
            self.gap = None;
        } else if self.gap.is_none_or(|(known, _)| known != cumulative) {
            self.gap = Some((cumulative, now));
        }
    }

    /// Moves the buffered chunks that can now be translated into `inbox`.
    pub(super) fn take_held(&mut self, tag: u32, inbox: &mut impl Extend<Bytes>) {
        if self.held.is_empty() || !matches!(self.base, Base::Settled(_)) {
            return;
        }
        for (tsn, bytes) in self.held.take() {
            let mut packet = Packet::new(tag);
            let parsed = Data::parse(&bytes);
            if parsed.is_some_and(|(chunk, data)| self.give(&data, &chunk, &mut packet)) {
                inbox.extend(packet.seal());
            } else {
                self.held.insert(tsn, bytes);
            }
        }
        if self.held.is_empty() {
            self.held_since = None;
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let search = match &self.base {
            Base::Sought(search) => search.deadline(),
            Base::Found(_) | Base::Settled(_) => None,
        };
        let held = self.held_since.map(|since| since + SEARCH_MAX);
        let gap = self.watched_gap().map(|since| since + GAP_MAX);
        [search, held, gap].into_iter().flatten().min()
    }

    /// Handles the search and gap timers.
    ///
    /// # Errors
    /// Returns the reason why the association must be restarted.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Result<(), &'static str> {
        if let Base::Sought(search) = &mut self.base
            && let Some(lowest) = search.handle_timeout(now, &self.held)
        {
            self.base = Base::Found(lowest);
            self.settle(now);
        }
        if self
            .held_since
            .is_some_and(|since| now >= since + SEARCH_MAX)
        {
            return Err("timed out searching for the client's TSN");
        }
        if self
            .watched_gap()
            .is_some_and(|since| now >= since + GAP_MAX)
        {
            return Err("the client did not retransmit a missing chunk");
        }
        Ok(())
    }

    /// Returns the start time of the current gap, if the takeover may have caused it.
    fn watched_gap(&self) -> Option<Instant> {
        let (_, since) = self.gap?;
        let until = self.settled_at? + GAP_WATCH;
        (since < until).then_some(since)
    }

    /// Advances the base TSN to the next message boundary. The fragments before it cannot be
    /// reassembled, so they are acknowledged and discarded.
    fn settle(&mut self, now: Instant) {
        let Base::Found(mut next) = self.base else {
            return;
        };
        let found = next;
        let settled = loop {
            let parsed = self.held.get(next).and_then(|bytes| Data::parse(bytes));
            let Some((_, data)) = parsed else {
                break false;
            };
            if data.begins() {
                break true;
            }
            next = next.wrapping_add(1);
            if data.ends() {
                self.torn += 1;
                tracing::warn!(
                    stream = data.stream,
                    "dropped a message truncated by the takeover"
                );
                break true;
            }
        };
        if next != found {
            self.acknowledge = Some(next.wrapping_sub(1));
            self.held.drop_below(next);
            self.held_since = (!self.held.is_empty()).then_some(now);
        }
        self.base = if settled {
            tracing::debug!(
                found,
                next,
                held = self.held.len(),
                "found the client's base TSN"
            );
            self.next = next;
            self.settled_at = Some(now);
            Base::Settled(next)
        } else {
            Base::Found(next)
        };
    }

    /// Returns whether all reliable messages before this one were already forwarded, so that lower
    /// TSNs can be skipped. Returns false for an SDK replay that follows a newer message, because
    /// its original is still outstanding.
    fn follows(&self, data: &Data, chunk: &Chunk<'_>) -> bool {
        let Some((stream, passed)) = self.reliable else {
            return false;
        };
        let number_on = |data: &Data, chunk: &Chunk<'_>| {
            let number = number_of(data, chunk);
            number.filter(|_| data.stream == stream)
        };
        let Some(number) = number_on(data, chunk) else {
            return false;
        };
        let before = self.held.before(data.tsn);
        let mut before = before.filter_map(|bytes| wire::parse(bytes));
        number <= passed.saturating_add(1)
            && before.all(|chunk| {
                let data = Data::of(&chunk);
                let number_before = data.and_then(|data| number_on(&data, &chunk));
                number_before.is_none_or(|before| before <= number)
            })
    }

    fn hold(&mut self, now: Instant, tsn: u32, chunk: &Chunk<'_>) -> bool {
        self.held_since.get_or_insert(now);
        self.held.insert(tsn, Bytes::copy_from_slice(chunk.bytes))
    }

    /// Translates a chunk's TSN and SSN. Returns `None` if a stream's first ordered chunk arrives
    /// out of TSN order, because a lower SSN may follow.
    fn place(&mut self, data: &Data) -> Option<Place> {
        let tsn = data.tsn.wrapping_add(self.offset()?);
        let is_next = data.tsn == self.next;
        let is_old = is_before(data.tsn, self.next);
        let ssn = match self.stream(data.stream) {
            _ if !data.is_ordered() => data.ssn,
            Some(offset) => data.ssn.wrapping_sub(offset),
            // The chunk is a duplicate by its TSN, so its SSN is irrelevant.
            None if is_old => data.ssn,
            None if is_next => {
                self.learn(data.stream, data.ssn);
                0
            }
            None => return None,
        };
        if is_next {
            self.next = self.next.wrapping_add(1);
        }
        Some(Place { tsn, ssn })
    }

    fn stream(&self, stream: u16) -> Option<u16> {
        let mut streams = self.streams.iter();
        streams.find(|(id, _)| *id == stream).map(|(_, ssn)| *ssn)
    }

    fn learn(&mut self, stream: u16, first: u16) {
        if self.streams.len() < STREAMS_MAX {
            self.streams.push((stream, first));
        }
    }
}

/// A DATA chunk's TSN and SSN as seen by rtc-sctp.
struct Place {
    tsn: u32,
    ssn: u16,
}

impl Place {
    fn write(&self, out: &mut Packet, chunk: &[u8]) {
        let chunk = out.copy(chunk);
        wire::set_u32(chunk, Data::TSN_AT, self.tsn);
        wire::set_u16(chunk, Data::SSN_AT, self.ssn);
    }
}
