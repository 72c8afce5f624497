//! Durable storage for the Raft log, vote, committed index and snapshots of a node's groups.
//!
//! A writer thread appends each write to a journal, and acknowledges the write after fdatasync. A
//! checkpoint thread periodically copies the writes to a sled database. Snapshots are separate
//! files. Every read verifies a checksum.
//!
//! `flotilla-raft` opens one [`Storage`] per node, and one [`LogStore`] and [`SnapshotStore`] per
//! group. All groups share the journal, the database and both threads.

mod checkpoint;
mod database;
mod disk;
pub mod fault;
mod fd_reserve;
mod identity;
mod journal;
mod keys;
mod log;
mod open;
#[cfg(any(test, feature = "planted-bugs"))]
pub mod probe;
mod queue;
mod record;
mod run;
#[cfg(feature = "simulation")]
pub mod simulation;
mod snapshot;
mod tree;
mod writer;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::JoinHandle;

use openraft::RaftTypeConfig;
use tokio::sync::watch;

use crate::checkpoint::Backlog;
use crate::database::Database;
use crate::disk::Disk;
use crate::fault::HealthCell;
pub use crate::fault::{Corruption, Health, OpenError, RecordError, StoreError};
pub use crate::identity::{FORMAT, Identity, check_format, stored_format};
use crate::identity::{FolderLock, Layout};
use crate::journal::Journal;
use crate::keys::GroupId;
pub use crate::log::LogStore;
use crate::queue::{Op, Queue};
pub use crate::snapshot::{SnapshotReader, SnapshotStore, SnapshotWriter, StoredSnapshot};
use crate::tree::{SharedTree, Tree};
use crate::writer::Writer;

/// A node's open and locked data directory. Clones share it.
///
/// The directory closes on [`Storage::close`], or when all clones and all log and snapshot stores
/// are dropped. Closing blocks until pending writes are durable.
#[derive(Clone, Debug)]
pub struct Storage {
    inner: Arc<Inner>,
}

/// State shared by all handles of a store.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) layout: Layout,
    pub(crate) queue: Arc<Queue>,
    pub(crate) health: Arc<HealthCell>,
    tree: SharedTree,
    /// The checkpoint thread owns it. [`Storage::scrub`] rewrites it between two checkpoints.
    database: Weak<Mutex<Database>>,
    /// The writer and the data directory lock. The first call to `close` takes them.
    resources: Mutex<Option<(WriterMode, Option<FolderLock>)>>,
    /// The journal writer, which callers run inline under simulation. `None` if a dedicated thread
    /// owns the writer.
    #[cfg(feature = "simulation")]
    inline_writer: Option<Arc<Mutex<Writer>>>,
    /// The open Raft groups. The lock also serializes the assignment of group ids.
    groups: Mutex<BTreeSet<GroupId>>,
    identity: Mutex<Identity>,
}

/// Whether the journal writer runs on its own thread or inline.
#[derive(Debug)]
enum WriterMode {
    /// A dedicated writer thread.
    Thread(JoinHandle<()>),
    /// No writer thread, for simulation. Blocking calls run the writer themselves, and a tokio task
    /// runs it for all other jobs.
    #[cfg(feature = "simulation")]
    Inline,
}

impl Storage {
    /// Opens or creates a node's data directory, and replays its journal. Blocks on disk I/O.
    pub fn open(path: impl AsRef<Path>, identity: Identity) -> Result<Self, OpenError> {
        Self::open_with(path.as_ref(), Disk::System, identity, |_, _| {})
    }

    /// Opens a data directory with an injected fault, for testing.
    #[cfg(any(test, feature = "planted-bugs"))]
    pub fn open_planted(
        path: impl AsRef<Path>,
        identity: Identity,
        plant: fault::Plant,
    ) -> Result<Self, OpenError> {
        Self::open_with(
            path.as_ref(),
            Disk::System,
            identity,
            |journal, database| {
                journal.plant(plant.clone());
                database.plant(plant);
            },
        )
    }

    /// Opens a data directory on a simulated disk, using the current tokio runtime and its clock.
    /// Panics outside a runtime.
    #[cfg(feature = "simulation")]
    pub fn open_simulated(
        path: impl AsRef<Path>,
        disk: &simulation::SimulatedDisk,
        identity: Identity,
    ) -> Result<Self, OpenError> {
        let disk = Disk::Simulated(disk.clone());
        Self::open_with(path.as_ref(), disk, identity, |_, _| {})
    }

