//! Region membership, and the state imported from other regions.
//!
//! Each region has its own Raft log. A region exports its own records ([`crate::export`]) and
//! imports those that concern it ([`crate::holders`]). If several regions write the same record, a total order
//! picks the same winner everywhere. See `docs/adr/regions.md`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::State;
use crate::cluster::Node;
use crate::encoding::adapter;
use crate::export::{Key, Record};
use crate::holders::{ControlledRooms, Hold, RoomHash};
use crate::id::{Identity, NodeId, ParticipantSid, Region, Revision, RoomName, UnixMillis};
use crate::map::Map;
use crate::participant::LeaveReason;

/// Whether clients should be sent to a region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum RegionStatus {
    /// The region accepts participants.
    #[n(0)]
    Serving,
    /// A majority of the regions cannot reach the region. It returns to service automatically.
    #[n(1)]
    Lost,
    /// An operator took the region out of service. Only an operator can restore it.
    #[n(2)]
    Failed,
    /// An operator removed the region. Its name and node ids can be reused.
    #[n(3)]
    Removed,
}

impl RegionStatus {
    /// Returns the label used in logs and errors.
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

/// Identifies a region's Raft group, to distinguish it from earlier regions with the same name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Bootstrap {
    /// The value of [`RegionRecord::term`] when the region was added.
    #[n(0)]
    pub term: u32,
    /// The node that bootstrapped the region.
    #[n(1)]
    pub node: NodeId,
    /// Cluster address of the bootstrap node (`host:port`).
    #[n(2)]
    pub address: String,
}

/// A region's membership record. All regions converge on the same record.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RegionRecord {
    /// Identity of the region's Raft group.
    #[n(0)]
    pub bootstrap: Bootstrap,
    /// Version of this record, unrelated to Raft terms. Increases with each status change.
    #[n(1)]
    pub term: u32,
    /// The region's current status, such as lost.
    #[n(2)]
    pub status: RegionStatus,
}

impl RegionRecord {
    /// Returns the priority of this record. When two records of a region conflict, the higher
    /// priority wins. A removal overrides everything except a later bootstrap.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        let is_removed = self.status == RegionStatus::Removed;
        (&self.bootstrap, is_removed, self.term, self.status)
    }
}

/// The routing and reachability information that a region's leader publishes.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Report {
    /// Client URL of the region (`wss://host`).
    #[n(0)]
    pub url: String,
    /// Client networks for which this region is the nearest, in CIDR notation.
    #[n(1)]
    pub networks: Vec<String>,
    /// RTT to each other region, in milliseconds.
    #[n(2)]
    pub round_trips_ms: BTreeMap<Region, u32>,
    /// Regions from which nothing was received for `cluster.region_failure_detection`.
    #[n(3)]
    pub silent: BTreeSet<Region>,
    /// The region that keeps a copy of this region's rooms, and the remote standbys of its clients.
    #[n(4)]
    pub backup: Option<Region>,
    /// Increases with each change of `backup`.
    #[n(5)]
    pub backup_term: u32,
    /// The last backup region with a complete copy. It keeps its copy until that of `backup` is complete.
    #[n(6)]
    pub former_backup: Option<Region>,
    /// The regions whose rooms this region has copied completely, each with its `backup_term`.
    #[n(7)]
    pub copies: BTreeMap<Region, u32>,
}

/// Progress of the import from another region, as revision numbers of that region.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Cursor {
    /// Newest revision that is at least partly imported. Older imports are refused.
    #[n(0)]
    pub begun: Revision,
    /// Newest revision that is fully imported.
    #[n(1)]
    pub complete: Revision,
}

