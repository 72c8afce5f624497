//! Activates, updates and removes participants.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Context, State, done};
use crate::command::{Outcome, ParticipantUpdate, Rejection, Reply};
use crate::event::RoomEvent;
use crate::holders::RevocationKey;
use crate::id::{Epoch, Identity, ParticipantSid, RoomName, TrackSid, UnixMillis, Version};
use crate::limit;
use crate::participant::{LeaveReason, Participant, ParticipantState};
use crate::permission::{Permission, Revocation};

/// Parameters of `Command::Leave`.
pub(super) struct Leave<'a> {
    pub(super) sid: Option<&'a ParticipantSid>,
    pub(super) reason: LeaveReason,
    pub(super) revoke_before: Option<UnixMillis>,
    pub(super) epoch: Option<Epoch>,
}

/// Parameters of `Command::StoreDataBlob`.
pub(super) struct Blob<'a> {
    pub(super) key: &'a [u8],
    pub(super) contents: &'a Arc<[u8]>,
    /// Maximum total size of the participant's blobs.
    pub(super) bytes_max: usize,
}

impl State {
    pub(super) fn activate(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        sid: &ParticipantSid,
    ) -> Result<Reply, Rejection> {
        let (present, participant) = self.session(room, identity, sid)?;
        if !participant.needs_activation() {
            return Ok(participant_reply(present.version, participant));
        }
        let awaits_home = self.awaits_home(participant);
        let before = Arc::clone(participant);
        let mut edit = self.edit(room, context.at);
        let participant = edit.participant(identity, |participant| {
            participant.state = ParticipantState::Active;
            if !awaits_home {
                participant.activate_by = None;
            }
            participant.presence.end_wait();
        });
        edit.push(RoomEvent::ParticipantUpdated {
            participant: Arc::clone(&participant),
            before,
        });
        Ok(participant_reply(edit.finish(context), &participant))
    }

    /// Removes a participant. If requested, also revokes its tokens. The revocation applies even if
    /// the participant is absent, because the client may be about to reconnect.
    pub(super) fn leave(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        leave: &Leave<'_>,
    ) -> Result<Reply, Rejection> {
        limit::check_room(room)?;
        limit::check_name("bytes of an identity", identity.as_str())?;
        let present = match leave.sid {
            Some(sid) => self.session(room, identity, sid),
            None => self.present(room, identity),
        };
        let version = match present {
            Ok((_, present)) if leave.epoch.is_some_and(|epoch| epoch != present.epoch) => {
                return Err(Rejection::StaleEpoch);
            }
            Ok(_) => {
                let mut edit = self.edit(room, context.at);
                edit.remove(identity, leave.reason);
                edit.finish(context)
            }
            // The owner's own connection has ended, but its publish-only connections have not.
            Err(Rejection::ParticipantNotFound)
                if leave.reason == LeaveReason::ParticipantRemoved
                    && self.room(room)?.owned_by(identity).next().is_some() =>
            {
                let mut edit = self.edit(room, context.at);
                edit.remove_owned(identity);
                edit.finish(context)
            }
            Err(Rejection::RoomNotFound | Rejection::ParticipantNotFound)
                if leave.revoke_before.is_some() =>
            {
                self.rooms.get(room).map_or(Version(0), |room| room.version)
            }
            Err(rejection) => return Err(rejection),
        };
        if let Some(before) = leave.revoke_before {
            let until = context.at.after(limit::REVOCATION_MS);
            self.revoke(
                RevocationKey::of(room, identity),
                Revocation {
                    before,
                    ..Revocation::until(until)
                },
            );
        }
        Ok(done(version))
    }

