//! Which regions have a room.
//!
//! A region *holds* a room if it created it, or has a client or a job in it. Each holder exports its part
//! to the room's *replicas*: the holders and their backup regions. All other regions get only an index
//! record. See `docs/adr/regions.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::encoding::{adapter, digest};
use crate::id::{EntryId, Identity, ProjectId, Region, Revision, RoomName, UnixMillis};
use crate::map::Map;
use crate::region::{Regions, Subject, Tombstone};
use crate::room::Room;

/// The first 128 bits of the SHA-256 of a room's name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
#[cbor(transparent)]
pub struct RoomHash(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 16]);

impl RoomHash {
    /// Hashes a room's name.
    #[must_use]
    pub fn of(name: &RoomName) -> Self {
        // No UTF-8 text has this byte, so no name in the default project gets the hash of another's room.
        let mark: &[u8] = if name.is_in(&ProjectId::DEFAULT) {
            &[]
        } else {
            &[0xff]
        };
        let hash = Sha256::new_with_prefix(mark)
            .chain_update(name.placement_key())
            .finalize();
        Self(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// The first 64 bits of the SHA-256 of a room's name and an identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
#[cbor(transparent)]
pub struct IdentityHash(pub u64);

impl IdentityHash {
    /// Hashes an identity in a room.
    #[must_use]
    pub fn of(room: &RoomName, identity: &Identity) -> Self {
        Self(digest(&(room, identity)))
    }
}

/// The key of a *restriction*: a revocation of tokens, the deletion of a room, or the stop of a recording.
/// All regions store it, so it contains no name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct RevocationKey {
    /// The token's room.
    #[n(0)]
    pub room: RoomHash,
    /// The token's identity.
    #[n(1)]
    pub identity: IdentityHash,
    /// The digest of the room's project, unless that is the default one.
    #[cbor(n(2), tag(19))]
    pub(crate) project: Option<u64>,
}

impl RevocationKey {
    /// These take the place of an identity's hash in the keys of a deletion and of a stop.
    const DELETION: IdentityHash = IdentityHash(0);
    const STOP: IdentityHash = IdentityHash(1);

    /// Returns the key for the deletion of a room.
    #[must_use]
    pub fn of_room(room: &RoomName) -> Self {
        Self::new(room, Self::DELETION)
    }

    /// Returns the key for the stop of a recording.
    #[must_use]
    pub fn of_egress(id: &EntryId) -> Self {
        Self::new(&RoomName::new(&id.project(), id.as_str()), Self::STOP)
    }

    fn new(room: &RoomName, identity: IdentityHash) -> Self {
        Self {
            room: RoomHash::of(room),
            identity,
            project: room.project().stored().as_ref().map(digest),
        }
    }

    /// Returns how long the restriction is stored. A full map drops what expires first, so a flood of stops or
    /// deletions replaces no revocation before its last day.
    pub(crate) fn lifetime_ms(self) -> u64 {
        if [Self::DELETION, Self::STOP].contains(&self.identity) {
            crate::limit::OUTAGE_TOMBSTONE_MS
        } else {
            crate::limit::REVOCATION_MS
        }
    }

    pub(crate) fn is_deletion(self) -> bool {
        self.identity == Self::DELETION
    }

    /// Returns the key for an identity in a room.
    #[must_use]
    pub fn of(room: &RoomName, identity: &Identity) -> Self {
        Self::new(room, IdentityHash::of(room, identity))
    }
}

/// This region's record of a room that it holds. It can precede the room's import, and outlast the room.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Hold {
    /// The room's name.
    #[n(0)]
    pub name: RoomName,
    /// When the region stops holding the room. `None` while it uses the room, or is its oldest holder.
    #[n(1)]
    pub release_at: Option<UnixMillis>,
    /// Regions that get the room unasked: for a job of their worker, or for a forwarded participant.
    #[n(2)]
    pub readers: BTreeSet<Region>,
}

/// The index records of *controlled* rooms: those with a limit of participants, or with an egress.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(crate) struct ControlledRooms {
    #[cbor(n(0), tag(18), with = "adapter")]
    all: Map<(Region, RoomHash), ()>,
}

/// How well a region's rooms are protected against its loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupState {
    /// The region has no backup region that serves and is in contact with it.
    Degraded,
    /// The backup region is importing the rooms.
    Copying,
    /// The backup region has all rooms, and follows their changes.
    Complete,
}

