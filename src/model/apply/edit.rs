//! An edit collects the changes that one command makes to one room.
//!
//! Creating an edit increments the room's version, so validate the command first. The methods here
//! and in [`super::route`] keep deadlines, counts, the publisher index and routes up to date.
//! [`Edit::finish`] emits the events in order.

use std::sync::Arc;

use super::served::{Served, Shares, shares};
use super::{Context, State};
use crate::deadline::{Deadlines, Due};
use crate::event::{Event, RoomEvent};
use crate::id::{Epoch, Identity, ParticipantSid, RoomName, TrackSid, UnixMillis, Version};
use crate::participant::{LeaveReason, Participant, ParticipantState};
use crate::room::{Room, RoomOptions};
use crate::track::Track;

pub(super) struct Edit<'a> {
    pub(super) room: &'a mut Room,
    pub(super) routes_changed: bool,
    deadlines: &'a mut Deadlines,
    served: &'a mut Served,
    shares_before: Shares,
    at: UnixMillis,
    epoch: Option<Epoch>,
    changes: Vec<RoomEvent>,
    forwarded: Vec<(RoomName, Arc<Participant>)>,
    aborted: Vec<ParticipantSid>,
}

impl State {
    /// Begins a set of changes to a room, and increments the room's version. The room must exist.
    pub(super) fn edit(&mut self, name: &RoomName, at: UnixMillis) -> Edit<'_> {
        let room = self.rooms.get_mut(name).expect("the caller looked it up");
        let room = Arc::make_mut(room);
        room.version.0 += 1;
        Edit {
            shares_before: shares(room),
            served: &mut self.served,
            room,
            routes_changed: false,
            deadlines: &mut self.deadlines,
            at,
            epoch: None,
            changes: Vec::new(),
            forwarded: Vec::new(),
            aborted: Vec::new(),
        }
    }
}

