//! Regions: which ones exist, and what this region has imported from the others.
//!
//! Each region has its own log. It exports what it serves ([`crate::export`]) and imports the exports
//! of all others. Values that several regions may write have an order, and the greater one wins
//! everywhere. See `docs/adr/2026-12-25-region-replication.md`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::State;
use crate::cluster::Node;
use crate::encoding::adapter;
use crate::export::{Key, Record};
use crate::id::{Identity, NodeId, ParticipantSid, Region, Revision, RoomName, UnixMillis};
use crate::map::Map;
use crate::participant::LeaveReason;

/// Whether clients should be sent to a region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum RegionStatus {
    /// It takes participants.
    #[n(0)]
    Serving,
    /// A majority of the regions does not hear it. It returns by itself.
    #[n(1)]
    Lost,
    /// An operator took it out of service. Only an operator returns it.
    #[n(2)]
    Failed,
    /// An operator removed it. Its name and its node ids are free again.
    #[n(3)]
    Removed,
}

impl RegionStatus {
    /// One word for logs and errors.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Lost => "lost",
            Self::Failed => "failed",
            Self::Removed => "removed",
        }
    }
}

/// Identifies one Raft group of a region's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Bootstrap {
    /// The region's term when it was added.
    #[n(0)]
    pub term: u32,
    /// Its first node.
    #[n(1)]
    pub node: NodeId,
    /// Cluster address of that node (`host:port`).
    #[n(2)]
    pub address: String,
}

/// A region, as all regions come to see it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RegionRecord {
    /// Its Raft group.
    #[n(0)]
    pub bootstrap: Bootstrap,
    /// Rises with each change of the status.
    #[n(1)]
    pub term: u32,
    /// Its status.
    #[n(2)]
    pub status: RegionStatus,
}

impl RegionRecord {
    /// Of two records, the one with the greater rank wins. Only a new bootstrap undoes a removal.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        let is_removed = self.status == RegionStatus::Removed;
        (&self.bootstrap, is_removed, self.term, self.status)
    }
}

/// What the leader of a region publishes about it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Report {
    /// Where clients reach the region (`wss://host`).
    #[n(0)]
    pub url: String,
    /// Networks of the clients for which it is the nearest region, in CIDR notation.
    #[n(1)]
    pub networks: Vec<String>,
    /// Round trips to other regions, in milliseconds.
    #[n(2)]
    pub round_trips_ms: BTreeMap<Region, u32>,
    /// Regions that it has not heard for `cluster.region_failure_detection`.
    #[n(3)]
    pub silent: BTreeSet<Region>,
}

/// How far another region's export is imported, in revisions of that region.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Cursor {
    /// Some records are this new. Older imports are refused.
    #[n(0)]
    pub begun: Revision,
    /// All records are at least this new.
    #[n(1)]
    pub complete: Revision,
}

/// What a tombstone ends.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Subject {
    /// Rooms of this name, up to [`Tombstone::created_at`].
    #[n(0)]
    Room(#[n(0)] RoomName),
    /// A participant's session.
    #[n(1)]
    Session {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// Session.
        #[n(2)]
        sid: ParticipantSid,
        /// `None`: wherever it is served. Otherwise only in this [`crate::id::Epoch::term`]: a region
        /// that gives up waiting does not know whether the client has reached another one.
        #[n(3)]
        term: Option<u64>,
    },
    /// As [`Self::Room`], for a room that ran empty while a region was silent. It ends there too, unless
    /// that region still uses it.
    #[n(2)]
    EmptyRoom(#[n(0)] RoomName),
}

/// Says that a room or session has ended, so that an older export does not bring it back.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Tombstone {
    /// When the subject was created.
    #[n(0)]
    pub created_at: UnixMillis,
    /// A session ends up to this [`crate::participant::Presence::rejoins`]. A client that hangs up
    /// does not end the client that has replaced it.
    #[n(1)]
    pub rejoins: u8,
    /// Why it ended.
    #[n(2)]
    pub reason: LeaveReason,
    /// When the tombstone is dropped.
    #[n(3)]
    pub until: UnixMillis,
}

/// When a setting of a room was written.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Stamp {
    /// Creation of the room that had the value.
    #[n(0)]
    pub created_at: UnixMillis,
    /// A version vector: the last write of each region that led to the value.
    #[n(1)]
    pub writes: BTreeMap<Region, UnixMillis>,
}

