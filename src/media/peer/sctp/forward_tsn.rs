//! Limits the rate of duplicate FORWARD TSN chunks (RFC 3758 §3.5, F2).
//!
//! While abandoned data is unacknowledged, rtc-sctp answers every SACK with a FORWARD TSN
//! (`findings/rtc-sctp-forward-tsn-per-sack.sh`). The client answers each of those with a SACK.
//! Under continued loss, these packets multiply until they fill a narrow link.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::wire::{self, FORWARD_TSN};

/// Minimum time between equal chunks. A later SACK or the T3-rtx timer repeats a lost chunk.
const DUPLICATE_INTERVAL: Duration = Duration::from_millis(50);

/// Remembers the last FORWARD TSN packet and its send time.
#[derive(Default)]
pub(super) struct ForwardTsnLimiter(Option<(Bytes, Instant)>);

impl ForwardTsnLimiter {
    /// Returns `false` if the outgoing `packet` only repeats a recent FORWARD TSN.
    pub(super) fn allows(&mut self, now: Instant, packet: &Bytes) -> bool {
        if wire::chunks(packet).any(|chunk| chunk.kind != FORWARD_TSN) {
            return true;
        }
        if let Some((last, sent)) = &self.0
            && last == packet
            && now < *sent + DUPLICATE_INTERVAL
        {
            return false;
        }
        self.0 = Some((packet.clone(), now));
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
