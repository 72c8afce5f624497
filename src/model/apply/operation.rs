//! Stores, merges and expires [`crate::operation`]s, queues their webhooks, and creates automatic egresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::{Context, State, done};
use crate::command::{Rejection, Reply};
use crate::deadline::Due;
use crate::encoding::{adapter, digest};
use crate::event::{Event, RoomEvent};
use crate::id::{EntryId, ProjectId, Region, RoomName, UnixMillis, Version};
use crate::limit;
use crate::map::{Map, changes};
use crate::operation::{
    AutoEgress, Automatic, Operation, OperationCommand, OperationKind, Recorded, Stage, egress_id,
};
use crate::room::{Room, RoomSummary};
use crate::webhook::{Notice, QueuedEvent};

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(super) struct Operations {
    #[cbor(n(0), tag(17), with = "adapter")]
    all: Map<EntryId, Arc<Operation>>,
    /// Derived index of the open egresses and streams.
    #[cbor(skip)]
    open: Map<EntryId, Arc<Operation>>,
    /// Derived number of operations of each project that has any.
    #[cbor(skip)]
    counts: Map<ProjectId, usize>,
}

impl State {
    /// Returns all operations that this region stores.
    #[must_use]
    pub fn operations(&self) -> Map<EntryId, Arc<Operation>> {
        self.operations
            .as_ref()
            .map(|table| table.all.clone())
            .unwrap_or_default()
    }

    /// Returns the egresses and ingress streams that have not ended.
    #[must_use]
    pub fn open_operations(&self) -> Map<EntryId, Arc<Operation>> {
        self.operations
            .as_ref()
            .map(|table| table.open.clone())
            .unwrap_or_default()
    }

    /// Returns one operation.
    #[must_use]
    pub fn operation(&self, id: &EntryId) -> Option<&Arc<Operation>> {
        self.operations.as_ref()?.all.get(id)
    }

    pub(super) fn run_operation(
        &mut self,
        at: UnixMillis,
        command: &OperationCommand,
    ) -> Result<Reply, Rejection> {
        let given = command.operation();
        limit::check_name("bytes of an id", given.id.as_str())?;
        limit::check_room(&given.room)?;
        limit::check(
            "bytes of a worker's report",
            given.info.len(),
            limit::METADATA_BYTES_MAX,
        )?;
        limit::check_webhooks(&given.webhooks)?;
        self.check_project_operation(given)?;
        let known = self.operation(&given.id).cloned();
        let written_at = known.as_ref().map(|known| known.written_at);
        match (command, &known) {
            (
                OperationCommand::Replace(_, expected)
                | OperationCommand::Interrupt(_, expected, _),
                _,
            ) if *expected != written_at => {
                return Err(Rejection::ConcurrentChange);
            }
            (OperationCommand::Report(_), Some(known))
                if given.rank() < known.rank()
                    || (&given.stage, &given.info) == (&known.stage, &known.info) =>
            {
                return Ok(done(Version(0)));
            }
            _ => {}
        }
        let inherited = match &known {
            _ if given.kind == OperationKind::Request => None,
            Some(known)
                if given.kind == OperationKind::Egress
                    || known.started_at_ns == given.started_at_ns =>
            {
                Some(&known.webhooks)
            }
            _ => self
                .rooms
                .get(&given.room)
                .map(|room| &room.services.webhooks),
        };
        let webhooks: BTreeSet<_> = given
            .webhooks
            .iter()
            .chain(inherited.into_iter().flatten())
            .collect();
        let operation = Arc::new(Operation {
            written_at: at.above(written_at),
            webhooks: webhooks
                .into_iter()
                .take(limit::WEBHOOKS_MAX)
                .cloned()
                .collect(),
            automatic: known.as_ref().and_then(|known| known.automatic.clone()),
            ..given.clone()
        });
        let is_repeated = known.is_some_and(|known| {
            known.stage == given.stage
                && match given.kind {
                    OperationKind::Egress => {
                        given.stage == Stage::Starting || given.info == known.info
                    }
                    _ => known.started_at_ns == given.started_at_ns,
                }
        });
        if !is_repeated && !operation.event().is_empty() {
            self.queue_operation(at, &operation);
        }
        self.store_operation(Arc::clone(&operation));
        if let OperationCommand::Interrupt(_, _, failures) = command {
            self.record_again(at, &operation, *failures);
        }
        Ok(done(Version(0)))
    }

