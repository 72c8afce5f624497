//! Data tracks, moves to another room, and forwarded participants.
//!
//! A forwarded participant is a copy that each region makes from the original's record. It has the
//! original's track sids, so the nodes relay each track once for all rooms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Context, State, done};
use crate::command::{CreateRoom, Rejection, Reply};
use crate::event::RoomEvent;
use crate::extension::{DataSubscription, Extension, ExtensionChange, FORWARDED_HOME};
use crate::id::{Epoch, Identity, ParticipantSid, RoomName, TrackSid};
use crate::limit;
use crate::participant::{LeaveReason, Participant, Presence};
use crate::permission::Permission;
use crate::room::Room;

/// `livekit.ParticipantInfo.KindDetail.FORWARDED`.
const KIND_DETAIL_FORWARDED: i32 = 1;

impl State {
    pub(super) fn extend(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        (identity, sid): (&Identity, Option<&ParticipantSid>),
        change: &ExtensionChange,
    ) -> Result<Reply, Rejection> {
        let (room, before) = match sid {
            Some(sid) => self.session(name, identity, sid)?,
            None => self.present(name, identity)?,
        };
        let (before, mut after) = (Arc::clone(before), before.extension.clone());
        match change {
            ExtensionChange::PublishData(handle, track) => {
                if !before.permission.can_publish_data {
                    return Err(Rejection::NotPermitted("may not publish data".to_owned()));
                }
                limit::check(
                    "bytes of a data track",
                    track.info.len() + track.name.len(),
                    limit::DATA_TRACK_BYTES_MAX,
                )?;
                limit::check(
                    "data tracks",
                    after.data_tracks.len() + 1,
                    limit::TRACKS_MAX,
                )?;
                if after
                    .data_tracks
                    .iter()
                    .any(|(other, known)| other == handle || known.name == track.name)
                {
                    return Err(Rejection::TrackExists);
                }
                after.data_tracks.insert(*handle, Arc::clone(track));
            }
            ExtensionChange::UnpublishData(handle) => {
                _ = after
                    .data_tracks
                    .remove(handle)
                    .ok_or(Rejection::TrackNotFound)?
            }
            ExtensionChange::SubscribeData(tracks) => subscribe(room, &mut after, tracks)?,
            ExtensionChange::WantAllData => after.wants_all_data = true,
            ExtensionChange::Move(create) => {
                self.open_destination(context, (name, &before), create)?;
                after.moves_to = Some(Box::new((
                    create.name.clone(),
                    self.room(&create.name)?.sid.clone(),
                )));
            }
            ExtensionChange::Forward(create, _) if after.forwards.contains_key(&create.name) => {}
            ExtensionChange::Forward(create, sid) => {
                limit::check(
                    "rooms to forward to",
                    after.forwards.len() + 1,
                    limit::FORWARDS_MAX,
                )?;
                self.open_destination(context, (name, &before), create)?;
                after.forwards.insert(create.name.clone(), sid.clone());
            }
        }
        let mut edit = self.edit(name, context.at);
        if after.data_tracks == before.extension.data_tracks {
            edit.participant_unseen(identity, |one| one.extension = after);
            edit.push(RoomEvent::SubscriptionsChanged {
                identity: identity.clone(),
            });
        } else {
            let participant = edit.participant(identity, |one| one.extension = after);
            edit.push(RoomEvent::ParticipantUpdated {
                participant,
                before,
            });
        }
        Ok(done(edit.finish(context)))
    }

    fn open_destination(
        &mut self,
        context: &mut Context<'_>,
        (from, one): (&RoomName, &Participant),
        create: &CreateRoom,
    ) -> Result<(), Rejection> {
        if let Some(room) = self.rooms.get(&create.name) {
            match room.participants.get(&one.identity) {
                // A move replaces the participant's own copy.
                Some(present) if present.extension.forwarded_from.as_ref() == Some(from) => {}
                Some(_) => return Err(Rejection::ParticipantExists),
                None if one.takes_place() && !room.has_place(None) => {
                    return Err(Rejection::RoomFull);
                }
                None => limit::check(
                    "participants",
                    room.participants.len() + 1,
                    limit::PARTICIPANTS_MAX,
                )?,
            }
        }
        self.create_room(context, create).map(drop)
    }

