//! Computes the cost of an RTCP packet for the per-client rate limiter.
//!
//! One RTCP packet can contain many requests, and all clients of a shard share one thread. The
//! limiter therefore counts the requests and reports inside each packet.

use crate::rtp::rtcp::{self, Packet};
use crate::rtp::twcc;

/// Maximum RTCP feedback per client and second, in the units of [`cost`].
pub(crate) const FEEDBACK_MAX: u32 = 20_000;

/// Returns the rate limiter cost of a compound RTCP packet (RFC 3550 §6.1). The base cost is 1, and
/// each NACKed packet, report and request adds 1.
pub(crate) fn cost(compound: &[u8]) -> u32 {
    let mut cost = 1;
    for packet in rtcp::packets(compound) {
        cost += match packet {
            Ok(Packet::Nack { pairs, .. }) => pairs.sequences().count() as u32,
            Ok(Packet::SenderReport { blocks, .. } | Packet::ReceiverReport { blocks, .. }) => {
                1 + blocks.count() as u32
            }
            Ok(Packet::Fir(entries)) => 1 + entries.count() as u32,
            Ok(Packet::Bye(ssrcs)) => 1 + ssrcs.count() as u32,
            // A few bytes of run-length chunks can describe thousands of packets.
            Ok(Packet::Twcc(whole)) => 10 + u32::from(twcc::status_count(whole)) / 4,
            Ok(_) => 1,
            Err(_) => return cost,
        };
    }
    cost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rtcp_rate_limiter_is_charged_for_each_nacked_packet() {
        // A NACK with two entries (RFC 4585 §6.2.1). The first requests 17 packets, and the second
        // requests one.
        let mut nack = vec![0x81, 205, 0, 4, 0, 0, 0, 1, 0, 0, 0, 2];
        nack.extend([0, 7, 0xff, 0xff, 0, 99, 0, 0]);
        assert_eq!(cost(&nack), 1 + 18);
        let pli = [0x81, 206, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2];
        assert_eq!(cost(&pli), 2);
        assert_eq!(cost(&[nack, pli.to_vec()].concat()), 1 + 18 + 1);
        assert_eq!(cost(&[1, 2, 3]), 1);
    }
}