/// The room or session that a tombstone refers to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Subject {
    /// All rooms of this name that were created at or before [`Tombstone::created_at`].
    #[n(0)]
    Room(#[n(0)] RoomName),
    /// A participant's session.
    #[n(1)]
    Session {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant whose session has ended.
        #[n(1)]
        identity: Identity,
        /// Id of the session that has ended.
        #[n(2)]
        sid: ParticipantSid,
        /// If set, the tombstone applies only to participant records with this
        /// [`crate::id::Epoch::term`].
        ///
        /// It is set when a session times out. The client may have resumed in another region, and
        /// that newer record must survive.
        #[n(3)]
        term: Option<u64>,
    },
    /// A room that expired while another region was unreachable. That region closes the room too,
    /// unless the room is still in use there.
    #[n(2)]
    EmptyRoom(#[n(0)] RoomName),
}

impl Subject {
    /// Returns the key of the subject's tombstone in [`Regions::tombstones`].
    pub(crate) fn into_key(self) -> (RoomHash, Self) {
        let (Self::Room(room) | Self::EmptyRoom(room) | Self::Session { room, .. }) = &self;
        (RoomHash::of(room), self)
    }
}

/// Records that a room or session has ended, so that an older export does not restore it.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Tombstone {
    /// When the room or session was created.
    #[n(0)]
    pub created_at: UnixMillis,
    /// The tombstone applies only up to this rejoin count
    /// ([`crate::participant::Presence::rejoins`]). A client that has rejoined since has a higher
    /// count, and stays in the room.
    #[n(1)]
    pub rejoins: u8,
    /// Why the room or session ended.
    #[n(2)]
    pub reason: LeaveReason,
    /// When the tombstone is dropped.
    #[n(3)]
    pub until: UnixMillis,
}

/// Write timestamps of a room setting, for last-writer-wins merging.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Stamp {
    /// Creation time of the room that the setting belongs to.
    #[n(0)]
    pub created_at: UnixMillis,
    /// Version vector of the setting: the time of each region's last known write.
    #[n(1)]
    pub writes: BTreeMap<Region, UnixMillis>,
}

impl Stamp {
    /// Returns the time of the last write. `None` if a join created the room and the setting has
    /// not changed since.
    #[must_use]
    pub fn written_at(&self) -> Option<UnixMillis> {
        self.writes.values().max().copied()
    }

    /// Returns the key that decides between two regions' values of a room setting. The later write
    /// wins. If neither region changed the setting, the older room wins.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        (self.written_at(), Reverse(self.created_at), &self.writes)
    }

    /// Whether this write causally follows `other`.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        let mut writes = other.writes.iter();
        writes.all(|(region, at)| self.writes.get(region) >= Some(at))
    }
}

/// The times at which a room's settings were last written. When regions disagree, the latest write
/// wins.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Stamps {
    /// Write timestamps of the room's options.
    #[n(0)]
    pub options: Stamp,
    /// Write timestamps of the room's metadata.
    #[n(1)]
    pub metadata: Stamp,
}

/// A room setting that a concurrent write in another region has overwritten.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Conflict {
    /// The room whose setting was overwritten.
    #[n(0)]
    pub room: RoomName,
    /// Name of the overwritten setting: `metadata` or `options`.
    #[n(1)]
    pub setting: String,
    /// The overwritten value, truncated to [`crate::limit::CONFLICT_BYTES_MAX`].
    #[n(2)]
    pub value: String,
    /// When the overwritten value was written.
    #[n(3)]
    pub written_at: UnixMillis,
}

/// The cross-region part of a [`State`]. Empty in a single-region cluster.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Regions {
    /// Name and Raft group of the local region.
    #[n(0)]
    pub own: Option<(Region, Bootstrap)>,
    /// All regions, this one included.
    #[cbor(n(1), with = "adapter")]
    pub records: Map<Region, RegionRecord>,
    /// Latest report of each region.
    #[cbor(n(2), with = "adapter")]
    pub reports: Map<Region, Arc<Report>>,
    /// Nodes of the other regions.
    #[cbor(n(3), with = "adapter")]
    pub nodes: Map<NodeId, Arc<Node>>,
    /// Import progress for each other region.
    #[cbor(n(4), with = "adapter")]
    pub cursors: Map<Region, Cursor>,
    /// Revision of the last change that all regions must import at once. See [`Self::changed_for`].
    #[n(5)]
    pub changed: Revision,
    /// Rooms and sessions that have ended.
    #[cbor(n(6), with = "adapter")]
    pub tombstones: Map<(RoomHash, Subject), Tombstone>,
    /// Joins in progress that already count toward `max_participants`, each with its expiry time.
    #[cbor(n(7), with = "adapter")]
    pub seats: Map<(RoomName, Identity), UnixMillis>,
    /// Recent write conflicts, oldest first. In each, a concurrent write in another region
    /// overwrote a room setting.
    #[cbor(n(8), with = "adapter")]
    pub conflicts: Arc<Vec<Conflict>>,
    /// The index: the rooms that each region holds, this one included, and since when.
    #[cbor(n(9), with = "adapter")]
    pub index: Map<Region, Map<RoomHash, UnixMillis>>,
    /// The rooms that this region holds.
    #[cbor(n(10), with = "adapter")]
    pub holds: Map<RoomHash, Arc<Hold>>,
    /// For each local room, the other regions that export it to this one. Never an empty set.
    #[cbor(n(11), with = "adapter")]
    pub sources: Map<RoomName, BTreeSet<Region>>,
    /// For each other region, the revision of the last change of a room that it gets.
    #[cbor(n(12), with = "adapter")]
    pub(crate) rooms_changed: Map<Region, Revision>,
    /// See [`Self::is_controlled`].
    #[cbor(n(13), tag(18))]
    pub(crate) controlled: Option<ControlledRooms>,
}

