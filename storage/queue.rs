//! The writer thread's FIFO job queue.
//!
//! Log and snapshot stores push jobs, and the writer takes one batch per commit. Appends wait for
//! queue capacity, which is measured in bytes. Other jobs are small and never wait.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use sled::IVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::fault::{HealthCell, StoreError};
use crate::keys::GroupId;

/// Queue capacity, in KiB. A full queue applies backpressure to appends.
const QUEUE_KIB_MAX: u32 = 32 * 1024;

/// Maximum bytes per disk commit. A larger batch saves fdatasyncs under load, but adds latency.
const COMMIT_BYTES: usize = 1024 * 1024;

/// A completion callback, called on the writer thread.
pub(crate) type Callback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Consecutive log entries, each as a little-endian `u32` length and its bytes.
#[derive(Debug, Default)]
pub(crate) struct Encoded {
    pub(crate) first: u64,
    pub(crate) bytes: Vec<u8>,
    /// The end offset of each entry in `bytes`.
    pub(crate) ends: Vec<usize>,
}

/// A stored batch of consecutive log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    /// Number of log entries in the batch.
    pub(crate) count: u64,
    /// Number of database records. Only a single oversized entry needs more than one.
    pub(crate) parts: u16,
}

/// An operation for the writer.
pub(crate) enum Op {
    /// Appends entries. The caller has checked that their indices are consecutive.
    Append { group: GroupId, entries: Encoded },
    /// Removes all entries with an index of at least `from`.
    Truncate { group: GroupId, from: u64 },
    /// Purges entries up to and including `upto`. `record` is the database record that stores the
    /// last purged log id.
    Purge {
        group: GroupId,
        upto: u64,
        record: Vec<u8>,
    },
    /// Writes one record, which already has its header and checksum, under `key`.
    Put { key: IVec, record: Vec<u8> },
    /// Registers a newly opened Raft group, with the batches of log entries (runs) found on disk.
    Register {
        group: GroupId,
        progress: Arc<Progress>,
        runs: BTreeMap<u64, Run>,
        garbage: Vec<IVec>,
    },
    /// Persists deferred writes, then waits until all journaled writes are in the database.
    Checkpoint,
    /// Like [`Self::Checkpoint`], and then empties the journal's files.
    WipeJournal,
}

/// A queued operation with its completion callback.
pub(crate) struct Job {
    pub(crate) op: Op,
    /// Whether the commit must reach the disk before `done` is called.
    pub(crate) durable: bool,
    pub(crate) done: Option<Callback>,
    /// Reserved queue capacity, released when the job finishes.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Job {
    fn size(&self) -> usize {
        match &self.op {
            Op::Append { entries, .. } => entries.bytes.len(),
            Op::Put { record, .. } | Op::Purge { record, .. } => record.len(),
            Op::Truncate { .. } | Op::Register { .. } | Op::Checkpoint | Op::WipeJournal => 0,
        }
    }

    /// Releases the job's queue capacity and calls its callback.
    pub(crate) fn finish(self, outcome: Result<(), StoreError>) {
        drop(self.permit);
        if let Some(done) = self.done {
            done(outcome);
        }
    }
}

/// Log positions shared between a Raft group's `LogStore` and the writer.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The log index below which entries can be read from the database. Later entries are in the
    /// `LogStore`'s cache.
    pub(crate) applied: AtomicU64,
    /// The encoded committed log id and its dirty flag. The `LogStore` updates them when Raft's
    /// commit index advances, and the writer thread persists the id periodically.
    pub(crate) committed: Mutex<(Vec<u8>, bool)>,
}

/// The job queue between store handles and the writer thread.
#[derive(Debug)]
pub(crate) struct Queue {
    /// The queued jobs and flags, shared by the stores and the writer thread. The lock is never
    /// held during I/O.
    state: Mutex<State>,
    wake: Condvar,
    /// Wakes the task that stands in for the writer thread under simulation.
    #[cfg(feature = "simulation")]
    woken: tokio::sync::Notify,
    permit: Arc<Semaphore>,
    health: Arc<HealthCell>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Whether a Raft group's committed index has changed and is not persisted yet.
    committed_dirty: bool,
    closed: bool,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("jobs", &self.jobs.len())
            .finish_non_exhaustive()
    }
}

