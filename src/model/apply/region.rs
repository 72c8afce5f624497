//! Applies region commands, and records the tombstones and write timestamps that other regions
//! import.

use std::sync::Arc;

use super::{Context, State, done};
use crate::agent::AgentCommand;
use crate::cluster::Node;
use crate::command::{Command, CreateRoom, Rejection, Reply};
use crate::deadline::Due;
use crate::event::{Event, RoomEvent};
use crate::holders::RevocationKey;
use crate::id::{Identity, NodeId, ParticipantSid, Region, RoomName, UnixMillis, Version};
use crate::limit;
use crate::participant::{LeaveReason, Participant};
use crate::region::{
    Bootstrap, RegionCommand, RegionRecord, RegionStatus, Stamp, Stamps, Subject, Tombstone,
};
use crate::room::{Room, RoomOptions};

impl State {
    /// Returns the remote region that owns the command's participant or dispatch. Only that region
    /// accepts the command. Returns `None` if the command applies locally.
    #[must_use]
    pub fn serving_region(&self, command: &Command) -> Option<&Region> {
        self.regions.own.as_ref()?;
        let Command::Agent(command) = command else {
            return self.target_of(command)?.presence.imported_from.as_ref();
        };
        let dispatch = match &**command {
            AgentCommand::UpdateJob(_, job, _) => self.job(job)?.dispatch,
            AgentCommand::DeleteDispatch(room, id) => self.dispatch(room, id)?,
            _ => return None,
        };
        dispatch.imported_from.as_ref()
    }

    /// Returns the participant that `command` changes. Always `None` in a single-region cluster.
    #[must_use]
    pub fn changed_by(&self, command: &Command) -> Option<&Participant> {
        self.regions.own.as_ref()?;
        self.target_of(command)
    }

    pub(super) fn target_of(&self, command: &Command) -> Option<&Participant> {
        let is_leave = matches!(command, Command::Leave { .. });
        let (room, identity) = command.participant()?;
        if is_leave {
            return None;
        }
        let (_, participant) = self.present(room, identity).ok()?;
        Some(participant)
    }

