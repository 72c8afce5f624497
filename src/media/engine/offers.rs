//! Lets a media thread's large negotiations take turns.
//!
//! One new track makes all of a room's offers due at once. The thread writes a few, and then asks the last one's
//! session for an echo. That takes longer on a busy node, so offers leave time for packets and joins on any machine.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::id::PeerId;

/// Number of tracks in the offers of one turn. Writing them takes about 3 ms.
const TURN_TRACKS: usize = 512;
/// The pause after a turn, as a multiple of its echo's delay.
const PAUSE_FACTOR: u32 = 3;
/// The longest time between two turns. A session may end without its echo.
const TURN_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// What a connection with a due negotiation does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Wait,
    Negotiate,
    /// It negotiates, and ends the turn.
    NegotiateAndEcho,
}

#[derive(Default, Debug)]
pub(super) struct OfferQueue {
    waiting: VecDeque<PeerId>,
    /// The connection that has just left `waiting`.
    next: Option<PeerId>,
    /// The tracks that this turn has written.
    written: usize,
    paused_until: Option<Instant>,
    /// The connection whose echo is awaited, and since when.
    echo: Option<(PeerId, Instant)>,
}

impl OfferQueue {
    pub(super) fn admit(&mut self, now: Instant, peer: PeerId, tracks: usize) -> Admission {
        let is_next = self.next.take() == Some(peer);
        if !is_next && (self.is_paused(now) || !self.waiting.is_empty()) {
            if !self.waiting.contains(&peer) {
                self.waiting.push_back(peer);
            }
            return Admission::Wait;
        }
        self.written += tracks;
        if self.written < TURN_TRACKS {
            return Admission::Negotiate;
        }
        self.written = 0;
        self.paused_until = Some(now + TURN_INTERVAL_MAX);
        self.echo = Some((peer, now));
        Admission::NegotiateAndEcho
    }

    pub(super) fn handle_echo(&mut self, now: Instant, peer: PeerId) {
        if let Some((_, since)) = self.echo.take_if(|(awaited, _)| *awaited == peer) {
            let pause = now.saturating_duration_since(since) * PAUSE_FACTOR;
            self.paused_until = self.paused_until.min(Some(now + pause));
        }
    }

    /// Returns the waiting connection whose turn has come.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<PeerId> {
        let is_paused = self.is_paused(now);
        self.next = self.waiting.pop_front_if(|_| !is_paused);
        self.next
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.front().and(self.paused_until)
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Negotiate, NegotiateAndEcho, Wait};
    use super::*;

    #[test]
    fn pause_between_turns_follows_the_echo_and_ends_without_one() {
        let start = crate::test_epoch();
        let at = |ms| start + Duration::from_millis(ms);
        let mut queue = OfferQueue::default();
        let first = [1, 2, 3, 4, 3].map(|peer| queue.admit(start, PeerId(peer), 300));
        assert_eq!(first, [Negotiate, NegotiateAndEcho, Wait, Wait, Wait]);
        queue.handle_echo(at(1), PeerId(1));
        assert_eq!(queue.deadline(), Some(at(500)));
        queue.handle_echo(at(10), PeerId(2));
        assert_eq!(queue.deadline(), Some(at(40)));
        assert_eq!(queue.pop_due(at(39)), None);
        assert_eq!(
            queue.admit(at(40), PeerId(1), 300),
            Wait,
            "others are first"
        );
        assert_eq!(queue.pop_due(at(40)), Some(PeerId(3)));
        assert_eq!(queue.admit(at(40), PeerId(3), 600), NegotiateAndEcho);
        let later = [540; 3].map(|ms| queue.pop_due(at(ms)));
        assert_eq!(later, [Some(PeerId(4)), Some(PeerId(1)), None]);
        assert_eq!(queue.deadline(), None);
    }
}