    /// After a command was carried out: copies follow their originals, and a removed copy ends its forward.
    pub(super) fn follow_forwards(&mut self, context: &mut Context<'_>) {
        let (copies, originals): (Vec<_>, Vec<_>) = std::mem::take(&mut context.forwarded)
            .into_iter()
            .partition(|(_, one)| one.is_forwarded());
        for (to, copy) in copies {
            if let Some(from) = &copy.extension.forwarded_from
                && self.session(&to, &copy.identity, &copy.sid).is_err()
                && self
                    .original(from, (&to, &copy.identity, &copy.sid))
                    .is_some_and(|one| one.presence.imported_from.is_none())
            {
                let mut edit = self.edit(from, context.at);
                edit.participant_unseen(&copy.identity, |one| {
                    _ = one.extension.forwards.remove(&to)
                });
                edit.finish(context);
            }
        }
        for (from, one) in originals {
            for (to, sid) in &one.extension.forwards {
                self.follow_original(context, &from, (to, &one.identity, sid));
            }
        }
    }

    fn original(&self, from: &RoomName, (to, identity, sid): CopyName<'_>) -> Option<&Participant> {
        let (_, one) = self.present(from, identity).ok()?;
        (one.extension.forwards.get(to) == Some(sid)).then_some(one)
    }

    fn follow_original(
        &mut self,
        context: &mut Context<'_>,
        from: &RoomName,
        name @ (to, identity, sid): CopyName<'_>,
    ) {
        let wanted = self
            .original(from, name)
            .map(|original| copy_of(original, from, sid));
        let Some(room) = self.rooms.get(to) else {
            return;
        };
        match (room.participants.get(identity).cloned(), wanted) {
            (Some(present), _) if present.sid != *sid => {}
            (Some(_), None) => self.remove_participant(context, to, identity, LeaveReason::Unknown),
            (Some(present), Some(copy)) if *present != copy => {
                let mut edit = self.edit(to, context.at);
                edit.replace(&present, copy);
                edit.finish(context);
            }
            (None, Some(copy)) if !self.is_buried(to, &copy, copy.epoch.term()) => {
                let mut edit = self.edit(to, context.at);
                let added = edit.add(copy);
                edit.replace_tracks(None, &added);
                edit.finish(context);
            }
            _ => {}
        }
    }
}

/// Room, identity and sid of a forwarded participant.
type CopyName<'a> = (&'a RoomName, &'a Identity, &'a ParticipantSid);

fn copy_of(original: &Participant, from: &RoomName, sid: &ParticipantSid) -> Participant {
    let mut copy = Participant {
        sid: sid.clone(),
        home: FORWARDED_HOME,
        epoch: Epoch(0),
        activate_by: None,
        permission: Permission {
            can_subscribe: false,
            ..original.permission.clone()
        },
        data_blobs: BTreeMap::new(),
        presence: Presence {
            imported_from: original.presence.imported_from.clone(),
            ..Presence::default()
        },
        extension: Extension {
            forwarded_from: Some(from.clone()),
            ..Extension::default()
        },
        ..original.clone()
    };
    copy.subscriptions.explicit.clear();
    copy.kind_details.push(KIND_DETAIL_FORWARDED);
    copy
}

/// Each request gets a new handle, because SDKs wait to be told one.
fn subscribe(
    room: &Room,
    extension: &mut Extension,
    tracks: &BTreeMap<TrackSid, (Identity, bool)>,
) -> Result<(), Rejection> {
    let exists = |publisher: &Identity, sid: &TrackSid| {
        room.participants
            .get(publisher)
            .is_some_and(|one| one.has_data_track(sid))
    };
    let all = &mut extension.data_subscriptions;
    let used: BTreeSet<_> = all.values().filter_map(|known| known.handle).collect();
    all.retain(|sid, known| exists(&known.publisher, sid));
    let mut free = (extension.last_handle..=u16::MAX)
        .skip(1)
        .chain(1..=extension.last_handle)
        .filter(|handle| !used.contains(handle));
    for (sid, (publisher, is_wanted)) in tracks
        .iter()
        .filter(|(sid, (publisher, _))| exists(publisher, sid))
    {
        let handle = is_wanted.then(|| free.next()).flatten();
        extension.last_handle = handle.unwrap_or(extension.last_handle);
        all.insert(
            sid.clone(),
            DataSubscription {
                publisher: publisher.clone(),
                handle,
            },
        );
    }
    limit::check("subscriptions", all.len(), limit::SUBSCRIPTIONS_MAX)
}
