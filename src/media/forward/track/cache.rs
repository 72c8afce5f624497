//! Starts new video subscribers from the last key frame, so that they need no PLI.
//!
//! The cache is the layer's packet ring, which holds the packets since that key frame. A subscriber
//! gets them with their own timestamps, faster than real time, until it has caught up.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{Layer, Track};
use crate::event::Event;
use crate::forward::select::LAYERS_MAX;
use crate::forward::subscription::Subscription;
use crate::wire::Wire;

/// Interval between the bursts to a subscriber that catches up.
pub const PACING_INTERVAL: Duration = Duration::from_millis(5);

impl Track {
    /// Sends the cached packets that are due to the subscribers that catch up. Returns whether any
    /// of them is still behind.
    pub fn send_cached<W: Wire>(
        &mut self,
        now: Instant,
        started_at: Instant,
        wire: &mut W,
        events: &mut VecDeque<Event>,
    ) -> bool {
        // Packets that await fan-out are already in the ring, and must not be sent twice.
        if !self.pending.is_empty() {
            return true;
        }
        let mut is_any_behind = false;
        for subscription in self
            .subscriptions
            .iter_mut()
            .filter(|one| one.is_catching_up())
        {
            let (peer, layer) = (subscription.peer, usize::from(subscription.layer()));
            let Some(Layer { stream, .. }) = self.layers.get(layer) else {
                subscription.pause();
                continue;
            };
            if !wire.is_full()
                && subscription.catch_up(now, stream, started_at, &mut wire.sink(peer))
            {
                let track = self.sid.clone();
                events.push_back(Event::SubscriptionStarted { peer, track });
            }
            is_any_behind |= subscription.is_catching_up();
        }
        is_any_behind
    }
}

/// Starts a new subscription from the best layer up to its target that has a cached key frame
/// younger than `age_max`. `flowing` is the bitmask of the layers whose packets arrive. Returns
/// whether there is one.
pub(super) fn start_from_cache(
    now: Instant,
    subscription: &mut Subscription,
    layers: &[Layer],
    flowing: u8,
    age_max: Duration,
) -> bool {
    let candidates = layers
        .iter()
        .enumerate()
        .take(usize::from(subscription.target) + 1)
        .skip(subscription.role as usize * LAYERS_MAX);
    let mut usable = candidates.filter(|(index, layer)| {
        layer.is_live && flowing & 1 << index != 0 && subscription.accepts(layer.stream.codec)
    });
    let cached = std::iter::from_fn(|| usable.next_back()).find_map(|(index, layer)| {
        Some((
            index,
            &layer.stream,
            layer.stream.cached_key_frame(now, age_max)?,
        ))
    });
    cached.is_some_and(|(index, stream, start)| {
        subscription.begin_catch_up(now, index as u8, stream, start)
    })
}
