//! Follows the senders of data messages that clients list although they do not otherwise see them.
//!
//! A node keeps one [`Senders`] per room with an audience. A viewer's home reports its changes and its
//! departure, and the log does so for a logged sender. Once a second, the node passes these
//! [`Changes`] to all sessions. Each forwards those of the senders that it has introduced.
//!
//! Changes of senders may use half as many bytes as the chat, and further ones arrive later. A
//! sender on a lost node stays listed for 45 s, in which it may resume. A resuming client gets the
//! last 200 departures. After a resume on another node, it gets a sender's changes only from that
//! sender's next message on.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::encoding::digest;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, UnixMillis, fnv1a};
use flotilla_model::room::Room;
use livekit_protocol::ParticipantInfo;
use livekit_protocol::participant_info::State;
use prost::Message as _;

use super::Departure;
use crate::convert::{departure, disconnected, introduction};
use crate::data::DataOut;

/// Number of senders that one client lists.
pub(super) const INTRODUCED_MAX: usize = 200;
/// Number of senders that a node follows per room. Beyond it, the longest silent ones count as gone.
const FOLLOWED_MAX: usize = 4096;
/// How long a change waits, so that it follows the messages behind the sender's introduction.
const CHANGE_DELAY: Duration = Duration::from_millis(300);
/// How long this node's log may lack a logged sender.
const LOG_LAG_MAX: Duration = Duration::from_secs(3);

pub(super) fn key_of(identity: &str) -> u64 {
    fnv1a(identity.as_bytes())
}

/// The senders whose introductions have reached this node.
#[derive(Debug, Default)]
pub struct Senders {
    /// By the digest of the sid, which names a session in audience reports.
    followed: BTreeMap<u64, Followed>,
    /// The newest update of each sid, with the time at which sessions get it.
    pending: BTreeMap<String, (Instant, ParticipantInfo)>,
    /// The last departures, newest first.
    departures: VecDeque<Departure>,
}

#[derive(Debug)]
struct Followed {
    sid: ParticipantSid,
    identity: Identity,
    /// The home of a viewer. `None` for a logged sender.
    home: Option<NodeId>,
    heard_at: Instant,
    /// When the sender counts as gone, because no node can report its departure.
    expires: Option<Instant>,
}

/// The senders' updates of one interval, by the hash of the identity and by sid.
#[derive(Debug, Default)]
pub struct Changes(BTreeMap<u64, BTreeMap<String, Change>>);

#[derive(Debug)]
pub(super) struct Change {
    pub(super) identity: Identity,
    version: u32,
    pub(super) has_left: bool,
    /// The encoded `ParticipantInfo`.
    pub(super) info: Bytes,
}

impl Changes {
    /// Returns the change that supersedes the encoded `ParticipantInfo` which a client has.
    pub(super) fn after(&self, key: u64, known: &Bytes) -> Option<&Change> {
        let by_sid = self.0.get(&key)?;
        let known = ParticipantInfo::decode(known.clone()).ok()?;
        by_sid
            .get(&known.sid)
            .filter(|change| change.has_left || change.version > known.version)
    }

    pub(super) fn departures(&self) -> impl Iterator<Item = (u64, &Change)> {
        let all = self
            .0
            .iter()
            .flat_map(|(key, by_sid)| by_sid.values().map(|one| (*key, one)));
        all.filter(|(_, change)| change.has_left)
    }
}

impl Senders {
    /// Follows the sender of a message that has an introduction. `home` is set for a viewer.
    pub fn handle_message(&mut self, now: Instant, message: &DataOut, home: Option<NodeId>) {
        if !message.sender.is_empty() {
            let followed = Followed {
                sid: message.from.clone(),
                identity: message.from_identity.clone(),
                home,
                heard_at: now,
                expires: None,
            };
            self.followed.insert(digest(&message.from), followed);
        }
    }

    /// Queues an [`introduction`] or a [`departure`] for the sessions.
    pub fn handle_update(&mut self, now: Instant, info: ParticipantInfo) {
        let session = digest(&ParticipantSid(info.sid.clone()));
        if info.state() == State::Disconnected {
            self.followed.remove(&session);
        } else if !self.followed.contains_key(&session) {
            return;
        }
        let entry = self.pending.entry(info.sid.clone());
        let (_, known) = entry.or_insert((now + CHANGE_DELAY, ParticipantInfo::default()));
        if known.version <= info.version {
            *known = info;
        }
    }

