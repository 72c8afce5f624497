//! The Raft leader's copy of another region's exported state.
//!
//! The other region streams its records in batches. The mirror compares them with the local state
//! and builds `Import` commands for the differences.
//!
//! The copy is in memory only, so a new leader requests the full export again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::encoding::encoded_len;
use flotilla_model::export::{Batch, Key, Record};
use flotilla_model::id::{NodeId, Region, Revision, UnixMillis};
use flotilla_model::map::{Map, changes, nested_changes};
use flotilla_model::region::{Bootstrap, Import};
use thiserror::Error;

/// Size in bytes at which an `Import` command is full. Larger log entries delay joins.
const IMPORT_BYTES: usize = 256 * 1024;
/// Retry interval for imported records that lost a merge conflict. A retry succeeds once the
/// conflicting record is gone.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Why a batch of another region's exported records was rejected.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BatchError {
    /// A batch is missing, so the cross-region replication stream must be reopened.
    #[error("the feed has a gap: it continues after revision {after}, but {known} came last")]
    Gap {
        /// The revision after which the batch starts.
        after: Revision,
        /// The revision that the local copy of the export has reached.
        known: Revision,
    },
    /// The batch comes from a different Raft group than the one registered under the region's name.
    #[error(
        "the feed comes from a group that node {} bootstrapped in term {}, not from the region's current group: \
         empty the data directories of that group and let its nodes join again", .0.node, .0.term
    )]
    OtherGroup(Bootstrap),
    /// The batch is older than the state already imported, so the exporting region has lost part of
    /// its Raft log.
    #[error(
        "the feed is at revision {revision}, but {imported} is imported: if the region was restored from a backup, \
         remove it and let its nodes join again"
    )]
    Behind {
        /// The revision at which the batch ends.
        revision: Revision,
        /// The revision that this region has already imported.
        imported: Revision,
    },
}

/// The leader's in-memory copy of another region's export.
#[derive(Debug)]
pub struct Mirror {
    region: Region,
    bootstrap: Bootstrap,
    revision: Revision,
    changed: Revision,
    records: BTreeMap<Key, Record>,
    /// Keys of changed records that have not yet been compared with this region's state.
    pending: BTreeSet<Key>,
    /// Keys of the records that may have lost a merge, or whose local copy has changed since.
    unsettled: BTreeSet<Key>,
    /// The local state up to which `unsettled` covers the changes.
    compared: State,
    retry_at: Option<Instant>,
}

impl Mirror {
    /// Creates an empty copy of the export of `region`.
    #[must_use]
    pub fn new(region: Region, bootstrap: Bootstrap) -> Self {
        Self {
            region,
            bootstrap,
            revision: Revision(0),
            changed: Revision(0),
            records: BTreeMap::new(),
            pending: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            compared: State::default(),
            retry_at: None,
        }
    }

    /// Returns the revision from which the cross-region replication stream should resume.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Applies a batch of changes from another region to the local copy of that region's export.
    ///
    /// # Errors
    ///
    /// Fails if the batch does not follow the copy's revision, or comes from another Raft group.
    /// The copy is then unchanged.
    pub fn take(&mut self, now: Instant, batch: Batch, state: &State) -> Result<(), BatchError> {
        if batch.bootstrap != self.bootstrap {
            return Err(BatchError::OtherGroup(batch.bootstrap));
        }
        let imported = state.regions.imported(&self.region);
        if batch.revision < imported {
            return Err(BatchError::Behind {
                revision: batch.revision,
                imported,
            });
        }
        if batch.after == Revision(0) {
            self.records.clear();
            self.unsettled.clear();
            self.compare_all(state);
        } else if batch.after != self.revision {
            return Err(BatchError::Gap {
                after: batch.after,
                known: self.revision,
            });
        }
        self.revision = batch.revision;
        self.changed = batch.changed;
        for key in batch.withdrawn {
            self.records.remove(&key);
            self.pending.insert(key);
        }
        for record in batch.records {
            if let Record::Participant(room, ..) = &record {
                // Also reimport the participant's room, because the room may have closed in this
                // region.
                self.pending.insert(Key::Room(room.clone()));
            }
            self.pending.insert(record.key());
            self.records.insert(record.key(), record);
        }
        // Retry the records that lost a merge conflict. Retry only after a batch has refreshed
        // them, because stale records would restore participants that have left.
        if self.retry_at.is_none_or(|at| at <= now) {
            self.retry_at = Some(now + RETRY_INTERVAL);
            self.note_local_changes(state);
            self.pending.append(&mut self.unsettled);
        }
        Ok(())
    }

