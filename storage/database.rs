//! The sled database, with an explicit fdatasync after each flush.
//!
//! Checkpoints copy writes from [`crate::journal`] into it. The `flush` of sled 0.34 ends in
//! `sync_file_range`, which flushes neither file metadata nor the disk cache. [`Database::commit`]
//! therefore adds an fdatasync on its own descriptor.
//!
//! The background flusher is disabled, so only the checkpoint thread writes. As a result, sled
//! never reuses space that an unsynced write has freed. Readers share the handle.
//!
//! After an I/O error, sled refuses all writes, and its file's cached pages may differ from the disk.
//! [`Database::reopen`] discards both, which leaves the state after a power cut.

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

#[cfg(any(test, feature = "simulation"))]
use crate::disk::Disk;
use crate::fault::{Corruption, OpenError, RecordError, StoreError, corruption};
use crate::identity::{Layout, failed, lost, sync_folder};
use crate::keys::Key;
use crate::record::{self, Kind};
use crate::tree::{SharedTree, Tree};

/// The sled segment size, in bytes.
///
/// A tree node holds up to 19 values and must fit in a quarter of a segment. Larger nodes become
/// blob files, which sled never syncs. See [`VALUE_MAX`].
const SEGMENT: usize = 2 * 1024 * 1024;

/// Maximum size of a sled value, in bytes. A full tree node (up to 19 values with their keys) must
/// fit in a quarter of [`SEGMENT`], or sled stores it in an unsynced file.
pub(crate) const VALUE_MAX: usize = 24 * 1024;

/// Size of sled's page cache, in bytes. `LogStore` caches recent entries separately.
const CACHE: u64 = 16 * 1024 * 1024;

/// The database calls fdatasync after at most this many bytes, or after `BATCH_WRITES` writes. This
/// limits how much freed space sled can overwrite before the writes that freed it are durable.
const BATCH_BYTES: usize = 1024 * 1024;
const BATCH_WRITES: usize = 1024;

/// Timeout for a closed sled instance to release its file lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Body of the marker record, which identifies an initialized database.
const MARKER: &[u8] = b"flotilla log";

/// A record to write, or a key to delete.
pub(crate) type Write = (sled::IVec, Option<Vec<u8>>);

/// An open sled database, with a file descriptor for calling fdatasync on it.
#[derive(Debug)]
pub(crate) struct Database {
    tree: SharedTree,
    folder: PathBuf,
    /// The descriptor for fdatasync. `None` under simulation.
    file: Option<File>,
    /// Whether `folder` has a copy that `tree` is not yet an instance of.
    is_replaced: bool,
    #[cfg(any(test, feature = "planted-bugs"))]
    plant: Option<crate::fault::Plant>,
    #[cfg(any(test, feature = "planted-bugs"))]
    commits: u64,
}

impl Database {
    /// Opens the sled database, or creates it in a new data directory.
    ///
    /// If the directory is `initialized` (it has an identity file), a missing or empty database is
    /// reported as data loss.
    pub(crate) fn open(layout: &Layout, initialized: bool) -> Result<Self, OpenError> {
        #[cfg(feature = "simulation")]
        if let Disk::Simulated(disk) = &layout.disk {
            return Self::open_simulated(layout, disk, initialized);
        }
        let path = layout.database();
        let unfinished = layout.database_in_creation();
        if unfinished.exists() {
            fs::remove_dir_all(&unfinished).map_err(failed("cannot remove", &unfinished))?;
        }
        if !path.exists() {
            if initialized {
                return Err(lost(layout, "its folder `log` is missing"));
            }
            create(&unfinished)?;
            fs::rename(&unfinished, &path).map_err(failed("cannot rename", &unfinished))?;
            sync_folder(&layout.root).map_err(failed("cannot sync", &layout.root))?;
        }
        // Check the files first, because sled would recreate missing ones and start empty.
        for file in ["db", "conf"] {
            let present = fs::metadata(path.join(file)).is_ok_and(|meta| meta.len() > 0);
            if !present {
                return Err(lost(
                    layout,
                    &format!("the file `log/{file}` is missing or empty"),
                ));
            }
        }
        let database = open_sled(&path)?;
        database.check_marker(layout)?;
        if !initialized && database.has_groups(&path)? {
            return Err(lost(
                layout,
                "it holds a log, but the file `identity` is missing",
            ));
        }
        sync_tree(&path)?;
        Ok(database)
    }

