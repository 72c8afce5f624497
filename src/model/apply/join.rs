//! Applies joins, and rejoins (full reconnects that keep the participant's sid).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Context, State};
use crate::agent::JOB_ATTRIBUTE;
use crate::command::{Join, Outcome, Rejection, Reply};
use crate::holders::RoomHash;
use crate::id::{Epoch, JobId, NodeId, RoomName, UnixMillis};
use crate::limit;
use crate::participant::{
    DataBlobs, LeaveReason, Participant, ParticipantState, Presence, Subscriptions, is_recorder,
};
use crate::permission::SubscriptionPermission;
use crate::room::Room;

/// Amount added to `ParticipantInfo.version` at a rejoin or region change. Clients may have seen
/// versions that never reached this region. The new version must exceed those, or clients would
/// ignore the update.
const VERSION_JUMP: u32 = 1 << 12;

impl State {
    pub(super) fn join(
        &mut self,
        context: &mut Context<'_>,
        join: &Join,
    ) -> Result<Reply, Rejection> {
        self.check_join(join)?;
        self.check_project_join(join)?;
        match (self.rooms.get(&join.room), &join.create) {
            (Some(room), _) => {
                let present = room.participants.get(&join.identity);
                if let Some(present) = present.filter(|present| present.sid == join.sid) {
                    return Ok(joined(room, present));
                }
                if join.is_viewer_of(room) {
                    return Err(Rejection::AudienceOnly);
                }
                check_capacity(room, join)?;
            }
            // The proposer had not seen the index record. It must import the room, and try again.
            (None, Some(_))
                if self.is_held_elsewhere(&join.room)
                    && !self.regions.holds.contains_key(&RoomHash::of(&join.room)) =>
            {
                return Err(Rejection::RoomNotFound);
            }
            (None, Some(create)) => {
                self.check_new_room(&join.room, create)?;
                self.add_room(context, &join.room, create);
            }
            (None, None) => return Err(Rejection::RoomNotFound),
        }
        Ok(self.admit(context, join))
    }

    /// Applies a full reconnect that keeps the participant's sid. The new token sets name, metadata
    /// and permissions, as in any join.
    pub(super) fn rejoin(
        &mut self,
        context: &mut Context<'_>,
        join: &Join,
    ) -> Result<Reply, Rejection> {
        self.check_join(join)?;
        let (room, before) = self.session(&join.room, &join.identity, &join.sid)?;
        if before.is_forwarded() || before.job != Self::job_of(join) {
            return Err(Rejection::StaleSession);
        }
        if !before.needs_seat() {
            check_capacity(room, join)?;
        }
        let rejoins = before.presence.rejoins.saturating_add(1);
        limit::check(
            "joins under one sid",
            rejoins.into(),
            limit::REJOINS_MAX.into(),
        )?;
        let before = Arc::clone(before);
        let mut after = Participant {
            state: before.state,
            joined_at: before.joined_at,
            version: before.version,
            subscription_permission: before.subscription_permission.clone(),
            tracks: before.tracks.clone(),
            job: before.job.clone(),
            moves_to: before.moves_to.clone(),
            forwards: before.forwards.clone(),
            ingress: self.ingress_of(join),
            access_changed_at: before.access_changed_at,
            featured_at: before.featured_at,
            ..participant(join, context.at, before.epoch)
        };
        after
            .tracks
            .retain(|_, track| join.permission.may_publish(track.kind, track.source));
        after.presence.rejoins = rejoins;
        after.presence.is_spread = before.presence.is_spread;
        after.presence.standby = self.standby_for(join);
        after.client.fallback = before.client.fallback;
        self.begin_term(context.at, &join.room, &mut after);
        after.activate_by = Some(context.at.after(limit::ACTIVATION_MS));
        let mut edit = self.edit(&join.room, context.at);
        edit.replace(&before, after);
        edit.finish(context);
        let (room, participant) = self.present(&join.room, &join.identity)?;
        Ok(joined(room, participant))
    }

    /// Makes this region the participant's owner. Raises the epoch's timestamp part
    /// ([`Epoch::term`]), so that all regions prefer this participant record to older records.
    pub(super) fn begin_term(
        &self,
        at: UnixMillis,
        room: &RoomName,
        participant: &mut Participant,
    ) {
        participant.epoch = participant.epoch.next_term(at);
        // Skip epochs that already have a tombstone. Epochs derive from the clock, so a region with
        // a faster clock may already have ended a session with this epoch.
        for _ in 0..limit::REGIONS_MAX {
            if self.has_tombstone(room, participant, participant.epoch.term()) {
                participant.epoch = participant.epoch.next_term(at);
            }
        }
        participant.presence.imported_from = None;
        participant.presence.end_wait();
        participant.version = participant.version.saturating_add(VERSION_JUMP);
        let is_active = participant.state == ParticipantState::Active;
        participant.activate_by = (!is_active).then(|| at.after(limit::ACTIVATION_MS));
    }

    pub(super) fn check_token(&self, join: &Join) -> Result<(), Rejection> {
        let issued_at = join.token_issued_at;
        if self.is_revoked(&join.room, join.identities(), issued_at)
            || self.is_permission_revoked(&join.room, &join.identity, issued_at, &join.permission)
        {
            return Err(Rejection::TokenRevoked);
        }
        Ok(())
    }

