//! What the library sends on an association that another node began, in the numbers that the client
//! expects: far enough beyond what the other node can have used.

use std::cmp::Ordering;

use super::tracker::AssociationState;
use crate::peer::sctp::wire::{self, Chunk, Data, Packet};

/// How far TSNs go on beyond the checkpoint: farther than a node sends between two checkpoints, and
/// less than the 100,000 that dcsctp lets a TSN be ahead.
const TSN_SKIP: u32 = 1 << 16;
/// The same for a stream's sequence numbers, of which half the circle counts as ahead.
const SSN_SKIP: u16 = 1 << 14;

/// Our direction.
pub(super) struct Outbound {
    /// Our first TSN.
    start: u32,
    /// Skips of earlier nodes that the client may have missed.
    pending_skips: u16,
    tsn: u32,
    /// Number of the first message, on each stream that the client has.
    streams: Vec<(u16, u16)>,
    /// Of RE-CONFIG requests.
    request: u32,
}

impl Outbound {
    /// `initial`: the library's first TSN, and the number of its first request.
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

    /// Marks in a ledger what is skipped.
    pub(super) fn skip(&self, state: &mut AssociationState) {
        state.sent = self.skipped_to(0);
        state.pending_skips = state.pending_skips.saturating_add(1);
        for (id, first) in &self.streams {
            state.skip_ssn(*id, *first);
        }
    }

    /// Tells the client to wait for nothing before our first TSN.
    ///
    /// The first step leads to the last data that was sent, as the client may be a whole window behind.
    /// Then each pending skip gets a step, because two skips together pass the limits of [`TSN_SKIP`] and [`SSN_SKIP`].
    /// The client ignores steps that it has taken (RFC 3758 §3.6), and acknowledges them without delay.
    /// That is why the last step is there twice.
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

    /// The last used TSN, `back` skips before the end of ours. A node sends no data while its skip is pending.
    fn skipped_to(&self, back: u16) -> u32 {
        let skipped = u32::from(back) * (TSN_SKIP - 1);
        self.start.wrapping_sub(1).wrapping_sub(skipped)
    }

    /// Where the client is that acknowledges this, compared to just behind the skip.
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

    /// What is taken off TSNs that the client acknowledges.
    pub(super) const fn offset(&self) -> u32 {
        self.tsn
    }

    /// What is added to the numbers of our requests.
    pub(super) const fn request_offset(&self) -> u32 {
        self.request
    }

    /// The first number of a stream; streams that the client did not have begin at 0.
    fn first(&self, stream: u16) -> u16 {
        let mut streams = self.streams.iter();
        streams
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, first)| *first)
    }

    /// These streams begin anew.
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