    #[cfg(feature = "simulation")]
    fn open_simulated(
        layout: &Layout,
        disk: &crate::simulation::SimulatedDisk,
        initialized: bool,
    ) -> Result<Self, OpenError> {
        let mut database = Self {
            tree: SharedTree::new(Tree::Simulated(disk.clone())),
            folder: layout.database(),
            file: None,
            is_replaced: false,
            #[cfg(any(test, feature = "planted-bugs"))]
            plant: None,
            #[cfg(any(test, feature = "planted-bugs"))]
            commits: 0,
        };
        if !initialized && database.tree.get()?.range(..).next().is_none() {
            database.store_marker()?;
        }
        database.check_marker(layout)?;
        if !initialized && database.has_groups(&layout.root)? {
            return Err(lost(
                layout,
                "it holds a log, but the file `identity` is missing",
            ));
        }
        Ok(database)
    }

    fn store_marker(&mut self) -> Result<(), StoreError> {
        let key = Key::Marker.encode();
        let record = record::frame(Kind::Marker, &key, MARKER);
        self.store([(&key, Some(&record[..]))])
    }

    /// Injects a fault for testing.
    #[cfg(any(test, feature = "planted-bugs"))]
    pub(crate) fn plant(&mut self, plant: crate::fault::Plant) {
        self.plant = Some(plant);
    }

    /// Returns a handle for reading the database.
    pub(crate) fn reader(&self) -> SharedTree {
        self.tree.clone()
    }

    /// Opens the database again from what the disk has. The caller must then store its last writes again.
    pub(crate) fn reopen(&mut self) -> Result<(), StoreError> {
        let io = |error: &dyn std::fmt::Display| StoreError::Io(error.to_string().into());
        // Until the disk works, the old instance still serves reads.
        probe(&self.folder.with_extension("probe")).map_err(|error| io(&error))?;
        drop(self.tree.replace(None));
        let reopened = open_sled(&self.folder).map_err(|error| match error {
            OpenError::Database { ref reason, .. } if !reason.starts_with("IO error") => {
                StoreError::Failed(error.to_string().into())
            }
            error => io(&error),
        })?;
        sync_tree(&self.folder).map_err(|error| io(&error))?;
        let tree = reopened.tree.get()?;
        if read(&tree, &Key::Marker.encode())?.is_none() {
            return Err(corruption(&Key::Marker, RecordError::Missing));
        }
        self.file = reopened.file;
        self.is_replaced = false;
        self.tree.replace(Some(tree));
        Ok(())
    }

    /// Replaces the database by a copy of its present records, because sled keeps the bytes of deleted ones.
    ///
    /// The two folders swap atomically, and the next open removes the one that is left over.
    pub(crate) fn rewrite(&mut self, layout: &Layout) -> Result<(), OpenError> {
        use rustix::fs::{CWD, RenameFlags, renameat_with};

        let spare = layout.database_in_creation();
        let remove = || fs::remove_dir_all(&spare).map_err(failed("cannot remove", &spare));
        if spare.exists() {
            remove()?;
        }
        let records: Result<Vec<_>, _> = self.tree.get()?.range(..).collect();
        let records = records.map_err(|error| sled_failed("read", &error))?;
        let swap = || {
            let copies = records.iter().map(|(key, record)| (key, Some(&record[..])));
            open_sled(&spare)?.store(copies)?;
            sync_tree(&spare)?;
            renameat_with(CWD, &spare, CWD, &self.folder, RenameFlags::EXCHANGE)
                .map_err(|error| failed("cannot swap", &spare)(error.into()))
        };
        // A copy that has filled the disk must not keep it full.
        swap().inspect_err(|_| drop(remove()))?;
        // From here on, the old instance must not take a write.
        self.is_replaced = true;
        self.adopt_copy()?;
        remove()
    }

    fn adopt_copy(&mut self) -> Result<(), OpenError> {
        let copy = open_sled(&self.folder)?;
        sync_tree(&self.folder)?;
        self.tree.replace(Some(copy.tree.get()?));
        self.file = copy.file;
        self.is_replaced = false;
        Ok(())
    }

