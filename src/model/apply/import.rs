//! Merges records of another region into this region's state.
//!
//! Each function returns whether it changed the state. Duplicate and superseded records change
//! nothing, so regions converge regardless of import order.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edit::Edit;
use super::subscription::permission_changes;
use super::{Context, State};
use crate::cluster::Node;
use crate::command::Rejection;
use crate::event::{Event, RoomEvent};
use crate::export::{Key, Record, RoomHeader};
use crate::holders::{IdentityHash, RevocationKey, RoomHash};
use crate::id::{Identity, NodeId, Region, RoomName, UnixMillis};
use crate::limit;
use crate::participant::{LeaveReason, Participant, Presence};
use crate::permission::Revocation;
use crate::region::{Conflict, Import, Stamp, Subject, Tombstone};
use crate::room::Room;

impl State {
    pub(super) fn import(
        &mut self,
        context: &mut Context<'_>,
        import: &Import,
    ) -> Result<(), Rejection> {
        let Import {
            region, revision, ..
        } = import;
        let bootstrap = &self.region(region)?.bootstrap;
        if *bootstrap != import.bootstrap || self.regions.own_name() == Some(region) {
            return Err(Rejection::RegionRefused(format!(
                "region {region} was bootstrapped by node {} in term {}, but the export is of node {} in term {}",
                bootstrap.node, bootstrap.term, import.bootstrap.node, import.bootstrap.term
            )));
        }
        let mut cursor = self
            .regions
            .cursors
            .get(region)
            .copied()
            .unwrap_or_default();
        if *revision < cursor.begun {
            return Err(Rejection::RegionRefused(format!(
                "revision {revision} of region {region} is older than revision {}, which is imported",
                cursor.begun
            )));
        }
        cursor.begun = *revision;
        if import.is_complete {
            cursor.complete = *revision;
        }
        self.regions.cursors.insert(region.clone(), cursor);
        for record in &import.records {
            self.import_record(context, region, record);
        }
        for key in &import.withdrawn {
            self.withdraw(context, region, key);
        }
        Ok(())
    }

    /// Merges or removes one record of another region, without going through Raft. Returns true if
    /// the state changed.
    ///
    /// The leader calls this on a copy of the state as a dry run. It then proposes only the records
    /// that change something.
    pub fn try_import(
        &mut self,
        at: UnixMillis,
        region: &Region,
        key: &Key,
        record: Option<&Record>,
    ) -> bool {
        let mut events = Vec::new();
        let mut context = Context::new(at, &mut events);
        match record {
            Some(record) => self.import_record(&mut context, region, record),
            None => self.withdraw(&mut context, region, key),
        }
    }

    fn import_record(&mut self, context: &mut Context<'_>, from: &Region, record: &Record) -> bool {
        // Check that the exporting region still exists, because an earlier record of the same
        // `Import` command may have removed it.
        if self.region(from).is_err() {
            return false;
        }
        match record {
            Record::Region(region, record) => self.merge_region(context, region, record),
            Record::Report(report) => {
                let before = self
                    .regions
                    .reports
                    .insert(from.clone(), Arc::clone(report));
                self.learn_backups(from, report) || before.as_ref() != Some(report)
            }
            Record::Node(node) => node.region == *from && self.import_node(context, node),
            Record::Tombstone(subject, tombstone) => {
                self.import_tombstone(context, subject, *tombstone)
            }
            Record::Revocation(key, revocation) => {
                self.merge_restriction(context, *key, *revocation)
            }
            Record::Index(room, since, is_controlled) => {
                self.put_index(from, *room, Some(*since))
                    | self
                        .regions
                        .set_controlled(from, *room, is_controlled.is_some())
            }
            Record::Room(header) => {
                let is_merged = self.import_room(context, from, header)
                    | self.add_source(context, from, header);
                let is_deleted = self.deleted_up_to(&header.name) >= Some(header.created_at);
                let nodes = if is_deleted {
                    None
                } else {
                    header.audience_nodes.clone()
                };
                self.import_audience_nodes(context, &header.name, from, &nodes.unwrap_or_default())
                    || is_merged
            }
            Record::Worker(id, worker) => {
                let is_theirs = self
                    .regions
                    .nodes
                    .get(&worker.node)
                    .is_some_and(|node| node.region == *from);
                is_theirs
                    && self.is_connected(worker)
                    && self.put_worker(context, id, Some(Arc::clone(worker)))
            }
            Record::Dispatch(room, id, dispatch) => {
                self.import_dispatch(context, from, (room, id), Some(dispatch))
            }
            Record::Operation(operation) => self.merge_operation(context.at, operation),
            Record::Entry(entry) => self.merge_entry(context, entry),
            Record::Webhooks(room, webhooks) => self.add_room_webhooks(room, webhooks),
            Record::Participant(room, participant) => {
                let participant = Participant {
                    presence: Presence {
                        imported_from: Some(from.clone()),
                        ..participant.presence.clone()
                    },
                    // Clear the join timeout, because only the region that serves the participant
                    // enforces it.
                    activate_by: None,
                    ..Participant::clone(participant)
                };
                self.import_participant(context, from, room, participant)
            }
        }
    }

