//! Emits checkpoints, from which another node can restore a peer connection.
//!
//! A checkpoint is due on connect, and soon after a stream's first packet or a sequence number
//! rollover. It is also due every `EngineConfig::checkpoint_interval`, unless the connection is
//! idle.

use std::time::{Duration, Instant};

use crate::command::PeerId;
use crate::engine::Engine;
use crate::event::{Event, Urgency};

use crate::peer::snapshot::ConnectionSnapshot;
use crate::tick::{TICK, last_tick};

/// Minimum interval between the takeover checkpoints of a peer connection. It bounds the cost of a
/// client that keeps creating RTP streams.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

impl Engine {
    /// Emits a takeover checkpoint now, if the peer connection is established.
    pub(crate) fn checkpoint(&mut self, now: Instant, id: PeerId) {
        self.checkpoint_before(now, self.next_checkpoint(now), id, Urgency::Urgent);
    }

    /// Emits a takeover checkpoint and schedules the following checkpoint for `next`.
    fn checkpoint_before(&mut self, now: Instant, next: Instant, id: PeerId, urgency: Urgency) {
        let is_routine = urgency == Urgency::Routine;
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let Some(transport) = peer.transport.export() else {
            return;
        };
        if !is_routine {
            peer.checkpoint.bandwidth = self.router.bandwidth(now, id);
            peer.checkpoint.sent = Some(peer.transport.progress());
        }
        let transport = transport.with_bandwidth(peer.checkpoint.bandwidth);
        peer.checkpoint.made = Some((now, peer.transport.progress()));
        peer.checkpoint.due = Some(next);
        if let Some(receiver) = peer.transport.receiver() {
            receiver.take_roc_changed();
        }
        let descriptions = peer.described.take_new();
        let (path, credit) = if is_routine {
            Default::default()
        } else {
            self.checkpoint_path(now, id).unwrap_or_default()
        };

        let snapshot = Box::new(ConnectionSnapshot {
            transport,
            path,
            descriptions,
        });
        self.push_event(Event::Checkpoint {
            peer: id,
            snapshot,
            credit,
            urgency,
        });
    }

    fn next_checkpoint(&self, now: Instant) -> Instant {
        last_tick(self.started, now) + self.config.checkpoint_interval.max(TICK)
    }

    /// Schedules an early takeover checkpoint. Call it after a change that a new home must know
    /// about, such as a new SSRC.
    #[cold]
    pub(crate) fn checkpoint_soon(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let made = peer
            .checkpoint
            .made
            .map_or(now, |(at, _)| at + INTERVAL_MIN);
        let due = made.max(now);
        if peer.checkpoint.due.is_none_or(|known| due < known) {
            peer.checkpoint.due = Some(due);
            peer.checkpoint.is_urgent = true;
            self.reschedule(id);
        }
    }

    /// Emits a takeover checkpoint if it is due and the peer connection's state has changed.
    pub(crate) fn checkpoint_if_due(&mut self, now: Instant, id: PeerId) {
        self.checkpoint_if_due_by(now, now, id);
    }

    /// Emits a takeover checkpoint if one is due at or before `by`. Does nothing if the peer
    /// connection is unchanged.
    pub(crate) fn checkpoint_if_due_by(&mut self, now: Instant, by: Instant, id: PeerId) {
        let due = self.peers.get(&id).and_then(|peer| peer.checkpoint.due);
        if due.is_none_or(|due| by < due) {
            return;
        }
        let next = self.next_checkpoint(by);
        let is_standby_behind = self.is_standby_behind(now, id);
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let progress = peer.transport.progress();
        let is_known = peer.checkpoint.made.is_some_and(|(_, at)| at == progress);
        let stored = peer.checkpoint.bandwidth;
        let is_outdated = |newer| stored.is_none_or(|stored| stored.is_outdated_by(&newer));
        let is_urgent = std::mem::take(&mut peer.checkpoint.is_urgent) || peer.described.is_new();
        let is_needed = is_urgent
            || is_standby_behind
            || self.router.bandwidth(now, id).is_some_and(is_outdated);
        if is_needed || !is_known {
            let is_close = (peer.checkpoint.sent).is_some_and(|sent| progress.is_close_to(sent));
            let urgency = if is_urgent {
                Urgency::Urgent
            } else if is_close && !is_needed {
                Urgency::Routine
            } else {
                Urgency::Periodic
            };
            peer.checkpoint.due = None;
            self.checkpoint_before(now, next, id, urgency);
        } else {
            peer.checkpoint.due = Some(next);
        }
    }
}
