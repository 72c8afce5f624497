//! Checkpoints copy journaled writes into the database (sled) on a background thread.
//!
//! The writer thread collects the latest durable write per key in the memtable of a [`Backlog`].
//! When the memtable or a journal file is full, the writer sends the memtable to the checkpoint
//! thread. After the checkpoint, the journal may reuse the full file. This keeps the database off
//! the commit path.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use sled::IVec;

use crate::database::{self, Database, Write, panic_text};
use crate::fault::{Activity, HealthCell, StoreError};
use crate::keys::GroupId;
use crate::lock;
use crate::tree::SharedTree;

/// A simulated journal checkpoint completes after fewer than this many commits.
#[cfg(feature = "simulation")]
const SIMULATED_DELAY_MAX: u64 = 12;

/// Memtable size in bytes that triggers a flush to the database, even if the journal file is not
/// full yet.
const ACTIVE_BYTES: usize = 8 << 20;

/// The latest write for each database key. A `None` value deletes the key.
type Memtable = BTreeMap<IVec, Option<Vec<u8>>>;

/// Writes that are durable in the journal but not yet in the database.
pub(crate) struct Backlog {
    active: Memtable,
    /// Bytes added to `active`, including overwritten records.
    active_bytes: usize,
    frozen: Option<Frozen>,
    tree: SharedTree,
    executor: Executor,
}

/// Runs journal checkpoints, which copy a memtable into the database.
enum Executor {
    /// A dedicated thread writes the memtable to the database.
    Thread {
        work: Option<SyncSender<Arc<Memtable>>>,
        outcomes: Receiver<Result<(), StoreError>>,
        thread: Option<JoinHandle<()>>,
    },
    /// Under simulation, [`Backlog::poll_checkpoint`] writes the database itself after a random
    /// delay.
    #[cfg(feature = "simulation")]
    Inline {
        database: Database,
        disk: crate::simulation::SimulatedDisk,
        /// Number of polls until the journal checkpoint completes.
        polls_left: u64,
    },
}

struct Frozen {
    writes: Arc<Memtable>,
    mark: CheckpointMark,
}

/// Records how much of the journal and of each Raft log a memtable flush makes durable.
#[derive(Debug, Default)]
pub(crate) struct CheckpointMark {
    /// Sequence number of the first journal record that the flushed memtable does not include.
    pub(crate) journal: u64,
    /// The first log index of each Raft group that is not flushed.
    pub(crate) next: BTreeMap<GroupId, u64>,
}

impl Backlog {
    /// Creates an empty memtable and spawns the thread that flushes memtables to the database.
    pub(crate) fn start(
        database: Arc<Mutex<Database>>,
        health: Arc<HealthCell>,
    ) -> std::io::Result<Self> {
        let tree = lock(&database).reader();
        let (work, memtables) = sync_channel(1);
        let (report, outcomes) = sync_channel(1);
        let thread = std::thread::Builder::new()
            .name("storage-checkpoint".into())
            .spawn(move || run(&database, &memtables, &report, &health))?;
        Ok(Self {
            active: Memtable::new(),
            active_bytes: 0,
            frozen: None,
            tree,
            executor: Executor::Thread {
                work: Some(work),
                outcomes,
                thread: Some(thread),
            },
        })
    }

    /// Creates an empty memtable that is flushed to a simulated disk on the caller's thread.
    #[cfg(feature = "simulation")]
    pub(crate) fn simulated(database: Database, disk: crate::simulation::SimulatedDisk) -> Self {
        Self {
            active: Memtable::new(),
            active_bytes: 0,
            frozen: None,
            tree: database.reader(),
            executor: Executor::Inline {
                database,
                disk,
                polls_left: 0,
            },
        }
    }

    /// Adds journaled writes to the active memtable.
    pub(crate) fn add(&mut self, writes: impl IntoIterator<Item = Write>) {
        let bytes = &mut self.active_bytes;
        self.active
            .extend(writes.into_iter().inspect(|(key, record)| {
                *bytes += key.len() + record.as_ref().map_or(0, Vec::len);
            }));
    }

    /// Returns whether the active memtable has reached its size limit and no flush to the database
    /// is running.
    pub(crate) fn is_due(&self) -> bool {
        self.active_bytes >= ACTIVE_BYTES && self.frozen.is_none()
    }