    fn withdraw(&mut self, context: &mut Context<'_>, from: &Region, key: &Key) -> bool {
        match key {
            Key::Operation(id) => self.withdraw_operation(from, id),
            Key::Node(node) => self.withdraw_node(context, from, *node),
            Key::Worker(id) => self.put_worker(context, id, None),
            Key::Dispatch(room, id) => self.import_dispatch(context, from, (room, id), None),
            // The region stopped exporting this participant without a tombstone, so the participant
            // has moved to a third region. Keep the participant for a grace period, so that the
            // third region's export can arrive.
            Key::Participant(room, identity) => {
                let is_change = self.present(room, identity).is_ok_and(|(_, present)| {
                    present.presence.is_from(from)
                        && present.activate_by.is_none()
                        && !present.is_forwarded()
                });
                if is_change {
                    let by = context.at.after(limit::WITHDRAWN_MS);
                    let mut edit = self.edit(room, context.at);
                    edit.participant_unversioned(identity, |present| {
                        present.activate_by = Some(by)
                    });
                    edit.finish(context);
                }
                is_change
            }
            Key::Room(name) => {
                let is_change = self.import_audience_nodes(context, name, from, &BTreeSet::new())
                    | self.remove_source(name, from);
                let has_ended = self.rooms.get(name).is_some_and(|room| {
                    self.has_expired(name, room.created_at) && !self.is_used(context.at, room)
                });
                if is_change && has_ended && self.is_own_region_lost() && self.all_read(18) {
                    self.close_room(context, name, LeaveReason::RoomClosed);
                }
                is_change
            }
            Key::Index(room) => self.put_index(from, *room, None),
            // Keep these kinds of record when the other region stops exporting them, because they
            // expire by themselves or are permanent.
            Key::Region(_)
            | Key::Report
            | Key::Tombstone(_)
            | Key::Revocation(..)
            | Key::Entry(_)
            | Key::Webhooks(_) => false,
        }
    }

    /// Stores the record of a node in another region. If a different region already uses the node
    /// id, the node and its participants are ignored.
    pub(super) fn import_node(&mut self, context: &mut Context<'_>, node: &Arc<Node>) -> bool {
        let known = self.node(node.id);
        if known.is_some_and(|known| known == node || known.region != node.region) {
            return false;
        }
        self.regions.nodes.insert(node.id, Arc::clone(node));
        context.events.push(Event::NodeChanged(node.id));
        true
    }

    pub(super) fn withdraw_node(
        &mut self,
        context: &mut Context<'_>,
        from: &Region,
        id: NodeId,
    ) -> bool {
        let is_known = self
            .regions
            .nodes
            .get(&id)
            .is_some_and(|node| node.region == *from);
        if is_known {
            self.remove_audience_nodes(context, &[id].into());
            self.regions.nodes.remove(&id);
            context.events.push(Event::NodeRemoved(id));
        }
        is_known
    }

