//! The participant list of a large room, encoded once per node and sent in batches.
//!
//! A node keeps one [`Roster`] per room. It withholds the events about participants without tracks
//! from the other sessions, and sends them one [`Batch`] per second instead. A session compares the
//! batch with the list that its client has, which is a persistent map that all sessions share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Identity, ParticipantSid};
use flotilla_model::map::{Map, changes};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::room::Room;
use prost::Message as _;

use crate::{convert, wire};

/// Room size above which updates about participants without tracks are batched.
pub(crate) const BATCH_ABOVE: usize = 100;
/// Interval between batches.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Participants by identity.
pub(crate) type List = Map<Identity, Arc<Participant>>;

/// Which participants a client sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum View {
    /// All participants in the log that are not hidden.
    Room,
    /// Only those on the stage, and the featured ones. This is the view of the audience.
    Stage,
}

impl View {
    pub(crate) fn shows(self, participant: &Participant) -> bool {
        !participant.permission.hidden && (self == Self::Room || participant.is_shown_to_viewers())
    }
}

/// The encoded `ParticipantInfo` of each participant of a room. Cloning takes constant time.
#[derive(Clone, Debug, Default)]
pub struct Infos {
    list: List,
    encoded: Map<Identity, (Arc<Participant>, Bytes)>,
}

impl Infos {
    fn refresh(&mut self, room: &Room, region: &str) {
        let before = std::mem::replace(&mut self.list, List::clone(&room.participants));
        for (identity, old, new) in changes(&before, &room.participants) {
            match new {
                Some(new) if old.is_some_and(|old| has_same_info(old, new)) => continue,
                Some(new) => {
                    let entry = (Arc::clone(new), encode(new, region));
                    self.encoded.insert(identity.clone(), entry)
                }
                None => self.encoded.remove(identity),
            };
        }
    }

    /// Returns a participant's `ParticipantInfo`. Encodes it only if the stored one is outdated.
    pub(crate) fn of(&self, participant: &Arc<Participant>, region: &str) -> Bytes {
        match self.encoded.get(&participant.identity) {
            Some((known, info)) if has_same_info(known, participant) => info.clone(),
            _ => encode(participant, region),
        }
    }
}

/// Whether two records have the same `ParticipantInfo`. In a mass takeover they differ in their home.
fn has_same_info(one: &Arc<Participant>, other: &Arc<Participant>) -> bool {
    Arc::ptr_eq(one, other)
        || (one.version, one.joined_at, one.state) == (other.version, other.joined_at, other.state)
            && one.sid == other.sid
            && one.presence.imported_from == other.presence.imported_from
            && !(one.has_tracks() || other.has_tracks())
}

fn encode(participant: &Participant, region: &str) -> Bytes {
    let info = convert::participant_info(participant, region);
    info.encode_to_vec().into()
}

fn concerns_featured(event: &RoomEvent) -> bool {
    match event {
        RoomEvent::ParticipantJoined(one)
        | RoomEvent::ParticipantLeft {
            participant: one, ..
        } => one.featured_at.is_some(),
        RoomEvent::ParticipantUpdated {
            participant,
            before,
        } => participant.featured_at.or(before.featured_at).is_some(),
        _ => false,
    }
}

/// The logged participants' sessions that need a room event at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipients<'a> {
    /// Every session.
    All,
    /// The session of this participant.
    Subject(&'a ParticipantSid),
    /// No session.
    None,
}

/// Batches the participant updates of one room on one node.
#[derive(Debug)]
pub struct Roster {
    batch_above: usize,
    infos: Infos,
    /// The participants as of the last batch.
    sent: List,
    /// The last records of the participants that have left since the last batch.
    departed: BTreeMap<ParticipantSid, (Arc<Participant>, LeaveReason)>,
    due: Option<Instant>,
}

impl Default for Roster {
    fn default() -> Self {
        Self::new(BATCH_ABOVE)
    }
}

impl Roster {
    /// Creates a roster that batches updates while the room has more than `batch_above`
    /// participants.
    #[must_use]
    pub fn new(batch_above: usize) -> Self {
        Self {
            batch_above,
            infos: Infos::default(),
            sent: List::new(),
            departed: BTreeMap::new(),
            due: None,
        }
    }

