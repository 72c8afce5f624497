//! Splits and validates incoming DTLS records, and reassembles fragmented handshake messages in
//! order (RFC 6347 §4.1, §4.2.2-4.2.3).

use std::collections::VecDeque;

use super::message::{self, HEADER_LEN as HANDSHAKE_HEADER_LEN};
use crate::discard::Discard;

/// Length of a DTLS record header in bytes.
pub(super) const HEADER_LEN: usize = 13;
/// The record number with epoch 1 and sequence number 0.
pub(super) const FIRST_ENCRYPTED: u64 = 1 << 48;
/// Maximum handshake message length in bytes. Certificate chains have a few kB.
const MESSAGE_LEN_MAX: usize = 32 * 1024;
/// Size of the reordering window for handshake messages.
const AHEAD_MAX: usize = 8;
/// Maximum number of disjoint received ranges per message.
const RANGES_MAX: usize = 64;
/// Maximum number of records per datagram.
const RECORDS_MAX: usize = 32;

/// The content type field of a DTLS record header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ContentType {
    ChangeCipherSpec,
    Alert,
    Handshake,
    ApplicationData,
}

impl ContentType {
    const fn of(number: u8) -> Option<Self> {
        Some(match number {
            20 => Self::ChangeCipherSpec,
            21 => Self::Alert,
            22 => Self::Handshake,
            23 => Self::ApplicationData,
            _ => return None,
        })
    }

    const fn number(self) -> u8 {
        match self {
            Self::ChangeCipherSpec => 20,
            Self::Alert => 21,
            Self::Handshake => 22,
            Self::ApplicationData => 23,
        }
    }
}

/// A parsed DTLS record that borrows from its datagram.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) content: ContentType,
    pub(super) epoch: u16,
    pub(super) sequence: u64,
    /// The whole encoded DTLS record, including its header.
    pub(super) bytes: &'a [u8],
    pub(super) payload: &'a [u8],
}

/// Iterates over the records of a datagram. Ends after the first malformed record.
pub(super) fn split(datagram: &[u8]) -> impl Iterator<Item = Result<Record<'_>, Discard>> {
    let mut rest = datagram;
    let mut left = RECORDS_MAX;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let Some(allowed) = left.checked_sub(1) else {
            rest = &[];
            return Some(Err(Discard::LimitReached));
        };
        left = allowed;
        match split_first(rest) {
            Some((record, after)) => {
                rest = after;
                Some(Ok(record))
            }
            None => {
                rest = &[];
                Some(Err(Discard::Malformed))
            }
        }
    })
}

fn split_first(datagram: &[u8]) -> Option<(Record<'_>, &[u8])> {
    let &[
        content,
        major,
        minor,
        e0,
        e1,
        s0,
        s1,
        s2,
        s3,
        s4,
        s5,
        l0,
        l1,
    ] = datagram.first_chunk()?;
    // Accept DTLS 1.0 as well as 1.2, because the record of a first ClientHello may carry version
    // 1.0.
    if major != 0xfe || !matches!(minor, 0xfd | 0xff) {
        return None;
    }
    let len = usize::from(u16::from_be_bytes([l0, l1]));
    let (bytes, after) = datagram.split_at_checked(HEADER_LEN + len)?;
    let record = Record {
        content: ContentType::of(content)?,
        epoch: u16::from_be_bytes([e0, e1]),
        sequence: u64::from_be_bytes([0, 0, s0, s1, s2, s3, s4, s5]),
        bytes,
        payload: bytes
            .get(HEADER_LEN..)
            .filter(|payload| !payload.is_empty())?,
    };
    Some((record, after))
}

/// Encodes a record header. `number` has the epoch in its upper 16 bits, and the sequence number in the rest.
pub(super) fn header(content: ContentType, number: u64, len: u16) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..3].copy_from_slice(&[content.number(), 0xfe, 0xfd]);
    header[3..11].copy_from_slice(&number.to_be_bytes());
    header[11..].copy_from_slice(&len.to_be_bytes());
    header
}

/// Encodes a plaintext record. `payload` is at most [`MESSAGE_LEN_MAX`] plus a handshake header.
pub(super) fn write(content: ContentType, number: u64, payload: &[u8]) -> Vec<u8> {
    [&header(content, number, payload.len() as u16), payload].concat()
}

