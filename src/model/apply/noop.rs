//! Detects commands that would not change the state, so that they can be answered without a Raft
//! write.

use std::sync::Arc;

use super::{Context, State};
use crate::command::{Command, ParticipantUpdate, Reply};
use crate::id::{Identity, RoomName, UnixMillis};
use crate::participant::{Participant, Subscriptions};

impl State {
    /// If the command would change nothing, returns its reply, so that the caller can skip Raft.
    /// Always returns `None` for `Command::Noop`, which is a barrier and must be committed.
    #[must_use]
    pub fn reply_if_noop(&self, command: &Command) -> Option<Reply> {
        if !self.is_noop(command) {
            return None;
        }
        let mut copy = self.clone();
        let mut events = Vec::new();
        let mut context = Context::new(UnixMillis(0), &mut events);
        let reply = copy.run(&mut context, command).ok()?;
        events.is_empty().then_some(reply)
    }

    pub(super) fn is_noop(&self, command: &Command) -> bool {
        match command {
            Command::SetTrackMuted {
                room,
                identity,
                track,
                muted,
            } => self.record(room, identity).is_some_and(|participant| {
                let track = participant.tracks.get(track);
                track.is_some_and(|track| track.muted == *muted)
            }),
            Command::SetSubscriptionPermission {
                room,
                identity,
                permission,
            } => self
                .record(room, identity)
                .is_some_and(|participant| participant.subscription_permission == *permission),
            Command::UpdateSubscriptions {
                room,
                identity,
                tracks,
            } => self.record(room, identity).is_some_and(|participant| {
                let Subscriptions { auto, explicit } = &participant.subscriptions;
                let is_wanted = |track| explicit.get(track).unwrap_or(auto);
                tracks
                    .iter()
                    .all(|(track, wanted)| is_wanted(track) == wanted)
            }),
            Command::UpdateParticipant {
                room,
                identity,
                update,
            } => self
                .record(room, identity)
                .is_some_and(|participant| matches_update(participant, update)),
            _ => false,
        }
    }

    fn record(&self, room: &RoomName, identity: &Identity) -> Option<&Arc<Participant>> {
        self.rooms.get(room)?.participants.get(identity)
    }
}

fn matches_update(participant: &Participant, update: &ParticipantUpdate) -> bool {
    let permission = update.permission.as_ref();
    let is_newly_featured =
        update.features() && participant.featured_at.is_none() && participant.may_be_featured();
    !is_newly_featured
        && matches_details(participant, update)
        && permission.is_none_or(|permission| *permission == participant.permission)
}

/// Whether the participant already has the update's name, metadata and attributes.
pub(super) fn matches_details(participant: &Participant, update: &ParticipantUpdate) -> bool {
    let ParticipantUpdate {
        name,
        metadata,
        attributes,
        permission: _,
        is_from_api: _,
        attribute_bytes_max: _,
    } = update;
    let present = |key| participant.attributes.get(key).map_or("", String::as_str);
    name.as_ref().is_none_or(|name| *name == participant.name)
        && metadata
            .as_ref()
            .is_none_or(|metadata| *metadata == participant.metadata)
        && attributes.iter().all(|(key, value)| present(key) == value)
}
