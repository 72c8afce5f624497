//! Backpressure across nodes: pauses a sender of reliable data while remote receivers lag.
//!
//! ```text
//! sender's node ─ Data ─► receivers' node: RemoteSender counts unread bytes
//!       ▲                        │ high or low watermark crossed
//!       └──────── Pace ◄─────────┘ the sender's window stays closed until a resume or a timeout
//! ```
//! Receivers on the sender's own node hold shares of its backlog directly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_media::backlog::{Backlog, Share};
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};

use super::{Outgoing, Rooms};
use crate::mesh::{Body, proto};

/// High watermark: unread bytes at which a remote sender is paused.
const PAUSE_FROM: usize = Backlog::FULL / 2;
/// Low watermark: unread bytes at which a remote sender resumes. It is above 0 so that receivers
/// stay busy while the resume is in flight.
const GO_ON_FROM: usize = Backlog::FULL / 8;
/// Interval for refreshing a pause at the sender's node.
const REPEAT: Duration = Duration::from_secs(1);
/// Timeout for a pause that is not refreshed, because the receivers' node failed or its message was
/// lost.
const FORGET: Duration = Duration::from_secs(3);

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

    /// Adds a received message to the sender's backlog.
    pub(super) fn add(&mut self, home: NodeId, bytes: usize) -> Share {
        if std::mem::replace(&mut self.home, home) != home {
            self.paused = None;
        }
        self.backlog.add(bytes)
    }

    /// Returns the update due for the sender's node, if any: true to pause, false to resume.
    fn news(&mut self, now: Instant) -> Option<bool> {
        let bytes = self.backlog.bytes();
        match self.paused {
            None if bytes >= PAUSE_FROM => {
                self.paused = Some(now);
                Some(true)
            }
            Some(_) if bytes <= GO_ON_FROM => {
                self.paused = None;
                Some(false)
            }
            Some(at) if now.saturating_duration_since(at) >= REPEAT => {
                self.paused = Some(now);
                Some(true)
            }
            _ => None,
        }
    }
}

/// The nodes that have paused a local sender.
#[derive(Default)]
pub(super) struct PausedBy {
    backlog: Option<Backlog>,
    /// For each node, the time of its last pause and the share that keeps the sender's window
    /// closed.
    nodes: BTreeMap<NodeId, (Instant, Share)>,
}

impl PausedBy {
    /// Learns the sender's backlog from one of its messages.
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
        let is_new = |at: &Instant| now.saturating_duration_since(*at) < FORGET;
        self.nodes.retain(|_, (at, _)| is_new(at));
        !self.nodes.is_empty()
    }
}

impl Rooms {
    /// Sends a pause or resume to a remote sender's node if its backlog requires one.
    pub(super) fn pace_sender(&mut self, now: Instant, name: &RoomName, sid: &ParticipantSid) {
        let local = self.rooms.get_mut(name);
        let Some(sender) = local.and_then(|local| local.remote_senders.get_mut(sid)) else {
            return;
        };
        let (home, news) = (sender.home, sender.news(now));
        let is_paused = sender.paused.is_some();
        if let Some(wait) = news {
            let pace = proto::Pace {
                room: name.0.clone(),
                sid: sid.0.clone(),
                wait,
            };
            let outgoing = Outgoing::new(&self.state, home, Body::Pace(pace), true);
            self.outgoing.push(outgoing);
        }
        if is_paused {
            self.paused_remote.insert((name.clone(), sid.clone()));
        }
    }

    /// Handles another node's request to pause or resume a local sender.
    pub(super) fn take_pace(&mut self, now: Instant, from: NodeId, pace: proto::Pace) {
        let key = (RoomName(pace.room), ParticipantSid(pace.sid));
        let local = self.rooms.get_mut(&key.0);
        let session = local.and_then(|local| local.sessions.get_mut(&key.1));
        if let Some(session) = session {
            session.paused_by.set(now, from, pace.wait);
            self.paused_local.insert(key);
        }
    }

    /// Returns whether any local or remote sender is paused.
    pub fn has_paused(&self) -> bool {
        !self.paused_remote.is_empty() || !self.paused_local.is_empty()
    }

    /// Refreshes or ends the pauses of all local and remote senders.
    pub fn pace(&mut self, now: Instant) {
        for (name, sid) in std::mem::take(&mut self.paused_remote) {
            self.pace_sender(now, &name, &sid);
        }
        let rooms = &mut self.rooms;
        self.paused_local.retain(|(name, sid)| {
            let local = rooms.get_mut(name);
            let session = local.and_then(|local| local.sessions.get_mut(sid));
            session.is_some_and(|session| session.paused_by.is_paused(now))
        });
    }
}