    fn import_tombstone(
        &mut self,
        context: &mut Context<'_>,
        subject: &Subject,
        tombstone: Tombstone,
    ) -> bool {
        if tombstone.until <= context.at || !self.put_tombstone(subject, tombstone) {
            return false;
        }
        let (name, identity, sid) = match subject {
            Subject::Session {
                room,
                identity,
                sid,
                ..
            } => (room, identity, sid),
            Subject::Room(name) | Subject::EmptyRoom(name) => {
                let has_ended = self.rooms.get(name).is_some_and(|room| {
                    room.created_at <= tombstone.created_at
                        && (matches!(subject, Subject::Room(_)) || !self.is_used(context.at, room))
                });
                if has_ended {
                    self.close_room(context, name, tombstone.reason);
                }
                return true;
            }
        };
        if let Ok((_, present)) = self.session(name, identity, sid) {
            if self.has_tombstone(name, present, present.epoch.term()) {
                self.remove_participant(context, name, identity, tombstone.reason);
            }
            return true;
        }
        // Release the participant's reservation against `max_participants`. The participant joined
        // and left in another region before its record was replicated here.
        self.regions.seats.remove(&(name.clone(), identity.clone()));
        let room = self.rooms.get(name);
        if room.is_some_and(|room| {
            room.participants.is_empty() && room.created_at <= tombstone.created_at
        }) {
            let mut edit = self.edit(name, context.at);
            edit.close_after_departure();
            edit.finish(context);
        }
        true
    }

    /// Returns whether a room that expired in another region is still in use here.
    ///
    /// Participants imported from other regions count too, unless their records are stale. In a region
    /// that was declared lost, they are stale once their own region stops exporting the room. They are
    /// always stale in a two-region cluster, because the room expired in their own region.
    fn is_used(&self, at: UnixMillis, room: &Room) -> bool {
        let is_pair = self.regions.others().count() == 1;
        let may_be_stale = is_pair || self.is_own_region_lost();
        let is_exported =
            |region| !is_pair && self.all_read(18) && self.regions.has_part_of(region, &room.name);
        let mut sources =
            (room.participants.values()).filter_map(|one| one.presence.imported_from.as_ref());
        room.close_at > Some(at)
            || self.is_occupied(room)
            || !may_be_stale && room.audience.is_some()
            || sources.any(|region| !may_be_stale || is_exported(region))
    }

    /// Stores a restriction of this or another region. Closes a deleted room, and removes the participants
    /// that have already joined with a revoked token.
    pub(super) fn merge_restriction(
        &mut self,
        context: &mut Context<'_>,
        key: RevocationKey,
        revocation: Revocation,
    ) -> bool {
        let is_change = match self.revocations.get(&key) {
            Some(known) => {
                known.before < revocation.before
                    || known.viewers_until < revocation.viewers_until
                    || known.permission_change < revocation.permission_change
            }
            None if self.revocations.len() < limit::REVOCATIONS_MAX => true,
            None => self.outranks_least_revocation(key, revocation),
        };
        if !is_change || revocation.until <= context.at {
            return false;
        }
        self.revoke(key, revocation);
        if key.is_deletion() {
            self.close_deleted(context, key.room, revocation.before);
            return true;
        }
        // A remote standby must not take over a revoked participant from its region's copy.
        let copy = || {
            let own = self.regions.own_name()?;
            let has_copy = self.regions.replicas(key.room).contains(&own) && self.all_read(18);
            has_copy.then(|| self.search_room(key.room))?
        };
        let Some(room) = self.held_room(key.room).or_else(copy).cloned() else {
            return true;
        };
        let name = &room.name;
        for one in room.participants.values() {
            let is_named = one
                .identities()
                .any(|identity| IdentityHash::of(name, identity) == key.identity);
            // A viewer may have been promoted here after another region removed it.
            let was_removed = || one.presence.shard.is_some() && self.has_removed(name, one);
            // The removal of an owner has already ended its publish-only participants.
            if is_named
                && (one.token_issued_at < revocation.before || was_removed())
                && self.present(name, &one.identity).is_ok()
            {
                self.remove_participant(
                    context,
                    name,
                    &one.identity,
                    LeaveReason::ParticipantRemoved,
                );
            }
        }
        true
    }