impl Stamp {
    /// Time of the last write; `None` for the value that a join created the room with.
    #[must_use]
    pub fn written_at(&self) -> Option<UnixMillis> {
        self.writes.values().max().copied()
    }

    /// The later write wins. Without writes, the older room wins.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        (self.written_at(), Reverse(self.created_at), &self.writes)
    }

    /// Whether the writer of this value knew the other one.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        let mut writes = other.writes.iter();
        writes.all(|(region, at)| self.writes.get(region) >= Some(at))
    }
}

/// The stamps of a room's settings.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Stamps {
    /// Of its options.
    #[n(0)]
    pub options: Stamp,
    /// Of its metadata.
    #[n(1)]
    pub metadata: Stamp,
}

/// A value that was replaced by a write of a region that had not seen it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Conflict {
    /// Room.
    #[n(0)]
    pub room: RoomName,
    /// `metadata` or `options`.
    #[n(1)]
    pub setting: String,
    /// The value, cut at [`crate::limit::CONFLICT_BYTES_MAX`].
    #[n(2)]
    pub value: String,
    /// When it was written.
    #[n(3)]
    pub written_at: UnixMillis,
}

/// The part of a [`State`] that is about regions. Empty while the cluster has one region.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Regions {
    /// This region.
    #[n(0)]
    pub own: Option<(Region, Bootstrap)>,
    /// All regions, this one included.
    #[cbor(n(1), with = "adapter")]
    pub records: Map<Region, RegionRecord>,
    /// Their reports.
    #[cbor(n(2), with = "adapter")]
    pub reports: Map<Region, Arc<Report>>,
    /// Nodes of the other regions.
    #[cbor(n(3), with = "adapter")]
    pub nodes: Map<NodeId, Arc<Node>>,
    /// How far each other region is imported.
    #[cbor(n(4), with = "adapter")]
    pub cursors: Map<Region, Cursor>,
    /// Revision of the last change that began here. A region whose cursor has reached it is up to date.
    #[n(5)]
    pub changed: Revision,
    /// Rooms and sessions that have ended.
    #[cbor(n(6), with = "adapter")]
    pub tombstones: Map<Subject, Tombstone>,
    /// Seats for joins that are under way, each with its expiry.
    #[cbor(n(7), with = "adapter")]
    pub seats: Map<(RoomName, Identity), UnixMillis>,
    /// The latest conflicts, oldest first.
    #[cbor(n(8), with = "adapter")]
    pub conflicts: Arc<Vec<Conflict>>,
}

impl Regions {
    /// Name of this region; `None` while it is the only one.
    #[must_use]
    pub fn own_name(&self) -> Option<&Region> {
        self.own.as_ref().map(|(name, _)| name)
    }

    /// All regions that are not removed.
    pub fn present(&self) -> impl Iterator<Item = (&Region, &RegionRecord)> {
        let all = self.records.iter();
        all.filter(|(_, record)| record.status != RegionStatus::Removed)
    }

    /// The same without this region.
    pub fn others(&self) -> impl Iterator<Item = (&Region, &RegionRecord)> {
        self.present()
            .filter(|(name, _)| Some(*name) != self.own_name())
    }

    /// Regions with the status [`RegionStatus::Serving`].
    pub fn serving(&self) -> impl Iterator<Item = &Region> {
        let all = self.records.iter();
        all.filter_map(|(name, record)| (record.status == RegionStatus::Serving).then_some(name))
    }

    /// Whether this region has not heard another one lately.
    #[must_use]
    pub fn is_silent(&self, region: &Region) -> bool {
        let own = self.own_name().and_then(|own| self.reports.get(own));
        own.is_some_and(|report| report.silent.contains(region))
    }

    /// Whether another region serves and is heard, so that clients can go there.
    #[must_use]
    pub fn has_alternative(&self) -> bool {
        self.serving()
            .any(|name| Some(name) != self.own_name() && !self.is_silent(name))
    }

