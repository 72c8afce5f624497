//! Corrects two reactions of rtc-sctp to abandoned data (RFC 3758).
//!
//! While abandoned data is unacknowledged, rtc-sctp answers every SACK with a FORWARD TSN
//! (`findings/rtc-sctp-forward-tsn-per-sack.sh`). The client answers each of those with a SACK.
//! Under continued loss, these packets multiply until they fill a narrow link.
//!
//! With RACK, it also undoes each cut of its congestion window that caused no retransmission
//! (`findings/rtc-sctp-rack-undoes-cuts-for-lossy-data.sh`). Lossy data would have no congestion control.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::packet::has_valid_checksum;
use super::wire::{self, FORWARD_TSN, Packet, SACK};

/// Minimum time between equal chunks. A later SACK or the T3-rtx timer repeats a lost chunk.
const DUPLICATE_INTERVAL: Duration = Duration::from_millis(50);

/// Watches the FORWARD TSN chunks of one association.
#[derive(Default)]
pub(super) struct ForwardTsnLimiter {
    /// The last such packet and its send time.
    last: Option<(Bytes, Instant)>,
    is_undo_disabled: bool,
}

impl ForwardTsnLimiter {
    /// Returns a replacement for the first SACK packet after data was abandoned. It reports a duplicate that was
    /// never retransmitted, after which a sender undoes no cut any more (RFC 3708 §3, A.4).
    pub(super) fn disable_undo(&mut self, packet: &[u8]) -> Option<Bytes> {
        if self.is_undo_disabled || self.last.is_none() || !has_valid_checksum(packet) {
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

    /// Returns `false` if the outgoing `packet` only repeats a recent FORWARD TSN.
    pub(super) fn allows(&mut self, now: Instant, packet: &Bytes) -> bool {
        if wire::chunks(packet).any(|chunk| chunk.kind != FORWARD_TSN) {
            return true;
        }
        if let Some((last, sent)) = &self.last
            && last == packet
            && now < *sent + DUPLICATE_INTERVAL
        {
            return false;
        }
        self.last = Some((packet.clone(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_duplicate_is_dropped() {
        let start = crate::test_epoch();
        let mut limiter = ForwardTsnLimiter::default();
        for (ms, kinds, tsn, is_allowed) in [
            (0, &[FORWARD_TSN][..], 1_u32, true),
            (1, &[FORWARD_TSN, wire::SACK], 1, true),
            (2, &[FORWARD_TSN, wire::SACK], 1, true),
            (49, &[FORWARD_TSN], 1, false),
            (50, &[FORWARD_TSN], 1, true),
            (50, &[FORWARD_TSN], 2, true),
        ] {
            let mut packet = wire::Packet::new(7);
            for kind in kinds {
                packet.push(*kind, &tsn.to_be_bytes());
            }
            let packet = packet.finish().expect("it has a chunk");
            let now = start + Duration::from_millis(ms);
            assert_eq!(limiter.allows(now, &packet), is_allowed, "{ms} ms");
        }
    }
}