    /// Visits all rooms, because a backup region has no hold that would name the room.
    fn search_room(&self, hash: RoomHash) -> Option<&Arc<Room>> {
        (self.rooms.values()).find(|room| RoomHash::of(&room.name) == hash)
    }

    fn close_deleted(&mut self, context: &mut Context<'_>, hash: RoomHash, before: UnixMillis) {
        let room = self.search_room(hash);
        if let Some(room) = room.filter(|room| room.created_at < before).cloned() {
            self.delete_copy(context, &room);
        }
    }

    /// Closes a room for a reason that each region learns by itself. No import brings it back.
    pub(super) fn delete_copy(&mut self, context: &mut Context<'_>, room: &Room) {
        if self.regions.own.is_none() {
            self.close_room(context, &room.name, LeaveReason::RoomDeleted);
            return;
        }
        let tombstone = Tombstone {
            created_at: room.created_at,
            rejoins: 0,
            reason: LeaveReason::RoomDeleted,
            until: context.at.after(limit::TOMBSTONE_MS),
        };
        self.import_tombstone(context, &Subject::Room(room.name.clone()), tombstone);
    }

    pub(super) fn remove_participant(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        reason: LeaveReason,
    ) {
        let mut edit = self.edit(room, context.at);
        edit.remove(identity, reason);
        edit.finish(context);
    }

    fn import_room(
        &mut self,
        context: &mut Context<'_>,
        from: &Region,
        header: &RoomHeader,
    ) -> bool {
        let name = &header.name;
        if self.deleted_up_to(name) >= Some(header.created_at) {
            return false;
        }
        let is_alive = header.is_occupied || header.close_at > Some(context.at);
        // A recovering region may still export a room that has closed. Do not merge it into a newer room of the
        // same name.
        let is_open = header.close_at.is_none() && !self.has_expired(name, header.created_at);
        // A new holder needs the creator's dispatches at once, even if all clients are in third regions.
        let is_requested = || {
            self.regions
                .holders(RoomHash::of(name))
                .into_iter()
                .skip(1)
                .any(|holder| Some(holder) == self.regions.own_name())
        };
        match self.rooms.get(name).cloned() {
            Some(room) if room.sid != header.sid && !(is_alive || is_open) => false,
            Some(room)
                if room.sid != header.sid && self.held_room(RoomHash::of(name)).is_none() =>
            {
                self.replace_copy(context, from, header)
            }
            Some(room) => {
                self.merge_room(context, &room, header)
                    | self
                        .merge_auto_egress(name, header.egress.as_ref())
                        .is_some()
                    | self.hold_if_ahead(context.at, &room, from, header)
            }
            None if !(is_alive || is_open && is_requested())
                || self.rooms.len() >= limit::ROOMS_MAX =>
            {
                false
            }
            None => {
                let sid = header.sid.clone();
                let options = header.options.clone();
                let mut room = Room::new(name.clone(), sid, options, header.created_at);
                room.metadata.clone_from(&header.metadata);
                room.services.egress.clone_from(&header.egress);
                room.written = Some(Arc::new(header.stamps.clone()));
                room.close_at = header
                    .close_at
                    .or(Some(context.at.after(limit::WITHDRAWN_MS)));
                self.insert_room(context, room);
                true
            }
        }
    }

    /// Whether a room with this name and creation time has expired in some region, while another was unreachable.
    fn has_expired(&self, name: &RoomName, created_at: UnixMillis) -> bool {
        let key = Subject::EmptyRoom(name.clone()).into_key();
        let tombstone = self.regions.tombstones.get(&key);
        tombstone.is_some_and(|tombstone| created_at <= tombstone.created_at)
    }