    /// Marks all of the other region's records for comparison with the local state. Call this after
    /// an `Import` proposal with an unknown outcome.
    pub fn compare_all(&mut self, state: &State) {
        let nodes = state.nodes_in(&self.region).map(|node| Key::Node(node.id));
        let participants = state.imported_from(&self.region);
        let participants =
            participants.map(|(room, p)| Key::Participant(room.clone(), p.identity.clone()));
        for (id, worker) in &state.agents.workers {
            if state
                .node(worker.node)
                .is_some_and(|node| node.region == self.region)
            {
                self.pending.insert(Key::Worker(id.clone()));
            }
        }
        let indexed = state
            .regions
            .index
            .get(&self.region)
            .into_iter()
            .flat_map(Map::keys);
        self.pending.extend(indexed.copied().map(Key::Index));
        let operations = state.operations();
        let theirs = operations.values().filter(|one| one.region == self.region);
        self.pending
            .extend(theirs.map(|one| Key::Operation(one.id.clone())));
        for (name, room) in &state.rooms {
            if !room.audience_nodes().is_empty() || state.regions.has_part_of(&self.region, name) {
                self.pending.insert(Key::Room(name.clone()));
            }
            let theirs = room
                .services
                .dispatches
                .iter()
                .filter(|(_, one)| one.imported_from.as_ref() == Some(&self.region));
            self.pending
                .extend(theirs.map(|(id, _)| Key::Dispatch(name.clone(), id.clone())));
        }
        self.pending.extend(
            self.records
                .keys()
                .cloned()
                .chain(nodes)
                .chain(participants),
        );
    }

    /// Returns the next `Import` command to propose, or `None` if the local state is up to date.
    /// The previous `Import` must already be applied to `state`. `at` is the leader's wall clock
    /// time.
    pub fn next_import(&mut self, at: UnixMillis, state: &State) -> Option<Import> {
        self.note_local_changes(state);
        let mut trial = state.clone();
        let mut records = Vec::new();
        let mut withdrawn = Vec::new();
        let mut bytes = 0;
        while bytes < IMPORT_BYTES
            && let Some(key) = self.pending.pop_first()
        {
            let record = if self.is_in_deleted_room(&trial, &key) {
                None
            } else {
                self.records.get(&key)
            };
            let is_change = trial.try_import(at, &self.region, &key, record);
            if self
                .records
                .get(&key)
                .is_some_and(|known| may_have_lost(state, &self.region, known))
            {
                self.unsettled.insert(key.clone());
            } else {
                self.unsettled.remove(&key);
            }
            if is_change {
                bytes += encoded_len(&(&key, record));
                match record {
                    Some(record) => records.push(record.clone()),
                    None => withdrawn.push(key),
                }
            }
        }
        let is_behind = state.regions.imported(&self.region) < self.changed;
        (bytes > 0 || is_behind).then(|| Import {
            region: self.region.clone(),
            bootstrap: self.bootstrap.clone(),
            revision: self.revision,
            is_complete: self.pending.is_empty(),
            records,
            withdrawn,
        })
    }

