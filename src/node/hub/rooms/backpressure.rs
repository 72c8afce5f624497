//! Pauses senders of reliable data whose readers are on other nodes and fall behind.
//!
//! ```text
//! sender's node ─ Data ─► readers' node: RemoteSender counts what its readers have not taken
//!       ▲                        │ too much, or little again
//!       └──────── Pace ◄─────────┘ the sender's window stays closed until Pace says "go on", or until FORGET
//! ```
//! Readers on the sender's own node hold the shares of its messages themselves.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_media::backlog::{Backlog, Share};
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};

use super::{Outgoing, Rooms};
use crate::mesh::{Body, proto};

/// Bytes on their way to readers here at which a sender on another node is paused.
const PAUSE_FROM: usize = Backlog::FULL / 2;
/// Bytes at which it may go on. Above 0, so that readers have something to take until the sender
/// has heard of it.
const GO_ON_FROM: usize = Backlog::FULL / 8;
/// How often a pause is repeated.
const REPEAT: Duration = Duration::from_secs(1);
/// A pause that is not repeated for this long has ended: the readers' node is gone, or its message
/// was lost.
const FORGET: Duration = Duration::from_secs(3);

/// A sender on another node, as its readers' node sees it.
pub(super) struct RemoteSender {
    home: NodeId,
    backlog: Backlog,
    /// When its node was told last that it is paused; `None`: it is not.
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

    /// Counts a message that came from the sender's node.
    pub(super) fn add(&mut self, home: NodeId, bytes: usize) -> Share {
        if std::mem::replace(&mut self.home, home) != home {
            self.paused = None;
        }
        self.backlog.add(bytes)
    }

    /// What the sender's node is to be told now, if anything: whether the sender is paused.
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
    /// When each node said so last, and the share that keeps the sender's window closed.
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

    /// Forgets old pauses; whether one is left.
    fn is_paused(&mut self, now: Instant) -> bool {
        let is_new = |at: &Instant| now.saturating_duration_since(*at) < FORGET;
        self.nodes.retain(|_, (at, _)| is_new(at));
        !self.nodes.is_empty()
    }
}

impl Rooms {
    /// Tells a sender's node if the readers here have fallen behind, or have caught up.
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

    /// Another node pauses a local sender, or lets it go on.
    pub(super) fn take_pace(&mut self, now: Instant, from: NodeId, pace: proto::Pace) {
        let key = (RoomName(pace.room), ParticipantSid(pace.sid));
        let local = self.rooms.get_mut(&key.0);
        let session = local.and_then(|local| local.sessions.get_mut(&key.1));
        if let Some(session) = session {
            session.paused_by.set(now, from, pace.wait);
            self.paused_local.insert(key);
        }
    }

    /// Whether a sender waits for its readers, here or elsewhere.
    pub fn has_paused(&self) -> bool {
        !self.paused_remote.is_empty() || !self.paused_local.is_empty()
    }

    /// Checks all paused senders, here and elsewhere.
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