    /// Gives a copy the sid and settings of its oldest source. A merge could keep those of an earlier room with
    /// this name, which the holders would get when this region becomes one.
    fn replace_copy(
        &mut self,
        context: &mut Context<'_>,
        from: &Region,
        header: &RoomHeader,
    ) -> bool {
        let name = &header.name;
        let mut older = self
            .regions
            .holders(RoomHash::of(name))
            .into_iter()
            .take_while(|holder| *holder != from);
        if older.any(|holder| self.regions.has_part_of(holder, name)) {
            return false;
        }
        let mut edit = self.edit(name, context.at);
        edit.set_options(header.options.clone());
        edit.room.sid = header.sid.clone();
        edit.room.created_at = header.created_at;
        edit.room.metadata.clone_from(&header.metadata);
        edit.room.written = Some(Arc::new(header.stamps.clone()));
        edit.room.services.webhooks.clear();
        edit.room.services.egress.clone_from(&header.egress);
        edit.push(RoomEvent::Updated);
        edit.finish(context);
        true
    }

    /// Merges another region's sid, options and metadata for a room into the local room. The older
    /// room's sid wins, unless that room has expired. For options and metadata, the later write wins.
    fn merge_room(&mut self, context: &mut Context<'_>, room: &Room, header: &RoomHeader) -> bool {
        let mut ours = room.stamps();
        let theirs = &header.stamps;
        // The other regions refuse the sid of an expired room, unless this region has a client in it.
        let is_refused = self.all_read(18)
            && room.close_at.is_none()
            && !self.is_occupied(room)
            && self.has_expired(&room.name, room.created_at);
        let takes_sid = (header.created_at, &header.sid) < (room.created_at, &room.sid)
            || is_refused && !self.has_expired(&room.name, header.created_at);
        let takes_options =
            (theirs.options.rank(), &header.options) > (ours.options.rank(), &room.options);
        let takes_metadata =
            (theirs.metadata.rank(), &header.metadata) > (ours.metadata.rank(), &room.metadata);
        if !(takes_sid || takes_options || takes_metadata) {
            return false;
        }
        if takes_options && room.options != header.options {
            let value = format!("{:?}", room.options);
            self.record_conflict(room, ("options", &value), &ours.options, &theirs.options);
        }
        if takes_metadata && room.metadata != header.metadata {
            self.record_conflict(
                room,
                ("metadata", &room.metadata),
                &ours.metadata,
                &theirs.metadata,
            );
        }
        let mut edit = self.edit(&room.name, context.at);
        if takes_options {
            edit.set_options(header.options.clone());
            ours.options = theirs.options.clone();
        }
        if takes_metadata {
            edit.room.metadata.clone_from(&header.metadata);
            ours.metadata = theirs.metadata.clone();
        }
        if takes_sid {
            edit.room.sid = header.sid.clone();
            edit.room.created_at = header.created_at;
        }
        edit.room.written = Some(Arc::new(ours));
        edit.push(RoomEvent::Updated);
        edit.finish(context);
        true
    }

    fn record_conflict(
        &mut self,
        room: &Room,
        (setting, value): (&str, &str),
        loser: &Stamp,
        winner: &Stamp,
    ) {
        let Some(written_at) = loser.written_at() else {
            return;
        };
        if winner.follows(loser) {
            return;
        }
        let conflicts = Arc::make_mut(&mut self.regions.conflicts);
        if conflicts.len() >= limit::CONFLICTS_MAX {
            conflicts.remove(0);
        }
        conflicts.push(Conflict {
            room: room.name.clone(),
            setting: setting.to_owned(),
            value: value[..value.floor_char_boundary(limit::CONFLICT_BYTES_MAX)].to_owned(),
            written_at,
        });
    }

    fn import_participant(
        &mut self,
        context: &mut Context<'_>,
        from: &Region,
        name: &RoomName,
        new: Participant,
    ) -> bool {
        let Some(room) = self.rooms.get(name) else {
            return false;
        };
        let present = room.participants.get(&new.identity).cloned();
        let is_winner = match &present {
            Some(present) if present.is_forwarded() => true,
            Some(present) if present.presence.is_from(from) => **present != new,
            // Skip a participant that is still waiting for its client to resume. The client may
            // have left, and a restarted region would bring the participant back.
            _ if !new.presence.has_client() => false,
            Some(present) => self.precedence(&new) > self.precedence(present),
            None => true,
        };
        let home = self.regions.nodes.get(&new.home);
        let owns_tracks = || {
            new.tracks.iter().all(|(sid, track)| {
                *sid == track.sid
                    && room
                        .publishers
                        .get(sid)
                        .is_none_or(|owner| *owner == new.identity)
            })
        };
        if !is_winner
            || home.is_none_or(|home| home.region != *from)
            || !owns_tracks()
            || self.has_tombstone(name, &new, new.epoch.term())
            || self.is_revoked(name, new.identities(), new.token_issued_at)
        {
            return false;
        }
        let mut edit = self.edit(name, context.at);
        match present {
            Some(present) if present.sid == new.sid => edit.replace(&present, new),
            other => {
                if other.is_some() {
                    edit.remove(&new.identity, LeaveReason::DuplicateIdentity);
                }
                let added = edit.add(new);
                edit.replace_tracks(None, &added);
            }
        }
        edit.finish(context);
        true
    }