impl Regions {
    /// Returns the holders of a room, oldest first.
    #[must_use]
    pub fn holders(&self, room: RoomHash) -> Vec<&Region> {
        let mut holders: Vec<_> = self.held_since(room).collect();
        holders.sort_unstable();
        holders.into_iter().map(|(_, region)| region).collect()
    }

    pub(crate) fn held_since(&self, room: RoomHash) -> impl Iterator<Item = (UnixMillis, &Region)> {
        self.index
            .iter()
            .filter_map(move |(region, rooms)| Some((*rooms.get(&room)?, region)))
    }

    /// Whether a holder reports a limit of participants or an egress for a room. No other region may
    /// create such a room anew, because that would evade both.
    #[must_use]
    pub fn is_controlled(&self, room: RoomHash) -> bool {
        self.held_since(room)
            .any(|(_, holder)| self.is_controlled_in(holder, room))
    }

    pub(crate) fn is_controlled_in(&self, holder: &Region, room: RoomHash) -> bool {
        self.controlled_rooms()
            .contains_key(&(holder.clone(), room))
    }

    pub(crate) fn controlled_rooms(&self) -> Map<(Region, RoomHash), ()> {
        self.controlled
            .as_ref()
            .map(|rooms| rooms.all.clone())
            .unwrap_or_default()
    }

    /// Marks an index record, or removes its mark. Returns whether that is a change.
    pub(crate) fn set_controlled(
        &mut self,
        holder: &Region,
        room: RoomHash,
        is_controlled: bool,
    ) -> bool {
        if self.is_controlled_in(holder, room) == is_controlled {
            return false;
        }
        let all = &mut self.controlled.get_or_insert_default().all;
        if is_controlled {
            all.insert((holder.clone(), room), ());
        } else {
            all.remove(&(holder.clone(), room));
        }
        true
    }

    /// Whether this region still has the tombstone of a deleted room.
    #[must_use]
    pub fn remembers_deletion(&self, room: RoomHash) -> bool {
        matches!(self.tombstones_of(room).next(), Some((Subject::Room(_), _)))
    }

    /// Whether this region is a backup region of one of the room's other holders.
    #[must_use]
    pub fn backs_up(&self, room: RoomHash) -> bool {
        self.other_holders(room)
            .into_iter()
            .any(|holder| self.is_backup_of(holder))
    }

    /// Whether this region is a backup region of `region`.
    #[must_use]
    pub fn is_backup_of(&self, region: &Region) -> bool {
        self.backups(region)
            .any(|backup| Some(backup) == self.own_name())
    }

    /// Returns the holders of a room in other regions, oldest first.
    #[must_use]
    pub fn other_holders(&self, room: RoomHash) -> Vec<&Region> {
        let mut holders = self.holders(room);
        holders.retain(|holder| Some(*holder) != self.own_name());
        holders
    }