    fn queue_operation(&mut self, at: UnixMillis, operation: &Arc<Operation>) {
        let project = operation.room.project();
        let webhooks = self.webhooks_for(&project, &operation.webhooks).into_iter();
        let receivers: BTreeSet<_> = webhooks
            .filter(|one| one.wants(operation.event()))
            .map(|one| one.receiver)
            .collect();
        // The events of one name are posted in order, so operations without a room must not share one.
        let name = match operation.room.name() {
            "" => RoomName::new(&project, operation.id.as_str()),
            _ => operation.room.clone(),
        };
        let room = RoomSummary {
            name,
            sid: "".into(),
            details: None,
        };
        let event = QueuedEvent::new(at, &room, &Notice::Operation(Arc::clone(operation)));
        for receiver in &receivers {
            self.outbox.push(receiver, Arc::clone(&event));
        }
    }

    /// Stores another region's copy if it is the later one, and returns whether it is.
    pub(super) fn merge_operation(&mut self, at: UnixMillis, operation: &Arc<Operation>) -> bool {
        let is_later = match self.operation(&operation.id) {
            Some(known) => operation.supersedes(known),
            None => {
                operation.expires_at().is_none_or(|end| at < end) && self.should_store(operation)
            }
        };
        if is_later {
            self.store_operation(Arc::clone(operation));
        }
        is_later
    }

    /// Drops an operation of `from` after that region has chosen another backup region, or deleted its project. Returns whether it did.
    pub(super) fn withdraw_operation(&mut self, from: &Region, id: &EntryId) -> bool {
        let is_obsolete = self.operation(id).is_some_and(|known| {
            known.region == *from
                && (!self.should_store(known) || self.deletion_of(&known.room.project()).is_some())
        });
        if is_obsolete {
            self.end_operation(id);
        }
        is_obsolete
    }

    fn should_store(&self, operation: &Operation) -> bool {
        let own = self.regions.own_name();
        own.is_some_and(|own| self.regions.stores(own, operation))
    }

    /// Marks the operations that have changed since `before` for their regions and backup regions.
    pub(super) fn note_operation_changes(&mut self, before: &Self) {
        for operation in
            changes(&before.operations(), &self.operations()).filter_map(|(.., new)| new)
        {
            let marks: Vec<_> = self
                .regions
                .holder_and_backups(&operation.region)
                .map(|region| (region.clone(), self.revision))
                .collect();
            self.regions.rooms_changed.extend(marks);
        }
    }

    pub(super) fn store_operation(&mut self, operation: Arc<Operation>) {
        let id = operation.id.clone();
        self.end_operation(&id);
        if self.operations().len() >= limit::OPERATIONS_MAX
            && let Some(oldest) = self.oldest_result()
        {
            self.end_operation(&oldest);
        }
        self.index_operation(&operation);
        self.operations
            .get_or_insert_default()
            .all
            .insert(id, operation);
    }

    /// Returns the oldest result of the project with the most operations.
    fn oldest_result(&self) -> Option<EntryId> {
        let counts = &self.operations.as_ref()?.counts;
        let (heaviest, _) = counts.iter().max_by_key(|(_, count)| **count)?;
        let is_its_result =
            |one: &Operation| one.kind != OperationKind::Request && one.room.is_in(heaviest);
        self.deadlines
            .due(UnixMillis(u64::MAX))
            .find_map(|due| match due {
                Due::Operation(id) if is_its_result(self.operation(id)?) => Some(id.clone()),
                _ => None,
            })
    }

    pub(super) fn index_operation(&mut self, operation: &Arc<Operation>) {
        let id = operation.id.clone();
        let table = self.operations.get_or_insert_default();
        *table.counts.entry(operation.room.project()).or_default() += 1;
        match operation.expires_at() {
            Some(end) => self.deadlines.change(Due::Operation(id), None, Some(end)),
            None => _ = table.open.insert(id, Arc::clone(operation)),
        }
    }

    pub(super) fn end_operation(&mut self, id: &EntryId) {
        if let Some(table) = &mut self.operations
            && let Some(removed) = table.all.remove(id)
        {
            table.open.remove(id);
            let project = removed.room.project();
            if let Some(count @ 2..) = table.counts.remove(&project) {
                table.counts.insert(project, count - 1);
            }
            self.deadlines
                .change(Due::Operation(id.clone()), removed.expires_at(), None);
        }
    }