    pub(super) fn run_region(
        &mut self,
        context: &mut Context<'_>,
        command: &RegionCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            RegionCommand::Add {
                region,
                node,
                address,
            } => self.add_region(context, region, *node, address)?,
            RegionCommand::Enter {
                own,
                records,
                nodes,
            } => self.enter(context, own, records, nodes)?,
            RegionCommand::SetStatus {
                region,
                term,
                status,
            } => self.set_status(context, region, *term, *status)?,
            RegionCommand::Report(report) => {
                if report
                    .silent
                    .iter()
                    .any(|region| !self.regions.is_silent(region))
                {
                    self.extend_room_tombstones(context.at);
                }
                if let Some(own) = self.regions.own_name().cloned() {
                    self.regions.reports.insert(own, Arc::new(report.clone()));
                }
            }
            RegionCommand::Import(import) => self.import(context, import)?,
            RegionCommand::Evict(region) => self.evict(context, region),
            // `update_holds` records the hold.
            RegionCommand::Hold { room, .. } => {
                limit::check_room(room)?;
                limit::check("rooms", self.regions.holds.len() + 1, limit::ROOMS_MAX)?;
            }
            RegionCommand::ReserveSeat {
                room,
                identity,
                limit,
            } => self.reserve_seat(context.at, room, identity, *limit)?,
        }
        Ok(done(Version(0)))
    }

    /// Looks up a region by name.
    ///
    /// # Errors
    /// [`Rejection::RegionNotFound`] if the region is unknown or was removed.
    pub fn region(&self, name: &Region) -> Result<&RegionRecord, Rejection> {
        let record = self.regions.records.get(name);
        let record = record.filter(|record| record.status != RegionStatus::Removed);
        record.ok_or_else(|| Rejection::RegionNotFound(name.clone()))
    }

    /// Returns whether the local region is recorded as lost.
    #[must_use]
    pub fn is_own_region_lost(&self) -> bool {
        let own = self
            .regions
            .own_name()
            .and_then(|own| self.region(own).ok());
        own.is_some_and(|own| own.status == RegionStatus::Lost)
    }

    fn add_region(
        &mut self,
        context: &mut Context<'_>,
        region: &Region,
        node: NodeId,
        address: &str,
    ) -> Result<(), Rejection> {
        limit::check_name("bytes of a region", region.as_str())?;
        limit::check_name("bytes of a node's address", address)?;
        let first = self.nodes.values().next().cloned();
        let first = first.ok_or(Rejection::NodeNotFound)?;
        if let Some(known) = self.node(node) {
            return Err(id_in_use(node, &known.region));
        }
        let mut starting = self
            .regions
            .present()
            .filter(|(name, _)| self.nodes_in(name).next().is_none());
        if let Some((name, record)) = starting.find(|(_, record)| record.bootstrap.node == node) {
            // Accept a repeated request to add the same region, because the region's first node
            // retries if it missed the reply.
            let is_repeated = name == region && record.bootstrap.address == address;
            return if is_repeated {
                Ok(())
            } else {
                Err(id_in_use(node, name))
            };
        }
        drop(starting);
        if first.region == *region || self.region(region).is_ok() {
            return Err(Rejection::RegionRefused(format!(
                "region {region} already exists"
            )));
        }
        limit::check(
            "regions",
            self.regions.present().count() + 1,
            limit::REGIONS_MAX,
        )?;
        if self.regions.own.is_none() {
            let own = new_region(1, first.id, &first.cluster_address);
            self.regions.own = Some((first.region.clone(), own.bootstrap.clone()));
            self.merge_region(context, &first.region, &own);
        }
        let removed = self.regions.records.get(region);
        let term = removed.map_or(1, |removed| removed.term.saturating_add(1));
        self.merge_region(context, region, &new_region(term, node, address));
        Ok(())
    }

    fn enter(
        &mut self,
        context: &mut Context<'_>,
        own: &Region,
        records: &[(Region, RegionRecord)],
        nodes: &[Arc<Node>],
    ) -> Result<(), Rejection> {
        let found = records.iter().find(|(name, _)| name == own);
        let entered = found.map(|(_, record)| (own.clone(), record.bootstrap.clone()));
        if self.regions.own.is_some() && self.regions.own != entered {
            return Ok(());
        }
        self.regions.own = Some(entered.ok_or_else(|| Rejection::RegionNotFound(own.clone()))?);
        // A region that was restored from an old backup may know some of the others.
        for (name, record) in records {
            let known = self.regions.records.get(name);
            if known.is_none_or(|known| known.bootstrap != record.bootstrap)
                && self.merge_region(context, name, record)
                && name != own
            {
                for node in nodes.iter().filter(|node| node.region == *name) {
                    self.import_node(context, node);
                }
            }
        }
        Ok(())
    }

    fn set_status(
        &mut self,
        context: &mut Context<'_>,
        region: &Region,
        term: u32,
        status: RegionStatus,
    ) -> Result<(), Rejection> {
        let record = self.region(region)?;
        let refuse = |why: String| Err(Rejection::RegionRefused(format!("region {region} {why}")));
        if record.status == status {
            return Ok(());
        }
        if record.term != term {
            return refuse(format!("is in term {}, not {term}", record.term));
        }
        match status {
            RegionStatus::Failed if self.regions.serving().all(|serving| serving == region) => {
                return refuse("cannot fail: no other region serves".to_owned());
            }
            RegionStatus::Removed if record.status == RegionStatus::Serving => {
                return refuse("still serves: fail it first".to_owned());
            }
            RegionStatus::Removed if self.regions.own_name() == Some(region) => {
                return refuse("cannot remove itself: ask a node of another region".to_owned());
            }
            _ => {}
        }
        let record = RegionRecord {
            bootstrap: record.bootstrap.clone(),
            term: term.saturating_add(1),
            status,
        };
        self.merge_region(context, region, &record);
        Ok(())
    }

    /// Stores a region's record if its [`RegionRecord::rank`] is higher than the current record's.
    /// Returns true if it was stored.
    pub(super) fn merge_region(
        &mut self,
        context: &mut Context<'_>,
        region: &Region,
        record: &RegionRecord,
    ) -> bool {
        let known = self.regions.records.get(region);
        if known.is_some_and(|known| known.rank() >= record.rank()) {
            return false;
        }
        let is_replaced = known.is_some_and(|known| known.bootstrap != record.bootstrap);
        if is_replaced || record.status == RegionStatus::Removed {
            self.evict(context, region);
            let nodes: Vec<NodeId> = self.nodes_in(region).map(|node| node.id).collect();
            for node in nodes {
                self.withdraw_node(context, region, node);
            }
            self.regions.reports.remove(region);
            self.regions.cursors.remove(region);
        }
        self.regions.records.insert(region.clone(), record.clone());
        context.schedules_all = true;
        true
    }

    /// Returns the participants that the given remote region serves, with their rooms.
    pub fn imported_from<'a>(
        &'a self,
        region: &'a Region,
    ) -> impl Iterator<Item = (&'a RoomName, &'a Arc<Participant>)> {
        self.rooms.values().flat_map(move |room| {
            let all = room.participants.values();
            all.filter(move |participant| {
                participant.presence.is_from(region) && !participant.is_forwarded()
            })
            .map(|participant| (&room.name, participant))
        })
    }

    fn evict(&mut self, context: &mut Context<'_>, region: &Region) {
        let nodes = self.regions.nodes.values();
        let nodes = nodes.filter(|node| node.region == *region);
        self.remove_audience_nodes(context, &nodes.map(|node| node.id).collect());
        let imported = self.imported_from(region);
        let imported: Vec<_> = imported
            .map(|(room, p)| (room.clone(), p.identity.clone()))
            .collect();
        for of_room in imported.chunk_by(|one, next| one.0 == next.0) {
            let identities: Vec<_> = of_room
                .iter()
                .map(|(_, identity)| identity.clone())
                .collect();
            let mut edit = self.edit(&of_room[0].0, context.at);
            edit.remove_all(&identities, LeaveReason::SignalClose);
            edit.finish(context);
        }
    }

    fn reserve_seat(
        &mut self,
        at: UnixMillis,
        room: &RoomName,
        identity: &Identity,
        limit: u32,
    ) -> Result<(), Rejection> {
        limit::check_room(room)?;
        limit::check_name("bytes of an identity", identity.as_str())?;
        let present = self.rooms.get(room).map(|room| &room.participants);
        let is_seated = |identity: &Identity| {
            let one = present.and_then(|present| present.get(identity));
            one.is_some_and(|one| one.needs_seat())
        };
        let reserved = self.regions.seats.iter();
        let reserved = reserved.filter(|((name, _), until)| name == room && **until > at);
        let reserved = reserved.map(|((_, identity), _)| identity);
        let waiting: Vec<_> = reserved.filter(|one| !is_seated(one)).collect();
        let taken = present.map_or(0, |present| present.counts().seats as usize) + waiting.len();
        if !is_seated(identity) && !waiting.contains(&identity) && taken >= limit as usize {
            return Err(Rejection::RoomFull);
        }
        let seats = &mut self.regions.seats;
        for (key, _) in seats.clone().iter().filter(|(_, until)| **until <= at) {
            seats.remove(key);
        }
        seats.insert((room.clone(), identity.clone()), at.after(limit::SEAT_MS));
        Ok(())
    }

    /// After a successful command, records the tombstones and write timestamps that other regions
    /// need to merge the change.
    pub(super) fn record_for_export(
        &mut self,
        at: UnixMillis,
        command: &Command,
        events: &[Event],
    ) {
        let Some(own) = self.regions.own_name().cloned() else {
            return self.record_missed_removals(at, events);
        };

        for event in events {
            let Event::Room { room, change, .. } = event else {
                continue;
            };
            match change {
                RoomEvent::ParticipantJoined(participant) => {
                    self.regions
                        .seats
                        .remove(&(room.clone(), participant.identity.clone()));
                }
                // One import can close a deleted room, and add its participant to a newer room of that name.
                RoomEvent::ParticipantLeft { participant, .. }
                    if self
                        .session(room, &participant.identity, &participant.sid)
                        .is_ok() => {}
                RoomEvent::ParticipantLeft {
                    participant,
                    reason,
                } => self.put_session_tombstone(at, room, participant, *reason),
                RoomEvent::Created(_) => {
                    if let Command::PutRoom {
                        create, options, ..
                    } = command
                    {
                        self.stamp_request(create, options, (&own, at));
                    }
                }
                RoomEvent::Closed(closed) => self.put_room_tombstone(at, closed, command),
                _ => {}
            }
        }
        if let Command::SetRoomMetadata { room, .. } = command {
            self.stamp(room, (&own, at), |all| &mut all.metadata);
        }
    }

    /// A single region needs tombstones only for clients that learn of their removal when they resume.
    fn record_missed_removals(&mut self, at: UnixMillis, events: &[Event]) {
        for event in events {
            if let Event::Room { room, change, .. } = event
                && let RoomEvent::ParticipantLeft {
                    participant,
                    reason,
                } = change
                && participant.presence.awaits_client
                && reason.is_removal()
            {
                self.put_session_tombstone(at, room, participant, *reason);
            }
        }
    }

    /// Returns why a session was [removed](LeaveReason::is_removal), while its tombstone exists.
    #[must_use]
    pub fn removal_reason(
        &self,
        room: RoomName,
        identity: Identity,
        sid: ParticipantSid,
    ) -> Option<LeaveReason> {
        let subject = Subject::Session {
            room,
            identity,
            sid,
            term: None,
        };
        let reason = self.regions.tombstones.get(&subject.into_key())?.reason;
        reason.is_removal().then_some(reason)
    }

    fn stamp_request(
        &mut self,
        create: &CreateRoom,
        options: &RoomOptions,
        writer: (&Region, UnixMillis),
    ) {
        if !create.metadata.is_empty() {
            self.stamp(&create.name, writer, |all| &mut all.metadata);
        }
        let unset = RoomOptions {
            empty_timeout_ms: 0,
            departure_timeout_ms: 0,
            ..RoomOptions::default()
        };
        if *options != unset {
            self.stamp(&create.name, writer, |all| &mut all.options);
        }
    }

    fn put_room_tombstone(&mut self, at: UnixMillis, room: &Room, command: &Command) {
        let regions = &self.regions;
        let name = room.name.clone();
        let (subject, reason) = match command {
            Command::DeleteRoom { .. } => (Subject::Room(name), LeaveReason::RoomDeleted),
            Command::Expire if regions.others().any(|(other, _)| regions.is_silent(other)) => {
                (Subject::EmptyRoom(name), LeaveReason::RoomClosed)
            }
            _ => return,
        };
        let lifetime_ms = if regions
            .others()
            .any(|(other, _)| regions.is_unreachable(other))
        {
            limit::OUTAGE_TOMBSTONE_MS
        } else {
            limit::TOMBSTONE_MS
        };
        let tombstone = Tombstone {
            created_at: room.created_at,
            rejoins: 0,
            reason,
            until: expiry(at, lifetime_ms),
        };
        self.put_tombstone(&subject, tombstone);
    }

    /// Keeps the recent deletions for a region that has become silent, and may have missed them.
    fn extend_room_tombstones(&mut self, at: UnixMillis) {
        let until = expiry(at, limit::OUTAGE_TOMBSTONE_MS);
        for ((_, subject), tombstone) in &self.regions.tombstones.clone() {
            if matches!(subject, Subject::Room(_))
                && tombstone.until <= expiry(at, 2 * limit::TOMBSTONE_MS)
            {
                self.end_tombstone(subject);
                self.put_tombstone(
                    subject,
                    Tombstone {
                        until,
                        ..*tombstone
                    },
                );
            }
        }
    }

    fn put_session_tombstone(
        &mut self,
        at: UnixMillis,
        room: &RoomName,
        participant: &Participant,
        reason: LeaveReason,
    ) {
        let is_final = reason.is_client_initiated() || reason.is_removal();
        if is_final || participant.presence.imported_from.is_none() {
            let term = (!is_final).then(|| participant.epoch.term());
            let tombstone = Tombstone {
                created_at: participant.joined_at,
                rejoins: if reason.is_client_initiated() {
                    participant.presence.rejoins
                } else {
                    u8::MAX
                },
                reason,
                until: expiry(at, limit::TOMBSTONE_MS),
            };
            self.put_tombstone(&session_of(room, participant, term), tombstone);
        }
    }

    /// Returns whether a tombstone marks the participant's session as ended. A tombstone applies
    /// either to the whole session or to a single `Epoch::term`.
    pub(super) fn has_tombstone(
        &self,
        room: &RoomName,
        participant: &Participant,
        term: u64,
    ) -> bool {
        let subjects = [None, Some(term)]
            .into_iter()
            .map(|term| session_of(room, participant, term));
        subjects
            .filter_map(|subject| self.regions.tombstones.get(&subject.into_key()))
            .any(|tombstone| participant.presence.rejoins <= tombstone.rejoins)
    }

    /// Returns the creation time of the newest deleted room with this name.
    #[must_use]
    pub fn deleted_up_to(&self, room: &RoomName) -> Option<UnixMillis> {
        let tombstone = self
            .regions
            .tombstones
            .get(&Subject::Room(room.clone()).into_key());
        let restriction = self.revocations.get(&RevocationKey::of_room(room));
        let restricted = restriction.map(|one| UnixMillis(one.before.0.saturating_sub(1)));
        restricted.max(tombstone.map(|one| one.created_at))
    }

    /// Stores a tombstone. Returns false if an equal or newer one exists.
    pub(super) fn put_tombstone(&mut self, subject: &Subject, tombstone: Tombstone) -> bool {
        let key = subject.clone().into_key();
        let known = self.regions.tombstones.get(&key);
        if known.is_some_and(|known| {
            (known.created_at, known.rejoins) >= (tombstone.created_at, tombstone.rejoins)
        }) {
            return false;
        }
        self.end_tombstone(subject);
        self.deadlines
            .change(Due::Tombstone(subject.clone()), None, Some(tombstone.until));
        self.regions.tombstones.insert(key, tombstone);
        true
    }

    pub(super) fn end_tombstone(&mut self, subject: &Subject) {
        if let Some(tombstone) = self.regions.tombstones.remove(&subject.clone().into_key()) {
            self.deadlines
                .change(Due::Tombstone(subject.clone()), Some(tombstone.until), None);
        }
    }

    /// Records the time of a write to a room setting. The timestamps always increase, even if this
    /// region's clock is behind.
    fn stamp(
        &mut self,
        room: &RoomName,
        (own, at): (&Region, UnixMillis),
        setting: fn(&mut Stamps) -> &mut Stamp,
    ) {
        if let Some(room) = self.rooms.get_mut(room).map(Arc::make_mut) {
            let mut stamps = room.stamps();
            let stamp = setting(&mut stamps);
            stamp
                .writes
                .insert(own.clone(), at.above(stamp.written_at()));
            room.written = Some(Arc::new(stamps));
        }
    }
}

fn new_region(term: u32, node: NodeId, address: &str) -> RegionRecord {
    let address = address.to_owned();
    RegionRecord {
        bootstrap: Bootstrap {
            term,
            node,
            address,
        },
        term,
        status: RegionStatus::Serving,
    }
}

pub(super) fn id_in_use(node: NodeId, region: &Region) -> Rejection {
    Rejection::RegionRefused(format!(
        "node id {node} is in use in region {region}: give this node another cluster.node_id"
    ))
}

fn session_of(room: &RoomName, participant: &Participant, term: Option<u64>) -> Subject {
    Subject::Session {
        room: room.clone(),
        identity: participant.identity.clone(),
        sid: participant.sid.clone(),
        term,
    }
}

/// Returns the expiry time rounded up to a full minute, so that one log entry expires many
/// tombstones.
fn expiry(at: UnixMillis, lifetime_ms: u64) -> UnixMillis {
    UnixMillis(at.0 - at.0 % 60_000).after(lifetime_ms + 60_000)
}
