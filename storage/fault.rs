//! Storage errors and disk health.
//!
//! An [`OpenError`] names the cause and the remedy. After a failed write, flush or fdatasync, the
//! disk's state is unknown. The store then writes the same data again from memory until that succeeds,
//! and acknowledges nothing meanwhile. Only corruption or a panic stops it for good.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::keys::Key;
pub use crate::record::RecordError;
use crate::{fd_reserve, lock};

/// The first and the longest pause between two attempts after an I/O error.
pub(crate) const RETRY_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(500));

/// Describes a corrupt or missing record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{record} ({location}) is damaged: {problem}")]
pub struct Corruption {
    /// A human-readable name of the record.
    pub record: String,
    /// The record's key in hexadecimal, or its file path.
    pub location: String,
    /// The check that the record failed.
    pub problem: RecordError,
}

/// Returns the error for a corrupt record under `key`.
pub(crate) fn corruption(key: &Key, problem: RecordError) -> StoreError {
    StoreError::Corrupt(describe(key, &key.encode(), problem))
}

/// Describes the corrupt record under `key`. `bytes` is the encoded key.
pub(crate) fn describe(key: &Key, bytes: &[u8], problem: RecordError) -> Corruption {
    let location = bytes
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>();
    Corruption {
        record: key.to_string(),
        location: format!("key {location}"),
        problem,
    }
}

/// Recovery instructions for the operator, appended to data loss and corruption errors.
const REJOIN: &str = "this node must not vote with it. Keep a copy of the folder for analysis, \
    check the disk, remove the node from the cluster (`flotilla cluster remove`), and let it join \
    again with an empty data directory; the other members hold everything it knew";

