//! Backpressure across nodes: pauses a sender of reliable data while remote receivers lag.
//!
//! The receivers' node counts each remote sender's unread bytes. At the high watermark, it asks the
//! sender's node to pause that sender. The pause ends at the low watermark or after a timeout.
//!
//! Receivers on the sender's own node apply backpressure directly, through `Share` guards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_media::backlog::{Backlog, Share};
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};

use crate::Rooms;
use crate::inbox::Inbox;
use crate::link::Outgoing;
use crate::link::{Body, proto};

/// High watermark: unread bytes at which a remote sender is paused.
const HIGH_WATERMARK: usize = Backlog::FULL / 2;
/// A paused remote sender resumes when its unread bytes fall to this level. The level is above 0,
/// so that receivers still have data to read until new messages arrive.
const LOW_WATERMARK: usize = Backlog::FULL / 8;
/// How often this node repeats its request to pause a sender on another node. The pause expires
/// unless it is repeated.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A paused sender resumes after this time unless the pause request is repeated. Otherwise a failed
/// node or a lost resume request would pause the sender forever.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Backpressure state for a sender on another node.
pub(super) struct RemoteSender {
    home: NodeId,
    backlog: Backlog,
    /// When the last pause was sent to the sender's node. `None` if the sender is not paused.
    paused: Option<Instant>,
}

impl RemoteSender {
    pub(super) fn new(home: NodeId) -> Self {
        Self {
            home,
            backlog: Backlog::default(),
            paused: None,
        }
    }

    /// Counts a received message in the sender's unread bytes until the returned guard is dropped.
    pub(super) fn add(&mut self, home: NodeId, bytes: usize) -> Share {
        if std::mem::replace(&mut self.home, home) != home {
            self.paused = None;
        }
        self.backlog.add(bytes)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.paused.is_none() && self.backlog.bytes() == 0
    }

    /// Returns whether to ask the sender's node to pause (true) or resume (false) the sender.
    /// Returns `None` if no request is due.
    fn due_update(&mut self, now: Instant) -> Option<bool> {
        let bytes = self.backlog.bytes();
        match self.paused {
            None if bytes >= HIGH_WATERMARK => {
                self.paused = Some(now);
                Some(true)
            }
            Some(_) if bytes <= LOW_WATERMARK => {
                self.paused = None;
                Some(false)
            }
            Some(at) if now.saturating_duration_since(at) >= REFRESH_INTERVAL => {
                self.paused = Some(now);
                Some(true)
            }
            _ => None,
        }
    }
}

/// The nodes that asked this node to pause a local participant's data messages.
#[derive(Default)]
pub(super) struct PausedBy {
    backlog: Option<Backlog>,
    /// The nodes that asked to pause this participant's data messages. Each entry has the time of
    /// the last request, and a guard that keeps the participant paused.
    nodes: BTreeMap<NodeId, (Instant, Share)>,
}

impl PausedBy {
    /// Remembers the sending client's `Backlog`. When another node requests a pause, this backlog
    /// is marked as full, which blocks the client.
    pub(super) fn note_backlog(&mut self, share: &Share) {
        self.backlog = Some(share.backlog().clone());
    }

    fn set(&mut self, now: Instant, by: NodeId, is_paused: bool) {
        self.nodes.remove(&by);
        if let Some(backlog) = self.backlog.as_ref()
            && is_paused
        {
            self.nodes.insert(by, (now, backlog.stop()));
        }
    }

    /// Removes expired pauses and returns whether any remains.
    pub(super) fn is_paused(&mut self, now: Instant) -> bool {
        let is_new = |at: &Instant| now.saturating_duration_since(*at) < PAUSE_TIMEOUT;
        self.nodes.retain(|_, (at, _)| is_new(at));
        !self.nodes.is_empty()
    }
}

impl<I: Inbox> Rooms<I> {
    /// Asks a remote participant's home to pause or resume that participant's data messages,
    /// depending on the backlog here.
    pub(super) fn update_backpressure(
        &mut self,
        now: Instant,
        name: &RoomName,
        sid: &ParticipantSid,
    ) {
        let local = self.rooms.get_mut(name);
        let Some(sender) = local.and_then(|local| local.remote_senders.get_mut(sid)) else {
            return;
        };
        let home = sender.home;
        let due_update = sender.due_update(now);
        let is_paused = sender.paused.is_some();
        if let Some(wait) = due_update {
            let update = proto::Backpressure {
                room: name.key().to_owned(),
                sid: sid.0.clone(),
                wait,
            };
            let outgoing = Outgoing::new(&self.state, home, Body::Backpressure(update), true);
            self.outgoing.push(outgoing);
        }
        if is_paused {
            self.polled.add(now, name);
        }
    }

    /// Handles another node's request to pause or resume a local sender.
    pub(super) fn handle_backpressure(
        &mut self,
        now: Instant,
        from: NodeId,
        update: proto::Backpressure,
    ) {
        let name = RoomName::from_key(update.room);
        let local = self.rooms.get_mut(&name);
        if let Some(client) =
            local.and_then(|local| local.clients.get_mut(&ParticipantSid(update.sid)))
        {
            client.paused_by.set(now, from, update.wait);
            self.polled.add(now, &name);
        }
    }

    /// Extends or ends the pause of each of a room's remote senders.
    pub(super) fn poll_backpressure(&mut self, now: Instant, name: &RoomName) {
        let senders = self
            .rooms
            .get(name)
            .into_iter()
            .flat_map(|local| &local.remote_senders);
        let paused = senders.filter(|(_, sender)| sender.paused.is_some());
        for sid in Vec::from_iter(paused.map(|(sid, _)| sid.clone())) {
            self.update_backpressure(now, name, &sid);
        }
    }
}
