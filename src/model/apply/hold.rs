//! Updates this region's holds after a command, drops the copies that no region exports any more, and notes
//! which regions must get the change at once. [`crate::holders`] has the terms.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Context, State};
use crate::cluster::Node;
use crate::command::Command;
use crate::deadline::Due;
use crate::export::RoomHeader;
use crate::holders::{Hold, RoomHash};
use crate::id::{Region, RoomName, UnixMillis};
use crate::limit::{EMPTY_HOLD_MS, HOLD_MS};
use crate::map::{changes, nested_changes};
use crate::operation::OperationKind;
use crate::participant::LeaveReason;
use crate::region::{RegionCommand, Report};
use crate::room::Room;

impl State {
    /// Runs after a successful command. `before` is the state that preceded it.
    pub(super) fn update_holds(
        &mut self,
        context: &mut Context<'_>,
        command: &Command,
        before: &Self,
    ) {
        let Some(own) = self.regions.own_name().cloned() else {
            return;
        };
        let of_regions = match command {
            Command::Region(command) => Some(&**command),
            _ => None,
        };
        self.succeed_regions(of_regions, before, &own);
        let mut names = self.affected_rooms(before);
        names.extend(std::mem::take(&mut context.expired_holds));
        let is_write = match of_regions {
            // The first region holds the rooms that it had alone.
            Some(_) if before.regions.own.is_none() => {
                names.extend(self.rooms.keys().cloned());
                true
            }
            Some(RegionCommand::Hold { room, .. }) => {
                names.insert(room.clone());
                true
            }
            Some(_) => false,
            None => !matches!(command, Command::Expire | Command::Reseal(_)),
        };
        for name in &names {
            let had_room = before.rooms.contains_key(name);
            let hold = self.next_hold(context.at, name, &own, (is_write, had_room));
            if hold.is_none()
                && self.rooms.contains_key(name)
                && !self.regions.sources.contains_key(name)
            {
                self.close_room(context, name, LeaveReason::RoomClosed);
            }
            self.put_hold(context.at, name, &own, hold);
        }
        self.sync_forwards(context);
        for name in names.clone() {
            names.extend(self.share_forwarded(&name));
        }
        for name in &names {
            self.note_room_change(name, before, is_write);
        }
        if is_write {
            self.note_operation_changes(before);
        }
        self.mark_controlled(names, before, &own);
        if self.concerns_all_regions(command, before) {
            self.regions.changed = self.revision;
        }
    }

    /// Updates the marks on this region's index records, for `names` and the rooms of changed egresses.
    fn mark_controlled(&mut self, mut names: BTreeSet<RoomName>, before: &Self, own: &Region) {
        if !self.all_read(18) {
            return;
        }
        if !before.all_read(18) {
            names.extend(self.rooms.keys().cloned());
        }
        let [old, open] = [before, self].map(Self::open_operations);
        names.extend(
            changes(&old, &open).filter_map(|(_, old, new)| Some(old.or(new)?.room.clone())),
        );
        for name in names {
            let hash = RoomHash::of(&name);
            let is_controlled = self.held_room(hash).is_some_and(|room| {
                room.options.max_participants > 0
                    || room.services.egress.is_some()
                    || open
                        .values()
                        .any(|one| one.kind == OperationKind::Egress && one.room == name)
            });
            self.regions.set_controlled(own, hash, is_controlled);
        }
    }

    /// Returns the local rooms and holds whose contents, sources or holders differ from `before`.
    fn affected_rooms(&self, before: &Self) -> BTreeSet<RoomName> {
        let regions = &self.regions;
        let rooms = changes(&before.rooms, &self.rooms).map(|(name, ..)| name);
        let copies = changes(&before.regions.sources, &regions.sources).map(|(name, ..)| name);
        let indexed = regions
            .records
            .keys()
            .flat_map(|region| nested_changes(&before.regions.index, &regions.index, region));
        let held = indexed.filter_map(|room| Some(&regions.holds.get(&room)?.name));
        rooms.chain(copies).chain(held).cloned().collect()
    }