/// An error from opening a data directory or a Raft group.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The data directory is already open, in this process or in another process.
    #[error(
        "the data directory {} is in use by {holder}: stop that process, or give this one its own \
         data directory",
        path.display()
    )]
    Locked {
        /// Path of the locked data directory.
        path: PathBuf,
        /// The process that holds the lock, according to the lock file.
        holder: String,
    },
    /// The data directory belongs to another node.
    #[error(
        "the data directory {} belongs to node {found}, but this node is {expected}: correct the node \
         id or the data directory in the configuration",
        path.display()
    )]
    OtherNode {
        /// Path of the rejected data directory.
        path: PathBuf,
        /// The configured node id.
        expected: u64,
        /// The node id stored in the data directory.
        found: u64,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "the data directory {} belongs to cluster `{found}`, but this node is of cluster \
         `{expected}`: correct the configuration, or start with an empty data directory to join \
         `{expected}`",
        path.display()
    )]
    OtherCluster {
        /// Path of the rejected data directory.
        path: PathBuf,
        /// The cluster that the node expects.
        expected: String,
        /// The cluster that the data directory belongs to.
        found: String,
    },
    /// The data directory has a storage format that this build does not read.
    #[error(
        "the data directory {} has format {found}, but this build reads only format {supported}; \
         the folder was not changed: run the build that wrote it, or start with an empty \
         cluster.data_dir (see docs/upgrading.md)",
        path.display()
    )]
    Format {
        /// Path of the rejected data directory.
        path: PathBuf,
        /// The storage format version of the data directory.
        found: u64,
        /// The storage format version that this build supports.
        supported: u64,
    },
    /// A file or directory of an initialized store is missing.
    #[error("the data directory {} lost data: {what}; {REJOIN}", path.display())]
    Lost {
        /// Path of the incomplete data directory.
        path: PathBuf,
        /// A description of the missing data.
        what: String,
    },
    /// A stored record is corrupt.
    #[error("{0}; {REJOIN}")]
    Corrupt(#[from] Corruption),
    /// Entries are missing in the middle of a log.
    #[error("the log of group `{group}` has a gap: after index {after} comes {found}; {REJOIN}")]
    Gap {
        /// The Raft group's name.
        group: String,
        /// The last index before the gap.
        after: u64,
        /// The first index after the gap.
        found: u64,
    },
    /// The sled database cannot be opened.
    #[error("the database in {} does not open: {reason}; {REJOIN}", path.display())]
    Database {
        /// The database's directory.
        path: PathBuf,
        /// The error message from sled.
        reason: String,
    },
    /// An I/O operation failed.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        what: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The Raft group name is invalid.
    #[error("the group name `{name}` is not 1 to 64 letters, digits, `-`, `_` or `.`")]
    GroupName {
        /// The invalid Raft group name.
        name: String,
    },
    /// The cluster id is invalid.
    #[error("the cluster id {cluster:?} is not one line of 1 to 128 bytes without outer spaces")]
    ClusterId {
        /// The invalid cluster id.
        cluster: String,
    },
    /// The Raft group is already open in this process.
    #[error("group `{name}` is already open: drop every handle of it before opening it again")]
    GroupOpen {
        /// The Raft group's name.
        name: String,
    },
    /// The store is closed or has failed.
    #[error(transparent)]
    StoreError(#[from] StoreError),
}

/// An error from an operation on an open store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A read, write or sync failed. An open store repeats it.
    #[error("{0}; check the disk (space, cables, kernel log)")]
    Io(Arc<str>),
    /// The store rejects all further operations.
    #[error(
        "storage failed and refuses all work: {0}. Nothing that was not acknowledged may be \
         relied on. Check the disk (space, cables, kernel log), then restart the node"
    )]
    Failed(Arc<str>),
    /// The store was closed.
    #[error("storage is closed")]
    Closed,
    /// A stored record is corrupt.
    #[error("{0}; {REJOIN}")]
    Corrupt(#[from] Corruption),
    /// An append would leave a hole in the log.
    #[error("the log ends before index {expected}, appending {found} would leave a hole")]
    Hole {
        /// The index that the next log entry must have.
        expected: u64,
        /// The index of the rejected entry.
        found: u64,
    },
    /// A log entry exceeds the size limit.
    #[error("a log entry of {size} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The encoded size, in bytes.
        size: usize,
        /// The maximum size of a log entry, in bytes.
        limit: usize,
    },
    /// A value cannot be serialized.
    #[error("a value cannot be encoded: {0}")]
    Encoding(String),
    /// Reading or writing a file failed; only this operation is affected.
    #[error("{what}: {reason}")]
    File {
        /// The failed operation and its path.
        what: String,
        /// The operating system's error message.
        reason: String,
    },
    /// File descriptors, memory or disk space are exhausted. The operation can be retried.
    #[error("{what}: {reason}")]
    ResourceExhausted {
        /// The failed operation and its path.
        what: String,
        /// The operating system's error message.
        reason: String,
    },
}

impl StoreError {
    /// Converts the error that has stopped the store, so that no caller repeats its operation.
    pub(crate) fn into_fatal(self) -> Self {
        match self {
            Self::Failed(why) | Self::Io(why) => Self::Failed(why),
            other => Self::Failed(other.to_string().into()),
        }
    }

    pub(crate) fn file(what: impl fmt::Display, error: &io::Error) -> Self {
        let what = what.to_string();
        let reason = error.to_string();
        if is_resource_exhausted(error) {
            return Self::ResourceExhausted { what, reason };
        }
        Self::File { what, reason }
    }
}

/// Returns whether an error reports a lack of file descriptors, memory or disk space.
fn is_resource_exhausted(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull};
    fd_reserve::are_exhausted(error)
        || matches!(error.kind(), OutOfMemory | QuotaExceeded | StorageFull)
}

impl From<StoreError> for io::Error {
    fn from(fault: StoreError) -> Self {
        let kind = match &fault {
            StoreError::Hole { .. } | StoreError::TooLarge { .. } | StoreError::Encoding(_) => {
                io::ErrorKind::InvalidInput
            }
            StoreError::Corrupt(_) => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, fault)
    }
}

