//! Which shard gets a datagram, when a node's shards share one UDP port.
//!
//! [`Engine::owns`](crate::engine::Engine::owns) decides that. [`FlowTable`] only remembers its answers, so a
//! missing or stale entry costs time and loses nothing. See `docs/adr/one-udp-port.md`.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use crate::relay::{keys, transit};

/// Datagrams that all belong to one shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Flow {
    /// Those from one address of a client.
    Client(SocketAddr),
    /// The relay packets with one key identifier. All shards of the other node have the same address.
    Relay(u32),
}

impl Flow {
    /// Returns the flow of a datagram.
    #[must_use]
    pub fn of(from: SocketAddr, bytes: &[u8]) -> Self {
        let start = if transit::is_transit(bytes) {
            transit::HEAD_LEN
        } else {
            0
        };
        keys::head(bytes.get(start..).unwrap_or_default())
            .map_or(Self::Client(from), |(tag, _)| Self::Relay(tag))
    }
}

/// A shard's claim to a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The shard's index.
    pub shard: usize,
    /// Whether the flow has had media, and not only checks and reports.
    pub has_media: bool,
}

/// The owners of a node's flows.
#[derive(Default)]
pub struct FlowTable(HashMap<Flow, Owner>);

impl FlowTable {
    /// Returns the shard that has last claimed a flow.
    #[must_use]
    pub fn shard_of(&self, flow: Flow) -> Option<usize> {
        Some(self.0.get(&flow)?.shard)
    }

    /// Whether a claim would add nothing.
    #[must_use]
    pub fn knows(&self, flow: Flow, owner: Owner) -> bool {
        self.0
            .get(&flow)
            .is_some_and(|known| known.shard == owner.shard && known.has_media >= owner.has_media)
    }

    /// Gives a flow to a shard.
    pub fn claim(&mut self, flow: Flow, owner: Owner) {
        self.0.insert(flow, owner);
    }

    /// Removes the flows of `shard` that are not in `live`.
    pub fn sweep(&mut self, shard: usize, live: &HashSet<Flow>) {
        self.0
            .retain(|flow, owner| owner.shard != shard || live.contains(flow));
    }

    /// Returns each flow with its shard. Those with media come first, because the kernel takes a limited number.
    #[must_use]
    pub fn by_priority(&self) -> Vec<(Flow, usize)> {
        let with = |has_media| {
            self.0
                .iter()
                .filter(move |(_, owner)| owner.has_media == has_media)
        };
        with(true)
            .chain(with(false))
            .map(|(flow, owner)| (*flow, owner.shard))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn media_keeps_its_priority_and_a_sweep_spares_other_shards() {
        let mut table = FlowTable::default();
        for tag in 0..100 {
            table.claim(
                Flow::Relay(tag),
                Owner {
                    shard: tag as usize % 2,
                    has_media: tag == 51,
                },
            );
        }
        assert_eq!(table.by_priority()[0], (Flow::Relay(51), 1));
        let knows =
            |tag, shard, has_media| table.knows(Flow::Relay(tag), Owner { shard, has_media });
        assert!(knows(51, 1, false) && !knows(51, 0, false) && !knows(1, 1, true));
        table.sweep(0, &[Flow::Relay(2)].into());
        assert_eq!(
            [0, 1, 2].map(|tag| table.shard_of(Flow::Relay(tag))),
            [None, Some(1), Some(0)]
        );
    }
}