    /// Returns the hold that this region should have on a room. `is_write` tells whether the change began here.
    fn next_hold(
        &self,
        at: UnixMillis,
        name: &RoomName,
        own: &Region,
        (is_write, had_room): (bool, bool),
    ) -> Option<Hold> {
        let regions = &self.regions;
        let hash = RoomHash::of(name);
        let room = self.rooms.get(name);
        let is_used = room.is_some_and(|room| self.uses(room));
        let mut hold = match regions.holds.get(&hash) {
            Some(hold) => Hold::clone(hold),
            None if is_write || is_used => new_hold(name),
            None => return None,
        };
        let holders = regions.holders(hash);
        // The oldest holder outlasts the room, so that no other posts `room_finished` too. So does one that
        // deletes it, so that its backup region can pass the tombstone on.
        let must_outlast = || {
            let is_shared = !hold.readers.is_empty() || holders.iter().any(|holder| *holder != own);
            (is_shared || regions.remembers_deletion(hash) && self.all_read(18))
                && (is_write || holders.first() == Some(&own))
        };
        if had_room && room.is_none() && !must_outlast() {
            return None;
        }
        let renewed = Some(at.after(if room.is_some() {
            HOLD_MS
        } else {
            EMPTY_HOLD_MS
        }));
        let workers = room.into_iter().flat_map(|room| self.worker_nodes(room));
        hold.readers.extend(
            workers
                .map(|node| &node.region)
                .filter(|region| *region != own)
                .cloned(),
        );
        let mut older = holders
            .into_iter()
            .take_while(|holder| *holder != own)
            .peekable();
        let is_kept = is_used || room.is_some() && older.peek().is_none();
        let mut may_release = || {
            room.is_none()
                || older.any(|holder| {
                    regions.has_part_of(holder, name) && regions.can_back_up(holder, own)
                })
        };
        hold.release_at = match hold.release_at {
            _ if is_kept => None,
            _ if is_write || had_room != room.is_some() => renewed,
            Some(due) if at < due => Some(due),
            Some(_) if may_release() => return None,
            _ => renewed,
        };
        Some(hold)
    }

    /// Whether this region has a client, a forwarded participant, a dispatch or a job in a room.
    fn uses(&self, room: &Room) -> bool {
        let mut nodes = room
            .nodes()
            .chain(self.worker_nodes(room).map(|node| node.id));
        nodes.any(|node| self.nodes.contains_key(&node))
            || room.own_forwarded_from().next().is_some()
            || room
                .services
                .dispatches
                .values()
                .any(|one| one.imported_from.is_none())
    }

    /// Returns the nodes of the workers that have a job in a room, or an offer.
    fn worker_nodes<'a>(&'a self, room: &'a Room) -> impl Iterator<Item = &'a Arc<Node>> {
        let jobs = room
            .services
            .dispatches
            .values()
            .flat_map(|one| one.jobs.values());
        jobs.filter_map(|job| self.node(self.agents.workers.get(job.worker()?)?.node))
    }

    pub(super) fn put_hold(
        &mut self,
        at: UnixMillis,
        name: &RoomName,
        own: &Region,
        hold: Option<Hold>,
    ) {
        let hash = RoomHash::of(name);
        let known = self.regions.holds.get(&hash).map(Arc::as_ref);
        if known == hold.as_ref() {
            return;
        }
        let [old, new] = [known, hold.as_ref()].map(|hold| hold?.release_at);
        self.deadlines.change(Due::Hold(name.clone()), old, new);
        let Some(hold) = hold else {
            self.regions.holds.remove(&hash);
            self.put_index(own, hash, None);
            return;
        };
        if self.regions.holds.insert(hash, Arc::new(hold)).is_none() {
            // A new holder is the newest, whatever its clock says.
            let newest = self.regions.held_since(hash).map(|(since, _)| since).max();
            self.put_index(own, hash, Some(at.above(newest)));
        }
    }