/// The store's failure state and disk commit latency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The fatal error, or `None` while the store is healthy.
    pub failure: Option<StoreError>,
    /// The I/O error after which the store repeats an operation, and how long it has tried.
    pub error: Option<(StoreError, Duration)>,
    /// Number of disk commits since the store was opened.
    pub commits: u64,
    /// Latency of the most recent disk commit.
    pub latency_last: Duration,
    /// Moving average of the latency over roughly the last 16 disk commits.
    pub latency_mean: Duration,
    /// Highest commit latency since the store was opened.
    pub latency_max: Duration,
    /// Elapsed time of the disk commit in progress, if any. A high value reveals a stalled disk.
    pub pending: Option<Duration>,
    /// Number of retried Raft snapshot saves and loads.
    pub retries: u64,
}

/// An activity that an I/O error interrupts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    Commit,
    Checkpoint,
    Read,
}

/// The shared state behind [`Health`] reports. Statistics are atomics, because every commit updates
/// them. A fatal error is published on a watch channel, so that the node is notified immediately.
#[derive(Debug)]
pub(crate) struct HealthCell {
    failure: watch::Sender<Option<StoreError>>,
    /// Whether I/O errors are retried. They are not while the store opens or closes, or under simulation.
    retries_io: AtomicBool,
    /// The first error of each interrupted [`Activity`], with its time.
    errors: Mutex<[Option<(StoreError, Instant)>; 3]>,
    opened: Instant,
    commits: AtomicU64,
    last_us: AtomicU64,
    mean_us: AtomicU64,
    max_us: AtomicU64,
    /// Start time of the commit in progress, in microseconds since `opened`. The value is offset by
    /// one, so that zero can mean "no commit".
    began_us: AtomicU64,
    retries: AtomicU64,
}

impl HealthCell {
    pub(crate) fn new() -> Self {
        Self {
            failure: watch::Sender::new(None),
            retries_io: AtomicBool::new(false),
            errors: Mutex::default(),
            opened: Instant::now(),
            commits: AtomicU64::new(0),
            last_us: AtomicU64::new(0),
            mean_us: AtomicU64::new(0),
            max_us: AtomicU64::new(0),
            began_us: AtomicU64::new(0),
            retries: AtomicU64::new(0),
        }
    }

    pub(crate) fn set_retries_io(&self, retries_io: bool) {
        self.retries_io.store(retries_io, Ordering::Relaxed);
    }

    /// Records the outcome of an attempt. Returns whether the caller must repeat it.
    pub(crate) fn must_repeat<T>(
        &self,
        activity: Activity,
        outcome: &Result<T, StoreError>,
    ) -> bool {
        let slot = &mut lock(&self.errors)[activity as usize];
        match outcome {
            Err(error @ StoreError::Io(_)) if self.retries_io.load(Ordering::Relaxed) => {
                slot.get_or_insert_with(|| {
                    tracing::error!(%error, "the disk has failed; calls continue, and this node retries");
                    (error.clone(), Instant::now())
                });
                true
            }
            _ => {
                if slot.take().is_some() && outcome.is_ok() {
                    tracing::info!(?activity, "the disk works again");
                }
                false
            }
        }
    }

    /// Calls `attempt` until it has no I/O error, or the store closes. Blocks the thread.
    pub(crate) fn repeat<T>(
        &self,
        activity: Activity,
        mut attempt: impl FnMut() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let (mut pause, longest) = RETRY_BACKOFF;
        loop {
            let outcome = attempt();
            if !self.must_repeat(activity, &outcome) {
                return outcome;
            }
            std::thread::sleep(pause);
            pause = longest.min(pause * 2);
        }
    }

    pub(crate) fn retried(&self) {
        self.retries.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the fatal error if the store has failed.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match &*self.failure.borrow() {
            None => Ok(()),
            Some(fault) => Err(fault.clone()),
        }
    }