impl Regions {
    /// Returns the name of the local region, or `None` in a single-region cluster.
    #[must_use]
    pub fn own_name(&self) -> Option<&Region> {
        self.own.as_ref().map(|(name, _)| name)
    }

    /// All regions that are not removed.
    pub fn present(&self) -> impl Iterator<Item = (&Region, &RegionRecord)> {
        let all = self.records.iter();
        all.filter(|(_, record)| record.status != RegionStatus::Removed)
    }

    /// Returns all remote regions that are not removed.
    pub fn others(&self) -> impl Iterator<Item = (&Region, &RegionRecord)> {
        self.present()
            .filter(|(name, _)| Some(*name) != self.own_name())
    }

    /// Regions with the status [`RegionStatus::Serving`].
    pub fn serving(&self) -> impl Iterator<Item = &Region> {
        let all = self.records.iter();
        all.filter_map(|(name, record)| (record.status == RegionStatus::Serving).then_some(name))
    }

    /// Whether `region` has the status [`RegionStatus::Serving`].
    #[must_use]
    pub fn serves(&self, region: &Region) -> bool {
        self.records
            .get(region)
            .is_some_and(|record| record.status == RegionStatus::Serving)
    }

    /// Whether this region has reported `region` as unreachable.
    #[must_use]
    pub fn is_silent(&self, region: &Region) -> bool {
        let own = self.own_name().and_then(|own| self.reports.get(own));
        own.is_some_and(|report| report.silent.contains(region))
    }

    /// Whether this region, or a majority of the regions, cannot reach `region`.
    #[must_use]
    pub fn is_unreachable(&self, region: &Region) -> bool {
        let record = self.records.get(region);
        self.is_silent(region) || record.is_some_and(|one| one.status == RegionStatus::Lost)
    }

    /// Whether another region is serving and reachable, so that clients can move there.
    #[must_use]
    pub fn has_alternative(&self) -> bool {
        self.serving()
            .any(|name| Some(name) != self.own_name() && !self.is_silent(name))
    }

    /// Returns whether this region refuses joins and redirects its clients. A region marked as
    /// failed keeps serving if no other region is available, because two regions may have marked
    /// each other as failed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        match self.own_status() {
            Some(RegionStatus::Removed) => true,
            Some(RegionStatus::Failed) => self.has_alternative(),
            _ => false,
        }
    }

    /// Returns the status of this region, or `None` in a single-region cluster. A region whose name
    /// now belongs to another Raft group is removed.
    #[must_use]
    pub fn own_status(&self) -> Option<RegionStatus> {
        let (name, bootstrap) = self.own.as_ref()?;
        let record = self.records.get(name)?;
        Some(if record.bootstrap == *bootstrap {
            record.status
        } else {
            RegionStatus::Removed
        })
    }

    /// Returns this region's last reported round trip to `region`, or zero if it has reported none.
    #[must_use]
    pub fn round_trip(&self, region: &Region) -> Duration {
        let reported = self
            .own_name()
            .and_then(|own| self.reports.get(own)?.round_trips_ms.get(region));
        Duration::from_millis(reported.copied().unwrap_or(0).into())
    }

    /// Returns the newest fully imported revision of a region.
    #[must_use]
    pub fn imported(&self, region: &Region) -> Revision {
        self.cursors
            .get(region)
            .map_or(Revision(0), |cursor| cursor.complete)
    }
}