    /// Returns the sessions that need `event` at once. The others learn of it from the next batch.
    /// `room` is the state after the event's log entry, or `None` if that entry closed the room.
    pub fn handle_event<'a>(
        &mut self,
        now: Instant,
        event: &'a RoomEvent,
        room: Option<&'a Room>,
    ) -> Recipients<'a> {
        let is_large = room.is_some_and(|room| room.participants.len() > self.batch_above);
        // Viewers learn of featured participants only from batches, which bounds what a change costs.
        if concerns_featured(event) && room.is_some_and(|room| !room.audience_nodes().is_empty()) {
            self.due.get_or_insert(now + BATCH_INTERVAL);
        }
        let is_plain = |one: &Participant| !one.has_tracks() && !one.is_recorder();
        let subject = match event {
            // Each session of a closed room needs only its own departure.
            RoomEvent::ParticipantLeft { participant, .. }
                if room.is_none() && self.sent.len() > self.batch_above =>
            {
                return Recipients::Subject(&participant.sid);
            }
            _ if !is_large => return Recipients::All,
            RoomEvent::RoutesChanged => return Recipients::None,
            RoomEvent::ParticipantMoved { participant, .. } => {
                return Recipients::Subject(&participant.sid);
            }
            RoomEvent::SubscriptionsChanged { identity }
            | RoomEvent::SubscriptionPermissionChanged {
                subscriber: identity,
                ..
            } => {
                let subject = room.and_then(|room| room.participants.get(identity));
                return subject.map_or(Recipients::None, |one| Recipients::Subject(&one.sid));
            }
            RoomEvent::ParticipantJoined(one) if is_plain(one) => one,
            RoomEvent::ParticipantUpdated {
                participant: one,
                before,
            } if is_plain(one) && has_same_details(before, one) => one,
            RoomEvent::ParticipantLeft {
                participant: one,
                reason,
            } if is_plain(one) => {
                let departure = (Arc::clone(one), *reason);
                self.departed.insert(one.sid.clone(), departure);
                one
            }
            _ => return Recipients::All,
        };
        self.due.get_or_insert(now + BATCH_INTERVAL);
        Recipients::Subject(&subject.sid)
    }

    /// Returns when the next batch is due.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Whether other sessions may not know of this participant yet, because its join awaits a batch.
    #[must_use]
    pub fn withholds(&self, participant: &Participant) -> bool {
        let sent = self.sent.get(&participant.identity);
        self.due.is_some() && sent.is_none_or(|one| one.sid != participant.sid)
    }

    /// Returns the encoded participants for a joining or resuming session. A small room has none.
    pub fn infos(&mut self, room: &Room, region: &str) -> Infos {
        if room.participants.len() > self.batch_above {
            self.infos.refresh(room, region);
        } else {
            self.infos = Infos::default();
        }
        self.infos.clone()
    }

    /// Builds the batch that is due. All events that led to `room` must have been handled.
    pub fn take_batch(&mut self, room: &Arc<Room>, region: &str) -> Batch {
        self.due = None;
        let departed = std::mem::take(&mut self.departed).into_iter();
        let departed = departed.map(|(sid, (one, reason))| {
            let info = convert::departed_info(&one, reason, region);
            (sid, info.encode_to_vec().into())
        });
        let mut batch = Batch {
            room: Arc::clone(room),
            before: std::mem::replace(&mut self.sent, List::clone(&room.participants)),
            infos: self.infos(room, region),
            departed: departed.collect(),
            updates: [Vec::new(), Vec::new()],
        };
        batch.updates = [View::Room, View::Stage].map(|view| {
            let infos = batch.changes_since(&batch.before, view, region, |_| true, false);
            wire::participant_updates(&infos)
        });
        batch
    }
}

/// The changes to a room's participants within one interval.
#[derive(Debug)]
pub struct Batch {
    /// The room after the changes.
    pub(crate) room: Arc<Room>,
    before: List,
    infos: Infos,
    departed: BTreeMap<ParticipantSid, Bytes>,
    /// The encoded responses for a client that has the list `before`, by [`View`].
    updates: [Vec<Bytes>; 2],
}

impl Batch {
    /// Returns the responses that all clients share whose list is that of the previous batch.
    /// Returns `None` for any other `list`.
    pub(crate) fn shared_updates(&self, list: &List, view: View) -> Option<&[Bytes]> {
        let updates = &self.updates[view as usize];
        list.ptr_eq(&self.before).then_some(updates)
    }

    /// Returns the `ParticipantInfo`s that bring a client from `list` to this batch, departures
    /// first. `reports_replaced` includes the departure of a participant whose identity has returned.
    pub(crate) fn changes_since(
        &self,
        list: &List,
        view: View,
        region: &str,
        is_wanted: impl Fn(&Participant) -> bool,
        reports_replaced: bool,
    ) -> Vec<Bytes> {
        let mut departures = Vec::new();
        let mut present = Vec::new();
        for (_, old, new) in changes(list, &self.room.participants) {
            let [old, new] = [old, new].map(|one| one.filter(|one| view.shows(one)));
            let is_same = old.zip(new).is_some_and(|(old, new)| old.sid == new.sid);
            if let Some(old) = old
                && (new.is_none() || reports_replaced && !is_same)
            {
                let known = self.departed.get(&old.sid).cloned();
                departures.push(known.unwrap_or_else(|| departure(old, region)));
            }
            let is_known = |new: &Participant| {
                is_same
                    && old.is_some_and(|old| old.state == new.state && has_same_details(old, new))
            };
            if let Some(new) = new.filter(|new| !is_known(new) && is_wanted(new)) {
                present.push(self.infos.of(new, region));
            }
        }
        departures.append(&mut present);
        departures
    }
}

/// Encodes the departure of a participant whose last record and reason are unknown.
fn departure(listed: &Participant, region: &str) -> Bytes {
    let mut info = convert::departed_info(listed, LeaveReason::Unknown, region);
    info.version = info.version.saturating_add(1);
    info.encode_to_vec().into()
}

/// Returns whether two versions of a participant have the same name, metadata, attributes,
/// permission and data tracks.
fn has_same_details(one: &Participant, other: &Participant) -> bool {
    one.name == other.name
        && one.metadata == other.metadata
        && one.attributes == other.attributes
        && one.permission == other.permission
        && one.data_tracks == other.data_tracks
}
