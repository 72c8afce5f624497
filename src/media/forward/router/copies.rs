//! Sends delayed copies of audio to the subscribers that lose it in bursts.
//!
//! A timer sends them, and not the next packet, so the end of a sentence is copied before DTX or a mute.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;

use crate::forward::router::Router;
use crate::id::PeerId;
use crate::send::redundancy::DISTANCE;
use crate::wire::Wire;

/// Minimum time between two runs. It bounds the wakeups, and adds to the distance.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

impl Router {
    /// Starts a peer's copies, if its feedback has turned them on.
    pub(super) fn start_copies(&mut self, now: Instant, id: PeerId) {
        if self
            .peers
            .get(&id)
            .is_some_and(|peer| peer.redundancy.is_on())
        {
            self.copying.entry(id).or_insert(now);
            self.timers.copies.get_or_insert(now);
        }
    }

    pub(super) fn send_copies<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        self.copying.retain(|id, due| {
            if now < *due || wire.is_full() {
                return true;
            }
            let Some(peer) = self.peers.get_mut(id) else {
                return false;
            };
            if peer
                .estimator
                .as_ref()
                .is_some_and(|one| !one.may_repair(now, Kind::Audio))
            {
                peer.redundancy.stop();
            }
            if !peer.redundancy.is_on() {
                return false;
            }
            *due = now + DISTANCE;
            for section in peer.sections.values().filter(|one| one.kind == Kind::Audio) {
                if let Some(track) = self
                    .by_sid
                    .get(&section.track)
                    .map(|key| &mut self.tracks[*key])
                    && let Ok(index) = track.find_subscription(*id)
                {
                    let subscription = &mut track.subscriptions[index];
                    let before = subscription.cold.copies;
                    let next = subscription.send_copies(
                        now,
                        &track.layers[0].stream,
                        self.started_at,
                        wire,
                    );
                    *due = next.map_or(*due, |next| next.min(*due));
                    if subscription.cold.copies > before {
                        peer.redundancy.record_copy(now);
                    }
                }
            }
            true
        });
        // After a full queue, continue as soon as it has been sent.
        let earliest = if wire.is_full() {
            now
        } else {
            now + INTERVAL_MIN
        };
        self.timers.copies = self.copying.values().min().map(|due| earliest.max(*due));
    }
}