    /// Returns the regions that keep a copy of the rooms of `region`. During a change of backup region there
    /// are two, and the first has the complete copy.
    pub fn backups(&self, region: &Region) -> impl Iterator<Item = &Region> + use<'_> {
        let report = self.reports.get(region).into_iter();
        report.flat_map(|report| report.former_backup.iter().chain(&report.backup))
    }

    /// Returns `holder`, and then its [backup regions](Self::backups). Each has that holder's rooms.
    pub fn holder_and_backups<'a>(
        &'a self,
        holder: &'a Region,
    ) -> impl Iterator<Item = &'a Region> {
        std::iter::once(holder).chain(self.backups(holder))
    }

    /// Returns the backup region that `region` has chosen last.
    #[must_use]
    pub fn backup(&self, region: &Region) -> Option<&Region> {
        self.reports.get(region)?.backup.as_ref()
    }

    /// Returns the state of the copy of the rooms of `region`, by the last reports.
    #[must_use]
    pub fn backup_state(&self, region: &Region) -> BackupState {
        // The copy of a silent region's rooms is as good as the region that has it.
        let works = |backup| {
            if self.is_silent(region) {
                self.serves(backup) && !self.is_silent(backup)
            } else {
                self.can_back_up(backup, region)
            }
        };
        match self.backup(region) {
            Some(backup) if works(backup) => {
                if self.is_copied(region) {
                    BackupState::Complete
                } else {
                    BackupState::Copying
                }
            }
            _ => BackupState::Degraded,
        }
    }

    /// Whether the present backup region of `region` has confirmed a complete copy.
    #[must_use]
    pub fn is_copied(&self, region: &Region) -> bool {
        let confirmed = self
            .backup(region)
            .and_then(|backup| self.reports.get(backup)?.copies.get(region));
        self.reports
            .get(region)
            .is_some_and(|report| confirmed == Some(&report.backup_term))
    }

    /// Whether `backup` serves, and neither region reports the other as silent.
    #[must_use]
    pub fn can_back_up(&self, backup: &Region, region: &Region) -> bool {
        let hears = |one, other| {
            self.reports
                .get(one)
                .is_some_and(|report| !report.silent.contains(other))
        };
        backup != region && self.serves(backup) && hears(backup, region) && hears(region, backup)
    }

    /// Returns the regions that get a room, each once: its holders, oldest first, then its
    /// [readers](Hold::readers), then the backup regions of both.
    #[must_use]
    pub fn replicas(&self, room: RoomHash) -> Vec<&Region> {
        let mut replicas = self.holders(room);
        replicas.extend(
            self.holds
                .get(&room)
                .into_iter()
                .flat_map(|hold| &hold.readers),
        );
        let backups: Vec<_> = replicas
            .iter()
            .flat_map(|region| self.backups(region))
            .collect();
        replicas.extend(backups);
        let mut seen = BTreeSet::new();
        replicas.retain(|region| seen.insert(*region));
        replicas
    }

    /// Whether the local copy of a room includes the part of `holder`.
    #[must_use]
    pub fn has_part_of(&self, holder: &Region, room: &RoomName) -> bool {
        self.sources
            .get(room)
            .is_some_and(|sources| sources.contains(holder))
    }

    /// Returns the revision of the last change that `region` must import at once. That region is up to date
    /// once it has imported this revision.
    #[must_use]
    pub fn changed_for(&self, region: &Region) -> Revision {
        self.changed
            .max(self.rooms_changed.get(region).copied().unwrap_or_default())
    }

    /// Returns the tombstones of a room and of its sessions.
    pub(crate) fn tombstones_of(
        &self,
        room: RoomHash,
    ) -> impl Iterator<Item = (&Subject, &Tombstone)> {
        let all = self
            .tombstones
            .range((room, Subject::Room(RoomName::default()))..);
        all.take_while(move |((hash, _), _)| *hash == room)
            .map(|((_, subject), tombstone)| (subject, tombstone))
    }
}

impl State {
    /// Returns a room if this region holds it.
    #[must_use]
    pub fn held_room(&self, room: RoomHash) -> Option<&Arc<Room>> {
        self.rooms.get(&self.regions.holds.get(&room)?.name)
    }

    /// Whether only other regions have a room.
    #[must_use]
    pub fn is_held_elsewhere(&self, name: &RoomName) -> bool {
        !self.rooms.contains_key(name) && !self.missing_holders(name).is_empty()
    }

    /// Returns the holders whose part of a room this region should import before it admits a client. A newer
    /// holder than this region is not among them, because its part follows unasked.
    #[must_use]
    pub fn missing_holders(&self, name: &RoomName) -> Vec<&Region> {
        let Some(own) = self.regions.own_name() else {
            return Vec::new();
        };
        let room = RoomHash::of(name);
        if !self.rooms.contains_key(name) {
            return self.regions.other_holders(room);
        }
        let older = self
            .regions
            .holders(room)
            .into_iter()
            .take_while(|holder| *holder != own);
        older
            .filter(|holder| !self.regions.has_part_of(holder, name))
            .collect()
    }

    /// Returns the region that counts a room's seats and adopts its orphaned dispatches.
    /// That is its oldest holder, or that holder's backup region, whichever serves. Returns `None` if no region
    /// holds the room, as in a single-region cluster.
    #[must_use]
    pub fn home_region(&self, room: &RoomName) -> Option<&Region> {
        let regions = &self.regions;
        regions.own.as_ref()?;
        let holders = regions.holders(RoomHash::of(room));
        let mut candidates = holders
            .iter()
            .flat_map(|holder| regions.holder_and_backups(holder));
        candidates
            .find(|region| regions.serves(region))
            .or(holders.first().copied())
    }
}
