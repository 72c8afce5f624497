//! An in-memory disk that simulates power loss, for simulated nodes.
//!
//! Writes go to a page cache, and a sync makes them durable. A power loss keeps the durable data,
//! random sectors of unsynced writes, and a prefix of the unsynced directory changes. Power fails
//! immediately ([`SimulatedDisk::cut`]) or during a chosen operation
//! ([`SimulatedDisk::cut_after`]).
//!
//! All randomness comes from the seed, so runs are reproducible. The model is stricter than ext4: a
//! directory entry becomes durable only when its directory is synced. An in-memory map replaces
//! sled.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sled::IVec;

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;
/// Simulated journal file size, in bytes. It is small to force frequent rotation.
pub(crate) const SEGMENT: u64 = 128 * 1024;
/// Simulated journal preallocation step, in bytes.
pub(crate) const PREALLOCATION_BYTES: u64 = 32 * 1024;

/// An in-memory disk that survives restarts of its simulated node. Clones share the contents.
#[derive(Clone, Debug)]
pub struct SimulatedDisk {
    state: Arc<Mutex<State>>,
}

/// An open file of a [`SimulatedDisk`].
#[derive(Debug)]
pub(crate) struct SimulatedFile {
    disk: SimulatedDisk,
    file: usize,
    position: usize,
}

/// Counters of a simulated disk.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DiskStats {
    /// Number of mutating operations.
    pub operations: u64,
    /// Number of power cuts.
    pub cuts: u64,
    /// Number of power cuts that interrupted an operation.
    pub cuts_inside: u64,
    /// Number of unsynced sectors lost in power cuts.
    pub sectors_lost: u64,
    /// Number of unsynced sectors that survived a power cut.
    pub sectors_kept: u64,
    /// Number of unsynced directory changes lost in power cuts.
    pub names_lost: u64,
    /// Number of unsynced database writes lost in power cuts.
    pub records_lost: u64,
}

#[derive(Debug)]
struct State {
    random: u64,
    nodes: Vec<Node>,
    database: Records,
    database_durable: Records,
    database_unsynced: Vec<(IVec, Option<IVec>)>,
    on: bool,
    /// Whether the disk stopped because of a power cut rather than a process crash.
    power_lost: bool,
    /// Number of operations until the scheduled power cut.
    left: Option<u64>,
    /// Number of syncs until the scheduled sync failure.
    sync_fails: Option<u64>,
    /// Whether syncs report success without persisting data.
    ignores_syncs: bool,
    latency: (Duration, Duration),
    stall: Option<Duration>,
    stats: DiskStats,
}

type Records = BTreeMap<IVec, IVec>;
type Names = BTreeMap<String, usize>;

#[derive(Debug)]
enum Node {
    File(Contents),
    Folder {
        names: Names,
        durable: Names,
        unsynced: Vec<DirectoryChange>,
    },
}

#[derive(Debug, Default)]
struct Contents {
    current: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    Bytes(usize, Vec<u8>),
    Length(usize),
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Set(String, usize),
    Remove(String),
    /// An atomic rename: exactly one of the two names exists at any time.
    Move {
        from: String,
        to: String,
        node: usize,
    },
}

impl SimulatedDisk {
    /// An empty disk.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = State {
            random: seed,
            nodes: vec![folder()],
            database: Records::new(),
            database_durable: Records::new(),
            database_unsynced: Vec::new(),
            on: true,
            power_lost: false,
            left: None,
            sync_fails: None,
            ignores_syncs: false,
            latency: (Duration::from_micros(200), Duration::from_millis(2)),
            stall: None,
            stats: DiskStats::default(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Cuts the power immediately. I/O fails until [`SimulatedDisk::power_on`].
    pub fn cut(&self) {
        let mut state = self.state();
        if !state.power_lost {
            state.on = false;
            state.power_lost = true;
            state.left = None;
            state.stats.cuts += 1;
        }
    }

    /// Simulates a process crash. I/O fails until [`SimulatedDisk::power_on`], but unsynced writes
    /// survive in the page cache.
    pub fn halt(&self) {
        self.state().on = false;
    }

    /// Schedules a power cut: `operations` more operations succeed, and the next one is
    /// interrupted.
    pub fn cut_after(&self, operations: u64) {
        self.state().left = Some(operations);
    }

    /// Schedules one sync failure, after `syncs` successful syncs.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.state().sync_fails = Some(syncs);
    }