impl Edit<'_> {
    /// Emits the events for the changes made to the room, and returns the room's new version.
    pub(super) fn finish(mut self, context: &mut Context<'_>) -> Version {
        if self.routes_changed {
            self.changes.push(RoomEvent::RoutesChanged);
        }
        self.served
            .change(&self.room.name, &self.shares_before, &shares(self.room));
        let version = self.room.version;
        let events = self.changes.into_iter().map(|change| Event::Room {
            room: self.room.name.clone(),
            version,
            change,
        });
        context.events.extend(events);
        context.forwarded.extend(self.forwarded);
        context.aborted.extend(self.aborted);
        version
    }

    pub(super) fn push(&mut self, change: RoomEvent) {
        self.changes.push(change);
    }

    /// Returns the epoch for a participant that gets a new home. One command uses the same epoch
    /// for all such participants in the room.
    pub(super) fn new_epoch(&mut self) -> Epoch {
        *self.epoch.get_or_insert_with(|| {
            self.room.epoch_max.0 += 1;
            self.room.epoch_max
        })
    }

    /// Changes fields that other participants see, and increments the participant's version.
    pub(super) fn participant(
        &mut self,
        identity: &Identity,
        change: impl FnOnce(&mut Participant),
    ) -> Arc<Participant> {
        self.participant_unversioned(identity, |participant| {
            participant.version = participant.version.saturating_add(1);
            change(participant);
        })
    }

    /// Changes a participant without incrementing its version, for fields that other participants
    /// do not see.
    pub(super) fn participant_unversioned(
        &mut self,
        identity: &Identity,
        change: impl FnOnce(&mut Participant),
    ) -> Arc<Participant> {
        let mut deadline = None;
        let mut had_seat = false;
        let changed = self.room.participants.update(identity, |participant| {
            deadline = participant.activate_by;
            had_seat = participant.needs_seat();
            change(participant);
        });
        let changed = changed.expect("the caller looked it up");
        let due = Due::Participant(self.room.name.clone(), identity.clone());
        self.deadlines.change(due, deadline, changed.activate_by);
        if changed.needs_seat() != had_seat {
            self.update_close_at();
        }
        self.record_forwards(&changed);
        changed
    }

    pub(super) fn record_forwards(&mut self, participant: &Arc<Participant>) {
        if participant.is_forwarded() || !participant.forwards.is_empty() {
            self.forwarded
                .push((self.room.name.clone(), Arc::clone(participant)));
        }
    }

    /// Adds a participant to the room.
    pub(super) fn add(&mut self, participant: Participant) -> Arc<Participant> {
        let participant = Arc::new(participant);
        let due = Due::Participant(self.room.name.clone(), participant.identity.clone());
        self.deadlines.change(due, None, participant.activate_by);
        if participant.needs_seat() {
            self.set_close_at(None);
        }
        self.record_forwards(&participant);
        *self.room.homes.entry(participant.home).or_default() += 1;
        let before = self.room.participants.insert(Arc::clone(&participant));
        assert!(before.is_none(), "an earlier session has left before");
        self.push(RoomEvent::ParticipantJoined(Arc::clone(&participant)));
        self.add_subscriber(&participant);
        participant
    }

    /// Removes a participant from the room.
    pub(super) fn remove(&mut self, identity: &Identity, reason: LeaveReason) {
        let participant = self.remove_record(identity, reason);
        self.remove_subscriber(&participant);
        if reason == LeaveReason::ParticipantRemoved {
            self.remove_owned(identity);
        }
    }

    /// Removes the publish-only participants that the token of `owner` opened.
    pub(super) fn remove_owned(&mut self, owner: &Identity) {
        let owned = self.room.owned_by(owner).map(|one| one.identity.clone());
        for identity in owned.collect::<Vec<_>>() {
            self.remove(&identity, LeaveReason::ParticipantRemoved);
        }
    }

    /// Removes several participants, and recomputes the routes only once.
    pub(super) fn remove_all(&mut self, identities: &[Identity], reason: LeaveReason) {
        if let [identity] = identities {
            return self.remove(identity, reason);
        }
        for identity in identities {
            self.remove_record(identity, reason);
        }
        self.recompute_routes();
    }

    /// Removes a participant and returns its last record. The caller must remove the routes that
    /// served the participant's subscriptions.
    fn remove_record(&mut self, identity: &Identity, reason: LeaveReason) -> Arc<Participant> {
        let mut participant = self
            .room
            .participants
            .remove(identity)
            .expect("the caller looked it up");
        let due = Due::Participant(self.room.name.clone(), identity.clone());
        self.deadlines.change(due, participant.activate_by, None);
        self.leave_home(&participant);
        for track in participant.tracks.keys() {
            self.room.publishers.remove(track);
            self.unroute(track);
        }
        self.record_forwards(&participant);
        if participant.state != ParticipantState::Active {
            self.aborted.push(participant.sid.clone());
        }
        if participant.needs_seat() {
            self.update_close_at();
        }
        let record = Arc::make_mut(&mut participant);
        record.state = ParticipantState::Disconnected;
        record.activate_by = None;
        record.version = record.version.saturating_add(1);
        self.push(RoomEvent::ParticipantLeft {
            participant: Arc::clone(&participant),
            reason,
        });
        participant
    }

    /// Adds a track or replaces it.
    pub(super) fn put_track(&mut self, identity: &Identity, track: Track) -> Arc<Track> {
        let track = Arc::new(track);
        let mut before = None;
        let publisher = self.participant(identity, |participant| {
            before = participant
                .tracks
                .insert(track.sid.clone(), Arc::clone(&track));
        });
        self.room
            .publishers
            .insert(track.sid.clone(), identity.clone());
        let is_routed = track.announced || before.is_some();
        let event_publisher = Arc::clone(&publisher);
        let event_track = Arc::clone(&track);
        self.push(match before {
            None => RoomEvent::TrackPublished {
                publisher: event_publisher,
                track: event_track,
            },
            Some(before) => RoomEvent::TrackUpdated {
                publisher: event_publisher,
                track: event_track,
                before,
            },
        });
        if is_routed {
            self.route(&publisher, &track);
        }
        track
    }

    /// Removes a track.
    pub(super) fn remove_track(&mut self, identity: &Identity, sid: &TrackSid) {
        let mut removed = None;
        let publisher = self.participant(identity, |participant| {
            removed = participant.tracks.remove(sid);
        });
        let track = removed.expect("the caller looked it up");
        self.room.publishers.remove(sid);
        self.unroute(sid);
        self.push(RoomEvent::TrackUnpublished { publisher, track });
    }

    /// Removes all participants and clears the room's deadline.
    pub(super) fn close(&mut self, reason: LeaveReason) {
        let present: Vec<Identity> = self.room.participants.keys().cloned().collect();
        self.remove_all(&present, reason);
        self.set_close_at(None);
    }

    pub(super) fn leave_home(&mut self, participant: &Participant) {
        let homes = &mut self.room.homes;
        let count = homes
            .get_mut(&participant.home)
            .expect("every participant is counted at its home");
        *count -= 1;
        if *count == 0 {
            homes.remove(&participant.home);
        }
    }

    /// Sets the room's options. In an empty room, a changed timeout also moves the closing
    /// deadline.
    pub(super) fn set_options(&mut self, options: RoomOptions) {
        let before = std::mem::replace(&mut self.room.options, options);
        let Some(close_at) = self.room.close_at else {
            return;
        };
        let after = &self.room.options;
        let created_at = self.room.created_at.0;
        let is_unused = close_at.0 == created_at.saturating_add(before.empty_timeout_ms);
        let (since, timeout) = if is_unused {
            (created_at, after.empty_timeout_ms)
        } else {
            let left_at = close_at.0.saturating_sub(before.departure_timeout_ms);
            (left_at, after.departure_timeout_ms)
        };
        self.set_close_at(Some(UnixMillis(since.saturating_add(timeout))));
    }

    /// Starts the departure timeout if only agents and recorders remain, and otherwise stops it.
    pub(super) fn update_close_at(&mut self) {
        if self.room.is_used() {
            self.set_close_at(None);
        } else {
            self.close_after_departure();
        }
    }

    /// Starts the departure timeout, after the last participant has left.
    pub(super) fn close_after_departure(&mut self) {
        if !self.room.is_used() {
            self.set_close_at(Some(self.at.after(self.room.options.departure_timeout_ms)));
        }
    }

    pub(super) fn set_close_at(&mut self, close_at: Option<UnixMillis>) {
        let due = Due::Room(self.room.name.clone());
        self.deadlines.change(due, self.room.close_at, close_at);
        self.room.close_at = close_at;
    }
}
