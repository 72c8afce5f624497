//! The part of a client's SCTP stream that a new home needs, and that the client will not send again.
//!
//! A home copies its log to the standbys before each SACK. Copies of one association merge in any
//! order, because the positions only grow and a TSN always names the same chunk.

use std::collections::BTreeMap;

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::peer::sctp::wire::{self, Chunk, Data, is_before};

/// Size in bytes above which a log takes no further chunk. A whole log fits into one gRPC message.
pub(super) const BYTES_MAX: usize = 3584 * 1024;
/// Bytes added to each chunk's size, which also bounds their number.
const CHUNK_OVERHEAD: usize = 256;
/// The payload of a placeholder: a DCEP message of the reserved type (RFC 8832 §8.2.1).
pub(crate) const PLACEHOLDER: [u8; 1] = [0];
/// The payload protocol identifiers of DCEP and of empty messages (RFC 8831 §8). Any other one carries a message,
/// also the 0 that Pion can send (`tests/upstream/pion-sctp-forgets-default-payload-type.sh`).
const WITHOUT_CONTENT: [u32; 3] = [wire::DCEP, 56, 57];

/// A position in a client's SCTP stream, with the received chunks whose messages are not yet replicated.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct ReceiveLog {
    /// Verification tag of the client's packets, which identifies the association.
    #[n(0)]
    pub(super) tag: u32,
    /// Every message up to this TSN is replicated.
    #[n(1)]
    pub(super) replicated: u32,
    /// The cumulative TSN ack. The home may acknowledge later chunks without a copy only if they are lossy.
    #[n(2)]
    pub(super) cumulative: u32,
    /// SSN of the reliable channel's first message that ends after `cumulative`.
    /// `None` if a home without this log may have acknowledged later messages.
    #[n(3)]
    pub(super) next_ssn: Option<u16>,
    /// DATA chunks after `replicated`, by TSN. A lossy chunk behind a gap has a placeholder.
    #[n(4)]
    chunks: BTreeMap<u32, ByteVec>,
    /// Size of `chunks`. It is 0 in a decoded copy.
    #[cbor(skip)]
    bytes: usize,
}

