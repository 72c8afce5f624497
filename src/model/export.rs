//! What a region tells the others: its state as records with keys.
//!
//! A region exports its own nodes, report and participants. It also exports the values that merge:
//! regions, tombstones, revocations and the settings of rooms. It never exports an imported
//! participant. The feed between two regions carries the differences between two states.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::State;
use crate::agent::{Dispatch, Worker};
use crate::cluster::Node;
use crate::encoding::{REGIONS_SINCE, SERVICES_SINCE};
use crate::extension::{Extension, FORWARDED_HOME};
use crate::id::{
    DispatchId, Identity, NodeId, Region, Revision, RoomName, RoomSid, UnixMillis, WorkerId,
};
use crate::map::Map;
use crate::participant::{DataBlobs, LeaveReason, Participant, Presence};
use crate::permission::Revocation;
use crate::region::{Founding, RegionRecord, Report, Stamps, Subject, Tombstone};
use crate::room::{Room, RoomOptions};
use crate::webhook::Webhook;

/// Names a record. A record depends only on records with lower keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum Key {
    /// A region.
    Region(Region),
    /// The exporting region's report.
    Report,
    /// A node.
    Node(NodeId),
    /// A tombstone.
    Tombstone(Subject),
    /// A revocation.
    Revocation(RoomName, Identity),
    /// A room.
    Room(RoomName),
    /// A participant.
    Participant(RoomName, Identity),
    /// A worker. Since encoding version 8, as all that follow.
    Worker(WorkerId),
    /// A dispatch.
    Dispatch(RoomName, DispatchId),
    /// A room's own webhooks.
    Webhooks(RoomName),
}

/// One value of an export.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Record {
    /// Any region.
    Region(Region, RegionRecord),
    /// The exporting region's report.
    Report(Arc<Report>),
    /// One of its nodes.
    Node(Arc<Node>),
    /// A room or session that has ended.
    Tombstone(Subject, Tombstone),
    /// Revoked tokens.
    Revocation(RoomName, Identity, Revocation),
    /// A room without its participants.
    Room(Box<RoomHeader>),
    /// One of its participants, and the fields that the participant's own encoding leaves out.
    Participant(RoomName, Arc<Participant>, Presence, DataBlobs),
    /// The same with an extension. Since encoding version 8, as all that follow.
    ExtendedParticipant(
        RoomName,
        Arc<Participant>,
        Presence,
        DataBlobs,
        Box<Extension>,
    ),
    /// A worker at one of its nodes.
    Worker(WorkerId, Arc<Worker>),
    /// A dispatch that it schedules.
    Dispatch(RoomName, DispatchId, Dispatch),
    /// A room's own webhooks.
    Webhooks(RoomName, BTreeSet<Webhook>),
}

/// The encoding version that first knew all of these.
pub(crate) fn version_of(records: &[Record], withdrawn: &[Key]) -> u8 {
    let is_new = |record: &Record| match record {
        Record::ExtendedParticipant(..)
        | Record::Worker(..)
        | Record::Dispatch(..)
        | Record::Webhooks(..) => true,
        Record::Tombstone(_, tombstone) => tombstone.reason == LeaveReason::Migration,
        _ => false,
    };
    let is_new_key =
        |key: &Key| matches!(key, Key::Worker(_) | Key::Dispatch(..) | Key::Webhooks(_));
    if records.iter().any(is_new) || withdrawn.iter().any(is_new_key) {
        SERVICES_SINCE
    } else {
        REGIONS_SINCE
    }
}

impl Record {
    /// Its key.
    #[must_use]
    pub fn key(&self) -> Key {
        match self {
            Self::Region(region, _) => Key::Region(region.clone()),
            Self::Report(_) => Key::Report,
            Self::Node(node) => Key::Node(node.id),
            Self::Tombstone(subject, _) => Key::Tombstone(subject.clone()),
            Self::Revocation(room, identity, _) => Key::Revocation(room.clone(), identity.clone()),
            Self::Room(header) => Key::Room(header.name.clone()),
            Self::Worker(id, _) => Key::Worker(id.clone()),
            Self::Dispatch(room, id, _) => Key::Dispatch(room.clone(), id.clone()),
            Self::Webhooks(room, _) => Key::Webhooks(room.clone()),
            Self::Participant(room, participant, ..)
            | Self::ExtendedParticipant(room, participant, ..) => {
                Key::Participant(room.clone(), participant.identity.clone())
            }
        }
    }
}