    /// Two regions may hold conflicting records for one identity. The record with the greater key
    /// wins. The key prefers the later join, and then the later rejoin or region change.
    fn precedence<'a>(&'a self, participant: &'a Participant) -> impl Ord + 'a {
        let region = participant.presence.imported_from.as_ref();
        let region = region.or(self.regions.own_name());
        (
            participant.joined_at,
            &participant.sid,
            participant.epoch.term(),
            region,
        )
    }
}

impl Edit<'_> {
    /// Replaces a participant's record with a newer record of the same session, and emits an event
    /// for each difference.
    pub(super) fn replace(&mut self, before: &Arc<Participant>, new: Participant) {
        self.leave_home(before);
        self.record_forwards(before);
        *self.room.homes.entry(new.home).or_default() += 1;
        let after = self.participant_unversioned(&before.identity, |present| *present = new);
        if (before.home, before.epoch) != (after.home, after.epoch) {
            self.push(RoomEvent::ParticipantMoved {
                participant: Arc::clone(&after),
                replaced: before.epoch,
            });
        }
        self.replace_tracks(Some(before), &after);
        if visible_fields(before) != visible_fields(&after) {
            self.push(RoomEvent::ParticipantUpdated {
                participant: Arc::clone(&after),
                before: Arc::clone(before),
            });
        }
        if before.subscription_permission != after.subscription_permission {
            for change in permission_changes(self.room, before, &after) {
                self.push(change);
            }
        }
        let subscriptions_differ = before.subscriptions != after.subscriptions
            || before.permission.can_subscribe != after.permission.can_subscribe;
        if subscriptions_differ || before.home != after.home {
            self.remove_subscriber(before);
            self.add_subscriber(&after);
        }
        if subscriptions_differ {
            let identity = after.identity.clone();
            self.push(RoomEvent::SubscriptionsChanged { identity });
        }
    }

    pub(super) fn replace_tracks(
        &mut self,
        before: Option<&Participant>,
        after: &Arc<Participant>,
    ) {
        let known = before.into_iter().flat_map(|before| before.tracks.keys());
        for sid in known.chain(after.tracks.keys()).collect::<BTreeSet<_>>() {
            let old = before.and_then(|before| before.tracks.get(sid));
            let publisher = Arc::clone(after);
            match (old.cloned(), after.tracks.get(sid).cloned()) {
                (None, Some(track)) => {
                    self.room
                        .publishers
                        .insert(sid.clone(), after.identity.clone());
                    self.push(RoomEvent::TrackPublished { publisher, track });
                }
                (Some(track), None) => {
                    self.room.publishers.remove(sid);
                    self.unroute(sid);
                    self.push(RoomEvent::TrackUnpublished { publisher, track });
                }
                (Some(before), Some(track)) if before != track => {
                    self.push(RoomEvent::TrackUpdated {
                        publisher,
                        track,
                        before,
                    });
                }
                _ => {}
            }
        }
        self.route_all_of(after);
    }
}

/// Returns the fields whose change causes [`RoomEvent::ParticipantUpdated`].
fn visible_fields(participant: &Participant) -> impl PartialEq + '_ {
    let Participant {
        state,
        name,
        metadata,
        attributes,
        permission,
        ..
    } = participant;
    (
        state,
        name,
        metadata,
        attributes,
        permission,
        &participant.data_tracks,
        participant.featured_at,
    )
}