    /// Derives the salt from the sealed request, which depends on the cluster secret. It outlasts a reseal.
    pub(super) fn with_salt(&self, egress: &AutoEgress) -> Arc<AutoEgress> {
        Arc::new(AutoEgress {
            salt: self.all_read(18).then(|| digest(&egress.sealed)),
            ..egress.clone()
        })
    }

    /// Gives a room its automatic egress, unless it has one that wins. Returns the room if it has changed.
    pub(super) fn merge_auto_egress(
        &mut self,
        name: &RoomName,
        egress: Option<&Arc<AutoEgress>>,
    ) -> Option<Arc<Room>> {
        if self.rooms.get(name)?.services.egress.as_ref() >= egress {
            return None;
        }
        let room = self.rooms.get_mut(name)?;
        Arc::make_mut(room).services.egress = egress.cloned();
        Some(Arc::clone(room))
    }

    /// Creates the automatic egresses for the tracks that a command has published in this region.
    pub(super) fn record_new_tracks(&mut self, context: &Context<'_>) {
        for event in &*context.events {
            let Event::Room { room, change, .. } = event else {
                continue;
            };
            let (publisher, track) = match change {
                RoomEvent::TrackPublished { publisher, track } => (publisher, track),
                RoomEvent::TrackUpdated {
                    publisher,
                    track,
                    before,
                } if !before.announced => (publisher, track),
                _ => continue,
            };
            if track.announced
                && publisher.presence.imported_from.is_none()
                && let Some(room) = self.rooms.get(room).cloned()
                && let Some(egress) = &room.services.egress
            {
                if egress.records_participants {
                    self.record_once(
                        context.at,
                        &room,
                        Recorded::Participant(publisher.identity.clone(), publisher.sid.clone()),
                    );
                }
                if egress.records_tracks {
                    self.record_once(context.at, &room, Recorded::Track(track.sid.clone()));
                }
            }
        }
    }

    /// Creates a pending egress, whose id derives from what it records.
    pub(super) fn record_once(&mut self, at: UnixMillis, room: &Room, recorded: Recorded) {
        let source = Stage::Pending(room.sid.clone(), recorded.clone());
        let bits = match room.services.egress.as_ref().and_then(|egress| egress.salt) {
            Some(salt) => digest(&(salt, source)),
            None => digest(&source),
        };
        let automatic = Automatic {
            recorded,
            predecessor: None,
            failures: 0,
        };
        self.add_pending(at, room, bits, automatic);
    }

    /// Creates the successor of an interrupted egress, unless its room or its track is gone.
    fn record_again(
        &mut self,
        at: UnixMillis,
        interrupted: &Operation,
        failures: u8,
    ) -> Option<()> {
        let former = interrupted.automatic.as_deref()?;
        let started_at = UnixMillis(u64::try_from(interrupted.started_at_ns / 1_000_000).ok()?);
        let room = self.rooms.get(&interrupted.room)?.clone();
        let automatic = Automatic {
            recorded: former.recorded.clone(),
            predecessor: Some(interrupted.id.clone()),
            failures,
        };
        let salt = room.services.egress.as_ref().and_then(|egress| egress.salt);
        // A later room of this name has its own egress.
        (former.recorded.exists_in(&room) && room.created_at <= started_at)
            .then(|| self.add_pending(at, &room, digest(&(salt, &interrupted.id)), automatic))
    }

    fn add_pending(&mut self, at: UnixMillis, room: &Room, bits: u64, automatic: Automatic) {
        let Some(region) = self.nodes.values().next().map(|node| node.region.clone()) else {
            return;
        };
        let stage = Stage::Pending(room.sid.clone(), automatic.recorded.clone());
        let id = egress_id(&region, bits).within(&room.name.project());
        if self.operation(&id).is_none() {
            let automatic = self.all_read(18).then(|| Box::new(automatic));
            let egress = Operation::new(id, OperationKind::Egress, region, room.name.clone());
            self.store_operation(Arc::new(Operation {
                stage,
                automatic,
                written_at: at,
                webhooks: room.services.webhooks.clone(),
                ..egress
            }));
        }
    }
}
