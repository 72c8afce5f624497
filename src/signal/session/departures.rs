//! Repeats recent departures to a client that has resumed.
//!
//! Updates written to a broken signal connection are lost. The participant list that follows a
//! resume does not repair this, because the JavaScript SDK removes only participants reported as
//! disconnected. Every node records the departures from all rooms, so a new home can repeat them.
//! A node misses the departures that it receives only as part of a Raft snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Identity, ParticipantSid, RoomName, UnixMillis};
use flotilla_model::map::changes;
use flotilla_model::participant::{LeaveReason, Participant};
use livekit_protocol as proto;
use prost::Message as _;

use super::core::Core;
use super::live::Live;
use super::update::{send_speakers, speaker};
use crate::roster::{List, View};

/// How long a departure is kept, in milliseconds. It exceeds the longest time without a signal connection.
const AGE_MS_MAX: u64 = 200_000;
/// Maximum departures kept for all rooms together. A full queue drops the oldest.
const KEPT_MAX: usize = 16_384;
/// Maximum departures repeated after one resume.
const REPEATED_MAX: usize = 1024;

/// A visible participant that left its room or became hidden.
#[derive(Clone, Debug)]
pub struct Departure {
    sid: ParticipantSid,
    identity: Identity,
    version: u32,
    reason: LeaveReason,
    at: UnixMillis,
    was_shown_to_viewers: bool,
}

impl Departure {
    fn of(participant: &Participant, reason: LeaveReason, at: UnixMillis) -> Self {
        Self {
            sid: participant.sid.clone(),
            identity: participant.identity.clone(),
            version: participant.version,
            reason,
            at,
            was_shown_to_viewers: participant.is_shown_to_viewers(),
        }
    }

    /// Returns the departure of a sender of data messages, which any client may list.
    pub(super) fn of_sender(info: &proto::ParticipantInfo, at: UnixMillis) -> Self {
        Self {
            sid: info.sid.as_str().into(),
            identity: info.identity.as_str().into(),
            version: info.version,
            reason: LeaveReason::Unknown,
            at,
            was_shown_to_viewers: true,
        }
    }
}

/// The recent departures from all rooms, oldest first.
#[derive(Default, Debug)]
pub struct Departures(VecDeque<(RoomName, Departure)>);

impl Departures {
    /// Records `event` if it is a departure. `at` is the timestamp of its log entry.
    pub fn record(&mut self, at: UnixMillis, room: &RoomName, event: &RoomEvent) {
        let expired = self
            .0
            .partition_point(|(_, old)| old.at.after(AGE_MS_MAX) < at);
        self.0.drain(..expired);
        let (participant, reason) = match event {
            RoomEvent::ParticipantLeft {
                participant,
                reason,
            } if !participant.permission.hidden => (participant, *reason),
            RoomEvent::ParticipantUpdated {
                participant,
                before,
            } if [View::Room, View::Stage]
                .iter()
                .any(|view| view.shows(before) && !view.shows(participant)) =>
            {
                (participant, LeaveReason::Unknown)
            }
            _ => return,
        };
        if self.0.len() == KEPT_MAX {
            self.0.pop_front();
        }
        let mut departure = Departure::of(participant, reason, at);
        if let RoomEvent::ParticipantUpdated { before, .. } = event {
            departure.was_shown_to_viewers = before.is_shown_to_viewers();
        }
        self.0.push_back((room.clone(), departure));
    }

    /// Returns a room's departures for [`Input::Departures`](super::Input::Departures), newest first.
    #[must_use]
    pub fn of(&self, room: &RoomName) -> Vec<Departure> {
        let of_room = self.0.iter().rev().filter(|(name, _)| name == room);
        of_room
            .take(REPEATED_MAX)
            .map(|(_, departure)| departure.clone())
            .collect()
    }
}

