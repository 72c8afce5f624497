//! Rebuilds reliable DATA chunks that were lost during a takeover.
//!
//! SCTP may retransmit them late, because the client's RTO doubled at each timeout (RFC 9260
//! §6.3.3). But a resuming SDK resends its messages at once, with new TSNs and the original
//! `DataPacket.sequence` numbers. This module fills the TSN gap with copies of those messages.
//! Duplicates are later dropped by sequence number.
//!
//! For example, messages 32 and 33 are lost as TSNs 8 and 9, and resent as TSNs 11 and 12. Chunks 8
//! and 9 are then built from chunks 11 and 12.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::peer::sctp::message;
use crate::peer::sctp::wire::{self, Chunk, Data};

/// Maximum number of chunks tracked after a TSN gap. If more arrive, only SCTP retransmission can
/// fill the gap.
const AFTER_GAP_MAX: usize = 512;

/// Fills TSN gaps on the reliable stream after a takeover. The missing data comes from messages
/// that the client's SDK resends when it resumes. TSNs here are relative to the first TSN passed to
/// rtc-sctp.
pub(super) struct Refill {
    stream: u16,
    /// Highest `DataPacket.sequence` received before the first TSN gap. `None` after a fragmented
    /// message, because fragments are not parsed.
    number: Option<u32>,
    /// Highest `DataPacket.sequence` parsed before the first TSN gap. Unlike `number`, it is kept
    /// when a fragmented message arrives.
    last_number: u32,
    /// SSN of the stream's next message, or `None` in the middle of a fragmented message.
    ssn: Option<u16>,
    /// Chunks received after the first gap, by relative TSN.
    after_gap: BTreeMap<u32, ReceivedChunk>,
}

/// A chunk received after a TSN gap.
struct ReceivedChunk {
    /// The DATA header, if the chunk belongs to the reliable stream.
    data: Option<Data>,
    /// The `DataPacket.sequence` and chunk bytes, if the message is unfragmented.
    message: Option<(u32, Bytes)>,
}

impl Refill {
    /// Creates the state for the reliable `stream`. `forwarded` is the last `DataPacket.sequence`
    /// already forwarded.
    pub(super) const fn new(stream: u16, forwarded: u32) -> Self {
        Self {
            stream,
            number: None,
            last_number: forwarded,
            ssn: None,
            after_gap: BTreeMap::new(),
        }
    }

    pub(super) const fn stream(&self) -> u16 {
        self.stream
    }

    /// Records a received chunk. `position` is the chunk's relative TSN, and must not be below the
    /// first missing TSN. Returns false if too many chunks are tracked.
    pub(super) fn note(&mut self, position: u32, data: &Data, chunk: &Chunk<'_>) -> bool {
        let is_ours = data.stream == self.stream && data.is_ordered();
        let number = is_ours.then(|| message_sequence(data, chunk)).flatten();
        let seen = ReceivedChunk {
            data: is_ours.then_some(*data),
            message: number.map(|number| (number, Bytes::copy_from_slice(chunk.bytes))),
        };
        self.after_gap.insert(position, seen);
        self.after_gap.len() <= AFTER_GAP_MAX
    }

    /// Advances `next` past the consecutive chunks that have already arrived. Returns the relative
    /// TSN of the first missing chunk.
    pub(super) fn advance(&mut self, mut next: u32) -> u32 {
        while let Some(first) = self.after_gap.first_entry() {
            if *first.key() > next {
                break;
            }
            next = next.max(*first.key() + 1);
            let seen = first.remove();
            self.count(&seen);
        }
        next
    }

    /// Updates the expected SSN and the highest `DataPacket.sequence` from an in-order chunk.
    fn count(&mut self, seen: &ReceivedChunk) {
        let Some(data) = &seen.data else {
            return;
        };
        self.ssn = data.ends().then(|| data.ssn.wrapping_add(1));
        match &seen.message {
            // A new highest sequence number indicates a new message rather than a replay.
            Some((number, _)) if *number > self.last_number => {
                self.last_number = *number;
                self.number = Some(*number);
            }
            Some(_) => {}
            None => self.number = None,
        }
    }

    /// Builds the chunks that fill the gap starting at TSN `first + next`. Returns no chunks until
    /// the client has replayed every missing message.
    pub(super) fn fill(&self, next: u32, first: u32) -> Vec<Vec<u8>> {
        self.try_fill(next, first).unwrap_or_default()
    }

