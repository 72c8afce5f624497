//! Starts new video subscribers from the last key frame, so that they need no PLI.
//!
//! The cache is the layer's packet ring, which holds the packets since that key frame. A subscriber
//! gets them with their own timestamps, faster than real time, until it has caught up.
//!
//! If the publisher ignores PLIs, a new relay starts in the same way.
//!
//! The key frame must be younger than 3 s, with at most 256 KiB since its start. For a client with
//! several video tracks, which share one link, the limit is 500 ms unless the track has 50
//! subscribers on the shard. A subscription that resumes after a takeover does not use the cache.
//!
//! A source ignores PLIs if it is a WHIP publisher without transport-cc, or has left seven
//! unanswered. Its limits are 12 s and about 6,000 packets, and a client that asks within 3 s gets
//! the key frame again, at most twice. A subscription that was paused continues from the cache too. One publisher's rings grow by at most 24 MB, and a node
//! spends at most 1 GiB on them. Beyond that, a new subscriber waits for the next key frame.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{FanOutContext, Layer, Track};
use crate::event::Event;
use crate::forward::rewrite::SharedPacket;
use crate::forward::select::LAYERS_MAX;
use crate::forward::subscription::{CatchUp, Subscription};
use crate::receive::stream::Stream;
use crate::wire::Wire;

/// Interval between the bursts to a subscriber that catches up.
pub const PACING_INTERVAL: Duration = Duration::from_millis(5);

/// The progress of a relay that has started at a cached key frame.
#[derive(Clone, Copy)]
pub struct RelayCatchUp {
    pace: CatchUp,
    generation: u32,
    /// The sequence number to send next.
    pub(super) next: u64,
}

impl RelayCatchUp {
    /// Starts at the stream's last key frame, if its source would not send a new one.
    #[must_use]
    pub fn begin(now: Instant, stream: &Stream) -> Option<Self> {
        let start = stream.cached_key_frame(now, Duration::ZERO)?;
        Some(Self {
            pace: CatchUp::new(now, stream.ring.find(start)?),
            generation: stream.generation,
            next: start,
        })
    }
}

impl Track {
    /// Relays the cached packets that are due. Returns whether a relay is still behind.
    pub fn relay_cached<W: Wire>(&mut self, context: &mut FanOutContext<'_, W>) -> bool {
        let mut is_any_behind = false;
        for outbound in &mut self.outbound {
            for (index, Layer { stream, .. }) in self.layers.iter().enumerate() {
                let is_valid = |one: &RelayCatchUp| {
                    one.generation == stream.generation && outbound.layers & 1 << index != 0
                };
                let catch_up = outbound.catch_up[index].take().filter(is_valid);
                let Some((catch_up, highest)) = catch_up.zip(stream.highest()) else {
                    continue;
                };
                let until = catch_up.pace.until(context.now);
                let started_at = context.started_at;
                let oldest = highest.saturating_sub(stream.ring.capacity() as u64);
                let cached = (catch_up.next.max(oldest)..=highest)
                    .filter_map(|one| SharedPacket::find(&stream.ring, one, started_at));
                for packet in cached {
                    if packet.stored.arrived > until || context.wire.is_full() {
                        let next = packet.stored.sequence;
                        outbound.catch_up[index] = Some(RelayCatchUp { next, ..catch_up });
                        is_any_behind = true;
                        break;
                    }
                    outbound.send(self.reference, index, stream, &packet, false, context);
                }
            }
        }
        is_any_behind
    }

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
            let peer = subscription.peer;
            let layer = usize::from(subscription.layer());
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
            subscription.cached_key_frame(now, &layer.stream, age_max)?,
        ))
    });
    cached.is_some_and(|(index, stream, start)| {
        subscription.begin_catch_up(now, index as u8, stream, start)
    })
}
