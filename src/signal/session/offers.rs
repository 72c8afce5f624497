//! Rate limits a client's SDP offers, because each one uses CPU time on the shard's media thread.
//!
//! Above the limit, only the newest offer is queued. An offer can also be delayed until the client
//! is ready for the answer.

use std::time::{Duration, Instant};

use flotilla_model::rate::{RateLimiter, cost};
use livekit_protocol as proto;

use crate::config::SessionLimits;

/// Maximum total size of a client's SDP offers, in bytes per second. The number of offers has a
/// separate limit.
const BYTES_PER_SECOND: u32 = 1_000_000;
/// The rate limiter allows a burst of this many seconds' worth of SDP offers. Bursts occur when a
/// client joins a large room.
const BURST: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Offers {
    limiter: RateLimiter,
    per_second: u32,
    waiting: Option<proto::SessionDescription>,
    /// Earliest time at which an SDP offer may be passed to the media engine.
    held_until: Option<Instant>,
}

impl Offers {
    pub(super) const fn new(limits: &SessionLimits) -> Self {
        Self {
            limiter: RateLimiter::new(BURST),
            per_second: limits.offers_per_second,
            waiting: None,
            held_until: None,
        }
    }

    /// Queues an offer. Returns whether it replaced an older offer, which gets no answer.
    pub(super) fn put(&mut self, offer: proto::SessionDescription) -> bool {
        self.waiting.replace(offer).is_some()
    }

    /// Delays offers for the given duration or until [`Self::release`]. Repeated calls do not
    /// extend the delay.
    pub(super) fn hold(&mut self, now: Instant, delay: Duration) {
        self.held_until.get_or_insert(now + delay);
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waiting.is_none()
    }

    /// Cancels the delay set by [`Self::hold`].
    pub(super) const fn release(&mut self) {
        self.held_until = None;
    }

    /// Returns the queued SDP offer once the rate limit and any delay allow it.
    pub(super) fn take(&mut self, now: Instant) -> Option<proto::SessionDescription> {
        if self.held_until.is_some_and(|until| until > now) {
            return None;
        }
        let offer = self.waiting.as_ref()?;
        let cost = cost(1, self.per_second) + cost(offer.sdp.len(), BYTES_PER_SECOND);
        self.limiter.try_take(now, cost).ok()?;
        self.waiting.take()
    }

    /// Returns the time at which the queued SDP offer may be passed to the media engine.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.as_ref()?;
        self.limiter.ready_at().max(self.held_until)
    }
}

#[cfg(test)]
mod tests {
    use proto::signal_request::Message as ClientMessage;

    use super::*;
    use crate::media;
    use crate::session::testing::World;

    /// Returns the ids of the offers passed to the media engine since the last call.
    fn forwarded_offer_ids(world: &mut World, client_id: usize) -> Vec<u32> {
        let media = world.clients[client_id].take_media().into_iter();
        let offers = media.filter_map(|command| match command {
            media::Command::Offer { id, .. } => Some(id),
            _ => None,
        });
        offers.collect()
    }

    fn offer(id: u32, bytes: usize) -> ClientMessage {
        ClientMessage::Offer(proto::SessionDescription {
            r#type: "offer".into(),
            sdp: "v".repeat(bytes),
            id,
            ..proto::SessionDescription::default()
        })
    }

    #[test]
    fn offer_flood_is_rate_limited_and_keeps_the_newest_offer() {
        let mut world = World::new();
        let alice = world.join_default("alice");
        let bob = world.join_default("bob");
        for id in 1..=500 {
            world.send_request(alice, offer(id, 1000));
        }
        let at_once = forwarded_offer_ids(&mut world, alice);
        assert!((10..30).contains(&at_once.len()), "{at_once:?}");
        assert_eq!(at_once, (1..=at_once.len() as u32).collect::<Vec<_>>());
        world.send_request(bob, offer(1, 1000));
        assert_eq!(
            forwarded_offer_ids(&mut world, bob),
            [1],
            "others do not wait"
        );
        world.advance(Duration::from_secs(1));
        assert_eq!(forwarded_offer_ids(&mut world, alice), [500]);
        let replaced = world.clients[alice].session.discards().replaced_offers;
        assert_eq!(replaced as usize, 500 - at_once.len() - 1);
    }

    #[test]
    fn large_sdp_offers_are_rate_limited_by_size() {
        let mut world = World::new();
        let alice = world.join_default("alice");
        for id in 1..=500 {
            world.send_request(alice, offer(id, 1_000_000));
        }
        assert_eq!(forwarded_offer_ids(&mut world, alice).len(), 2);
        world.advance(Duration::from_secs(10));
        assert_eq!(forwarded_offer_ids(&mut world, alice), [500]);
    }
}
