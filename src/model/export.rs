//! The keyed records that a region exports to other regions.
//!
//! All regions get its nodes, report, workers and index records, and the values that any region may write:
//! region membership, token revocations and the catalog. Only a room's replicas ([`crate::holders`]) get its
//! settings, participants, dispatches and tombstones. No region exports another region's participants.
//! The cross-region replication stream carries the differences between successive states.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::State;
use crate::agent::{Dispatch, Load, Worker};
use crate::catalog::{Entry, EntryKey};
use crate::cluster::Node;
use crate::encoding::adapter;
use crate::holders::{RevocationKey, RoomHash};
use crate::id::{
    DispatchId, EntryId, Identity, NodeId, Region, Revision, RoomName, RoomSid, UnixMillis,
    WorkerId,
};
use crate::map::{Map, changes, nested_changes};
use crate::operation::{AutoEgress, Operation};
use crate::participant::{FORWARDED_HOME, Participant};
use crate::permission::Revocation;
use crate::region::{Bootstrap, RegionRecord, Regions, Report, Stamps, Subject, Tombstone};
use crate::room::{Room, RoomOptions};
use crate::webhook::Webhook;

/// Identifies an exported record. Keys sort in dependency order: for example, a room comes before
/// its participants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Key {
    /// Key of a region's membership record.
    #[n(0)]
    Region(#[n(0)] Region),
    /// The exporting region's report of its URL, RTTs and unreachable regions.
    #[n(1)]
    Report,
    /// Key of a node of the exporting region.
    #[n(2)]
    Node(#[n(0)] NodeId),
    /// Key of the tombstone of an ended room or session.
    #[n(3)]
    Tombstone(#[n(0)] Subject),
    /// Key of the token revocation for one identity in one room.
    #[n(4)]
    Revocation(#[n(0)] RevocationKey),
    /// Key of the index record of a room that the exporting region holds.
    #[n(11)]
    Index(#[n(0)] RoomHash),
    /// Key of a room's settings, without its participants.
    #[n(5)]
    Room(#[n(0)] RoomName),
    /// Key of a participant that the exporting region serves.
    #[n(6)]
    Participant(#[n(0)] RoomName, #[n(1)] Identity),
    /// Key of an agent worker connected to the exporting region.
    #[n(7)]
    Worker(#[n(0)] WorkerId),
    /// Key of an agent dispatch that the exporting region schedules.
    #[n(8)]
    Dispatch(#[n(0)] RoomName, #[n(1)] DispatchId),
    /// Key of the webhooks configured for a single room.
    #[n(9)]
    Webhooks(#[n(0)] RoomName),
    /// Key of a catalog entry.
    #[cbor(n(10), tag(17))]
    Entry(#[cbor(n(0), tag(17))] EntryKey),
    /// Key of an operation.
    #[cbor(n(12), tag(17))]
    Operation(#[cbor(n(0), tag(17))] EntryId),
}

/// One item of state that a region replicates to the other regions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Record {
    /// The identity and status of a region. A region exports these records for other regions too.
    #[n(0)]
    Region(#[n(0)] Region, #[n(1)] RegionRecord),
    /// The exporting region's report of its URL, RTTs and unreachable regions.
    #[n(1)]
    Report(#[cbor(n(0), with = "adapter")] Arc<Report>),
    /// A node of the exporting region.
    #[n(2)]
    Node(#[cbor(n(0), with = "adapter")] Arc<Node>),
    /// A room or session that has ended.
    #[n(3)]
    Tombstone(#[n(0)] Subject, #[n(1)] Tombstone),
    /// The token revocation for one identity in one room.
    #[n(4)]
    Revocation(#[n(0)] RevocationKey, #[n(1)] Revocation),
    /// A room that the exporting region holds, and since when. The third field is set if the room is
    /// [controlled](crate::region::Regions::is_controlled).
    #[n(11)]
    Index(
        #[n(0)] RoomHash,
        #[n(1)] UnixMillis,
        #[cbor(n(2), tag(18))] Option<bool>,
    ),
    /// A room without its participants.
    #[n(5)]
    Room(#[n(0)] Box<RoomHeader>),
    /// A participant that the exporting region serves.
    #[n(6)]
    Participant(
        #[n(0)] RoomName,
        #[cbor(n(1), with = "adapter")] Arc<Participant>,
    ),
    /// An agent worker connected to the exporting region.
    #[n(7)]
    Worker(
        #[n(0)] WorkerId,
        #[cbor(n(1), with = "adapter")] Arc<Worker>,
    ),
    /// An agent dispatch whose jobs the exporting region schedules.
    #[n(8)]
    Dispatch(#[n(0)] RoomName, #[n(1)] DispatchId, #[n(2)] Dispatch),
    /// The webhooks configured for a single room.
    #[n(9)]
    Webhooks(#[n(0)] RoomName, #[n(1)] BTreeSet<Webhook>),
    /// A catalog entry, whichever region has written it.
    #[cbor(n(10), tag(17))]
    Entry(#[cbor(n(0), tag(17), with = "adapter")] Arc<Entry>),
    /// An operation that the importing region stores too.
    #[cbor(n(12), tag(17))]
    Operation(#[cbor(n(0), tag(17), with = "adapter")] Arc<Operation>),
}

impl Record {
    /// Returns the record's key.
    #[must_use]
    pub fn key(&self) -> Key {
        match self {
            Self::Region(region, _) => Key::Region(region.clone()),
            Self::Report(_) => Key::Report,
            Self::Operation(operation) => Key::Operation(operation.id.clone()),
            Self::Entry(entry) => Key::Entry(entry.value.key()),
            Self::Node(node) => Key::Node(node.id),
            Self::Tombstone(subject, _) => Key::Tombstone(subject.clone()),
            Self::Revocation(key, _) => Key::Revocation(*key),
            Self::Index(room, ..) => Key::Index(*room),
            Self::Room(header) => Key::Room(header.name.clone()),
            Self::Worker(id, _) => Key::Worker(id.clone()),
            Self::Dispatch(room, id, _) => Key::Dispatch(room.clone(), id.clone()),
            Self::Webhooks(room, _) => Key::Webhooks(room.clone()),
            Self::Participant(room, participant) => {
                Key::Participant(room.clone(), participant.identity.clone())
            }
        }
    }
}

/// A room's identity and settings as replicated to other regions, without its participants.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RoomHeader {
    /// Name of the room, unique within the cluster.
    #[n(0)]
    pub name: RoomName,
    /// Server-assigned id of the room (`RM_…`).
    #[n(1)]
    pub sid: RoomSid,
    /// Creation time.
    #[n(2)]
    pub created_at: UnixMillis,
    /// The room's timeouts, limits and other options.
    #[n(3)]
    pub options: RoomOptions,
    /// Application metadata.
    #[n(4)]
    pub metadata: String,
    /// When `options` and `metadata` were last written.
    #[n(5)]
    pub stamps: Stamps,
    /// Closing deadline, if the room is empty.
    #[n(6)]
    pub close_at: Option<UnixMillis>,
    /// Whether the exporting region serves a client in the room.
    #[n(7)]
    pub is_occupied: bool,
    /// The room's audience nodes in the exporting region. Never an empty set.
    #[cbor(n(8), tag(13))]
    pub audience_nodes: Option<BTreeSet<NodeId>>,
    /// The rooms from which the exporting region forwards participants into this one. Never an empty set.
    #[cbor(n(9), tag(17))]
    pub forwarded_from: Option<BTreeSet<RoomName>>,
    /// The room's automatic egress.
    #[cbor(n(10), tag(17), with = "adapter")]
    pub egress: Option<Arc<AutoEgress>>,
}

/// One message of the replication stream between regions: the changes to an export between two
/// revisions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Batch {
    /// Identity of the exporting region's Raft group.
    #[n(0)]
    pub bootstrap: Bootstrap,
    /// The revision that these changes build on; 0 for a full export.
    #[n(1)]
    pub after: Revision,
    /// Revision of the exporting region after these changes.
    #[n(2)]
    pub revision: Revision,
    /// Revision of the last change that the importing region needs at once
    /// ([`crate::region::Regions::changed_for`]).
    #[n(3)]
    pub changed: Revision,
    /// New and changed records.
    #[n(4)]
    pub records: Vec<Record>,
    /// Keys of the records that are no longer exported.
    #[n(5)]
    pub withdrawn: Vec<Key>,
}

/// Records to send, and keys to withdraw.
#[derive(Default)]
struct Changes {
    records: Vec<Record>,
    withdrawn: Vec<Key>,
}

impl State {
    /// Returns the changes since `before` of the export to the region `to`, or `None` in a single-region cluster.
    /// Pass `State::default()` for the whole export. The cost is proportional to the size of the change.
    #[must_use]
    pub fn export_since(&self, before: &Self, to: &Region) -> Option<Batch> {
        let (own, bootstrap) = self.regions.own.as_ref()?;
        let mut all = Changes::default();
        self.export_shared(before, own, &mut all);
        self.export_rooms(before, to, &mut all);
        self.export_operations(before, to, &mut all);
        Some(Batch {
            bootstrap: bootstrap.clone(),
            after: before.revision,
            revision: self.revision,
            changed: self.regions.changed_for(to),
            records: all.records,
            withdrawn: all.withdrawn,
        })
    }

    /// Adds the changes that every region gets.
    fn export_shared(&self, before: &Self, own: &Region, all: &mut Changes) {
        let old = &before.regions;
        let new = &self.regions;
        all.add_changes(&old.records, &new.records, |region, record| {
            Some(Record::Region(region.clone(), record.clone()))
        });
        all.add_changes(&old.reports, &new.reports, |region, report| {
            (region == own).then(|| Record::Report(Arc::clone(report)))
        });
        all.add_changes(&before.nodes, &self.nodes, |_, node| {
            Some(Record::Node(Arc::clone(node)))
        });
        all.add_changes(&before.revocations, &self.revocations, |key, revocation| {
            Some(Record::Revocation(*key, *revocation))
        });
        all.add_changes(&before.catalog(), &self.catalog(), |_, entry| {
            Some(Record::Entry(Arc::clone(entry)))
        });
        let mut indexed = BTreeSet::from_iter(nested_changes(&old.index, &new.index, own));
        let [old_marks, new_marks] = [old, new].map(Regions::controlled_rooms);
        indexed.extend(changes(&old_marks, &new_marks).map(|((_, room), ..)| *room));
        for room in indexed {
            let [old, new] = [old, new].map(|regions| {
                let since = *regions.index.get(own)?.get(&room)?;
                Some(Record::Index(
                    room,
                    since,
                    regions.is_controlled_in(own, room).then_some(true),
                ))
            });
            all.add(old, new);
        }
        all.add_changes(
            &before.agents.workers,
            &self.agents.workers,
            |id, worker| {
                let is_own = [self, before]
                    .iter()
                    .any(|state| state.nodes.contains_key(&worker.node));
                // The rest of the load changes with every job.
                let load = Load {
                    is_full: worker.load.is_full,
                    ..Load::default()
                };
                is_own.then(|| {
                    Record::Worker(
                        id.clone(),
                        Arc::new(Worker {
                            load,
                            ..Worker::clone(worker)
                        }),
                    )
                })
            },
        );
    }

    /// Adds the changes of the operations that `to` stores, or stored in `before`.
    fn export_operations(&self, before: &Self, to: &Region, all: &mut Changes) {
        let states = [before, self];
        let [old, new] = states.map(Self::operations);
        let mut ids: BTreeSet<_> = changes(&old, &new).map(|(id, ..)| id).collect();
        let has_other_role = |region| {
            let [was, is] =
                states.map(|state| state.regions.backups(region).any(|backup| backup == to));
            was != is
        };
        if self.regions.records.keys().any(has_other_role) {
            ids.extend(new.keys());
        }
        for id in ids {
            let [old, new] = states.map(|state| {
                state
                    .operation(id)
                    .filter(|one| state.regions.stores(to, one))
                    .cloned()
                    .map(Record::Operation)
            });
            all.add(old, new);
        }
    }

    /// Adds the changes of the rooms of which `to` is a replica, or was one in `before`.
    fn export_rooms(&self, before: &Self, to: &Region, all: &mut Changes) {
        let states = [before, self];
        let gets = |room| states.map(|state| state.regions.replicas(room).contains(&to));
        let tombstone =
            |(subject, one): (&Subject, &Tombstone)| Record::Tombstone(subject.clone(), *one);
        for room in self.rooms_to_compare(before, to) {
            match gets(room) {
                [false, false] => {}
                [true, true] => all.add_room(room, [Some(before), Some(self)]),
                [false, true] => {
                    all.add_room(room, [None, Some(self)]);
                    all.records
                        .extend(self.regions.tombstones_of(room).map(tombstone));
                }
                [true, false] => {
                    all.add_room(room, [Some(before), None]);
                    all.withdrawn.extend(
                        before
                            .regions
                            .tombstones_of(room)
                            .map(|(subject, _)| Key::Tombstone(subject.clone())),
                    );
                }
            }
        }
        all.add_changes(
            &before.regions.tombstones,
            &self.regions.tombstones,
            |(room, subject), one| (gets(*room) == [true, true]).then(|| tombstone((subject, one))),
        );
    }

    /// Returns the rooms that have changed since `before`, and those for which `to` may have become a replica
    /// or ceased to be one.
    fn rooms_to_compare(&self, before: &Self, to: &Region) -> BTreeSet<RoomHash> {
        let both = [&before.regions, &self.regions];
        let [old, new] = both;
        let mut rooms: BTreeSet<_> = changes(&before.rooms, &self.rooms)
            .map(|(name, ..)| RoomHash::of(name))
            .collect();
        rooms.extend(changes(&old.holds, &new.holds).map(|(room, ..)| *room));
        for region in new.records.keys() {
            match both
                .map(|regions| region == to || regions.backups(region).any(|backup| backup == to))
            {
                [false, false] => {}
                [true, true] => rooms.extend(nested_changes(&old.index, &new.index, region)),
                _ => {
                    for regions in both {
                        rooms.extend(regions.holds.keys());
                        rooms.extend(regions.tombstones.keys().map(|(room, _)| room));
                    }
                }
            }
        }
        rooms
    }

    /// Whether this region's part of a room differs from that in `before`.
    pub(crate) fn exports_differently(&self, before: &Self, room: RoomHash) -> bool {
        let mut all = Changes::default();
        all.add_room(room, [Some(before), Some(self)]);
        !all.records.is_empty() || !all.withdrawn.is_empty()
    }

    /// Whether this region serves a client in a room.
    pub(crate) fn is_occupied(&self, room: &Room) -> bool {
        let homes = room.homes.keys();
        let own = homes.filter(|home| self.nodes.contains_key(*home) || **home == FORWARDED_HOME);
        let mut present = own.flat_map(|home| room.participants.at(*home));
        self.own_audience_nodes(room).next().is_some()
            || present.any(|one| {
                one.needs_seat()
                    && one.presence.imported_from.is_none()
                    && one.presence.has_client()
            })
    }

    fn own_audience_nodes<'a>(&'a self, room: &'a Room) -> impl Iterator<Item = NodeId> + 'a {
        let all = room.audience_nodes().iter().copied();
        all.filter(|node| self.nodes.contains_key(node))
    }

    fn header(&self, room: &Room) -> Record {
        Record::Room(Box::new(RoomHeader {
            name: room.name.clone(),
            sid: room.sid.clone(),
            created_at: room.created_at,
            options: room.options.clone(),
            metadata: room.metadata.clone(),
            stamps: room.stamps(),
            close_at: room.close_at,
            egress: room.services.egress.clone(),
            is_occupied: self.is_occupied(room),
            audience_nodes: Some(self.own_audience_nodes(room).collect())
                .filter(|nodes: &BTreeSet<_>| !nodes.is_empty()),
            forwarded_from: Some(room.own_forwarded_from().cloned().collect())
                .filter(|rooms: &BTreeSet<_>| !rooms.is_empty()),
        }))
    }
}

impl Changes {
    /// Adds the differences of this region's part of a room between two states. `None` exports nothing.
    fn add_room(&mut self, room: RoomHash, states: [Option<&State>; 2]) {
        let rooms = states.map(|state| state?.held_room(room));
        let Some(name) = rooms.iter().flatten().map(|room| &room.name).next() else {
            return;
        };
        let [old, new] = [0, 1].map(|at| Some(states[at]?.header(rooms[at]?)));
        self.add(old, new);
        let [old, new] = rooms.map(|room| {
            room.map(|room| Map::clone(&room.participants))
                .unwrap_or_default()
        });
        self.add_changes(&old, &new, |_, one| {
            (one.presence.imported_from.is_none() && !one.is_forwarded())
                .then(|| Record::Participant(name.clone(), Arc::clone(one)))
        });
        let [old, new] =
            rooms.map(|room| room.map(|room| room.services.clone()).unwrap_or_default());
        self.add_changes(&old.dispatches, &new.dispatches, |id, dispatch| {
            dispatch
                .imported_from
                .is_none()
                .then(|| Record::Dispatch(name.clone(), id.clone(), dispatch.clone()))
        });
        let [old, new] = [old.webhooks, new.webhooks]
            .map(|all| (!all.is_empty()).then(|| Record::Webhooks(name.clone(), all)));
        self.add(old, new);
    }

    fn add_changes<K: Ord, V: PartialEq>(
        &mut self,
        old: &Map<K, V>,
        new: &Map<K, V>,
        record: impl Fn(&K, &V) -> Option<Record>,
    ) {
        for (key, old, new) in changes(old, new) {
            let [old, new] = [old, new].map(|value| record(key, value?));
            self.add(old, new);
        }
    }

    fn add(&mut self, old: Option<Record>, new: Option<Record>) {
        match new {
            Some(new) if old.as_ref() == Some(&new) => {}
            Some(new) => self.records.push(new),
            None => self.withdrawn.extend(old.map(|old| old.key())),
        }
    }
}
