//! Passes room events and speaker levels to the local sessions that need them.
//!
//! In a large room, its roster withholds most events and the sessions get a batch instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use flotilla_model::State;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{NodeId, RoomName, TrackSid};
use flotilla_raft::Change;
use flotilla_signal::roster::{Infos, Recipients};

use super::{LocalRoom, Outgoing, Rooms};
use crate::inbox::{Inbox, Message};
use crate::mesh::{Body, proto};

impl LocalRoom {
    /// Returns the inboxes of the participants in the log, and then those of the viewers.
    pub(super) fn inboxes(&self) -> impl Iterator<Item = &Inbox> {
        let logged = self.sessions.values().map(|session| &session.inbox);
        logged.chain(self.audience.iter().flat_map(|audience| audience.inboxes()))
    }

    pub(super) fn deliver_levels(&self, levels: Arc<[(TrackSid, f32)]>) {
        for inbox in self.inboxes() {
            inbox.offer(Message::Speakers(levels.clone()));
        }
    }
}

impl Rooms {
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
        let deliver = |inbox: &Inbox| {
            let change = change.clone();
            inbox.deliver(Message::Event { change, index });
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
        if self.revision != self.state.revision {
            return self.audiences.deadline();
        }
        let batch = self.batches.front().map(|(due, _)| *due);
        batch.into_iter().chain(self.audiences.deadline()).min()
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
                    inbox.deliver(Message::Batch(Arc::clone(&batch)));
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
                    room: name.0.clone(),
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
            if let Some(local) = self.rooms.get(name) {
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
