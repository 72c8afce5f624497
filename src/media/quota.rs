//! Bounds the work that one client's packets cause on the media thread, which all clients of the
//! shard share.
//!
//! A client chooses how many packets it sends, and how much work one packet of feedback asks for.
//! Both are counted per second; what is beyond the limit is dropped.

use std::time::{Duration, Instant};

use crate::rtp::rtcp::{self, Packet};

/// Cost of feedback that a client may cause per second, see [`cost`].
pub(crate) const FEEDBACK_MAX: u32 = 20_000;

const SECOND: Duration = Duration::from_secs(1);

/// What a client has used in the present second.
#[derive(Default)]
pub(crate) struct Quota {
    since: Option<Instant>,
    used: u32,
}

impl Quota {
    /// Uses `cost` of the `max` per second; false if less than that is left.
    pub(crate) fn take(&mut self, now: Instant, cost: u32, max: u32) -> bool {
        let is_over = |since| now.saturating_duration_since(since) >= SECOND;
        if self.since.is_none_or(is_over) {
            (self.since, self.used) = (Some(now), 0);
        }
        self.used = self.used.saturating_add(cost);
        self.used <= max
    }
}

/// Cost of a compound packet (RFC 3550 §6.1): 1, and 1 for each missing packet, report and request
/// in it.
pub(crate) fn cost(compound: &[u8]) -> u32 {
    let mut cost = 1;
    for packet in rtcp::packets(compound) {
        cost += match packet {
            Ok(Packet::Nack { pairs, .. }) => {
                let mut missing = 0;
                pairs.for_each_sequence(|_| missing += 1);
                missing
            }
            Ok(Packet::SenderReport { blocks, .. } | Packet::ReceiverReport { blocks, .. }) => {
                1 + blocks.count() as u32
            }
            Ok(Packet::Fir(entries)) => 1 + entries.count() as u32,
            Ok(Packet::Bye(ssrcs)) => 1 + ssrcs.count() as u32,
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
    fn a_second_brings_a_new_quota() {
        let now = crate::test_epoch();
        let mut quota = Quota::default();
        assert!(quota.take(now, 60, 100));
        assert!(quota.take(now + SECOND / 2, 40, 100));
        assert!(!quota.take(now + SECOND / 2, 1, 100));
        assert!(quota.take(now + SECOND, 100, 100));
        assert!(!quota.take(now + SECOND * 3 / 2, 1, 100));
    }

    #[test]
    fn feedback_costs_what_it_asks_for() {
        // Two pairs of a NACK (RFC 4585 §6.2.1): 17 packets and one.
        let mut nack = vec![0x81, 205, 0, 4, 0, 0, 0, 1, 0, 0, 0, 2];
        nack.extend([0, 7, 0xff, 0xff, 0, 99, 0, 0]);
        assert_eq!(cost(&nack), 1 + 18);
        let pli = [0x81, 206, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2];
        assert_eq!(cost(&pli), 2);
        assert_eq!(cost(&[nack, pli.to_vec()].concat()), 1 + 18 + 1);
        assert_eq!(cost(&[1, 2, 3]), 1);
    }
}
