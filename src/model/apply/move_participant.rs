//! Implements LiveKit's `MoveParticipant` and `ForwardParticipant`.
//!
//! Forwarding adds a copy of the participant to the destination room. Each region builds that copy
//! from the original record. The copy keeps the track sids, so all rooms share the same relays.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Context, State, done};
use crate::command::{CreateRoom, Rejection, Reply};
use crate::event::RoomEvent;
use crate::id::{Epoch, Identity, ParticipantSid, RoomName};
use crate::limit;
use crate::participant::{FORWARDED_HOME, LeaveReason, Participant, Presence};
use crate::permission::Permission;

/// `livekit.ParticipantInfo.KindDetail.FORWARDED`.
const KIND_DETAIL_FORWARDED: i32 = 1;

impl State {
    pub(super) fn move_participant(
        &mut self,
        context: &mut Context<'_>,
        (room, identity): (&RoomName, &Identity),
        destination: &CreateRoom,
    ) -> Result<Reply, Rejection> {
        let participant = Arc::clone(self.present(room, identity)?.1);

        if !participant.has_signalling() {
            let text = "a WHIP or WHEP client cannot be moved";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        // Removing an owner must end its publish-only connections, so they never change rooms.
        if participant.owner.is_some() {
            let text = "a publish-only participant cannot be moved";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        self.open_destination(context, (room, &participant), destination)?;
        if self.room(room)?.owned_by(identity).next().is_some() {
            let mut edit = self.edit(room, context.at);
            edit.remove_owned(identity);
            edit.finish(context);
        }
        let to = (
            destination.name.clone(),
            self.room(&destination.name)?.sid.clone(),
        );
        Ok(self.update_and_notify(context, (room, identity), |one| {
            one.moves_to = Some(Box::new(to))
        }))
    }

    pub(super) fn forward_participant(
        &mut self,
        context: &mut Context<'_>,
        (room, identity): (&RoomName, &Identity),
        destination: &CreateRoom,
        sid: &ParticipantSid,
    ) -> Result<Reply, Rejection> {
        let participant = Arc::clone(self.present(room, identity)?.1);
        let mut forwards = participant.forwards.clone();
        if !forwards.contains_key(&destination.name) {
            limit::check(
                "rooms to forward to",
                forwards.len() + 1,
                limit::FORWARDS_MAX,
            )?;
            self.open_destination(context, (room, &participant), destination)?;
            forwards.insert(destination.name.clone(), sid.clone());
        }
        let changed_at = self.access_change(context);
        Ok(self.update_and_notify(context, (room, identity), |one| {
            one.forwards = forwards;
            one.access_changed_at = changed_at;
        }))
    }

    /// Changes fields that other participants do not see, and notifies the participant's own session.
    fn update_and_notify(
        &mut self,
        context: &mut Context<'_>,
        (room, identity): (&RoomName, &Identity),
        change: impl FnOnce(&mut Participant),
    ) -> Reply {
        let mut edit = self.edit(room, context.at);
        edit.participant_unversioned(identity, change);
        edit.push(RoomEvent::SubscriptionsChanged {
            identity: identity.clone(),
        });
        done(edit.finish(context))
    }

    fn open_destination(
        &mut self,
        context: &mut Context<'_>,
        (from, one): (&RoomName, &Participant),
        create: &CreateRoom,
    ) -> Result<(), Rejection> {
        if self.is_node_recorder(one) {
            return Err(Rejection::NotPermitted(
                "a recorder stays in its room".to_owned(),
            ));
        }
        if let Some(room) = self.rooms.get(&create.name) {
            match room.participants.get(&one.identity) {
                // `ForwardParticipant` has already put a copy of this participant into the room.
                // That is no conflict, because a move replaces the copy.
                Some(present) if present.forwarded_from.as_ref() == Some(from) => {}
                Some(_) => return Err(Rejection::ParticipantExists),
                None if one.needs_seat() && !room.has_free_seat(&one.identity, 0) => {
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

    /// Runs after a command, and updates the copies of forwarded participants to match the
    /// originals. If the command removed a copy, forwarding to that room stops.
    pub(super) fn sync_forwards(&mut self, context: &mut Context<'_>) {
        let (copies, originals): (Vec<_>, Vec<_>) = std::mem::take(&mut context.forwarded)
            .into_iter()
            .partition(|(_, one)| one.is_forwarded());
        for (to, copy) in copies {
            if let Some(from) = &copy.forwarded_from
                && self.session(&to, &copy.identity, &copy.sid).is_err()
                && self
                    .original(from, (&to, &copy.identity, &copy.sid))
                    .is_some_and(|one| one.presence.imported_from.is_none())
            {
                let mut edit = self.edit(from, context.at);
                edit.participant_unversioned(&copy.identity, |one| _ = one.forwards.remove(&to));
                edit.finish(context);
            }
        }
        for (from, one) in originals {
            for (to, sid) in &one.forwards {
                self.sync_copy(context, &from, (to, &one.identity, sid));
            }
        }
    }

    fn original(&self, from: &RoomName, (to, identity, sid): CopyName<'_>) -> Option<&Participant> {
        let (_, one) = self.present(from, identity).ok()?;
        (one.forwards.get(to) == Some(sid)).then_some(one)
    }

    fn sync_copy(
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
            (None, Some(copy)) if !self.has_tombstone(to, &copy, copy.epoch.term()) => {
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
        data_tracks: BTreeMap::new(),
        data_subscriptions: BTreeMap::new(),
        wants_all_data: false,
        last_data_handle: 0,
        job: None,
        moves_to: None,
        forwards: BTreeMap::new(),
        forwarded_from: Some(from.clone()),
        ..original.clone()
    };
    copy.subscriptions.explicit.clear();
    copy.kind_details.push(KIND_DETAIL_FORWARDED);
    copy
}