/// Returns whether the first record of a datagram has epoch 0.
pub(super) fn starts_in_plaintext(datagram: &[u8]) -> bool {
    matches!(datagram, [_, _, _, 0, 0, ..])
}

/// Assigns new sequence numbers to the plaintext records of an outgoing datagram. This is possible
/// because plaintext records are not authenticated.
pub(super) fn renumber(datagram: &mut [u8], next: &mut u64) {
    let mut rest = datagram;
    while let Some(header) = rest.first_chunk_mut::<HEADER_LEN>() {
        if header[3..5] == [0, 0] {
            header[5..11].copy_from_slice(&next.to_be_bytes()[2..]);
            *next += 1;
        }
        let end = HEADER_LEN + usize::from(u16::from_be_bytes([header[11], header[12]]));
        rest = std::mem::take(&mut rest).get_mut(end..).unwrap_or_default();
    }
}

/// Reassembles handshake messages from fragments.
#[derive(Default)]
pub(super) struct Reassembly {
    /// Handshake sequence number (`message_seq`) of the first entry in `messages`.
    next: u16,
    messages: VecDeque<Option<PartialMessage>>,
}

/// A partly received handshake message.
struct PartialMessage {
    kind: u8,
    bytes: Vec<u8>,
    /// Received byte ranges, disjoint and sorted.
    received: Vec<(usize, usize)>,
}

impl Reassembly {
    /// Creates a buffer whose first message has the `message_seq` `next`.
    pub(super) const fn starting_at(next: u16) -> Self {
        Self {
            next,
            messages: VecDeque::new(),
        }
    }

    /// Adds the fragments of a handshake record. Returns true if any fragment belongs to a message
    /// that `pop` already returned, which indicates a retransmission.
    pub(super) fn push(&mut self, mut payload: &[u8]) -> Result<bool, Discard> {
        let mut repeated = false;
        while !payload.is_empty() {
            let &[kind, n0, n1, n2, s0, s1, o0, o1, o2, l0, l1, l2] = payload
                .first_chunk::<HANDSHAKE_HEADER_LEN>()
                .ok_or(Discard::Malformed)?;
            let number = |a, b, c| u32::from_be_bytes([0, a, b, c]) as usize;
            let total = number(n0, n1, n2);
            let start = number(o0, o1, o2);
            let len = number(l0, l1, l2);
            let end = HANDSHAKE_HEADER_LEN + len;
            let fragment = payload
                .get(HANDSHAKE_HEADER_LEN..end)
                .ok_or(Discard::Malformed)?;
            if total > MESSAGE_LEN_MAX {
                return Err(Discard::LimitReached);
            }
            if start + len > total || (len == 0 && total != 0) {
                return Err(Discard::Malformed);
            }
            repeated |= self.insert(kind, u16::from_be_bytes([s0, s1]), total, start, fragment)?;
            payload = payload.get(end..).unwrap_or_default();
        }
        Ok(repeated)
    }

    fn insert(
        &mut self,
        kind: u8,
        sequence: u16,
        total: usize,
        start: usize,
        fragment: &[u8],
    ) -> Result<bool, Discard> {
        let Some(ahead) = sequence.checked_sub(self.next) else {
            return Ok(true);
        };
        let ahead = usize::from(ahead);
        if ahead >= AHEAD_MAX {
            return Err(Discard::LimitReached);
        }
        while self.messages.len() <= ahead {
            self.messages.push_back(None);
        }
        let message = self.messages[ahead].get_or_insert_with(|| PartialMessage {
            kind,
            bytes: vec![0; total],
            received: Vec::new(),
        });
        if message.kind != kind || message.bytes.len() != total {
            return Err(Discard::Malformed);
        }
        message.add(start, fragment)?;
        Ok(false)
    }

    /// Removes and returns the next handshake message if it is complete, encoded as a single
    /// fragment with its header.
    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let complete = self.messages.front()?.as_ref()?.is_complete();
        if !complete {
            return None;
        }
        let message = self.messages.pop_front()??;
        let sequence = self.next;
        self.next = self.next.checked_add(1)?;
        Some(message::write(message.kind, sequence, &message.bytes))
    }
}