    /// Holds a copy that has a write which the holder `from` lacks, and which its writer no longer exports.
    /// The holders then get that write from here. Returns whether the hold is new.
    pub(super) fn hold_if_ahead(
        &mut self,
        at: UnixMillis,
        room: &Room,
        from: &Region,
        header: &RoomHeader,
    ) -> bool {
        let name = &room.name;
        let ours = room.stamps();
        let settings = [
            (&ours.options, &header.stamps.options),
            (&ours.metadata, &header.stamps.metadata),
        ];
        let is_ahead = settings.into_iter().any(|(ours, theirs)| {
            let writer = ours.writes.iter().max_by_key(|(_, at)| **at);
            ours.rank() > theirs.rank()
                && writer.is_some_and(|(writer, _)| {
                    writer == from || !self.regions.has_part_of(writer, name)
                })
        });
        let is_new = is_ahead && self.held_room(RoomHash::of(name)).is_none();
        if is_new && let Some(own) = self.regions.own_name().cloned() {
            self.put_hold(at, name, &own, Some(new_hold(name)));
        }
        is_new
    }

    /// Stores or removes an index record. Returns whether the index has changed.
    pub(super) fn put_index(
        &mut self,
        region: &Region,
        room: RoomHash,
        since: Option<UnixMillis>,
    ) -> bool {
        let rooms = self.regions.index.entry(region.clone()).or_default();
        let before = match since {
            Some(since) => rooms.insert(room, since),
            None => rooms.remove(&room),
        };
        if since.is_none() {
            self.regions.set_controlled(region, room, false);
        }
        before != since
    }

    /// Records that `region` exports a local room. Returns whether that is new.
    pub(super) fn add_source(
        &mut self,
        context: &mut Context<'_>,
        region: &Region,
        header: &RoomHeader,
    ) -> bool {
        let name = &header.name;
        if !self.rooms.contains_key(name) || self.regions.has_part_of(region, name) {
            return false;
        }
        // The originals of forwarded participants may have arrived before this room.
        for from in header
            .forwarded_from
            .iter()
            .flatten()
            .filter_map(|from| self.rooms.get(from))
        {
            let originals = from
                .participants
                .values()
                .filter(|one| one.forwards.contains_key(name));
            context
                .forwarded
                .extend(originals.map(|one| (from.name.clone(), Arc::clone(one))));
        }
        self.regions
            .sources
            .entry(name.clone())
            .or_default()
            .insert(region.clone())
    }

    /// Records that `region` no longer exports a room. Returns whether it did so.
    pub(super) fn remove_source(&mut self, name: &RoomName, region: &Region) -> bool {
        let Some(sources) = self.regions.sources.get_mut(name) else {
            return false;
        };
        let was_source = sources.remove(region);
        if sources.is_empty() {
            self.regions.sources.remove(name);
        }
        was_source
    }

    /// Exports the rooms from which this region forwards participants into `name` to the holders of `name`.
    /// Returns those rooms.
    fn share_forwarded(&mut self, name: &RoomName) -> BTreeSet<RoomName> {
        let room = self.rooms.get(name).into_iter();
        let sources: BTreeSet<_> = room
            .flat_map(|room| room.own_forwarded_from())
            .cloned()
            .collect();
        for source in &sources {
            let readers: Vec<_> = self
                .regions
                .other_holders(RoomHash::of(name))
                .into_iter()
                .cloned()
                .collect();
            if let Some(hold) = self.regions.holds.get_mut(&RoomHash::of(source)) {
                Arc::make_mut(hold).readers.extend(readers);
            }
        }
        sources
    }