/// A room without its participants.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RoomHeader {
    /// Its name.
    pub name: RoomName,
    /// Its sid.
    pub sid: RoomSid,
    /// When it was created.
    pub created_at: UnixMillis,
    /// Its options.
    pub options: RoomOptions,
    /// Its metadata.
    pub metadata: String,
    /// When those two were written.
    pub stamps: Stamps,
    /// When it closes, if it is empty.
    pub close_at: Option<UnixMillis>,
    /// The exporting region serves a client in it.
    pub is_occupied: bool,
}

/// One message of a feed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Batch {
    /// The exporting Raft group.
    pub founding: Founding,
    /// Revision that the differences start from; 0: the export begins anew.
    pub after: Revision,
    /// Revision that they lead to.
    pub revision: Revision,
    /// See [`crate::region::Regions::changed`].
    pub changed: Revision,
    /// New and changed records.
    pub records: Vec<Record>,
    /// Records that are gone.
    pub withdrawn: Vec<Key>,
}

impl State {
    /// What changed in the export since an earlier state; since `State::default()`, all of it.
    /// `None` while this is the only region. The cost follows the size of the change.
    #[must_use]
    pub fn export_since(&self, before: &Self) -> Option<Batch> {
        let (own, founding) = self.regions.own.as_ref()?;
        let mut batch = Batch {
            founding: founding.clone(),
            after: before.revision,
            revision: self.revision,
            changed: self.regions.changed,
            records: Vec::new(),
            withdrawn: Vec::new(),
        };
        let (old, new) = (&before.regions, &self.regions);
        batch.add_changes(&old.records, &new.records, |region, record| {
            Some(Record::Region(region.clone(), record.clone()))
        });
        batch.add_changes(&old.reports, &new.reports, |region, report| {
            (region == own).then(|| Record::Report(Arc::clone(report)))
        });
        batch.add_changes(&before.nodes, &self.nodes, |_, node| {
            Some(Record::Node(Arc::clone(node)))
        });
        batch.add_changes(&old.tombstones, &new.tombstones, |subject, tombstone| {
            Some(Record::Tombstone(subject.clone(), *tombstone))
        });
        batch.add_changes(
            &before.revocations,
            &self.revocations,
            |(room, identity), revocation| {
                Some(Record::Revocation(
                    room.clone(),
                    identity.clone(),
                    *revocation,
                ))
            },
        );
        for (name, old, new) in before.rooms.changes(&self.rooms, Arc::ptr_eq) {
            batch.add(
                old.map(|room| before.header(room)),
                new.map(|room| self.header(room)),
            );
            batch.add_contents(name, [old, new]);
        }
        batch.add_changes(
            &before.agents.workers,
            &self.agents.workers,
            |id, worker| {
                let is_own = [self, before]
                    .iter()
                    .any(|state| state.nodes.contains_key(&worker.node));
                is_own.then(|| Record::Worker(id.clone(), Arc::clone(worker)))
            },
        );
        Some(batch)
    }

    /// Whether this region serves a client in a room.
    pub(crate) fn is_occupied(&self, room: &Room) -> bool {
        let people = room
            .participants
            .values()
            .filter(|one| one.extension.job.is_none());
        room.homes
            .keys()
            .any(|home| self.nodes.contains_key(home) || *home == FORWARDED_HOME)
            && people
                .map(|one| &one.presence)
                .any(|one| one.imported_from.is_none() && !one.awaits_client)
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
            is_occupied: self.is_occupied(room),
        }))
    }
}

impl Batch {
    fn add_contents(&mut self, name: &RoomName, rooms: [Option<&Arc<Room>>; 2]) {
        let [old, new] = rooms.map(|room| {
            room.map(|room| room.participants.clone())
                .unwrap_or_default()
        });
        self.add_changes(&old, &new, |_, one| {
            (one.presence.imported_from.is_none() && !one.is_forwarded()).then(|| {
                let (name, presence, blobs) =
                    (name.clone(), one.presence.clone(), one.data_blobs.clone());
                if one.extension == Extension::default() {
                    return Record::Participant(name, Arc::clone(one), presence, blobs);
                }
                Record::ExtendedParticipant(
                    name,
                    Arc::clone(one),
                    presence,
                    blobs,
                    Box::new(one.extension.clone()),
                )
            })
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
        for (key, old, new) in old.changes(new, V::eq) {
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