    fn try_fill(&self, next: u32, first: u32) -> Option<Vec<Vec<u8>>> {
        let number = self.number?;
        let ssn = self.ssn?;
        let mut later = self.after_gap.iter();
        let (end, after) = later.find_map(|(position, seen)| Some((*position, seen.data?)))?;
        let is_missing = |position: &u32| !self.after_gap.contains_key(position);
        let missing = (next..end).filter(is_missing).take(AFTER_GAP_MAX);
        let missing: Vec<u32> = missing.collect();
        // TSNs count chunks, and SSNs count messages. If equally many of both are missing, each
        // missing chunk is one whole message of this stream.
        let messages = usize::from(after.ssn.wrapping_sub(ssn));
        if !after.begins() || missing.is_empty() || missing.len() != messages {
            return None;
        }
        let copies = self
            .after_gap
            .values()
            .filter_map(|seen| seen.message.as_ref());
        let copies: BTreeMap<u32, &Bytes> =
            copies.map(|(number, chunk)| (*number, chunk)).collect();
        // Assume that the missing messages have consecutive `DataPacket.sequence` numbers. The
        // assumption is wrong if the client was resending older messages. The result is then a
        // duplicate, never a loss.
        let chunks = missing.iter().zip(0_u16..).zip(number.checked_add(1)?..);
        let chunks = chunks.map(|((position, at), number)| {
            let mut chunk = copies.get(&number)?.to_vec();
            wire::set_u32(&mut chunk, Data::TSN_AT, first.wrapping_add(*position));
            wire::set_u16(&mut chunk, Data::SSN_AT, ssn.wrapping_add(at));
            Some(chunk)
        });
        chunks.collect()
    }
}