    pub(super) fn update_participant(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        update: &ParticipantUpdate,
    ) -> Result<Reply, Rejection> {
        let (present, before) = self.present(room, identity)?;
        let mut after = updated(before, update)?;
        // As in LiveKit, the `agent` permission comes only from the token, so an update cannot
        // change it.
        after.permission.agent = before.permission.agent;
        if !after.may_be_featured() {
            after.featured_at = None;
        } else if update.features() && (after != **before || after.featured_at.is_none()) {
            let featured = present.participants.featured();
            after.featured_at = Some(
                context
                    .at
                    .above(featured.filter_map(|one| one.featured_at).max()),
            );
        }
        if after == **before {
            return Ok(participant_reply(present.version, before));
        }
        if after.permission.can_subscribe && !before.permission.can_subscribe {
            after.access_changed_at = self.access_change(context);
        }

        let before = Arc::clone(before);
        let mut edit = self.edit(room, context.at);
        for track in no_longer_allowed(&before, &after.permission) {
            edit.remove_track(identity, &track);
        }
        let may_subscribe = after.permission.can_subscribe;
        let is_recorder = after.is_recorder();
        let participant = edit.participant(identity, |participant| {
            participant.name = after.name;
            participant.metadata = after.metadata;
            participant.attributes = after.attributes;
            participant.permission = after.permission;
            participant.access_changed_at = after.access_changed_at;
            participant.featured_at = after.featured_at;
            if !participant.permission.can_publish_data {
                participant.data_tracks.clear();
            }
        });
        edit.push(RoomEvent::ParticipantUpdated {
            participant: Arc::clone(&participant),
            before: Arc::clone(&before),
        });
        if participant.featured_at > before.featured_at {
            edit.limit_featured();
        }
        if before.permission.can_subscribe != may_subscribe || before.is_recorder() != is_recorder {
            if may_subscribe {
                edit.add_subscriber(&participant);
            } else {
                edit.remove_subscriber(&before);
            }
            edit.push(RoomEvent::SubscriptionsChanged {
                identity: identity.clone(),
            });
        }
        Ok(participant_reply(edit.finish(context), &participant))
    }

    /// Stores a data blob. Emits no event, because other participants fetch blobs on demand.
    pub(super) fn store_data_blob(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        (identity, sid): (&Identity, &ParticipantSid),
        blob: &Blob<'_>,
    ) -> Result<Reply, Rejection> {
        let Blob { key, contents, .. } = *blob;
        let (present, before) = self.session(room, identity, sid)?;
        if before.data_blobs.get(key) == Some(contents) {
            return Ok(participant_reply(present.version, before));
        }
        let others = before.data_blobs.iter().filter(|(other, _)| *other != key);
        let bytes = others.map(|(key, contents)| key.len() + contents.len());
        let bytes = bytes.sum::<usize>() + key.len() + contents.len();
        let bytes_max = blob.bytes_max.min(limit::DATA_BLOBS_BYTES_MAX);
        limit::check("bytes of data blobs", bytes, bytes_max)?;
        let mut edit = self.edit(room, context.at);
        let participant = edit.participant_unversioned(identity, |participant| {
            let contents = Arc::clone(contents);
            participant.data_blobs.insert(key.to_owned(), contents);
        });
        Ok(participant_reply(edit.finish(context), &participant))
    }
}

/// Returns the updated record, or a rejection if it exceeds a limit.
fn updated(before: &Participant, update: &ParticipantUpdate) -> Result<Participant, Rejection> {
    let mut after = before.clone();
    if let Some(name) = &update.name {
        limit::check_name("bytes of a participant's name", name)?;
        after.name.clone_from(name);
    }
    if let Some(metadata) = &update.metadata {
        limit::check_metadata(metadata)?;
        after.metadata.clone_from(metadata);
    }
    set_attributes(&mut after.attributes, &update.attributes);
    limit::check_attributes(&after.attributes)?;
    if let Some(limits) = update.attribute_bytes_max {
        let [old, new] = [before, &after].map(|one| limit::attribute_bytes(&one.attributes));
        for ((old, new), max) in old.into_iter().zip(new).zip(limits) {
            limit::check("bytes of attributes", new, max.max(old))?;
        }
    }
    if let Some(permission) = &update.permission {
        after.permission = permission.clone();
    }
    Ok(after)
}

fn set_attributes(attributes: &mut BTreeMap<String, String>, update: &BTreeMap<String, String>) {
    for (key, value) in update {
        if value.is_empty() {
            attributes.remove(key);
        } else {
            attributes.insert(key.clone(), value.clone());
        }
    }
}

/// Returns the published tracks that the participant's new permission forbids.
fn no_longer_allowed(participant: &Participant, permission: &Permission) -> Vec<TrackSid> {
    participant
        .tracks
        .values()
        .filter(|track| !permission.may_publish(track.kind, track.source))
        .map(|track| track.sid.clone())
        .collect()
}

pub(super) fn participant_reply(version: Version, participant: &Arc<Participant>) -> Reply {
    Reply {
        version,
        outcome: Outcome::Participant(Arc::clone(participant)),
    }
}