    /// Makes syncs report success without persisting data, to prove that tests detect the loss.
    pub fn ignore_syncs(&self) {
        self.state().ignores_syncs = true;
    }

    /// Returns whether the disk accepts I/O.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.state().on
    }

    /// Delays the next blocking call, such as the build of a snapshot, while all else continues.
    pub fn stall_next_call(&self, duration: Duration) {
        self.state().stall = Some(duration);
    }

    pub(crate) fn take_stall(&self) -> Option<Duration> {
        self.state().stall.take()
    }

    /// Sets the minimum and maximum commit latency.
    pub fn set_latency(&self, min: Duration, max: Duration) {
        self.state().latency = (min, max.max(min));
    }

    /// Restores power. After a power cut, the disk holds all synced data and a random part of the
    /// unsynced writes.
    pub fn power_on(&self) {
        let mut state = self.state();
        if std::mem::take(&mut state.power_lost) {
            state.recover_after_cut();
        }
        state.on = true;
        state.left = None;
        state.sync_fails = None;
    }

    /// Corrupts files by calling `change` with the path and contents of each.
    pub fn damage(&self, mut change: impl FnMut(&Path, &mut Vec<u8>)) {
        let mut state = self.state();
        let mut open = vec![(PathBuf::new(), 0)];
        while let Some((path, node)) = open.pop() {
            match &mut state.nodes[node] {
                Node::Folder { names, .. } => {
                    open.extend(names.iter().map(|(name, node)| (path.join(name), *node)));
                }
                Node::File(contents) => {
                    change(&path, &mut contents.durable);
                    contents.unsynced.clear();
                    contents.current.clone_from(&contents.durable);
                }
            }
        }
    }

    /// Corrupts database records by calling `change` with the key and value of each.
    pub fn damage_records(&self, mut change: impl FnMut(&[u8], &mut Vec<u8>)) {
        let mut state = self.state();
        for (key, record) in &mut state.database_durable {
            let mut bytes = record.to_vec();
            change(key, &mut bytes);
            *record = IVec::from(bytes);
        }
        state.database_unsynced.clear();
        state.database = state.database_durable.clone();
    }

    /// Returns the disk's counters.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        self.state().stats
    }

    /// Returns a seeded random number in `0..below`.
    pub(crate) fn draw(&self, below: u64) -> u64 {
        self.state().draw(below)
    }

    /// Returns a random latency for the next commit.
    pub(crate) fn latency(&self) -> Duration {
        let mut state = self.state();
        let (min, max) = state.latency;
        let spread = u64::try_from((max - min).as_micros()).unwrap_or(u64::MAX);
        min + Duration::from_micros(state.draw(spread.saturating_add(1)))
    }

    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.state().find(path).is_ok()
    }

    pub(crate) fn create_folder(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let mut above = PathBuf::new();
        for part in path.components() {
            above.push(part);
            if state.find(&above).is_err() {
                state.operation()?;
                let node = state.add(folder());
                state.name(&above, Some(node))?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.find(path)?;
        state.operation()?;
        state.name(path, None)
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent(), "names change within a folder");
        let mut state = self.state();
        let node = state.find(from)?;
        let done = state.operation();
        state.change_name(
            to,
            DirectoryChange::Move {
                from: name_of(from)?,
                to: name_of(to)?,
                node,
            },
        )?;
        done
    }

    pub(crate) fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state();
        match &state.nodes[state.find(path)?] {
            Node::Folder { names, .. } => Ok(names.keys().map(|name| path.join(name)).collect()),
            Node::File(_) => Err(not_found(path)),
        }
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut state = self.state();
        state.powered()?;
        let node = state.find(path)?;
        Ok(state.contents(node).current.clone())
    }

    pub(crate) fn create(&self, path: &Path) -> io::Result<SimulatedFile> {
        let mut state = self.state();
        state.operation()?;
        let file = state.add(Node::File(Contents::default()));
        state.name(path, Some(file))?;
        drop(state);
        Ok(self.handle(file))
    }

    pub(crate) fn open(&self, path: &Path) -> io::Result<SimulatedFile> {
        let state = self.state();
        state.powered()?;
        let file = state.find(path)?;
        drop(state);
        Ok(self.handle(file))
    }

    pub(crate) fn sync_folder(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(path)?;
        state.operation()?;
        state.sync()?;
        if !state.ignores_syncs
            && let Node::Folder {
                names,
                durable,
                unsynced,
            } = &mut state.nodes[node]
        {
            durable.clone_from(names);
            unsynced.clear();
        }
        Ok(())
    }

    pub(crate) fn record(&self, key: &[u8]) -> Option<IVec> {
        self.state().database.get(key).cloned()
    }

    pub(crate) fn records<'a>(&self, range: impl RangeBounds<&'a [u8]>) -> Vec<(IVec, IVec)> {
        let bounds = (
            range.start_bound().map(|key| IVec::from(*key)),
            range.end_bound().map(|key| IVec::from(*key)),
        );
        let state = self.state();
        let found = state.database.range(bounds);
        found
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    pub(crate) fn put_record(&self, key: &IVec, record: Option<&[u8]>) -> io::Result<()> {
        let mut state = self.state();
        let done = state.operation();
        let record = record.map(IVec::from);
        match &record {
            Some(record) => state.database.insert(key.clone(), record.clone()),
            None => state.database.remove(key),
        };
        state.database_unsynced.push((key.clone(), record));
        done
    }

    /// Makes all writes to the simulated database durable.
    pub(crate) fn commit_records(&self) -> io::Result<()> {
        let mut state = self.state();
        state.operation()?;
        state.sync()?;
        if state.ignores_syncs {
            return Ok(());
        }
        let State {
            database_durable,
            database_unsynced,
            ..
        } = &mut *state;
        for (key, record) in database_unsynced.drain(..) {
            put(database_durable, key, record);
        }
        Ok(())
    }

    fn handle(&self, file: usize) -> SimulatedFile {
        SimulatedFile {
            disk: self.clone(),
            file,
            position: 0,
        }
    }

    /// Locks the state, which the node and the simulator share on one thread.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SimulatedFile {
    pub(crate) fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.powered()?;
        let done = state.operation();
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        // A write that a power cut interrupts may still reach some sectors.
        state
            .contents(self.file)
            .change(Change::Bytes(at, bytes.to_vec()));
        done
    }

    pub(crate) fn set_length(&self, length: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.operation()?;
        let length = usize::try_from(length).map_err(io::Error::other)?;
        state.contents(self.file).change(Change::Length(length));
        Ok(())
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.operation()?;
        state.sync()?;
        if state.ignores_syncs {
            return Ok(());
        }
        let contents = state.contents(self.file);
        for change in std::mem::take(&mut contents.unsynced) {
            apply(&mut contents.durable, &change);
        }
        Ok(())
    }

    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.state();
        state.powered()?;
        let contents = &state.contents(self.file).current;
        let rest = contents.get(self.position..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Ok(count)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_at(bytes, self.position as u64)?;
        self.position += bytes.len();
        Ok(bytes.len())
    }
}