    /// Queues the update of a logged sender. `region` is this node's.
    pub fn handle_event(&mut self, now: Instant, event: &RoomEvent, region: &str) {
        let (sender, reason) = match event {
            RoomEvent::ParticipantJoined(participant)
            | RoomEvent::ParticipantUpdated { participant, .. } => (participant, None),
            RoomEvent::ParticipantLeft {
                participant,
                reason,
            } => (participant, Some(*reason)),
            _ => return,
        };
        if self.followed.contains_key(&digest(&sender.sid)) {
            let info = match reason {
                Some(reason) => departure(sender, reason),
                None => introduction(sender, region),
            };
            self.handle_update(now, info);
        }
    }

    /// Records that the viewer whose sid has the digest `session` has resumed on `home`.
    pub fn handle_arrival(&mut self, session: u64, home: NodeId) {
        if let Some(followed) = self.followed.get_mut(&session) {
            followed.home = Some(home);
            followed.expires = None;
        }
    }

    /// Lets the viewers of the nodes for which `is_lost` holds leave at `at`, unless they resume.
    pub fn expire(&mut self, at: Instant, is_lost: impl Fn(NodeId) -> bool) {
        for followed in self.followed.values_mut() {
            if followed.home.is_some_and(&is_lost) {
                followed.expires.get_or_insert(at);
            }
        }
    }

    /// Returns the changes that are due, if any. Call it once a second. Beyond about `bytes_max`, the
    /// newer updates of present senders wait.
    pub fn tick(
        &mut self,
        now: Instant,
        wall: UnixMillis,
        room: &Room,
        bytes_max: usize,
    ) -> Option<Changes> {
        self.end_expired(now, room);
        let mut changes = Changes::default();
        let mut due: Vec<_> = self
            .pending
            .extract_if(.., |_, (due, _)| *due <= now)
            .collect();
        due.sort_by_key(|(_, (due, _))| *due);
        let mut bytes = 0;
        for (sid, (due, info)) in due {
            let has_left = info.state() == State::Disconnected;
            if !has_left {
                if bytes > bytes_max {
                    self.pending.insert(sid, (due, info));
                    continue;
                }
                bytes += info.encoded_len();
            }
            if has_left {
                self.departures
                    .push_front(Departure::of_sender(&info, wall));
            }
            let change = Change {
                identity: info.identity.as_str().into(),
                version: info.version,
                has_left,
                info: info.encode_to_vec().into(),
            };
            changes
                .0
                .entry(key_of(&info.identity))
                .or_default()
                .insert(sid, change);
        }
        self.departures.truncate(INTRODUCED_MAX);
        (!changes.0.is_empty()).then_some(changes)
    }

    fn end_expired(&mut self, now: Instant, room: &Room) {
        for followed in self.followed.values_mut() {
            if room.participants.with_sid(&followed.sid).is_some() {
                followed.home = None;
                followed.expires = None;
            } else if followed.home.is_none() {
                followed.expires.get_or_insert(now + LOG_LAG_MAX);
            }
        }
        if let excess @ 1.. = self.followed.len().saturating_sub(FOLLOWED_MAX) {
            let mut all: Vec<_> = self.followed.values_mut().collect();
            for oldest in all.select_nth_unstable_by_key(excess, |one| one.heard_at).0 {
                oldest.expires = Some(now);
            }
        }
        for (_, gone) in self
            .followed
            .extract_if(.., |_, one| one.expires.is_some_and(|at| at <= now))
        {
            let info = disconnected(&gone.sid, &gone.identity, u32::MAX);
            self.pending.insert(gone.sid.0, (now, info));
        }
    }

    /// Returns the identity of a followed sender.
    #[must_use]
    pub fn identity_of(&self, sid: &ParticipantSid) -> Option<&Identity> {
        self.followed.get(&digest(sid)).map(|one| &one.identity)
    }

    /// Returns the last departures, which a resuming client may have missed.
    pub fn departures(&self) -> impl Iterator<Item = Departure> {
        self.departures.iter().cloned()
    }

    /// Whether no viewer is followed, and no update waits.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.followed.values().all(|one| one.home.is_none())
    }
}