    /// Stores writes durably, in batches. The call is not atomic, but is safe to repeat after a
    /// crash.
    pub(crate) fn store<'a>(
        &mut self,
        writes: impl IntoIterator<Item = (&'a sled::IVec, Option<&'a [u8]>)>,
    ) -> Result<(), StoreError> {
        #[cfg(any(test, feature = "planted-bugs"))]
        if let Some(crate::fault::Plant::HoldCheckpoints(held)) = &self.plant {
            while held.load(std::sync::atomic::Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        if self.is_replaced {
            return Err(StoreError::Io("the rewritten database is not open".into()));
        }
        let tree = self.tree.get()?;
        let mut bytes = 0;
        let mut count = 0;
        for (key, record) in writes {
            let written = tree.put(key, record);
            written.map_err(|error| sled_failed("write", &error))?;
            count += 1;
            bytes += key.len() + record.map_or(0, <[u8]>::len);
            if bytes >= BATCH_BYTES || count == BATCH_WRITES {
                self.commit()?;
                bytes = 0;
                count = 0;
            }
        }
        if count > 0 {
            self.commit()?;
        }
        Ok(())
    }

    /// Flushes and syncs the database, which makes all earlier writes durable.
    fn commit(&mut self) -> Result<(), StoreError> {
        let synced = match self.tree.get()? {
            Tree::Sled(tree) => {
                let flushed = tree.flush();
                flushed.map_err(|error| sled_failed("flush", &error))?;
                self.fdatasync()
            }
            #[cfg(feature = "simulation")]
            Tree::Simulated(disk) => disk.commit_records(),
        };
        synced.map_err(|error| StoreError::Io(format!("fdatasync of the database: {error}").into()))
    }

    fn sync_file(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), File::sync_data)
    }

    #[cfg(any(test, feature = "planted-bugs"))]
    fn fdatasync(&mut self) -> io::Result<()> {
        use crate::fault::Plant;
        let commit = self.commits;
        self.commits += 1;
        match self.plant {
            Some(Plant::FailCheckpoint(planted)) if planted == commit => {
                Err(io::Error::other("planted error"))
            }
            _ => self.sync_file(),
        }
    }

    #[cfg(not(any(test, feature = "planted-bugs")))]
    fn fdatasync(&mut self) -> io::Result<()> {
        self.sync_file()
    }

    fn check_marker(&self, layout: &Layout) -> Result<(), OpenError> {
        let corruption = |problem| {
            OpenError::Corrupt(Corruption {
                record: Key::Marker.to_string(),
                location: layout.database().display().to_string(),
                problem,
            })
        };
        let key = Key::Marker.encode();
        let record = read(&self.tree.get()?, &key)?;
        // The marker record is written when the database is created, so its absence means data
        // loss.
        let record = record.ok_or_else(|| corruption(RecordError::Missing))?;
        let body = record::verify(Kind::Marker, &key, &record).map_err(corruption)?;
        if body != MARKER {
            return Err(corruption(RecordError::Contents(
                "unexpected marker value".into(),
            )));
        }
        Ok(())
    }

    fn has_groups(&self, path: &Path) -> Result<bool, OpenError> {
        let first = self.tree.get()?.scan_prefix(Key::groups_prefix()).next();
        first
            .transpose()
            .map(|found| found.is_some())
            .map_err(|error| OpenError::Database {
                path: path.to_owned(),
                reason: error.to_string(),
            })
    }
}

/// Reads the database value under `key`, if any.
pub(crate) fn read(tree: &Tree, key: &[u8]) -> Result<Option<sled::IVec>, StoreError> {
    tree.get(key).map_err(|error| sled_failed("read", &error))
}

pub(crate) fn sled_failed(what: &str, error: &sled::Error) -> StoreError {
    let why = format!("{what} of the database: {error}").into();
    match error {
        sled::Error::Io(_) => StoreError::Io(why),
        _ => StoreError::Failed(why),
    }
}

fn create(path: &Path) -> Result<(), OpenError> {
    let mut database = open_sled(path)?;
    database.store_marker()?;
    drop(database);
    sync_tree(path)
}

fn open_sled(path: &Path) -> Result<Database, OpenError> {
    let refused = |reason: String| OpenError::Database {
        path: path.to_owned(),
        reason,
    };
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT)
        .cache_capacity(CACHE)
        .flush_every_ms(None);
    // Report a panic as an ordinary open error.
    let open = || {
        catch_unwind(AssertUnwindSafe(|| config.open()))
            .map_err(|panic| format!("it panicked: {}", panic_text(&*panic)))?
            .map_err(|error| error.to_string())
    };
    let file = path.join("db");
    let open_file = || File::options().write(true).open(&file);
    // This process has locked the data directory, so only a recently closed sled instance can hold
    // sled's lock. Its threads or a forked child may still have the file open, so wait.
    let began = Instant::now();
    let may_wait = || {
        std::thread::sleep(Duration::from_millis(20));
        began.elapsed() < UNLOCK_TIMEOUT
    };
    if let Ok(existing) = open_file() {
        while matches!(existing.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            if !may_wait() {
                return Err(failed("cannot lock", &file)(
                    io::ErrorKind::WouldBlock.into(),
                ));
            }
        }
        discard_cache(&existing).map_err(failed("cannot sync", &file))?;
    }
    let tree = loop {
        match open() {
            Ok(tree) => break tree,
            Err(reason) if reason.contains("could not acquire lock") && may_wait() => {}
            Err(reason) => return Err(refused(reason)),
        }
    };
    let file = open_file().map_err(failed("cannot open", &file))?;
    Ok(Database {
        tree: SharedTree::new(Tree::Sled(tree)),
        folder: path.to_owned(),
        file: Some(file),
        is_replaced: false,
        #[cfg(any(test, feature = "planted-bugs"))]
        plant: None,
        #[cfg(any(test, feature = "planted-bugs"))]
        commits: 0,
    })
}

