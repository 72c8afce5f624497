//! Keeps congestion control for lossy data (RFC 3758).
//!
//! With RACK, rtc-sctp undoes each cut of its congestion window that caused no retransmission
//! (`tests/upstream/rtc-sctp-rack-undoes-cuts-for-lossy-data.sh`). Abandoned data causes none.

use bytes::Bytes;

use super::packet::has_valid_checksum;
use super::wire::{self, FORWARD_TSN, Packet, SACK};

/// Watches the FORWARD TSN chunks of one association.
#[derive(Default)]
pub(super) struct UndoGuard {
    has_abandoned: bool,
    is_undo_disabled: bool,
}

impl UndoGuard {
    /// Returns a replacement for the first SACK packet after data was abandoned. It reports a duplicate that was
    /// never retransmitted, after which a sender undoes no cut any more (RFC 3708 §3, A.4).
    pub(super) fn disable_undo(&mut self, packet: &[u8]) -> Option<Bytes> {
        if self.is_undo_disabled || !self.has_abandoned || !has_valid_checksum(packet) {
            return None;
        }
        let mut out = Packet::with_ports_of(packet, wire::tag(packet)?);
        for chunk in wire::chunks(packet) {
            if chunk.kind != SACK {
                out.copy(chunk.bytes);
                continue;
            }
            let mut value = chunk.bytes.get(wire::CHUNK_HEADER_LEN..)?.to_vec();
            wire::set_u16(&mut value, 10, chunk.u16(14)?.checked_add(1)?);
            value.extend(chunk.u32(4)?.wrapping_sub(1 << 30).to_be_bytes());
            out.push(SACK, &value);
            self.is_undo_disabled = true;
        }
        out.finish()
    }

    /// Observes a packet to the client.
    pub(super) fn note_sent(&mut self, packet: &[u8]) {
        self.has_abandoned =
            self.has_abandoned || wire::chunks(packet).any(|chunk| chunk.kind == FORWARD_TSN);
    }
}