impl PartialMessage {
    fn add(&mut self, start: usize, fragment: &[u8]) -> Result<(), Discard> {
        let end = start + fragment.len();
        let target = self.bytes.get_mut(start..end).ok_or(Discard::Malformed)?;
        target.copy_from_slice(fragment);

        let at = self
            .received
            .partition_point(|(_, known_end)| *known_end < start);
        let mut from = start;
        let mut to = end;
        while let Some(&(known_start, known_end)) = self.received.get(at)
            && known_start <= to
        {
            from = from.min(known_start);
            to = to.max(known_end);
            self.received.remove(at);
        }
        if self.received.len() >= RANGES_MAX {
            return Err(Discard::LimitReached);
        }
        self.received.insert(at, (from, to));
        Ok(())
    }

    fn is_complete(&self) -> bool {
        matches!(self.received.as_slice(), [(0, end)] if *end == self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragment(sequence: u16, total: usize, start: usize, bytes: &[u8]) -> Vec<u8> {
        let mut out = vec![1];
        out.extend_from_slice(&(total as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&sequence.to_be_bytes());
        out.extend_from_slice(&(start as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&(bytes.len() as u32).to_be_bytes()[1..]);
        out.extend_from_slice(bytes);
        out
    }

    #[test]
    fn reordered_fragments_are_reassembled_in_order() {
        let mut reassembly = Reassembly::default();
        assert_eq!(reassembly.push(&fragment(1, 2, 0, b"xy")), Ok(false));
        assert_eq!(reassembly.pop(), None);
        assert_eq!(reassembly.push(&fragment(0, 6, 4, b"ef")), Ok(false));
        assert_eq!(reassembly.push(&fragment(0, 6, 0, b"ab")), Ok(false));
        assert_eq!(reassembly.pop(), None);
        assert_eq!(reassembly.push(&fragment(0, 6, 1, b"bcd")), Ok(false));
        assert_eq!(reassembly.pop(), Some(fragment(0, 6, 0, b"abcdef")));
        assert_eq!(reassembly.pop(), Some(fragment(1, 2, 0, b"xy")));
        assert_eq!(reassembly.pop(), None);
        assert_eq!(reassembly.push(&fragment(0, 6, 0, b"ab")), Ok(true));
    }

    #[test]
    fn fragments_in_one_record_are_all_reassembled() {
        let mut reassembly = Reassembly::default();
        let mut record = fragment(0, 3, 1, b"bc");
        record.extend(fragment(1, 0, 0, b""));
        record.extend(fragment(0, 3, 0, b"a"));
        assert_eq!(reassembly.push(&record), Ok(false));
        assert_eq!(reassembly.pop(), Some(fragment(0, 3, 0, b"abc")));
        assert_eq!(reassembly.pop(), Some(fragment(1, 0, 0, b"")));
    }

    #[test]
    fn malformed_or_excessive_fragments_are_rejected() {
        let mut reassembly = Reassembly::default();
        for (payload, reason) in [
            (vec![1, 0, 0], Discard::Malformed),
            (fragment(0, 3, 2, b"bc"), Discard::Malformed),
            (fragment(0, 3, 0, b""), Discard::Malformed),
            (
                fragment(0, MESSAGE_LEN_MAX + 1, 0, b"a"),
                Discard::LimitReached,
            ),
            (
                fragment(AHEAD_MAX as u16, 1, 0, b"a"),
                Discard::LimitReached,
            ),
        ] {
            assert_eq!(reassembly.push(&payload), Err(reason));
        }
        assert_eq!(reassembly.push(&fragment(0, 300, 0, b"a")), Ok(false));
        assert_eq!(
            reassembly.push(&fragment(0, 200, 0, b"a")),
            Err(Discard::Malformed)
        );
        let outcome = (1..150)
            .map(|at| reassembly.push(&fragment(0, 300, at * 2, b"a")))
            .last();
        assert_eq!(outcome, Some(Err(Discard::LimitReached)));
    }

    #[test]
    fn datagram_is_split_into_validated_records() {
        let mut datagram = write(ContentType::Handshake, 1, b"abc");
        datagram.extend(write(ContentType::ApplicationData, 2, b"d"));
        datagram.extend([0; 5]);
        let records: Vec<_> = split(&datagram).collect();
        assert_eq!(records.len(), 3);
        assert!(
            matches!(&records[0], Ok(r) if r.content == ContentType::Handshake && r.payload == b"abc")
        );
        assert!(
            matches!(&records[1], Ok(r) if r.content == ContentType::ApplicationData && r.epoch == 0)
        );
        assert!(matches!(&records[2], Err(Discard::Malformed)));
        assert!(split(&write(ContentType::Alert, 1, b"")).all(|record| record.is_err()));
    }
}