    fn open_with(
        path: &Path,
        disk: Disk,
        identity: Identity,
        prepare: impl FnOnce(&mut Journal, &mut Database),
    ) -> Result<Self, OpenError> {
        if let Some(cluster) = &identity.cluster {
            identity::check_cluster(cluster)?;
        }
        let layout = Layout {
            root: path.to_owned(),
            disk,
        };
        if !layout.disk.is_simulated() {
            // Check the format version before taking the lock. Taking the lock writes a file, and a
            // directory with an unsupported format must stay unchanged.
            check_format(path, stored_format(path).unwrap_or(FORMAT))?;
            fd_reserve::reserve();
        }
        let lock = identity::lock(&layout)?;
        let stored = identity::read(&layout)?;
        if let Some(stored) = &stored {
            identity::check(&layout, stored, &identity)?;
        }
        let mut database = Database::open(&layout, stored.is_some())?;
        let health = Arc::new(HealthCell::new());
        let (mut journal, writes) = Journal::open(&layout, stored.is_some(), Arc::clone(&health))?;
        if stored.is_none() && !writes.is_empty() {
            let what = "it holds a journal, but the file `identity` is missing";
            return Err(identity::lost(&layout, what));
        }
        let cluster = stored.as_ref().and_then(|stored| stored.cluster.clone());
        let identity = Identity {
            cluster: identity.cluster.or(cluster),
            node: identity.node,
        };
        if stored.as_ref() != Some(&identity) {
            identity::write(&layout, &identity)?;
        }
        // Replay the journaled writes that may not have reached the database before the last exit.
        database.store(writes.iter().map(|(key, record)| (key, record.as_deref())))?;
        journal.mark_checkpointed(journal.next());
        journal.close()?;
        prepare(&mut journal, &mut database);

        let queue = Arc::new(Queue::new(Arc::clone(&health)));
        let tree = database.reader();
        #[cfg(feature = "simulation")]
        let mut inline_writer = None;
        let mut shared = Weak::new();
        let mode = match &layout.disk {
            Disk::System => {
                let starting = "cannot start a thread for";
                let database = Arc::new(Mutex::new(database));
                shared = Arc::downgrade(&database);
                let backlog = Backlog::start(database, Arc::clone(&health))
                    .map_err(identity::failed(starting, path))?;
                let writer = Writer::new(journal, backlog, Arc::clone(&queue), Arc::clone(&health));
                let thread = std::thread::Builder::new()
                    .name("storage-writer".into())
                    .spawn(move || writer.run())
                    .map_err(identity::failed(starting, path))?;
                WriterMode::Thread(thread)
            }
            #[cfg(feature = "simulation")]
            Disk::Simulated(disk) => {
                let backlog = Backlog::simulated(database, disk.clone());
                let writer = Writer::new(journal, backlog, Arc::clone(&queue), Arc::clone(&health));
                let writer = Arc::new(Mutex::new(writer));
                inline_writer = Some(Arc::clone(&writer));
                tokio::spawn(run_simulated_writer(
                    disk.clone(),
                    Arc::clone(&queue),
                    writer,
                ));
                WriterMode::Inline
            }
        };
        let inner = Inner {
            layout,
            queue,
            health,
            tree,
            database: shared,
            resources: Mutex::new(Some((mode, lock))),
            #[cfg(feature = "simulation")]
            inline_writer,
            groups: Mutex::default(),
            identity: Mutex::new(identity),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Opens a Raft group's log and snapshots, and verifies all their records.
    ///
    /// Opening the same group again fails until all its handles are dropped.
    pub fn group<C: RaftTypeConfig>(
        &self,
        name: &str,
    ) -> Result<(LogStore<C>, SnapshotStore), OpenError> {
        let opened = open::group(&self.inner, name)?;
        // A simulated store has no thread that could wait for the disk.
        self.inner.health.set_retries_io(!self.is_simulated());
        Ok(opened)
    }

    /// Durably stores the cluster id in the data directory. Fails if the directory already belongs
    /// to a different cluster.
    pub fn set_cluster(&self, cluster: &str) -> Result<(), OpenError> {
        identity::check_cluster(cluster)?;
        let mut identity = lock(&self.inner.identity);
        let fresh = Identity {
            cluster: Some(cluster.to_owned()),
            node: identity.node,
        };
        identity::check(&self.inner.layout, &identity, &fresh)?;
        if *identity != fresh {
            identity::write(&self.inner.layout, &fresh)?;
            *identity = fresh;
        }
        Ok(())
    }

    /// Returns the cluster and node that own the data directory.
    pub fn identity(&self) -> Identity {
        lock(&self.inner.identity).clone()
    }

    /// Reads a file written by [`Self::write_metadata`]. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an invalid checksum.
    pub fn read_metadata(&self, name: &str) -> io::Result<Option<String>> {
        let corrupt = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let layout = &self.inner.layout;
        let bytes = match layout.disk.read(&layout.root.join(name)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let text = String::from_utf8(bytes).map_err(|error| corrupt(error.to_string()))?;
        let body =
            identity::verify_checksum(&text).map_err(|problem| corrupt(problem.to_string()))?;
        Ok(Some(body.to_owned()))
    }

    /// Atomically and durably replaces a small checksummed file in the data directory. `text` must
    /// end with a newline.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn write_metadata(&self, name: &str, text: &str) -> io::Result<()> {
        use std::io::Write as _;
        let layout = &self.inner.layout;
        let fresh = layout.root.join(format!("{name}.new"));
        let mut file = layout.disk.create(&fresh)?;
        file.write_all(identity::append_checksum(text.to_owned()).as_bytes())?;
        file.sync_all()?;
        layout.disk.rename(&fresh, &layout.root.join(name))?;
        layout.disk.sync_folder(&layout.root)
    }

    /// Removes the bytes of purged and replaced records from all files. It blocks. Commits wait only for one
    /// checkpoint.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, and if the file system cannot swap two folders.
    pub fn scrub(&self) -> Result<(), OpenError> {
        self.inner.run(Op::WipeJournal)?;
        match self.inner.database.upgrade() {
            Some(database) => lock(&database).rewrite(&self.inner.layout),
            None => Ok(()),
        }
    }

    /// Returns whether the disk is simulated. If so, blocking calls must run inline, because other
    /// threads do not follow virtual time.
    pub fn is_simulated(&self) -> bool {
        self.inner.layout.disk.is_simulated()
    }

    /// Returns how long the next blocking call must wait on a simulated disk, as a stalled thread would.
    #[must_use]
    pub fn take_simulated_stall(&self) -> Option<std::time::Duration> {
        match &self.inner.layout.disk {
            Disk::System => None,
            #[cfg(feature = "simulation")]
            Disk::Simulated(disk) => disk.take_stall(),
        }
    }

    /// Returns the failure state and commit latency.
    pub fn health(&self) -> Health {
        self.inner.health.report()
    }

    /// Returns a channel that changes once, from `None` to the error, when the store fails.
    pub fn watch_failure(&self) -> watch::Receiver<Option<StoreError>> {
        self.inner.health.watch()
    }

    /// Lets operations fail that wait for the disk after an I/O error. Call it before stopping their callers.
    pub fn stop_retries(&self) {
        self.inner.health.set_retries_io(false);
    }

    /// Flushes queued writes, copies the journal into the database and closes the store. Remaining
    /// handles get [`StoreError::Closed`].
    pub fn close(self) {
        self.inner.close();
    }
}

impl Inner {
    /// Queues an operation and blocks until it is durable. Do not call it from async code.
    pub(crate) fn run(&self, op: Op) -> Result<(), StoreError> {
        self.queue.run(op, || {
            #[cfg(feature = "simulation")]
            self.write_now();
        })
    }

    /// Runs one commit of the simulated writer. Returns true once the queue is closed and empty.
    #[cfg(feature = "simulation")]
    fn write_now(&self) -> bool {
        self.inline_writer
            .as_ref()
            .is_none_or(|writer| lock(writer).run_once(virtual_now()))
    }

    /// Returns a read handle of the database, unless the store has failed or closed.
    pub(crate) fn reader(&self) -> Result<Tree, StoreError> {
        self.health.check()?;
        match self.tree.get() {
            Err(_) if self.queue.is_closed() => Err(StoreError::Closed),
            tree => tree,
        }
    }

    /// Returns whether the store still accepts operations.
    pub(crate) fn is_open(&self) -> bool {
        self.health.check().is_ok() && !self.queue.is_closed()
    }

    /// Marks a Raft group as closed after its last handle is dropped.
    pub(crate) fn release(&self, group: GroupId) {
        lock(&self.groups).remove(&group);
    }

    fn close(&self) {
        let Some((mode, folder_lock)) = lock(&self.resources).take() else {
            return;
        };
        self.health.set_retries_io(false);
        self.queue.close();
        match mode {
            WriterMode::Thread(thread) => {
                if thread.join().is_err() {
                    tracing::error!("the storage writer panicked");
                }
            }
            #[cfg(feature = "simulation")]
            WriterMode::Inline => while !self.write_now() {},
        }
        drop(self.tree.replace(None));
        drop(folder_lock);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

/// Replaces the writer thread under simulation. Delays each commit by the simulated disk latency.
#[cfg(feature = "simulation")]
async fn run_simulated_writer(
    disk: simulation::SimulatedDisk,
    queue: Arc<Queue>,
    writer: Arc<Mutex<Writer>>,
) {
    loop {
        let due = lock(&writer).flush_deadline();
        let late = async {
            match due {
                Some(due) => tokio::time::sleep_until(due.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = queue.woken() => {}
            () = late => {}
        }
        tokio::time::sleep(disk.latency()).await;
        if lock(&writer).run_once(virtual_now()) {
            return;
        }
    }
}

/// Returns tokio's virtual time, or the system's monotonic time outside a runtime.
#[cfg(feature = "simulation")]
fn virtual_now() -> std::time::Instant {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => tokio::time::Instant::now().into_std(),
        Err(_) => std::time::Instant::now(),
    }
}

#[cfg(test)]
mod tests;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
