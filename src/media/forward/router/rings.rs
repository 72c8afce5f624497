//! Grows the streams' packet rings within a memory budget per publisher and per shard.
//!
//! A ring that may not grow still forwards every packet. It retransmits fewer, and a new subscriber
//! may have to wait for the next key frame.

use std::collections::BTreeMap;
use std::time::Instant;

use flotilla_model::id::NodeId;

use super::Router;
use crate::command::PeerId;
use crate::forward::track::Track;
use crate::receive::ring::PAYLOAD_LEN_MAX;
use crate::receive::stream::{SLOTS_MAX, VIDEO_SLOTS};
use crate::stats::TrackSource;

/// Slots that one publisher's rings may have beyond their initial size: 24 MB, which holds the groups
/// of pictures of three simulcast layers.
const PUBLISHER_SLOTS_MAX: usize = 16_384;

/// The owner of a budget.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Publisher {
    Local(PeerId),
    /// A relay names only its publisher's epoch. That is unique in a room, and seldom equal in two.
    Relayed(NodeId, u64),
    Unknown,
}

impl Publisher {
    fn of(track: &Track) -> Self {
        match track.source {
            TrackSource::Local(peer) => Self::Local(peer),
            TrackSource::Relay(node) => Self::Relayed(node, track.reference.epoch),
            TrackSource::Pending => Self::Unknown,
        }
    }
}

/// The slots in use.
#[derive(Default)]
struct Usage {
    /// By publisher, beyond each ring's initial size.
    publishers: BTreeMap<Publisher, usize>,
    /// On the shard, beyond what retransmissions need. One room's cache thus never harms another's calls.
    cache: usize,
}

impl Usage {
    /// Counts a ring's change of capacity.
    fn change(&mut self, publisher: Publisher, from: usize, to: usize) {
        self.cache = self.cache + to.max(SLOTS_MAX) - from.max(SLOTS_MAX);
        let slots = self.publishers.entry(publisher).or_default();
        *slots = *slots + to.max(VIDEO_SLOTS) - from.max(VIDEO_SLOTS);
    }

    /// Counts and returns the largest capacity up to `needed` that the budgets allow.
    fn grant(
        &mut self,
        publisher: Publisher,
        mut capacity: usize,
        needed: usize,
        cache_max: usize,
    ) -> usize {
        while (1..needed).contains(&capacity) {
            self.change(publisher, capacity, 2 * capacity);
            if self.cache > cache_max || self.publishers[&publisher] > PUBLISHER_SLOTS_MAX {
                self.change(publisher, 2 * capacity, capacity);
                break;
            }
            capacity *= 2;
        }
        capacity
    }
}

impl Router {
    pub(super) fn grow_rings(&mut self, now: Instant) {
        let mut usage = Usage::default();
        for (_, track) in &mut self.tracks {
            let publisher = Publisher::of(track);
            for stream in track.streams_mut() {
                usage.change(publisher, 0, stream.ring.capacity());
            }
        }
        let cache_max = self.config.cache_bytes_max / PAYLOAD_LEN_MAX;
        for (_, track) in &mut self.tracks {
            let publisher = Publisher::of(track);
            for stream in track
                .streams_mut()
                .filter(|stream| stream.highest().is_some())
            {
                let slots = usage.grant(
                    publisher,
                    stream.ring.capacity(),
                    stream.needed_slots(now),
                    cache_max,
                );
                stream.ring.grow(slots, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_publisher_cannot_take_the_shards_cache_and_a_full_cache_leaves_room_for_retransmissions()
    {
        let mut usage = Usage::default();
        let mut grant =
            |publisher| usage.grant(publisher, VIDEO_SLOTS, 8192, 3 * (8192 - SLOTS_MAX));
        let granted = [1, 1, 1, 1, 1, 2, 3].map(|peer| grant(Publisher::Local(PeerId(peer))));
        assert_eq!(granted, [8192, 8192, 512, 512, 256, 8192, SLOTS_MAX]);
        assert_eq!(grant(Publisher::Relayed(NodeId(2), 1)), SLOTS_MAX);
    }
}
