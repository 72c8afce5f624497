//! Reports what another node needs to continue a peer connection, before it is needed.
//!
//! A checkpoint is due when a connection comes up, soon after something that a takeover cannot guess
//! (a stream's first packet, a rollover of its sequence numbers), and every
//! `EngineConfig::checkpoint_interval` as long as packets come. A connection at rest is asked once
//! per interval and reports nothing.

use std::time::{Duration, Instant};

use crate::command::PeerId;
use crate::engine::Engine;
use crate::event::Event;
use crate::takeover::credit::SendCredit;
use crate::takeover::snapshot::ConnectionSnapshot;
use crate::tick::{TICK, last_tick};

/// Least time between two checkpoints of a peer, however much happens: a client that makes up
/// streams costs no more than this.
const PAUSE: Duration = Duration::from_millis(50);

impl Engine {
    /// Reports a peer's state now, if it is connected.
    pub(crate) fn checkpoint(&mut self, now: Instant, id: PeerId) {
        self.checkpoint_before(now, self.next_checkpoint(now), id);
    }

    /// `next`: when the checkpoint after this one is due.
    fn checkpoint_before(&mut self, now: Instant, next: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let Some(transport) = peer.transport.export() else {
            return;
        };
        let (mut path, mut descriptions) = (None, None);
        let mut credit = SendCredit::default();
        if self.config.moves {
            path = peer.path_snapshot(now, id, &self.router);
            descriptions = peer.described.take_new();
            let streams = peer.sent_streams(now, id, &self.router);
            if let Some(sender) = peer.transport.sender() {
                credit = SendCredit::reserve(sender, &streams);
                // A blocked stream makes no progress, but needs further checkpoints to get credit.
                peer.checkpoint.is_urgent |= self
                    .router
                    .block_streams(id, |ssrc| sender.is_blocked(ssrc));
            }
        }
        peer.checkpoint.made = Some((now, peer.transport.progress()));
        peer.checkpoint.due = Some(next);
        if let Some(receiver) = peer.transport.receiver() {
            receiver.take_news();
        }
        let snapshot = Box::new(ConnectionSnapshot {
            transport,
            path,
            descriptions,
        });
        self.push_event(Event::Checkpoint {
            peer: id,
            snapshot,
            credit,
        });
    }

    fn next_checkpoint(&self, now: Instant) -> Instant {
        last_tick(self.started, now) + self.config.checkpoint_interval.max(TICK)
    }

    /// Something came that the last checkpoint does not tell.
    #[cold]
    pub(crate) fn checkpoint_soon(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let made = peer.checkpoint.made.map_or(now, |(at, _)| at + PAUSE);
        let due = made.max(now);
        if peer.checkpoint.due.is_none_or(|known| due < known) {
            peer.checkpoint.due = Some(due);
            peer.checkpoint.is_urgent = true;
            self.reschedule(id);
        }
    }

    /// Reports a peer's state if it is time and the state has changed.
    pub(crate) fn checkpoint_if_due(&mut self, now: Instant, id: PeerId) {
        self.checkpoint_if_due_by(now, now, id);
    }

    /// The same for a checkpoint that is due by the time `by`, which may be ahead.
    pub(crate) fn checkpoint_if_due_by(&mut self, now: Instant, by: Instant, id: PeerId) {
        let next = self.next_checkpoint(by);
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.checkpoint.due.is_none_or(|due| by < due) {
            return;
        }
        let progress = peer.transport.progress();
        let is_known = peer.checkpoint.made.is_some_and(|(_, at)| at == progress);
        if std::mem::take(&mut peer.checkpoint.is_urgent) || !is_known {
            peer.checkpoint.due = None;
            self.checkpoint_before(now, next, id);
        } else {
            peer.checkpoint.due = Some(next);
        }
    }
}
