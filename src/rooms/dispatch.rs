//! Passes room events and speaker levels to the local sessions that need them.
//!
//! In a large room, its roster withholds most events and the sessions get a batch instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use flotilla_model::State;
use flotilla_model::event::Change;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{NodeId, RoomName, TrackSid};
use flotilla_model::participant::Participant;
use flotilla_signal::roster::{Infos, Recipients};

use crate::inbox::{Inbox, Update};
use crate::link::{Body, Outgoing, proto};
use crate::{LocalRoom, Rooms};

/// Number of a room's last audible tracks that a node remembers.
const SPEAKERS_MAX: usize = 4;

impl<I: Inbox> LocalRoom<I> {
    /// Returns the inboxes of the participants in the log, and then those of the viewers.
    pub(super) fn inboxes(&self) -> impl Iterator<Item = &I> {
        let logged = self.sessions.values().map(|session| &session.inbox);
        logged.chain(self.audience.iter().flat_map(|audience| audience.inboxes()))
    }

    pub(super) fn deliver_levels(&mut self, levels: Arc<[(TrackSid, f32)]>) {
        for (track, _) in levels.iter().filter(|(_, level)| *level > 0.0) {
            self.speakers.retain(|known| known != track);
            if self.speakers.len() == SPEAKERS_MAX {
                self.speakers.remove(0);
            }
            self.speakers.push(track.clone());
        }
        for inbox in self.inboxes() {
            inbox.offer_update(Update::Speakers(levels.clone()));
        }
    }
}

impl<I: Inbox> Rooms<I> {
    /// Delivers the event at `index` of `change` to the sessions of logged participants.
    pub(super) fn deliver_event(
        &mut self,
        now: Instant,
        name: &RoomName,
        event: &RoomEvent,
        (change, index): (&Arc<Change>, usize),
    ) {
        let Some(local) = self.rooms.get_mut(name).filter(|local| local.has_clients()) else {
            return;
        };
        let room = change.state.rooms.get(name).map(Arc::as_ref);
        let was_due = local.roster.deadline();
        let recipients = local.roster.handle_event(now, event, room);
        if let Some(due) = local.roster.deadline()
            && was_due.is_none()
        {
            self.batches.push_back((due, name.clone()));
        }
        let deliver = |inbox: &I| {
            let change = change.clone();
            inbox.update(Update::Event { change, index });
        };
        match recipients {
            Recipients::All => local.sessions.values().for_each(|one| deliver(&one.inbox)),
            Recipients::Subject(sid) => {
                if let Some(session) = local.sessions.get(sid) {
                    deliver(&session.inbox);
                }
            }
            Recipients::None => {}
        }
        if let Some(audience) = &local.audience
            && recipients == Recipients::All
            && concerns_audience(event)
        {
            audience.inboxes().for_each(deliver);
        }
    }

    /// Returns when [`Self::handle_timeout`] is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let is_complete = self.revision == self.state.revision;
        let batch = match self.batches.front() {
            Some((due, _)) if is_complete => Some(*due),
            _ => None,
        };
        [batch, self.audiences.deadline(), self.polled.at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Sends the batches of participant updates that are due. Waits for the end of a log entry,
    /// because a batch must not be ahead of the events.
    pub(super) fn send_batches(&mut self, now: Instant) {
        let is_complete = self.revision == self.state.revision;
        while let Some((_, name)) = self
            .batches
            .pop_front_if(|(due, _)| is_complete && *due <= now)
        {
            if let Some((local, room)) = self.rooms.get_mut(&name).zip(self.state.rooms.get(&name))
            {
                let region = region_of(&self.state, self.node);
                let batch = Arc::new(local.roster.take_batch(room, region));
                for inbox in local.inboxes() {
                    inbox.update(Update::Batch(Arc::clone(&batch)));
                }
            } else if let Some(local) = self.rooms.get_mut(&name) {
                local.roster = Default::default();
            }
        }
    }

    /// Returns a room's encoded participants and its number of viewers, for a session that joins or
    /// resumes.
    pub fn roster(&mut self, name: &RoomName) -> (Infos, u32) {
        let Some((local, room)) = self.rooms.get_mut(name).zip(self.state.rooms.get(name)) else {
            return Default::default();
        };
        let infos = local.roster.infos(room, region_of(&self.state, self.node));
        (infos, local.viewer_count())
    }

    /// Whether a participant is one of the last speakers of a room with many listeners.
    #[must_use]
    pub fn is_speaker(&self, name: &RoomName, participant: &Participant) -> bool {
        let room = self.state.rooms.get(name);
        room.is_some_and(|room| room.participants.len() > 2 * SPEAKERS_MAX)
            && self.rooms.get(name).is_some_and(|local| {
                (local.speakers.iter()).any(|track| participant.tracks.contains_key(track))
            })
    }

    /// Distributes the audio levels of locally published tracks.
    pub fn distribute_levels(&mut self, levels: &[(TrackSid, f32)]) {
        let mut by_room: BTreeMap<&RoomName, Vec<(TrackSid, f32)>> = BTreeMap::new();
        for (track, level) in levels {
            let own = self.tracks.get(track);
            let publisher = own.and_then(|name| self.state.rooms.get(name)?.track(track));
            let forwards = publisher
                .into_iter()
                .flat_map(|(one, _)| one.forwards.keys());
            for room in forwards.chain(own) {
                by_room
                    .entry(room)
                    .or_default()
                    .push((track.clone(), *level));
            }
        }
        for (name, levels) in by_room {
            let room = self.state.rooms.get(name);
            let nodes = room.into_iter().flat_map(|room| room.nodes());
            for node in nodes.filter(|node| *node != self.node) {
                let speakers = proto::Speakers {
                    room: name.key().to_owned(),
                    speakers: levels
                        .iter()
                        .map(|(track, level)| proto::Speaker {
                            track: track.0.clone(),
                            level: *level,
                        })
                        .collect(),
                };
                let body = Body::Speakers(speakers);
                self.outgoing
                    .push(Outgoing::new(&self.state, node, body, false));
            }
            if let Some(local) = self.rooms.get_mut(name) {
                local.deliver_levels(levels.into());
            }
        }
    }
}

pub(super) fn region_of(state: &State, node: NodeId) -> &str {
    state.node(node).map_or("", |node| node.region.as_str())
}

/// Whether viewers need an event: it is about the room, or about a participant on the stage.
fn concerns_audience(event: &RoomEvent) -> bool {
    match event {
        RoomEvent::ParticipantJoined(one)
        | RoomEvent::ParticipantLeft {
            participant: one, ..
        } => one.is_on_stage(),
        RoomEvent::ParticipantUpdated {
            participant,
            before,
        } => participant.is_on_stage() || before.is_on_stage(),
        RoomEvent::Updated
        | RoomEvent::TrackPublished { .. }
        | RoomEvent::TrackUpdated { .. }
        | RoomEvent::TrackUnpublished { .. }
        | RoomEvent::SubscriptionPermissionSet(_) => true,
        RoomEvent::Created(_)
        | RoomEvent::Closed(_)
        | RoomEvent::ParticipantMoved { .. }
        | RoomEvent::SubscriptionsChanged { .. }
        | RoomEvent::SubscriptionPermissionChanged { .. }
        | RoomEvent::AudienceNodesChanged
        | RoomEvent::RoutesChanged => false,
    }
}
