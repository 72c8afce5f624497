//! Limits how often a client's offers reach the engine. Each offer takes time on the thread that
//! all media of the shard shares. Beyond the limit only the newest offer is kept, and it waits for
//! its turn. An offer also waits where the client is not ready for what follows from it.

use std::time::{Duration, Instant};

use flotilla_model::rate::{RateLimiter, cost};
use livekit_protocol as proto;

use crate::config::SessionLimits;

/// Bytes of offers per second that a client may send besides.
const BYTES_PER_SECOND: u32 = 1_000_000;
/// Offers without a wait, as a multiple of the rates per second: a client in a large room begins
/// with several.
const BURST: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Offers {
    limiter: RateLimiter,
    per_second: u32,
    waiting: Option<proto::SessionDescription>,
    /// No offer goes to the engine before this time.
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

    /// Takes an offer. Returns whether it replaces one, which stays without an answer.
    pub(super) fn put(&mut self, offer: proto::SessionDescription) -> bool {
        self.waiting.replace(offer).is_some()
    }

    /// Lets offers wait for this long from now on, or until [`Self::release`]. Called again, it changes
    /// nothing.
    pub(super) fn hold(&mut self, now: Instant, patience: Duration) {
        self.held_until.get_or_insert(now + patience);
    }

    /// Offers need not wait for the client any more.
    pub(super) const fn release(&mut self) {
        self.held_until = None;
    }

    /// The offer that waits, if it may go to the engine now.
    pub(super) fn take(&mut self, now: Instant) -> Option<proto::SessionDescription> {
        if self.held_until.is_some_and(|until| until > now) {
            return None;
        }
        let offer = self.waiting.as_ref()?;
        let cost = cost(1, self.per_second) + cost(offer.sdp.len(), BYTES_PER_SECOND);
        self.limiter.try_take(now, cost).ok()?;
        self.waiting.take()
    }

    /// When the offer that waits may go.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.as_ref()?;
        self.limiter.ready_at().max(self.held_until)
    }
}

#[cfg(test)]
mod tests {
    use proto::signal_request::Message as Asked;

    use super::*;
    use crate::media;
    use crate::session::testing::World;

    /// Numbers of the offers that the engine has had since the last call.
    fn taken(world: &mut World, seat: usize) -> Vec<u32> {
        let media = world.seats[seat].take_media().into_iter();
        let offers = media.filter_map(|command| match command {
            media::Command::Offer { id, .. } => Some(id),
            _ => None,
        });
        offers.collect()
    }

    fn offer(id: u32, bytes: usize) -> Asked {
        Asked::Offer(proto::SessionDescription {
            r#type: "offer".into(),
            sdp: "v".repeat(bytes),
            id,
            ..proto::SessionDescription::default()
        })
    }

    #[test]
    fn of_a_flood_of_offers_the_engine_gets_few_and_the_newest() {
        let mut world = World::new();
        let (alice, bob) = (world.enter("alice"), world.enter("bob"));
        for id in 1..=500 {
            world.ask(alice, offer(id, 1000));
        }
        let at_once = taken(&mut world, alice);
        assert!((10..30).contains(&at_once.len()), "{at_once:?}");
        assert_eq!(at_once, (1..=at_once.len() as u32).collect::<Vec<_>>());
        world.ask(bob, offer(1, 1000));
        assert_eq!(taken(&mut world, bob), [1], "others do not wait");
        world.advance(Duration::from_secs(1));
        assert_eq!(taken(&mut world, alice), [500]);
        let replaced = world.seats[alice].session.discards().replaced_offers;
        assert_eq!(replaced as usize, 500 - at_once.len() - 1);
    }

    #[test]
    fn large_offers_are_taken_less_often() {
        let mut world = World::new();
        let alice = world.enter("alice");
        for id in 1..=500 {
            world.ask(alice, offer(id, 1_000_000));
        }
        assert_eq!(taken(&mut world, alice).len(), 2);
        world.advance(Duration::from_secs(10));
        assert_eq!(taken(&mut world, alice), [500]);
    }
}
