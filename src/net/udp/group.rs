//! Groups queued datagrams by destination and preserves their order.
//!
//! The buffers are reused, so grouping does not allocate in the steady state.

use std::hash::Hasher as _;
use std::net::{IpAddr, SocketAddr};

use flotilla_media::index::IdHasher;
use flotilla_media::path::Path;
use flotilla_media::transmit::Datagram;

/// Sentinel index for the end of a list or an empty hash slot.
const NONE: u32 = u32::MAX;

/// One linked list of datagram indices per destination.
#[derive(Default)]
pub(super) struct Groups {
    groups: Vec<Group>,
    /// For each datagram, the index of the next datagram to the same destination.
    next: Vec<u32>,
    /// Open-addressing hash table from destination to group index. Its size is a power of two.
    slots: Vec<u32>,
}

/// The list of datagrams for one destination.
#[derive(Clone, Copy)]
pub(super) struct Group {
    pub(super) to: Path,
    /// Queue index of the first datagram to this destination.
    pub(super) first: usize,
    last: u32,
}

impl Groups {
    /// Groups the datagrams of a transmit queue by destination, replacing the previous groups.
    pub(super) fn fill(&mut self, datagrams: &[Datagram]) {
        self.groups.clear();
        self.next.clear();
        self.next.resize(datagrams.len(), NONE);
        // Resetting the table sequentially also loads it into the CPU cache.
        self.slots.clear();
        self.slots
            .resize((datagrams.len() * 2).next_power_of_two(), NONE);
        let mut last: Option<usize> = None;
        for (index, datagram) in datagrams.iter().enumerate() {
            // Fast path: the packets of a frame are consecutive and share a destination.
            last = Some(match last {
                Some(group) if self.groups[group].to == datagram.to => {
                    self.append(group, index);
                    group
                }
                _ => self.add(index, datagram.to),
            });
        }
    }

    /// Returns one datagram list per destination, ordered by each destination's first datagram.
    pub(super) fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Returns the index of the next datagram to the same destination.
    pub(super) fn next(&self, index: usize) -> Option<usize> {
        let next = self.next[index];
        (next != NONE).then_some(next as usize)
    }

    fn append(&mut self, group: usize, index: usize) {
        let group = &mut self.groups[group];
        self.next[group.last as usize] = index as u32;
        group.last = index as u32;
    }

    /// Adds a datagram to its destination's group, creating the group if needed. Returns the group
    /// index.
    fn add(&mut self, index: usize, to: Path) -> usize {
        let mask = self.slots.len() - 1;
        let mut at = hash(to.remote()) as usize & mask;
        loop {
            let slot = self.slots[at];
            if slot == NONE {
                self.slots[at] = self.groups.len() as u32;
                self.groups.push(Group {
                    to,
                    first: index,
                    last: index as u32,
                });
                return self.groups.len() - 1;
            }
            let group = slot as usize;
            if self.groups[group].to == to {
                self.append(group, index);
                return group;
            }
            at = (at + 1) & mask;
        }
    }
}

/// Hashes IP and port, since many clients can share one IP. The hash needs no secret key, because
/// an attacker must establish a connection for each colliding address.
fn hash(address: SocketAddr) -> u64 {
    let ip = match address.ip() {
        IpAddr::V4(ip) => u64::from(u32::from(ip)),
        IpAddr::V6(ip) => {
            let bits = u128::from(ip);
            (bits >> 64) as u64 ^ (bits as u64).rotate_left(32)
        }
    };
    let mut hasher = IdHasher::default();
    hasher.write_u64(ip.rotate_left(16) ^ u64::from(address.port()));
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram(port: u16) -> Datagram {
        Datagram {
            to: SocketAddr::from(([10, 0, 0, 1], port)).into(),
            is_video: false,
            start: 0,
            len: 1,
        }
    }

    #[test]
    fn outgoing_udp_datagrams_keep_their_order_when_batched_by_destination() {
        let mut groups = Groups::default();
        for round in 0..3 {
            let ports: Vec<u16> = (0..500)
                .map(|index| 1000 + (index / 3 * 7 + round) % 61)
                .collect();
            let datagrams: Vec<_> = ports.iter().map(|port| datagram(*port)).collect();
            groups.fill(&datagrams);
            assert_eq!(groups.groups().len(), 61);
            let mut seen = 0;
            for group in groups.groups() {
                let chain: Vec<_> =
                    std::iter::successors(Some(group.first), |at| groups.next(*at)).collect();
                let expected: Vec<_> = (0..500)
                    .filter(|at| ports[*at] == group.to.remote().port())
                    .collect();
                assert_eq!(chain, expected);
                seen += chain.len();
            }
            assert_eq!(seen, 500);
        }
        groups.fill(&[]);
        assert!(groups.groups().is_empty());
    }

    /// Clients behind one NAT must not collide in the hash table.
    #[test]
    fn udp_destinations_that_differ_only_in_port_are_spread_across_hash_buckets() {
        for ip in ["10.0.0.1", "2001:db8::1"] {
            let ip: IpAddr = ip.parse().expect("an address");
            let slots: std::collections::HashSet<u64> = (30_000..30_500)
                .map(|port| hash(SocketAddr::new(ip, port)) & 1023)
                .collect();
            // A uniform hash maps 500 keys to about 395 of 1,024 slots.
            assert!(slots.len() > 350, "{}", slots.len());
        }
    }
}