impl State {
    /// Looks up a node in any region.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id).or_else(|| self.regions.nodes.get(&id))
    }

    /// The nodes of all regions, those of this region first.
    pub fn all_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values().chain(self.regions.nodes.values())
    }

    /// Counts the participants that a region serves in this region's rooms and copies.
    #[must_use]
    pub fn participants_in(&self, region: &Region) -> u32 {
        self.nodes_in(region)
            .map(|node| self.participants_at(node.id))
            .sum()
    }

    /// Whether a region serves a participant or a viewer.
    #[must_use]
    pub fn has_clients_in(&self, region: &Region) -> bool {
        self.nodes_in(region)
            .any(|node| self.has_clients_at(node.id))
    }

    /// Builds the command that initializes the new region `own`. The command lists the cluster's
    /// existing regions and nodes.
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

    /// The nodes of one region.
    pub fn nodes_in<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Arc<Node>> {
        self.all_nodes().filter(move |node| node.region == *region)
    }
}

/// A command for region membership or replication.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum RegionCommand {
    /// Adds a region. Proposed in an existing region.
    #[n(0)]
    Add {
        /// Name of the new region.
        #[n(0)]
        region: Region,
        /// The node that bootstraps the new region.
        #[n(1)]
        node: NodeId,
        /// Cluster address of the bootstrap node.
        #[n(2)]
        address: String,
    },
    /// Tells a new region which regions and nodes already exist. The new region commits this
    /// command in its own Raft group.
    #[n(1)]
    Enter {
        /// The new region.
        #[n(0)]
        own: Region,
        /// All regions, the new one included.
        #[n(1)]
        records: Vec<(Region, RegionRecord)>,
        /// Nodes of the existing regions.
        #[cbor(n(2), with = "adapter")]
        nodes: Vec<Arc<Node>>,
    },
    /// Changes a region's status and increments its [`RegionRecord::term`].
    #[n(2)]
    SetStatus {
        /// The region whose status changes.
        #[n(0)]
        region: Region,
        /// The expected [`RegionRecord::term`]. The command is refused on a mismatch.
        #[n(1)]
        term: u32,
        /// New status.
        #[n(2)]
        status: RegionStatus,
    },
    /// Updates what this region reports to the others: its URL, its RTTs and the regions that it
    /// cannot reach.
    #[n(3)]
    Report(#[n(0)] Report),
    /// Imports records from another region.
    #[n(4)]
    Import(#[n(0)] Import),
    /// Removes the participants of an unreachable region. A later import restores any that the
    /// region still serves. Its backup region becomes a holder of its rooms. A region that does not serve
    /// also leaves the index.
    #[n(5)]
    Evict(#[n(0)] Region),
    /// Reserves a slot under a room's `max_participants` limit for a join. Proposed in the region
    /// that enforces that limit ([`State::home_region`]).
    #[n(6)]
    ReserveSeat {
        /// The room in which to reserve a slot.
        #[n(0)]
        room: RoomName,
        /// The participant that is about to join.
        #[n(1)]
        identity: Identity,
        /// The room's `max_participants`, as known in the region that handles the join.
        #[n(2)]
        limit: u32,
    },
    /// Makes this region a holder of a room, so that the other holders export it here. The room need not exist.
    #[n(7)]
    Hold {
        /// The room's name.
        #[n(0)]
        room: RoomName,
        /// Whether all regions get the index record at once, and not only the room's known replicas.
        #[n(1)]
        is_announced: bool,
    },
}

/// Changes to import from another region. Contains only the records that differ from the local
/// state.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Import {
    /// The exporting region.
    #[n(0)]
    pub region: Region,
    /// Identity of the exporting region's Raft group.
    #[n(1)]
    pub bootstrap: Bootstrap,
    /// Revision of the exporting region.
    #[n(2)]
    pub revision: Revision,
    /// Whether this command completes the import of `revision`. A large import is split into
    /// several commands.
    #[n(3)]
    pub is_complete: bool,
    /// New and changed records, in the order of their keys.
    #[n(4)]
    pub records: Vec<Record>,
    /// Records that the region no longer exports.
    #[n(5)]
    pub withdrawn: Vec<Key>,
}
