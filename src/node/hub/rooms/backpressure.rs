//! Backpressure across nodes: pauses a sender of reliable data while remote receivers lag.
//!
//! ```text
//! sender's node ─ Data ─► receivers' node: RemoteSender counts unread bytes
//!       ▲                        │ high or low watermark crossed
//!       └──── Backpressure ◄─────┘ the sender's window stays closed until a resume or a timeout
//! ```
//! Receivers on the sender's own node apply backpressure directly, through `Share` guards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_media::backlog::{Backlog, Share};
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};

use super::{Outgoing, Rooms};
use crate::mesh::{Body, proto};

/// High watermark: unread bytes at which a remote sender is paused.
const HIGH_WATERMARK: usize = Backlog::FULL / 2;
/// Low watermark: unread bytes at which a remote sender resumes. It is above 0 so that receivers
/// stay busy while the resume is in flight.
const LOW_WATERMARK: usize = Backlog::FULL / 8;
/// Interval for repeating a pause request to the sending participant's node, so that the pause does
/// not expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a paused sender resumes unless the pause request is repeated. This covers a
/// failed receiving node and a lost resume request.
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

    /// Returns the backpressure request to send to the sender's node now, if any: true to pause,
    /// false to resume.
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

/// The nodes that apply backpressure to a local participant's data messages.
#[derive(Default)]
pub(super) struct PausedBy {
    backlog: Option<Backlog>,
    /// For each node that requested a pause: the time of its last request, and a guard that blocks
    /// the sender until dropped.
    nodes: BTreeMap<NodeId, (Instant, Share)>,
}

impl PausedBy {
    /// Stores a handle to the sender's `Backlog`, taken from `share`. Later pause requests block
    /// the sender by filling that backlog.
    pub(super) fn note_backlog(&mut self, share: &Share) {
        self.backlog = Some(share.backlog().clone());
    }

    fn set(&mut self, now: Instant, by: NodeId, is_paused: bool) {
        self.nodes.remove(&by);
        if let Some(backlog) = self.backlog.as_ref().filter(|_| is_paused) {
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
    /// Sends a pause or resume to a remote sender's node if its backlog requires one.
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
        let (home, due_update) = (sender.home, sender.due_update(now));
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

    /// Refreshes or ends the pauses of all local and remote senders.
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