    /// Marks the store as failed. Only the first error is recorded.
    pub(crate) fn fail(&self, fault: &StoreError) {
        self.failure.send_if_modified(|failure| {
            let first = failure.is_none();
            failure.get_or_insert_with(|| fault.clone());
            first
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<StoreError>> {
        self.failure.subscribe()
    }

    pub(crate) fn commit_began(&self, now: Instant) {
        self.began_us
            .store(micros(now - self.opened) + 1, Ordering::Relaxed);
    }

    pub(crate) fn commit_ended(&self, began: Instant, now: Instant) {
        let took = micros(now - began);
        self.began_us.store(0, Ordering::Relaxed);
        self.last_us.store(took, Ordering::Relaxed);
        self.max_us.fetch_max(took, Ordering::Relaxed);
        // Only the writer thread updates the mean, so a separate load and store are safe.
        let mean = self.mean_us.load(Ordering::Relaxed);
        let first = self.commits.fetch_add(1, Ordering::Relaxed) == 0;
        let mean = if first { took } else { (mean * 15 + took) / 16 };
        self.mean_us.store(mean, Ordering::Relaxed);
    }

    pub(crate) fn report(&self) -> Health {
        let micros_of = |cell: &AtomicU64| Duration::from_micros(cell.load(Ordering::Relaxed));
        let began = self.began_us.load(Ordering::Relaxed);
        Health {
            failure: self.failure.borrow().clone(),
            error: (lock(&self.errors).iter().flatten())
                .min_by_key(|(_, since)| *since)
                .map(|(error, since)| (error.clone(), since.elapsed())),
            commits: self.commits.load(Ordering::Relaxed),
            latency_last: micros_of(&self.last_us),
            latency_mean: micros_of(&self.mean_us),
            latency_max: micros_of(&self.max_us),
            pending: began.checked_sub(1).map(|began| {
                self.opened
                    .elapsed()
                    .saturating_sub(Duration::from_micros(began))
            }),
            retries: self.retries.load(Ordering::Relaxed),
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A fault that tests inject into the store. Requires the `planted-bugs` feature.
#[cfg(any(test, feature = "planted-bugs"))]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Plant {
    /// Acknowledges writes without syncing the journal.
    SkipFdatasync,
    /// Fails the nth fdatasync of the journal, counted from 0. Its record is lost, as after a failed writeback.
    FailFdatasync(u64),
    /// Fails the nth fdatasync of the database, counted from 0.
    FailCheckpoint(u64),
    /// Fails each fdatasync while the flag is set.
    FailWhile(Arc<AtomicBool>),
    /// Overrides the journal file size, in bytes, to force frequent rotation.
    JournalSize(u64),
    /// Stalls journal checkpoints while the flag is set.
    HoldCheckpoints(Arc<AtomicBool>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_are_notified_only_of_the_first_storage_failure() {
        let cell = HealthCell::new();
        let mut watch = cell.watch();
        assert_eq!(cell.check(), Ok(()));
        let first = StoreError::Failed("fdatasync: EIO".into());
        cell.fail(&first);
        assert!(watch.has_changed().expect("the cell lives"));
        watch.mark_unchanged();
        cell.fail(&StoreError::Failed("later".into()));
        assert!(!watch.has_changed().expect("the cell lives"));
        assert_eq!(cell.check(), Err(first));
    }

    #[test]
    fn storage_health_report_shows_disk_commit_delay_and_whether_a_commit_is_pending() {
        let cell = HealthCell::new();
        let began = cell.opened;
        cell.commit_began(began);
        assert!(cell.report().pending.is_some());
        cell.commit_ended(began, began + Duration::from_micros(1600));
        cell.commit_ended(began, began + Duration::from_micros(3200));
        let report = cell.report();
        assert_eq!(report.pending, None);
        assert_eq!(report.commits, 2);
        assert_eq!(report.latency_last, Duration::from_micros(3200));
        assert_eq!(report.latency_max, Duration::from_micros(3200));
        assert_eq!(report.latency_mean, Duration::from_micros(1700));
    }
}