/// Makes later reads of `file` come from the disk. After a failed fdatasync, also of an earlier process,
/// Linux keeps the unwritten pages as clean ones.
fn discard_cache(file: &File) -> io::Result<()> {
    file.sync_data()?;
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    Ok(())
}

/// Checks that the disk stores two further segments, in a temporary file at `path`.
fn probe(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    fs::remove_file(path)?;
    let mut zeros = io::Read::take(io::repeat(0), 2 * SEGMENT as u64);
    io::copy(&mut zeros, &mut file)?;
    file.sync_data()
}

/// Syncs the database's directory recursively, and also its parent directory.
fn sync_tree(path: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(path).map_err(failed("cannot list", path))? {
        let entry = entry.map_err(failed("cannot list", path))?.path();
        if entry.is_dir() {
            for inner in fs::read_dir(&entry).map_err(failed("cannot list", &entry))? {
                let inner = inner.map_err(failed("cannot list", &entry))?.path();
                sync_folder(&inner).map_err(failed("cannot sync", &inner))?;
            }
        }
        // A read-only descriptor is sufficient for fsync, on both files and directories.
        sync_folder(&entry).map_err(failed("cannot sync", &entry))?;
    }
    sync_folder(path).map_err(failed("cannot sync", path))?;
    let parent = path.parent().unwrap_or(path);
    sync_folder(parent).map_err(failed("cannot sync", parent))
}

/// The message of a caught panic.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "without a message".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> (tempfile::TempDir, Layout) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let layout = Layout {
            root: folder.path().to_owned(),
            disk: Disk::System,
        };
        (folder, layout)
    }

    #[test]
    fn sled_creates_no_blob_files_for_values_of_maximum_size() {
        let (_folder, layout) = layout();
        let mut database = Database::open(&layout, false).expect("a fresh folder");
        let key = |first| {
            let group = crate::keys::GroupId(1);
            Key::Run {
                group,
                first,
                part: 0,
            }
            .encode()
        };
        for round in 0..40u64 {
            let firsts = round * 10..round * 10 + 10;
            for first in firsts {
                let value = vec![first as u8; VALUE_MAX];
                let written = database.store([(&key(first), Some(&value[..]))]);
                written.expect("a working disk");
            }
        }
        // Delete most keys so that sled merges tree nodes. Merged nodes are the largest.
        for first in (0..400u64).filter(|first| first % 5 != 0) {
            database
                .store([(&key(first), None)])
                .expect("a working disk");
        }
        let blobs = fs::read_dir(layout.database().join("blobs"))
            .expect("sled's folder")
            .count();
        assert_eq!(blobs, 0);
    }

    #[test]
    fn open_reports_data_loss_when_an_initialized_store_has_no_database() {
        let (_folder, layout) = layout();
        assert!(matches!(
            Database::open(&layout, true),
            Err(OpenError::Lost { .. })
        ));
        drop(Database::open(&layout, false).expect("a fresh folder"));
        drop(Database::open(&layout, true).expect("the same folder"));
        fs::write(layout.database().join("db"), []).expect("a write");
        assert!(matches!(
            Database::open(&layout, true),
            Err(OpenError::Lost { .. })
        ));
        fs::write(layout.database().join("db"), vec![0; 100_000]).expect("a write");
        assert!(matches!(
            Database::open(&layout, true),
            Err(OpenError::Corrupt(_) | OpenError::Database { .. })
        ));
    }

    #[test]
    fn open_discards_a_partially_created_database() {
        let (_folder, layout) = layout();
        let unfinished = layout.database_in_creation();
        fs::create_dir_all(unfinished.join("blobs")).expect("a folder");
        fs::write(unfinished.join("db"), [7; 100]).expect("a write");
        drop(Database::open(&layout, false).expect("a fresh folder"));
        assert!(!unfinished.exists());
    }

    #[test]
    fn a_failing_fdatasync_fails_the_commit() {
        let (_folder, layout) = layout();
        let mut database = Database::open(&layout, false).expect("a fresh folder");
        database.plant(crate::fault::Plant::FailCheckpoint(1));
        assert_eq!(database.commit(), Ok(()));
        assert!(matches!(database.commit(), Err(StoreError::Io(_))));
    }
}