impl Live {
    /// Ends all active speakers, and returns the updates that remove the participants which the
    /// client may wrongly still list. `list` holds the participants that this session reported.
    pub(super) fn missed_departures(&mut self, core: &mut Core, list: &List) -> Vec<Bytes> {
        let recorded = core.departures.take();
        let changed = changes(list, &self.room.participants).filter_map(|(_, old, _)| old);
        let changed = changed.filter(|one| core.kind.view().shows(one));
        let listed = changed.map(|one| Departure::of(one, LeaveReason::Unknown, self.me.joined_at));
        let listed = listed.map(|departure| Departure {
            version: departure.version.saturating_add(1),
            ..departure
        });
        let is_resume = recorded.is_some();
        let is_missed =
            |departure: &Departure| match self.room.participants.get(&departure.identity) {
                _ if departure.at < self.me.joined_at => false,
                _ if self.introduced.has(&departure.identity) => false,
                _ if core.kind.view() == View::Stage
                    && (!departure.was_shown_to_viewers || departure.identity == core.identity) =>
                {
                    false
                }
                // From protocol 12, a client replaces a participant whose identity has returned.
                Some(one) if self.is_visible(core, one) => {
                    one.sid != departure.sid && core.protocol < 12
                }
                _ => true,
            };
        // A recorded departure replaces a listed one, because it has the reason.
        let missed: BTreeMap<_, _> = listed
            .chain(recorded.into_iter().flatten())
            .filter(is_missed)
            .map(|departure| (departure.sid.clone(), departure))
            .collect();

        // A previous home may have reported any publisher as a speaker. The next audio levels
        // restore the participants that still speak.
        let audible = self.room.participants.stage();
        let audible = audible
            .filter(|one| is_resume && self.is_visible(core, one) && one.permission.can_publish);
        let mut silent: BTreeSet<_> = audible.map(|one| one.sid.clone()).collect();
        silent.extend(missed.keys().cloned().chain(self.take_speakers()));
        send_speakers(core, silent.iter().map(|sid| speaker(sid, 0)).collect());

        let infos = missed
            .into_values()
            .map(|departure| proto::ParticipantInfo {
                sid: departure.sid.to_string(),
                identity: departure.identity.to_string(),
                state: proto::participant_info::State::Disconnected as i32,
                version: departure.version,
                disconnect_reason: departure.reason as i32,
                ..proto::ParticipantInfo::default()
            });
        infos.map(|info| info.encode_to_vec().into()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proto::signal_response::Message;

    use super::*;
    use crate::session::Input;
    use crate::session::testing::{World, claims, parameters};

    fn left(world: &World, identity: &str) -> RoomEvent {
        RoomEvent::ParticipantLeft {
            participant: world.room().participants[&Identity::from(identity)].clone(),
            reason: LeaveReason::Unknown,
        }
    }

    #[test]
    fn resumed_client_learns_only_of_absent_participants_that_it_could_see() {
        let mut world = World::new();
        let mut departures = Departures::default();
        let mut visit = |world: &mut World, identity: &str| {
            let mut claims = claims(identity);
            claims.video.get_or_insert_default().hidden = identity == "hidden";
            let visitor = world.join(claims, parameters(true));
            departures.record(world.wall(), &"room".into(), &left(world, identity));
            world.send_request(
                visitor,
                proto::signal_request::Message::Leave(proto::LeaveRequest::default()),
            );
            world.advance(Duration::from_millis(10));
        };
        visit(&mut world, "earlier");
        let alice = world.join_default("alice");
        for identity in ["hidden", "returned", "missed"] {
            visit(&mut world, identity);
        }
        world.join_default("returned");
        world.clients[alice].take();
        world.input(alice, Input::Departures(departures.of(&"room".into())));
        let room = world.room().clone();
        world.input(alice, Input::Snapshot { room: Some(&room) });
        let replies = world.clients[alice].take();
        let [Message::SpeakersChanged(_), Message::Update(update), ..] = &replies[..] else {
            panic!("unexpected replies: {replies:?}");
        };
        assert!(
            update
                .participants
                .iter()
                .map(|one| &one.identity)
                .eq(["missed", "returned", "alice"])
        );
    }

    #[test]
    fn departures_are_bounded_in_number_and_age() {
        let mut world = World::new();
        let mut departures = Departures::default();
        world.join_default("alice");
        let event = left(&world, "alice");
        let room = RoomName::from("room");
        for _ in 0..=KEPT_MAX {
            departures.record(UnixMillis(0), &room, &event);
        }
        assert_eq!(
            (departures.0.len(), departures.of(&room).len()),
            (KEPT_MAX, REPEATED_MAX)
        );
        departures.record(UnixMillis(AGE_MS_MAX + 1), &"other".into(), &event);
        assert!(departures.of(&room).is_empty());
    }
}