impl Queue {
    pub(crate) fn new(health: Arc<HealthCell>) -> Self {
        Self {
            state: Mutex::default(),
            wake: Condvar::new(),
            #[cfg(feature = "simulation")]
            woken: tokio::sync::Notify::new(),
            permit: Arc::new(Semaphore::new(QUEUE_KIB_MAX as usize)),
            health,
        }
    }

    /// Waits until `bytes` more fit in the queue.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, StoreError> {
        let kib = u32::try_from(bytes / 1024 + 1)
            .unwrap_or(u32::MAX)
            .min(QUEUE_KIB_MAX);
        Arc::clone(&self.permit)
            .acquire_many_owned(kib)
            .await
            .map_err(|_| StoreError::Closed)
    }

    /// Queues a job. Jobs run in FIFO order.
    pub(crate) fn push(&self, job: Job) -> Result<(), StoreError> {
        self.health.check()?;
        let mut state = self.lock();
        if state.closed {
            return Err(StoreError::Closed);
        }
        state.jobs.push_back(job);
        drop(state);
        self.notify();
        Ok(())
    }

    fn notify(&self) {
        self.wake.notify_one();
        #[cfg(feature = "simulation")]
        self.woken.notify_one();
    }

    /// Waits until the queue has new work or is closed. Used by the simulated writer.
    #[cfg(feature = "simulation")]
    pub(crate) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Queues an operation and blocks until it is durable. Calls `work` before blocking, which lets
    /// a simulation run the writer inline. Do not call this method from async code.
    pub(crate) fn run(&self, op: Op, work: impl FnOnce()) -> Result<(), StoreError> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let done: Callback = Box::new(move |outcome| {
            // Sending cannot fail, because the caller blocks on the receiver.
            let _ = sender.send(outcome);
        });
        self.push(Job {
            op,
            durable: true,
            done: Some(done),
            permit: None,
        })?;
        work();
        receiver.recv().unwrap_or(Err(StoreError::Closed))
    }

    /// Notifies the writer that a Raft group's committed index has changed.
    pub(crate) fn mark_committed_dirty(&self) {
        let mut state = self.lock();
        if !state.committed_dirty {
            state.committed_dirty = true;
            drop(state);
            self.notify();
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    /// Closes the queue. The writer exits after it has finished the queued jobs.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.permit.close();
        self.notify();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for work until the optional `deadline`, and returns the jobs for one commit.
    pub(crate) fn take(&self, deadline: Option<Instant>, flush_scheduled: bool) -> Batch {
        let mut state = self.lock();
        while state.jobs.is_empty() && !state.closed && (flush_scheduled || !state.committed_dirty)
        {
            let Some(deadline) = deadline else {
                state = self
                    .wake
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.wake.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let mut size = 0;
        let mut count = 0;
        for job in &state.jobs {
            size += job.size();
            if count > 0 && size > COMMIT_BYTES {
                break;
            }
            count += 1;
        }
        let jobs = if count == state.jobs.len() {
            std::mem::take(&mut state.jobs).into()
        } else {
            state.jobs.drain(..count).collect()
        };
        Batch {
            jobs,
            committed_dirty: state.committed_dirty,
            closed: state.closed && state.jobs.is_empty(),
        }
    }

    /// Clears the flag that reports a changed committed index.
    pub(crate) fn clear_committed_dirty(&self) {
        self.lock().committed_dirty = false;
    }
}

/// The jobs that the writer thread commits to disk together.
pub(crate) struct Batch {
    pub(crate) jobs: Vec<Job>,
    /// Whether a committed index needs to be persisted.
    pub(crate) committed_dirty: bool,
    /// Whether the queue is closed and this is its last batch.
    pub(crate) closed: bool,
}