    /// Handles the regions that the command has evicted, removed or replaced. Their backup region takes their
    /// place among the holders, so that each room is in two regions again.
    fn succeed_regions(&mut self, command: Option<&RegionCommand>, before: &Self, own: &Region) {
        let records = changes(&before.regions.records, &self.regions.records);
        let mut absent: Vec<_> = records
            .filter(|(region, old, _)| {
                old.is_some_and(|old| {
                    self.region(region)
                        .ok()
                        .is_none_or(|new| new.bootstrap != old.bootstrap)
                })
            })
            .map(|(region, ..)| (region.clone(), true))
            .collect();
        if let Some(RegionCommand::Evict(region)) = command {
            // Without a majority's report, it may be this region that is isolated.
            absent.push((region.clone(), !self.regions.serves(region)));
        }
        for (region, is_gone) in absent.into_iter().filter(|(region, _)| region != own) {
            let is_backup = before.regions.backups(&region).any(|backup| backup == own);
            let theirs = self.regions.index.get(&region).cloned().unwrap_or_default();
            for name in self.regions.sources.clone().keys() {
                let hash = RoomHash::of(name);
                if is_backup && let Some(since) = theirs.get(&hash) {
                    let held = self
                        .regions
                        .held_since(hash)
                        .find(|(_, holder)| *holder == own);
                    let since = held
                        .into_iter()
                        .fold(since.after(1), |since, (held, _)| since.min(held));
                    self.put_index(own, hash, Some(since));
                    self.regions
                        .holds
                        .entry(hash)
                        .or_insert_with(|| Arc::new(new_hold(name)));
                }
                if is_gone {
                    self.remove_source(name, &region);
                }
            }
            if is_gone {
                for room in theirs.keys() {
                    self.regions.set_controlled(&region, *room, false);
                }
                self.regions.index.remove(&region);
            }
        }
    }

    /// Learns from the report of `backup` that silent regions have made it their backup region. This region
    /// has missed that, so its own copies of their rooms are outdated. Returns whether anything was new.
    pub(super) fn learn_backups(&mut self, backup: &Region, report: &Report) -> bool {
        let mut is_change = false;
        for (region, term) in &report.copies {
            let known = self
                .regions
                .reports
                .get(region)
                .cloned()
                .unwrap_or_default();
            if !self.regions.is_silent(region)
                || known.backup_term >= *term
                || self.region(region).is_err()
            {
                continue;
            }
            let newer = Report {
                backup: Some(backup.clone()),
                backup_term: *term,
                former_backup: None,
                ..Report::clone(&known)
            };
            self.regions.reports.insert(region.clone(), Arc::new(newer));
            for name in self.regions.sources.clone().keys() {
                self.remove_source(name, region);
            }
            is_change = true;
        }
        is_change
    }

    /// Marks a changed room for its replicas, and any room for its new replicas.
    fn note_room_change(&mut self, name: &RoomName, before: &Self, is_write: bool) {
        let hash = RoomHash::of(name);
        if [self, before]
            .iter()
            .all(|state| !state.regions.holds.contains_key(&hash))
        {
            return;
        }
        let [old, new] = [before, self].map(|state| {
            state
                .regions
                .replicas(hash)
                .into_iter()
                .cloned()
                .collect::<BTreeSet<_>>()
        });
        let concerned = if is_write || self.exports_differently(before, hash) {
            &old | &new
        } else {
            &new - &old
        };
        let revision = self.revision;
        self.regions
            .rooms_changed
            .extend(concerned.into_iter().map(|region| (region, revision)));
    }

    /// Whether every region must get a command's changes at once.
    fn concerns_all_regions(&self, command: &Command, before: &Self) -> bool {
        match command {
            Command::Region(command) => matches!(
                **command,
                RegionCommand::Add { .. }
                    | RegionCommand::SetStatus { .. }
                    | RegionCommand::Report(_)
                    | RegionCommand::Hold {
                        is_announced: true,
                        ..
                    }
            ),
            // No caller waits for the index record of a room that a join creates.
            Command::Join(_) | Command::Expire => false,
            _ => {
                self.rooms.len() > before.rooms.len()
                    || self.agents.workers.len() != before.agents.workers.len()
                    || changes(&before.nodes, &self.nodes).next().is_some()
                    || changes(&before.revocations, &self.revocations)
                        .next()
                        .is_some()
                    || changes(&before.catalog(), &self.catalog()).next().is_some()
            }
        }
    }
}

fn new_hold(name: &RoomName) -> Hold {
    Hold {
        name: name.clone(),
        release_at: None,
        readers: BTreeSet::new(),
    }
}