    /// Schedules a retry for the records of the rooms and workers that have changed in this region.
    fn note_local_changes(&mut self, state: &State) {
        let before = std::mem::replace(&mut self.compared, state.clone());
        let workers = changes(&before.agents.workers, &state.agents.workers);
        let mut keys: Vec<_> = workers.map(|(id, ..)| Key::Worker(id.clone())).collect();
        for (name, old, new) in changes(&before.rooms, &state.rooms) {
            keys.extend([Key::Room(name.clone()), Key::Webhooks(name.clone())]);
            let [
                (old_participants, old_dispatches),
                (participants, dispatches),
            ] = [old, new].map(|room| {
                room.map(|room| {
                    (
                        Map::clone(&room.participants),
                        room.services.dispatches.clone(),
                    )
                })
                .unwrap_or_default()
            });
            keys.extend(
                changes(&old_participants, &participants)
                    .map(|(identity, ..)| Key::Participant(name.clone(), identity.clone())),
            );
            keys.extend(
                changes(&old_dispatches, &dispatches)
                    .map(|(id, ..)| Key::Dispatch(name.clone(), id.clone())),
            );
        }
        // An eviction removes index records and sources.
        keys.extend(
            nested_changes(&before.regions.index, &state.regions.index, &self.region)
                .into_iter()
                .map(Key::Index),
        );
        keys.extend(
            changes(&before.regions.sources, &state.regions.sources)
                .map(|(name, ..)| Key::Room(name.clone())),
        );
        keys.retain(|key| {
            self.records.get(key).is_some_and(|record| {
                !matches!(key, Key::Participant(..)) || may_have_lost(state, &self.region, record)
            })
        });
        self.unsettled.extend(keys);
    }

    /// Nodes that are not imported because another region uses their ids.
    pub fn duplicate_nodes<'a>(&'a self, state: &'a State) -> impl Iterator<Item = NodeId> {
        let others = state.all_nodes().filter(|node| node.region != self.region);
        others
            .map(|node| node.id)
            .filter(|id| self.records.contains_key(&Key::Node(*id)))
    }

    /// Returns whether the record belongs to a room that this region has deleted but the other
    /// region still exports.
    fn is_in_deleted_room(&self, state: &State, key: &Key) -> bool {
        if let Key::Dispatch(room, _) | Key::Webhooks(room) = key {
            // A different sid means that one region still has an earlier room of the same name.
            let header = self.records.get(&Key::Room(room.clone()));
            let own = state.rooms.get(room);
            return !matches!((header, own), (Some(Record::Room(header)), Some(own)) if header.sid == own.sid);
        }
        let Key::Participant(room, _) = key else {
            return false;
        };
        state.deleted_up_to(room).is_some_and(|deleted| {
            let header = self.records.get(&Key::Room(room.clone()));
            matches!(header, Some(Record::Room(header)) if header.created_at <= deleted)
        })
    }
}

/// Returns whether a later import of `record` may change the state, even if the record's room stays as it is.
fn may_have_lost(state: &State, region: &Region, record: &Record) -> bool {
    match record {
        Record::Participant(room, participant) => {
            let present = state
                .rooms
                .get(room)
                .and_then(|room| room.participants.get(&participant.identity));
            present.is_none_or(|present| !present.presence.is_from(region))
        }
        Record::Room(header) => {
            header.audience_nodes.is_some()
                || state
                    .rooms
                    .get(&header.name)
                    .is_none_or(|room| room.sid != header.sid)
        }
        Record::Dispatch(room, id, _) => {
            let known = state
                .rooms
                .get(room)
                .and_then(|room| room.services.dispatches.get(id));
            known.is_none_or(|known| known.imported_from.as_ref() != Some(region))
        }
        Record::Webhooks(room, webhooks) => state
            .rooms
            .get(room)
            .is_none_or(|room| !webhooks.is_subset(&room.services.webhooks)),
        Record::Worker(id, worker) => state.agents.workers.get(id) != Some(worker),
        Record::Node(_) | Record::Report(_) => true,
        Record::Region(..)
        | Record::Tombstone(..)
        | Record::Revocation(..)
        | Record::Index(..)
        | Record::Operation(_)
        | Record::Entry(_) => false,
    }
}

#[cfg(test)]
mod tests;