impl Contents {
    fn change(&mut self, change: Change) {
        apply(&mut self.current, &change);
        self.unsynced.push(change);
    }
}

impl State {
    fn powered(&self) -> io::Result<()> {
        if self.on {
            Ok(())
        } else {
            Err(io::Error::other("the disk has no power"))
        }
    }

    /// Counts a mutating operation, and triggers the scheduled power cut when it is due.
    fn operation(&mut self) -> io::Result<()> {
        self.powered()?;
        self.stats.operations += 1;
        match &mut self.left {
            Some(0) => {
                self.on = false;
                self.power_lost = true;
                self.left = None;
                self.stats.cuts += 1;
                self.stats.cuts_inside += 1;
                self.powered()
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        match &mut self.sync_fails {
            Some(0) => {
                self.sync_fails = None;
                Err(io::Error::other("a bad sector"))
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn recover_after_cut(&mut self) {
        for index in 0..self.nodes.len() {
            // Each file or directory independently keeps none (0), all (1) or some (2) of its
            // unsynced changes.
            let survival = self.draw(3);
            let mut node = std::mem::replace(&mut self.nodes[index], folder());
            match &mut node {
                Node::File(contents) => self.recover_contents(contents, survival),
                Node::Folder {
                    names,
                    durable,
                    unsynced,
                } => {
                    let count = unsynced.len() as u64;
                    let kept = match survival {
                        0 => 0,
                        1 => count,
                        _ => self.draw(count + 1),
                    };
                    self.stats.names_lost += count - kept;
                    let kept = usize::try_from(kept).unwrap_or_default();
                    for change in unsynced.drain(..).take(kept) {
                        rename(durable, change);
                    }
                    names.clone_from(durable);
                }
            }
            self.nodes[index] = node;
        }
        let unsynced = std::mem::take(&mut self.database_unsynced);
        let kept = self.draw(unsynced.len() as u64 + 1);
        self.stats.records_lost += unsynced.len() as u64 - kept;
        let kept = usize::try_from(kept).unwrap_or_default();
        for (key, record) in unsynced.into_iter().take(kept) {
            put(&mut self.database_durable, key, record);
        }
        self.database = self.database_durable.clone();
    }

    fn recover_contents(&mut self, contents: &mut Contents, survival: u64) {
        for change in std::mem::take(&mut contents.unsynced) {
            match change {
                Change::Length(_) if survival == 0 => {}
                Change::Length(length) => apply(&mut contents.durable, &Change::Length(length)),
                Change::Bytes(at, bytes) => {
                    for (number, sector) in bytes.chunks(SECTOR).enumerate() {
                        let kept = survival == 1 || (survival == 2 && self.draw(2) == 0);
                        if !kept {
                            self.stats.sectors_lost += 1;
                            continue;
                        }
                        self.stats.sectors_kept += 1;
                        let sector = Change::Bytes(at + number * SECTOR, sector.to_vec());
                        apply(&mut contents.durable, &sector);
                    }
                }
            }
        }
        contents.current.clone_from(&contents.durable);
    }

    fn add(&mut self, node: Node) -> usize {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        let mut node = 0;
        for part in path.components() {
            let name = part.as_os_str().to_string_lossy();
            let Node::Folder { names, .. } = &self.nodes[node] else {
                return Err(not_found(path));
            };
            node = *names.get(&*name).ok_or_else(|| not_found(path))?;
        }
        Ok(node)
    }

    fn name(&mut self, path: &Path, node: Option<usize>) -> io::Result<()> {
        let name = name_of(path)?;
        let change = match node {
            Some(node) => DirectoryChange::Set(name, node),
            None => DirectoryChange::Remove(name),
        };
        self.change_name(path, change)
    }

    fn change_name(&mut self, path: &Path, change: DirectoryChange) -> io::Result<()> {
        let parent = self.find(path.parent().ok_or_else(|| not_found(path))?)?;
        let Node::Folder {
            names, unsynced, ..
        } = &mut self.nodes[parent]
        else {
            return Err(not_found(path));
        };
        rename(names, change.clone());
        unsynced.push(change);
        Ok(())
    }

    fn contents(&mut self, node: usize) -> &mut Contents {
        match &mut self.nodes[node] {
            Node::File(contents) => contents,
            Node::Folder { .. } => unreachable!("handles are of files"),
        }
    }

    /// Returns a random number in `0..below`, using SplitMix64.
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.random;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below.max(1)
    }
}

fn folder() -> Node {
    Node::Folder {
        names: Names::new(),
        durable: Names::new(),
        unsynced: Vec::new(),
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

fn name_of(path: &Path) -> io::Result<String> {
    let name = path.file_name().ok_or_else(|| not_found(path))?;
    Ok(name.to_string_lossy().into_owned())
}

fn rename(names: &mut Names, change: DirectoryChange) {
    match change {
        DirectoryChange::Set(name, node) => names.insert(name, node),
        DirectoryChange::Remove(name) => names.remove(&name),
        DirectoryChange::Move { from, to, node } => {
            names.remove(&from);
            names.insert(to, node)
        }
    };
}

fn put(records: &mut Records, key: IVec, record: Option<IVec>) {
    match record {
        Some(record) => records.insert(key, record),
        None => records.remove(&key),
    };
}

fn apply(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Length(length) => bytes.resize(*length, 0),
        Change::Bytes(at, new) => {
            if bytes.len() < at + new.len() {
                bytes.resize(at + new.len(), 0);
            }
            bytes[*at..at + new.len()].copy_from_slice(new);
        }
    }
}