/// Returns the `DataPacket.sequence` of an unfragmented DATA chunk.
pub(super) fn message_sequence(data: &Data, chunk: &Chunk<'_>) -> Option<u32> {
    let payload = chunk.bytes.get(Data::PAYLOAD_AT..).unwrap_or_default();
    let is_whole = data.begins() && data.ends();
    is_whole.then(|| message::sequence(payload)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: u16 = 2;
    const INITIAL_TSN: u32 = u32::MAX - 2;
    const FIRST_SSN: u16 = u16::MAX;
    const WHOLE: u8 = wire::BEGIN | wire::END;

    /// Feeds chunks to a `Refill` and records the chunks that it builds.
    struct Harness {
        refill: Refill,
        next: u32,
        /// Relative TSN, relative SSN and `DataPacket.sequence` of each chunk that filled a TSN
        /// gap.
        filled: Vec<(u32, u16, u32)>,
    }

    impl Harness {
        fn new(forwarded: u32) -> Self {
            Self {
                refill: Refill::new(STREAM, forwarded),
                next: 0,
                filled: Vec::new(),
            }
        }

        fn receive(&mut self, position: u32, stream: u16, ssn: u16, flags: u8, number: u8) {
            let mut bytes = vec![wire::DATA, flags, 0, 19];
            bytes.extend(INITIAL_TSN.wrapping_add(position).to_be_bytes());
            bytes.extend(stream.to_be_bytes());
            bytes.extend(FIRST_SSN.wrapping_add(ssn).to_be_bytes());
            bytes.extend([0, 0, 0, 53, 0x80, 1, number]);
            let (chunk, data) = Data::parse(&bytes).expect("valid DATA chunk");
            assert!(self.refill.note(position, &data, &chunk));
            self.next = self.refill.advance(self.next);
            for bytes in self.refill.fill(self.next, INITIAL_TSN) {
                let (chunk, data) = Data::parse(&bytes).expect("valid DATA chunk");
                let number = message_sequence(&data, &chunk).expect("unfragmented message");
                let position = data.tsn.wrapping_sub(INITIAL_TSN);
                self.filled
                    .push((position, data.ssn.wrapping_sub(FIRST_SSN), number));
                self.refill.note(position, &data, &chunk);
            }
            self.next = self.refill.advance(self.next);
        }

        /// Receives an unfragmented message whose relative SSN equals its relative TSN.
        fn receive_message(&mut self, position: u32, number: u8) {
            self.receive(position, STREAM, position as u16, WHOLE, number);
        }
    }

    #[test]
    fn lost_sctp_chunks_are_rebuilt_once_the_client_resends_their_messages_with_new_tsns() {
        let mut wire = Harness::new(30);
        wire.receive_message(0, 31);
        wire.receive_message(3, 34);
        wire.receive_message(4, 32);
        assert_eq!(wire.filled, []);
        wire.receive_message(5, 33);
        assert_eq!(wire.filled, [(1, 1, 32), (2, 2, 33)]);
        assert_eq!(wire.next, 6);
        // Create a second TSN gap, followed by a chunk of another stream.
        wire.receive(8, 7, 0, WHOLE | wire::UNORDERED, 99);
        wire.receive(9, STREAM, 8, WHOLE, 37);
        wire.receive(10, STREAM, 9, WHOLE, 35);
        wire.receive(11, STREAM, 10, WHOLE, 36);
        assert_eq!(wire.filled[2..], [(6, 6, 35), (7, 7, 36)]);
        assert_eq!(wire.next, 12);
    }

    #[test]
    fn lost_sctp_chunks_are_rebuilt_from_resent_messages_even_if_one_resend_is_lost() {
        let mut wire = Harness::new(0);
        wire.receive_message(0, 1);
        // Messages 2 and 3 and the first replay of 2 are lost.
        wire.receive_message(4, 3);
        wire.receive_message(5, 4);
        assert_eq!(wire.filled, []);
        wire.receive_message(6, 2);
        assert_eq!(wire.filled, [(1, 1, 2), (2, 2, 3), (3, 3, 4)]);
    }

    #[test]
    fn resent_message_does_not_replace_a_missing_sctp_chunk_that_may_have_held_other_data() {
        // Case: the TSN gap includes a chunk of another stream.
        let mut wire = Harness::new(0);
        wire.receive_message(0, 1);
        wire.receive(2, STREAM, 1, WHOLE, 2);
        wire.receive(3, STREAM, 2, WHOLE, 2);
        // Case: the TSN gap includes part of a fragmented message.
        for (came, flags) in [(1, wire::BEGIN), (1, 0), (2, wire::END)] {
            let mut wire = Harness::new(0);
            wire.receive_message(0, 1);
            wire.receive(came, STREAM, 1, flags, 2);
            wire.receive(3, STREAM, 2, WHOLE, 3);
            wire.receive(4, STREAM, 3, WHOLE, 2);
            assert_eq!(wire.filled, [], "{came} {flags}");
        }
        // A fragmented message precedes the TSN gap, so the last `DataPacket.sequence` is unknown.
        let mut later = Harness::new(0);
        later.receive_message(0, 1);
        later.receive(1, STREAM, 1, wire::BEGIN, 0);
        later.receive(2, STREAM, 1, wire::END, 0);
        later.receive(4, STREAM, 3, WHOLE, 4);
        later.receive(5, STREAM, 4, WHOLE, 2);
        later.receive(6, STREAM, 5, WHOLE, 3);
        // The messages have no `DataPacket.sequence`.
        let mut bare = Harness::new(0);
        bare.receive_message(0, 0);
        bare.receive_message(2, 0);
        for wire in [wire, later, bare] {
            assert_eq!(wire.filled, []);
        }
    }

    #[test]
    fn resent_message_fills_its_missing_tsn_even_if_an_earlier_message_was_fragmented() {
        let mut wire = Harness::new(0);
        wire.receive_message(0, 1);
        wire.receive(1, STREAM, 1, wire::BEGIN, 0);
        wire.receive(2, STREAM, 1, wire::END, 0);
        wire.receive(3, STREAM, 2, WHOLE, 1);
        wire.receive(4, STREAM, 3, WHOLE, 3);
        wire.receive(6, STREAM, 5, WHOLE, 5);
        wire.receive(7, STREAM, 6, WHOLE, 4);
        assert_eq!(wire.filled, [(5, 4, 4)]);
    }

    #[test]
    fn sctp_takeover_records_a_limited_number_of_data_chunks_beyond_a_missing_tsn() {
        let mut refill = Refill::new(STREAM, 0);
        let bytes = [
            wire::DATA,
            WHOLE,
            0,
            16,
            0,
            0,
            0,
            0,
            0,
            2,
            0,
            0,
            0,
            0,
            0,
            53,
        ];
        let (chunk, data) = Data::parse(&bytes).expect("valid DATA chunk");
        let positions = 1..=AFTER_GAP_MAX as u32 + 1;
        let taken = positions.take_while(|position| refill.note(*position, &data, &chunk));
        assert_eq!(taken.count(), AFTER_GAP_MAX);
    }
}