impl ReceiveLog {
    /// Creates an empty log for the association with the verification tag `tag`, after the TSN `cumulative`.
    #[must_use]
    pub const fn new(tag: u32, cumulative: u32, next_ssn: Option<u16>) -> Self {
        Self {
            tag,
            replicated: cumulative,
            cumulative,
            next_ssn,
            chunks: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Merges those of `copies` that have the verification tag `tag`.
    pub fn merge(tag: u32, copies: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut merged = None;
        for copy in copies.into_iter().filter(|copy| copy.tag == tag) {
            copy.merge_into(&mut merged);
        }
        merged
    }

    /// Merges this copy into `stored`. It replaces the log of another association.
    pub fn merge_into(self, stored: &mut Option<Self>) {
        stored.take_if(|log| log.tag != self.tag);
        let log = stored.get_or_insert_with(|| self.position());
        if is_before(log.cumulative, self.cumulative) {
            log.cumulative = self.cumulative;
            log.next_ssn = self.next_ssn;
        } else if log.cumulative == self.cumulative {
            log.next_ssn = log.next_ssn.or(self.next_ssn);
        }
        log.release(self.replicated);
        for (tsn, chunk) in self.chunks {
            log.insert(tsn, chunk.into());
        }
    }

    /// Records that a later home has served the client without updating this copy.
    pub const fn mark_outdated(&mut self) {
        self.next_ssn = None;
    }

    /// Returns the whole messages up to the cumulative TSN ack in order, each with its stream id.
    #[must_use]
    pub fn messages(&self) -> Vec<(u16, Bytes)> {
        let mut messages = Vec::new();
        let mut partial: Option<(u32, Vec<u8>)> = None;
        for (chunk, data) in self.range(self.replicated, self.cumulative) {
            let mut message = match partial.take() {
                _ if data.begins() => Vec::new(),
                Some((next, message)) if next == data.tsn => message,
                _ => continue,
            };
            message.extend_from_slice(chunk.bytes.get(Data::PAYLOAD_AT..).unwrap_or_default());
            if !data.ends() {
                partial = Some((data.tsn.wrapping_add(1), message));
            } else if chunk
                .u32(Data::PPID_AT)
                .is_some_and(|ppid| !WITHOUT_CONTENT.contains(&ppid))
            {
                messages.push((data.stream, message.into()));
            }
        }
        messages
    }

    /// Returns the last TSN before the message that is incomplete at the cumulative TSN ack.
    pub(super) fn boundary(&self) -> u32 {
        let mut tsn = self.cumulative;
        while self.get(tsn).is_some_and(|(_, data)| !data.ends()) {
            tsn = tsn.wrapping_sub(1);
        }
        tsn
    }

    /// Iterates over the chunks after the TSN `after`, in order.
    pub(super) fn after(&self, after: u32) -> impl Iterator<Item = (Chunk<'_>, Data)> {
        self.range(after, after.wrapping_add(u32::MAX >> 1))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Stores a DATA chunk. Returns whether it is new.
    pub(super) fn insert(&mut self, tsn: u32, chunk: Vec<u8>) -> bool {
        let is_new = is_before(self.replicated, tsn)
            && self.bytes < BYTES_MAX
            && !self.chunks.contains_key(&tsn);
        if is_new {
            self.bytes += chunk.len() + CHUNK_OVERHEAD;
            self.chunks.insert(tsn, chunk.into());
        }
        is_new
    }

    /// Raises the cumulative TSN ack. `reliable` is the stream id of the reliable channel.
    /// Returns the last TSN that this adds and after which a message begins.
    pub(super) fn advance(&mut self, cumulative: u32, reliable: Option<u16>) -> Option<u32> {
        if !is_before(self.cumulative, cumulative) {
            return None;
        }
        let passed: Vec<_> = self
            .range(self.cumulative, cumulative)
            .map(|(chunk, data)| (data, is_placeholder(&chunk)))
            .collect();
        self.cumulative = cumulative;
        let mut boundary = None;
        for (data, is_placeholder) in passed.into_iter().filter(|(data, _)| data.ends()) {
            boundary = Some(data.tsn);
            if is_placeholder {
                self.remove(data.tsn);
            } else if Some(data.stream) == reliable && data.is_ordered() {
                self.next_ssn = Some(data.ssn.wrapping_add(1));
            }
        }
        if self.chunks.contains_key(&cumulative) {
            boundary
        } else {
            Some(cumulative)
        }
    }

    /// Drops the chunks up to the TSN `replicated`.
    pub(super) fn release(&mut self, replicated: u32) {
        if is_before(self.replicated, replicated) {
            let released: Vec<_> = self
                .range(self.replicated, replicated)
                .map(|(_, data)| data.tsn)
                .collect();
            released.into_iter().for_each(|tsn| self.remove(tsn));
            self.replicated = replicated;
        }
    }

    /// Returns a copy with only these chunks.
    pub(super) fn with_only(&self, tsns: impl Iterator<Item = u32>) -> Self {
        let mut copy = self.position();
        for (chunk, data) in tsns.filter_map(|tsn| self.get(tsn)) {
            copy.insert(data.tsn, chunk.bytes.to_vec());
        }
        copy
    }

    pub(super) fn get(&self, tsn: u32) -> Option<(Chunk<'_>, Data)> {
        Data::parse(self.chunks.get(&tsn)?)
    }

    const fn position(&self) -> Self {
        Self {
            chunks: BTreeMap::new(),
            bytes: 0,
            ..*self
        }
    }

    fn remove(&mut self, tsn: u32) {
        if let Some(chunk) = self.chunks.remove(&tsn) {
            self.bytes = self.bytes.saturating_sub(chunk.len() + CHUNK_OVERHEAD);
        }
    }

    /// Iterates over the chunks after `after` and up to `last`, across a wrap of the TSN.
    fn range(&self, after: u32, last: u32) -> impl Iterator<Item = (Chunk<'_>, Data)> {
        let first = after.wrapping_add(1);
        let all = self.chunks.range(first..).chain(self.chunks.range(..first));
        all.take_while(move |(tsn, _)| tsn.wrapping_sub(first) < last.wrapping_sub(after))
            .filter_map(|(_, chunk)| Data::parse(chunk))
    }
}

fn is_placeholder(chunk: &Chunk<'_>) -> bool {
    chunk.u32(Data::PPID_AT) == Some(wire::DCEP)
        && chunk.bytes.get(Data::PAYLOAD_AT..) == Some(&PLACEHOLDER)
}

/// Returns a chunk that takes the TSN and SSN of a lossy chunk, and that a new home does not deliver.
pub(super) fn placeholder(data: &Data) -> Vec<u8> {
    let mut chunk = vec![0; Data::PAYLOAD_AT + 1];
    // Only the first fragment may use up its message's SSN.
    let order = if data.begins() {
        data.flags & wire::UNORDERED
    } else {
        wire::UNORDERED
    };
    wire::set_u16(&mut chunk, 0, u16::from(order | wire::BEGIN | wire::END));
    wire::set_u16(&mut chunk, 2, Data::PAYLOAD_AT as u16 + 1);
    wire::set_u32(&mut chunk, Data::TSN_AT, data.tsn);
    wire::set_u16(&mut chunk, Data::STREAM_AT, data.stream);
    wire::set_u16(&mut chunk, Data::SSN_AT, data.ssn);
    wire::set_u32(&mut chunk, Data::PPID_AT, wire::DCEP);
    chunk
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_merge_in_any_order_across_a_wrap_of_the_tsn() {
        let first = u32::MAX - 2;
        let mut log = ReceiveLog::new(7, first - 1, Some(0));
        let mut copies = Vec::new();
        for (index, (flags, ssn)) in (0..).zip([(3, 0), (2, 1), (0, 1), (1, 1), (2, 2)]) {
            let tsn = first.wrapping_add(u32::from(index));
            let mut chunk = vec![
                0, flags, 0, 17, 0, 0, 0, 0, 0, 1, 0, ssn, 0, 0, 0, 53, index,
            ];
            wire::set_u32(&mut chunk, Data::TSN_AT, tsn);
            log.insert(tsn, chunk);
            log.advance(tsn, Some(1));
            copies.push(log.with_only([tsn].into_iter()));
            log.release(first);
        }
        assert_eq!(log.messages(), [(1, Bytes::from_static(&[1, 2, 3]))]);
        assert_eq!((log.boundary(), log.next_ssn), (0, Some(2)));
        let merged = |order: &[usize]| {
            let mut stored = Some(ReceiveLog::new(8, 100, None));
            order
                .iter()
                .for_each(|index| copies[*index].clone().merge_into(&mut stored));
            stored.expect("a log")
        };
        assert_eq!(merged(&[0, 1, 2, 3, 4]), log);
        assert_eq!(merged(&[4, 2, 0, 3, 1, 2]), log);
        assert_eq!(merged(&[1, 3, 4]).messages(), [], "a fragment is missing");
    }
}