    /// Returns whether all writes have reached the database.
    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_empty() && self.frozen.is_none()
    }

    /// Returns the latest record for `key`, from the memtables or the database.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<IVec>, StoreError> {
        let frozen = self.frozen.as_ref().map(|frozen| &*frozen.writes);
        for writes in [Some(&self.active), frozen].into_iter().flatten() {
            if let Some(record) = writes.get(key) {
                return Ok(record.as_deref().map(IVec::from));
            }
        }
        database::read(&self.tree.get()?, key)
    }

    /// Freezes the active memtable and starts flushing it to the database. Panics if a flush is
    /// already running.
    pub(crate) fn freeze(&mut self, mark: CheckpointMark) {
        assert!(self.frozen.is_none(), "only one checkpoint runs at a time");
        let writes = Arc::new(std::mem::take(&mut self.active));
        self.active_bytes = 0;
        match &mut self.executor {
            Executor::Thread { work, .. } => {
                if let Some(work) = work {
                    // Ignore a send error: it means that the checkpoint thread has failed, which
                    // the `outcomes` channel reports.
                    let _ = work.send(Arc::clone(&writes));
                }
            }
            #[cfg(feature = "simulation")]
            Executor::Inline {
                disk, polls_left, ..
            } => *polls_left = disk.draw(SIMULATED_DELAY_MAX),
        }
        self.frozen = Some(Frozen { writes, mark });
    }

    /// Records that a Raft log was truncated at index `from`. A flush in progress may still write
    /// the removed entries to the database. This call keeps those entries from becoming readable.
    pub(crate) fn truncated(&mut self, group: GroupId, from: u64) {
        if let Some(frozen) = &mut self.frozen
            && let Some(next) = frozen.mark.next.get_mut(&group)
        {
            *next = from.min(*next);
        }
    }

    /// If the running memtable flush has completed, returns the journal and log positions that it
    /// covers. With `wait`, blocks until completion.
    pub(crate) fn poll_checkpoint(
        &mut self,
        wait: bool,
    ) -> Result<Option<CheckpointMark>, StoreError> {
        if self.frozen.is_none() {
            return Ok(None);
        }
        match &mut self.executor {
            Executor::Thread { outcomes, .. } => {
                let gone = || StoreError::Failed("the checkpoint thread has exited".into());
                let outcome = if wait {
                    outcomes.recv().map_err(|_| gone())?
                } else {
                    match outcomes.try_recv() {
                        Ok(outcome) => outcome,
                        Err(TryRecvError::Empty) => return Ok(None),
                        Err(TryRecvError::Disconnected) => return Err(gone()),
                    }
                };
                outcome?;
            }
            #[cfg(feature = "simulation")]
            Executor::Inline {
                database,
                polls_left,
                ..
            } => {
                if *polls_left > 0 && !wait {
                    *polls_left -= 1;
                    return Ok(None);
                }
                if let Some(frozen) = &self.frozen {
                    let writes = frozen.writes.iter();
                    database.store(writes.map(|(key, record)| (key, record.as_deref())))?;
                }
            }
        }
        Ok(self.frozen.take().map(|frozen| frozen.mark))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        match &mut self.executor {
            Executor::Thread { work, thread, .. } => {
                *work = None;
                if let Some(thread) = thread.take()
                    && thread.join().is_err()
                {
                    tracing::error!("the checkpoint thread panicked");
                }
            }
            #[cfg(feature = "simulation")]
            Executor::Inline { .. } => {}
        }
    }
}

fn run(
    database: &Mutex<Database>,
    memtables: &Receiver<Arc<Memtable>>,
    report: &SyncSender<Result<(), StoreError>>,
    health: &HealthCell,
) {
    while let Ok(writes) = memtables.recv() {
        let mut database = lock(database);
        let mut is_repeat = false;
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            health.repeat(Activity::Checkpoint, || {
                if std::mem::replace(&mut is_repeat, true) {
                    database.reopen()?;
                }
                let writes = writes.iter();
                database.store(writes.map(|(key, record)| (key, record.as_deref())))
            })
        }))
        .unwrap_or_else(|panic| {
            let why = format!("the checkpoint panicked: {}", panic_text(&*panic));
            Err(StoreError::Failed(why.into()))
        });
        drop(writes);
        if let Err(fault) = &outcome {
            tracing::error!(%fault, "storage failed, refusing all further work");
            health.fail(&fault.clone().into_fatal());
        }
        let failed = outcome.is_err();
        if report.send(outcome).is_err() || failed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Disk;
    use crate::identity::Layout;

    #[test]
    fn memtable_is_due_for_flushing_when_it_reaches_its_size_limit() {
        const RECORD: usize = 16 * 1024;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let layout = Layout {
            root: folder.path().to_owned(),
            disk: Disk::System,
        };
        let database = Database::open(&layout, false).expect("a fresh folder");
        let started = Backlog::start(Arc::new(Mutex::new(database)), Arc::new(HealthCell::new()));
        let mut backlog = started.expect("a thread");
        let write = |number: usize| {
            (
                IVec::from(number.to_be_bytes().to_vec()),
                Some(vec![7; RECORD]),
            )
        };
        backlog.add((1..ACTIVE_BYTES / RECORD).map(write));
        assert!(!backlog.is_due());
        backlog.add([write(0)]);
        assert!(backlog.is_due());
        backlog.freeze(CheckpointMark::default());
        backlog.add((0..ACTIVE_BYTES / RECORD).map(write));
        assert!(!backlog.is_due(), "only one checkpoint runs at a time");
        backlog.poll_checkpoint(true).expect("a working disk");
        assert!(backlog.is_due());
    }
}
