//! Adds an offset to the outgoing TSNs and SSNs of a restored SCTP association. The offset skips
//! all numbers that the previous home may have used since its last checkpoint.

use std::cmp::Ordering;

use super::tracker::AssociationState;
use crate::peer::sctp::wire::{self, Chunk, Data, Packet};

/// Number of outgoing TSNs that a new home skips. It exceeds the TSNs used between two checkpoints.
/// Chromium's dcsctp accepts a jump of at most 100,000.
const TSN_SKIP: u32 = 1 << 16;
/// Number of SSNs skipped per stream. It must stay below half of the 16-bit range.
const SSN_SKIP: u16 = 1 << 14;

impl AssociationState {
    /// Advances the outgoing numbers as a restore by another node would have, whether or not one happened.
    pub(crate) fn skip_takeover(&mut self) {
        let mut ids: Vec<u16> = self.streams.iter().map(|(id, _)| *id).collect();
        ids.extend(self.channels.iter().flatten().flatten());
        ids.extend(self.custom.iter().flatten());
        Outbound::new(self, ids.into_iter(), 0).skip(self);
    }
}

/// Maps rtc-sctp's outgoing TSNs and SSNs to the numbering that the client expects after a
/// takeover.
pub(super) struct Outbound {
    /// The first TSN that this node sends after the takeover.
    start: u32,
    /// Number of previous homes whose FORWARD TSN the client may have missed.
    pending_skips: u16,
    tsn: u32,
    /// Stream id and first SSN of each restored stream.
    streams: Vec<(u16, u16)>,
    /// Offset added to the sequence numbers of our RE-CONFIG requests.
    request: u32,
}

impl Outbound {
    /// Computes the offsets between rtc-sctp's numbering and the numbering on the wire. `initial`
    /// is rtc-sctp's initial TSN, which is also its first RE-CONFIG request number.
    pub(super) fn new(
        state: &AssociationState,
        ids: impl Iterator<Item = u16>,
        initial: u32,
    ) -> Self {
        let start = state.sent.wrapping_add(TSN_SKIP);
        Self {
            start,
            pending_skips: state.pending_skips,
            tsn: start.wrapping_sub(initial),
            streams: ids
                .map(|id| (id, state.next_ssn(id).wrapping_add(SSN_SKIP)))
                .collect(),
            request: state.next_request.wrapping_sub(initial),
        }
    }

    /// Advances the outbound TSN and SSNs in `state` past the numbers that this takeover skips.
    pub(super) fn skip(&self, state: &mut AssociationState) {
        state.sent = self.skipped_to(0);
        state.pending_skips = state.pending_skips.saturating_add(1);
        for (id, first) in &self.streams {
            state.skip_ssn(*id, *first);
        }
    }

    /// Writes FORWARD TSN chunks that advance the client to this node's first TSN.
    ///
    /// The client may be a whole window behind, so the first chunk advances it to the last DATA
    /// sent.
    ///
    /// Each takeover skips [`TSN_SKIP`] TSNs and [`SSN_SKIP`] SSNs. The client cannot follow two
    /// skips at once, so each unacknowledged skip gets its own chunk.
    ///
    /// The last chunk is sent twice, because a duplicate triggers an immediate SACK (RFC 3758
    /// §3.6).
    pub(super) fn write_skip(&self, packet: &mut Packet) {
        let last_data = self.skipped_to(self.pending_skips + 1);
        packet.push(wire::FORWARD_TSN, &last_data.to_be_bytes());
        for back in (0..=self.pending_skips).rev().chain([0]) {
            let mut value = self.skipped_to(back).to_be_bytes().to_vec();
            for (id, first) in &self.streams {
                let first = first.wrapping_sub(SSN_SKIP.wrapping_mul(back));
                value.extend_from_slice(&id.to_be_bytes());
                value.extend_from_slice(&first.wrapping_sub(1).to_be_bytes());
            }
            packet.push(wire::FORWARD_TSN, &value);
        }
    }

    /// Writes a FORWARD TSN that is out of date. It skips nothing, and triggers an immediate SACK (RFC 3758 §3.6).
    pub(super) fn write_probe(&self, packet: &mut Packet) {
        let outdated = self.skipped_to(self.pending_skips + 2);
        packet.push(wire::FORWARD_TSN, &outdated.to_be_bytes());
    }

    /// Returns the last TSN that was skipped `back` takeovers ago, where 0 means this takeover. The
    /// skipped ranges are contiguous, because a node sends no data until its FORWARD TSN is
    /// acknowledged.
    fn skipped_to(&self, back: u16) -> u32 {
        let skipped = u32::from(back) * (TSN_SKIP - 1);
        self.start.wrapping_sub(1).wrapping_sub(skipped)
    }

    /// Compares the client's cumulative TSN ack with the last TSN that this node's FORWARD TSN
    /// skips.
    pub(super) fn compare_to_skip(&self, cumulative: u32) -> Ordering {
        let skipped = self.skipped_to(0);
        if cumulative == skipped {
            Ordering::Equal
        } else if wire::is_before(cumulative, skipped) {
            Ordering::Less
        } else {
            Ordering::Greater
        }
    }

    /// Returns the offset from rtc-sctp's outgoing TSNs to those on the wire.
    pub(super) const fn offset(&self) -> u32 {
        self.tsn
    }

    /// Returns the offset added to the sequence numbers of our RE-CONFIG requests.
    pub(super) const fn request_offset(&self) -> u32 {
        self.request
    }

    /// Returns a stream's first SSN, which is 0 unless the stream was restored.
    fn first(&self, stream: u16) -> u16 {
        let mut streams = self.streams.iter();
        streams
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, first)| *first)
    }

    /// Restarts the SSNs of the streams `ids` at 0, or of all streams if `ids` is empty.
    pub(super) fn reset(&mut self, ids: &[u16]) {
        self.streams
            .retain(|(id, _)| !ids.is_empty() && !ids.contains(id));
    }

    pub(super) fn write_data(&self, chunk: &Chunk<'_>, out: &mut Packet) {
        let Some(data) = Data::of(chunk) else {
            return;
        };
        let bytes = out.copy(chunk.bytes);
        wire::set_u32(bytes, Data::TSN_AT, data.tsn.wrapping_add(self.tsn));
        if data.is_ordered() {
            let ssn = data.ssn.wrapping_add(self.first(data.stream));
            wire::set_u16(bytes, Data::SSN_AT, ssn);
        }
    }

    pub(super) fn write_forward(&self, chunk: &Chunk<'_>, out: &mut Packet) {
        let bytes = out.copy(chunk.bytes);
        wire::add_u32(bytes, 4, self.tsn);
        for at in (8..chunk.bytes.len()).step_by(4) {
            if let (Some(stream), Some(ssn)) = (chunk.u16(at), chunk.u16(at + 2)) {
                wire::set_u16(bytes, at + 2, ssn.wrapping_add(self.first(stream)));
            }
        }
    }
}