    /// Whether this region refuses joins and sends its clients away. A failed region stays open if
    /// clients have no other: two operators may have failed each other's regions.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        let Some((name, bootstrap)) = &self.own else {
            return false;
        };
        self.records.get(name).is_some_and(|record| {
            record.bootstrap != *bootstrap
                || record.status == RegionStatus::Removed
                || record.status == RegionStatus::Failed && self.has_alternative()
        })
    }

    /// Revision up to which a region is imported.
    #[must_use]
    pub fn imported(&self, region: &Region) -> Revision {
        self.cursors
            .get(region)
            .map_or(Revision(0), |cursor| cursor.complete)
    }
}

impl State {
    /// A node of any region.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id).or_else(|| self.regions.nodes.get(&id))
    }

    /// The nodes of all regions, those of this region first.
    pub fn all_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values().chain(self.regions.nodes.values())
    }

    /// How many participants a region serves. Costs a look at every room.
    #[must_use]
    pub fn participants_in(&self, region: &Region) -> u32 {
        let homes = self.rooms.values().flat_map(|room| &room.homes);
        let inside =
            homes.filter(|(home, _)| self.node(**home).is_some_and(|node| node.region == *region));
        inside.map(|(_, count)| count).sum()
    }

    /// The command that tells a region, which was just added here, of all others.
    #[must_use]
    pub fn introduction(&self, own: Region) -> RegionCommand {
        let records = self.regions.records.iter();
        RegionCommand::Enter {
            own,
            records: records
                .map(|(name, record)| (name.clone(), record.clone()))
                .collect(),
            nodes: self.all_nodes().cloned().collect(),
        }
    }

    /// Nodes that may hold messages or keys of a participant that `former` served. They are the nodes of
    /// this region and of that node's, and the other homes of the room.
    pub fn nodes_around(
        &self,
        room: &RoomName,
        former: NodeId,
    ) -> impl Iterator<Item = &Arc<Node>> {
        let (room, former) = (self.rooms.get(room), self.node(former));
        let remote = self.regions.nodes.values().filter(move |node| {
            former.is_some_and(|former| former.region == node.region)
                || room.is_some_and(|room| room.homes.contains_key(&node.id))
        });
        self.nodes.values().chain(remote)
    }

    /// The nodes of one region.
    pub fn nodes_in<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Arc<Node>> {
        self.all_nodes().filter(move |node| node.region == *region)
    }
}

/// A change that is about regions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum RegionCommand {
    /// Adds a region. Proposed in a region that exists.
    #[n(0)]
    Add {
        /// Its name.
        #[n(0)]
        region: Region,
        /// Its first node.
        #[n(1)]
        node: NodeId,
        /// Cluster address of that node.
        #[n(2)]
        address: String,
    },
    /// Tells a new region of the others. Proposed in the new region.
    #[n(1)]
    Enter {
        /// The new region.
        #[n(0)]
        own: Region,
        /// All regions, the new one included.
        #[n(1)]
        records: Vec<(Region, RegionRecord)>,
        /// Nodes of the others.
        #[cbor(n(2), with = "adapter")]
        nodes: Vec<Arc<Node>>,
    },
    /// Changes a region's status and raises its term.
    #[n(2)]
    SetStatus {
        /// Region.
        #[n(0)]
        region: Region,
        /// Term that must still hold.
        #[n(1)]
        term: u32,
        /// New status.
        #[n(2)]
        status: RegionStatus,
    },
    /// Replaces this region's report.
    #[n(3)]
    Report(#[n(0)] Report),
    /// Takes records of another region.
    #[n(4)]
    Import(#[n(0)] Import),
    /// The participants of a silent region leave. A later import brings back those that it still serves.
    #[n(5)]
    Evict(#[n(0)] Region),
    /// Holds one of a room's `max_participants` for a join. Proposed in the room's home region.
    #[n(6)]
    ReserveSeat {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// The room's limit, as the region of the join knows it.
        #[n(2)]
        limit: u32,
    },
}

/// Records of another region that differ from this region's state.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Import {
    /// The exporting region.
    #[n(0)]
    pub region: Region,
    /// Its Raft group.
    #[n(1)]
    pub bootstrap: Bootstrap,
    /// Its revision.
    #[n(2)]
    pub revision: Revision,
    /// No further records of this revision follow.
    #[n(3)]
    pub is_complete: bool,
    /// New and changed records, in the order of their keys.
    #[n(4)]
    pub records: Vec<Record>,
    /// Records that the region no longer exports.
    #[n(5)]
    pub withdrawn: Vec<Key>,
}
