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

use super::{Outgoing, Rooms};
use crate::mesh::{Body, proto};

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
    fn is_paused(&mut self, now: Instant) -> bool {
        let is_new = |at: &Instant| now.saturating_duration_since(*at) < PAUSE_TIMEOUT;
        self.nodes.retain(|_, (at, _)| is_new(at));
        !self.nodes.is_empty()
    }
}

impl Rooms {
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
                room: name.0.clone(),
                sid: sid.0.clone(),
                wait,
            };
            let outgoing = Outgoing::new(&self.state, home, Body::Backpressure(update), true);
            self.outgoing.push(outgoing);
        }
        if is_paused {
            self.paused_remote.insert((name.clone(), sid.clone()));
        }
    }

    /// Handles another node's request to pause or resume a local sender.
    pub(super) fn handle_backpressure(
        &mut self,
        now: Instant,
        from: NodeId,
        update: proto::Backpressure,
    ) {
        let key = (RoomName(update.room), ParticipantSid(update.sid));
        let local = self.rooms.get_mut(&key.0);
        let session = local.and_then(|local| local.sessions.get_mut(&key.1));
        if let Some(session) = session {
            session.paused_by.set(now, from, update.wait);
            self.paused_local.insert(key);
        }
    }

    /// Returns whether any local or remote sender is paused.
    pub fn has_paused(&self) -> bool {
        !self.paused_remote.is_empty() || !self.paused_local.is_empty()
    }

    /// Rechecks each sender that backpressure has paused, local or remote. Extends or ends the
    /// pause.
    pub fn poll_backpressure(&mut self, now: Instant) {
        for (name, sid) in std::mem::take(&mut self.paused_remote) {
            self.update_backpressure(now, &name, &sid);
        }
        let rooms = &mut self.rooms;
        self.paused_local.retain(|(name, sid)| {
            let local = rooms.get_mut(name);
            let session = local.and_then(|local| local.sessions.get_mut(sid));
            session.is_some_and(|session| session.paused_by.is_paused(now))
        });
    }
}
