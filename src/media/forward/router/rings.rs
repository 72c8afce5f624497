//! Grows the streams' packet rings within a memory budget per publisher and per shard.
//!
//! A ring that may not grow still forwards every packet. It retransmits fewer, and a new subscriber
//! may have to wait for the next key frame.

use std::collections::BTreeMap;
use std::time::Instant;

use super::Router;
use crate::command::PeerId;
use crate::receive::ring::PAYLOAD_LEN_MAX;
use crate::receive::stream::{SLOTS_MAX, VIDEO_SLOTS};
use crate::stats::TrackSource;

/// Slots that one publisher's rings may have beyond their initial size: 24 MB, which holds the groups
/// of pictures of three simulcast layers.
const PUBLISHER_SLOTS_MAX: usize = 16_384;

/// The slots in use.
#[derive(Default)]
struct Usage {
    /// By publisher, beyond each ring's initial size.
    publishers: BTreeMap<PeerId, usize>,
    /// On the shard, beyond what retransmissions need. One room's cache thus never harms another's calls.
    cache: usize,
}

impl Usage {
    /// Counts a ring's change of capacity.
    fn change(&mut self, source: &TrackSource, from: usize, to: usize) {
        self.cache = self.cache + to.max(SLOTS_MAX) - from.max(SLOTS_MAX);
        if let TrackSource::Local(peer) = source {
            let slots = self.publishers.entry(*peer).or_default();
            *slots = *slots + to.max(VIDEO_SLOTS) - from.max(VIDEO_SLOTS);
        }
    }

    /// Counts and returns the largest capacity up to `needed` that the budgets allow.
    fn grant(
        &mut self,
        source: &TrackSource,
        mut capacity: usize,
        needed: usize,
        cache_max: usize,
    ) -> usize {
        while (1..needed).contains(&capacity) {
            self.change(source, capacity, 2 * capacity);
            if self.cache > cache_max
                || matches!(source, TrackSource::Local(peer) if self.publishers[peer] > PUBLISHER_SLOTS_MAX)
            {
                self.change(source, 2 * capacity, capacity);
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
            let source = track.source;
            for stream in track.streams_mut() {
                usage.change(&source, 0, stream.ring.capacity());
            }
        }
        let cache_max = self.config.cache_bytes_max / PAYLOAD_LEN_MAX;
        for (_, track) in &mut self.tracks {
            let source = track.source;
            for stream in track
                .streams_mut()
                .filter(|stream| stream.highest().is_some())
            {
                let slots = usage.grant(
                    &source,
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
    use flotilla_model::id::NodeId;

    use super::*;

    #[test]
    fn one_publisher_cannot_take_the_shards_cache_and_a_full_cache_leaves_room_for_retransmissions()
    {
        let mut usage = Usage::default();
        let mut grant = |source| usage.grant(&source, VIDEO_SLOTS, 8192, 3 * (8192 - SLOTS_MAX));
        let granted = [1, 1, 1, 1, 1, 2, 3].map(|peer| grant(TrackSource::Local(PeerId(peer))));
        assert_eq!(granted, [8192, 8192, 512, 512, 256, 8192, SLOTS_MAX]);
        assert_eq!(grant(TrackSource::Relay(NodeId(2))), SLOTS_MAX);
    }
}