    fn check_join(&self, join: &Join) -> Result<(), Rejection> {
        check_limits(join)?;
        self.check_token(join)?;
        let replaced = self.present(&join.room, &join.identity).ok();
        if join.owner.is_some() && replaced.is_some_and(|(_, one)| one.owner != join.owner) {
            let text = "another participant has this publish-only identity";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        // A worker's recorder may join again. No other token may end a recording that way.
        if let Some((_, present)) = replaced
            && present.is_recorder()
            && present.sid != join.sid
            && (!is_recorder(join.kind, &join.permission) || self.is_node_recorder(present))
            && self.all_read(18)
        {
            let text = "a recorder has this identity";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        // Two attempts of a job must not share the room. The token of a job that has only ended
        // stays valid, because the Python framework reuses it after a code reload.
        if Self::job_of(join).is_some_and(|id| self.is_superseded(&id)) {
            return Err(Rejection::TokenRevoked);
        }
        self.check_home(join.home)
    }

    fn standby_for(&self, join: &Join) -> Option<NodeId> {
        if !join.client.can_be_taken_over() {
            return None;
        }
        self.choose_standby(&join.room, &join.sid, join.home)
    }

    fn job_of(join: &Join) -> Option<JobId> {
        let (id, _attempt) = join.attributes.get(JOB_ATTRIBUTE)?.split_once(':')?;
        join.permission.agent.then(|| id.into())
    }

    fn admit(&mut self, context: &mut Context<'_>, join: &Join) -> Reply {
        // Other regions order joins by `joined_at`, so the new session needs a later value than the
        // session that it replaces.
        let replaced = self
            .regions
            .own
            .as_ref()
            .and_then(|_| self.present(&join.room, &join.identity).ok());
        let at = context
            .at
            .above(replaced.map(|(_, replaced)| replaced.joined_at));
        let job = Self::job_of(join);
        let ingress = self.ingress_of(join);
        let fallback = self.fallback_for(join, context.at);
        let standby = self.standby_for(join);
        let mut edit = self.edit(&join.room, context.at);
        if edit.room.participants.contains_key(&join.identity) {
            edit.remove(&join.identity, LeaveReason::DuplicateIdentity);
        }
        let epoch = edit.new_epoch();
        let mut participant = participant(join, at, epoch);
        participant.job = job;
        participant.presence.standby = standby;
        participant.ingress = ingress;
        participant.client.fallback = fallback;
        let participant = edit.add(participant);
        edit.finish(context);
        let room = self.rooms.get(&join.room).expect("it was just changed");
        joined(room, &participant)
    }
}

pub(super) fn check_limits(join: &Join) -> Result<(), Rejection> {
    limit::check_name("bytes of an identity", join.identity.as_str())?;
    limit::check_name("bytes of a participant's sid", join.sid.as_str())?;
    limit::check_name("bytes of a participant's name", &join.name)?;
    limit::check_metadata(&join.metadata)?;
    limit::check_attributes(&join.attributes)?;
    limit::check("kind details", join.kind_details.len(), 64)?;
    limit::check("capabilities", join.client.capabilities.len(), 64)?;
    for text in [&join.client.version, &join.client.os, &join.client.browser] {
        limit::check_name("bytes of a client's description", text)?;
    }
    Ok(())
}

/// Checks the room's participant limits. A session that the join replaces is not counted.
fn check_capacity(room: &Room, join: &Join) -> Result<(), Rejection> {
    let replaces = room.participants.contains_key(&join.identity);
    let after = room.participants.len() + usize::from(!replaces);
    limit::check("participants", after, limit::PARTICIPANTS_MAX)?;
    if join.needs_seat() && !room.has_free_seat(&join.identity, 0) {
        return Err(Rejection::RoomFull);
    }
    Ok(())
}

pub(super) fn participant(join: &Join, at: UnixMillis, epoch: Epoch) -> Participant {
    Participant {
        sid: join.sid.clone(),
        identity: join.identity.clone(),
        name: join.name.clone(),
        metadata: join.metadata.clone(),
        attributes: join.attributes.clone(),
        kind: join.kind,
        kind_details: join.kind_details.clone(),
        state: ParticipantState::Joined,
        activate_by: Some(UnixMillis(at.0.saturating_add(limit::ACTIVATION_MS))),
        joined_at: at,
        token_issued_at: join.token_issued_at,
        version: 1,
        permission: join.permission.clone(),
        subscription_permission: SubscriptionPermission::default(),
        subscriptions: Subscriptions {
            auto: join.auto_subscribe,
            explicit: BTreeMap::new(),
        },
        tracks: BTreeMap::new(),
        client: join.client.clone(),
        home: join.home,
        epoch,
        data_blobs: DataBlobs::new(),
        presence: Presence {
            is_spread: join.is_spread,
            ..Presence::default()
        },
        data_tracks: BTreeMap::new(),
        data_subscriptions: BTreeMap::new(),
        wants_all_data: false,
        last_data_handle: 0,
        job: None,
        moves_to: None,
        forwards: BTreeMap::new(),
        forwarded_from: None,
        owner: join.owner.clone(),
        access_changed_at: None,
        featured_at: None,
        ingress: None,
    }
}

fn joined(room: &Arc<Room>, participant: &Arc<Participant>) -> Reply {
    Reply {
        version: room.version,
        outcome: Outcome::Joined {
            room: Arc::clone(room),
            participant: Arc::clone(participant),
        },
    }
}
