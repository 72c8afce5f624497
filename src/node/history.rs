//! Runs the history of calls on its own thread: records the log, writes the local store, and answers queries.
//!
//! [`copy`] passes rows to the other stores, [`upkeep`] bounds them, and [`erase`] carries out erasures. No call
//! ever waits for one of these. [`uploads`] and [`files`] take what agents upload. The decisions are in [`flotilla_history`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_config::HistoryConfig;
use flotilla_history::feed::{Origin, Recorder, covered_until};
use flotilla_history::measure::Measurer;
use flotilla_history::queue::Queue;
use flotilla_history::store::{Store, StoreError};
use flotilla_model::id::{BootId, Revision, UnixMillis};
use flotilla_raft::{Feed, FeedError, Group};
use flotilla_signal::api::egress;
use flotilla_signal::seal::Cipher;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::clock::wall_clock_ms;
use crate::data_dir::{HISTORY, create_folder};
use crate::regions::Remote;
use crate::stats::Stats;
use crate::telemetry::Metrics;

mod copy;
mod erase;
mod files;
mod query;
mod upkeep;
mod uploads;

pub use copy::MESSAGE_BYTES_MAX;
pub use files::{FILES_PATH, PIECE_BYTES};
pub use query::Reader;
pub use uploads::UploadError;

/// How long rows gather for one transaction, and for one offer. A lower value costs CPU time.
const BATCH_TIME: Duration = Duration::from_secs(1);
/// How long changes gather in the feed, whose buffer has 4,096.
const FEED_PAUSE: Duration = Duration::from_millis(200);
/// Interval at which a voter with rooms notes that it runs. An outage is billed until that note.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The free space that the history leaves to the Raft log.
const RESERVE_BYTES: u64 = 256 << 20;
/// Number of queries that run at once. Each may hold 100,000 rows.
const QUERIES_MAX: usize = 4;

/// What the history needs of its node.
pub struct Parts {
    /// The `history` section.
    pub config: HistoryConfig,
    /// The value of `cluster.data_dir`.
    pub data_dir: PathBuf,
    /// The node's region.
    pub region: String,
    /// The node's process.
    pub boot: BootId,
    /// The time of the last entry that the node had applied at its start. Only a new node has 0.
    pub log_at: UnixMillis,
    /// The Raft group, and the other nodes.
    pub remote: Remote,
    /// The statistics in memory, which an erasure also clears.
    pub stats: Stats,
    /// The default store, for the audio of agents.
    pub objects: Option<Arc<dyn object_store::ObjectStore>>,
    /// Opens the keys of erasures, and seals the addresses of files.
    pub cipher: Cipher,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The history's own runtime.
    pub runtime: Handle,
}

/// A node's history. Cheap to clone.
#[derive(Clone)]
pub struct History(Arc<Inner>);

/// What the history's tasks share.
pub struct Inner {
    parts: Parts,
    started: Instant,
    /// The same by the wall clock.
    started_at: u64,
    queue: Arc<Queue>,
    /// Absent if the history is turned off, and has left no file.
    local: Option<Store>,
    database: Option<Store>,
    /// Held from taking the queue's rows until they are written.
    flushing: tokio::sync::Mutex<()>,
    /// Held while erasures are carried out.
    erasing: tokio::sync::Mutex<()>,
    queries: Semaphore,
    backend_queries: Semaphore,
    /// Ends the pauses between offers, when the node stops.
    is_stopping: Notify,
    /// The tasks write it, and queries and the admin service read it.
    progress: Mutex<Progress>,
    erasures: Mutex<erase::Opened>,
    uploads: Mutex<uploads::Uploads>,
    /// Held while an upload is parsed.
    parsing: tokio::sync::Mutex<()>,
    /// One permit for each byte that recordings may buffer.
    file_memory: Semaphore,
}

#[derive(Default)]
struct Progress {
    /// From the node's last moment before its start, until it has first reached a quorum.
    outage: Range<u64>,
    /// Each task that fails now, since when, and why.
    faults: BTreeMap<&'static str, (u64, String)>,
    has_begun_to_copy: bool,
    sinks: BTreeMap<copy::Sink, copy::Delivery>,
    /// The nodes that have offered rows since the start. Each has the time of its last offer, until that was complete.
    sources: BTreeMap<u64, Option<Instant>>,
}

impl std::ops::Deref for History {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl History {
    /// Creates the history, and opens nothing yet.
    ///
    /// # Errors
    /// `history.database_url` is not valid.
    pub fn new(parts: Parts) -> anyhow::Result<Self> {
        let _entered = parts.runtime.enter();
        let folder = parts.data_dir.join(HISTORY);
        let is_on = !parts.config.retention.is_zero();
        // The rows from before the history was turned off stay, so erasures must reach them.
        let local =
            (is_on || Store::exists_in(&folder)).then(|| Store::local(&folder, wall_clock_ms()));
        Ok(Self(Arc::new(Inner {
            local: local.transpose()?,
            database: Self::check(&parts.config)?,
            started: Instant::now(),
            started_at: wall_clock_ms(),
            queue: Arc::default(),
            flushing: Default::default(),
            erasing: Default::default(),
            queries: Semaphore::new(QUERIES_MAX),
            backend_queries: Semaphore::new(QUERIES_MAX - 1),
            is_stopping: Notify::new(),
            progress: Mutex::default(),
            erasures: Mutex::default(),
            uploads: Mutex::default(),
            parsing: Default::default(),
            file_memory: Semaphore::new(files::MEMORY_BYTES_MAX),
            parts,
        })))
    }

    /// Returns the configured database, without connecting to it.
    ///
    /// # Errors
    /// Its URL is not valid.
    pub fn check(config: &HistoryConfig) -> anyhow::Result<Option<Store>> {
        let database = config
            .database_url
            .as_ref()
            .map(|url| Store::remote(&url.0));
        database.transpose().context("history.database_url")
    }

    /// Returns what the `stats` task needs to add the node's measurements, unless the history is turned off.
    #[must_use]
    pub fn measurer(&self) -> Option<(Measurer, Arc<Queue>)> {
        let node = self.parts.remote.mesh.own_id();
        let measurer = Measurer::new(node, self.parts.region.clone(), self.writer());
        self.is_on().then(|| (measurer, self.queue.clone()))
    }

    /// Runs all tasks, until the future is dropped.
    pub async fn run(self) {
        if self.is_on() {
            // A failure shows in the first write.
            let _ = create_folder(&self.parts.data_dir.join(HISTORY));
        }
        let after_quorum = async {
            let last = self.await_quorum().await;
            let spread = async {
                // A node that returns must not pass on what was erased meanwhile.
                while !self.note("erase", self.erase_here(None).await) {
                    sleep(BATCH_TIME).await;
                }
                let keep = async {
                    if self.is_on() {
                        _ = tokio::join!(self.copy(), self.upkeep(), self.close_turns())
                    }
                };
                tokio::join!(self.erase(), keep);
            };
            tokio::join!(self.record(last), spread);
        };
        let write = async {
            loop {
                self.queue.filled().await;
                sleep(BATCH_TIME).await;
                self.note("write", self.flush().await);
            }
        };
        tokio::join!(after_quorum, write);
    }

    /// Writes the waiting rows, and copies them to the other stores. One that is catching up has time `until` then.
    pub async fn stop(&self, until: Instant) {
        let this = self.clone();
        let finish = self.parts.runtime.spawn(async move {
            if this.flush().await.is_ok() {
                this.await_copies().await;
            }
        });
        let _ = timeout(BATCH_TIME, finish).await;
        if !self.hand_over(until).await {
            warn!(
                "another store still lacks a part of the history; before you delete this node's data, \
                 start it again and run `flotilla node drain`"
            );
        }
    }
}

impl Inner {
    fn is_on(&self) -> bool {
        !self.parts.config.retention.is_zero()
    }

    fn group(&self) -> &Group {
        &self.parts.remote.group
    }

    fn is_voter(&self) -> bool {
        self.group()
            .voters()
            .1
            .contains(&self.parts.remote.mesh.own_id())
    }

    fn is_leader(&self) -> bool {
        self.group().voters().0 == Some(self.parts.remote.mesh.own_id())
    }

    /// Returns the store that has all of the region's rows, if this node reaches one.
    fn main(&self) -> Option<&Store> {
        self.database.as_ref().or(self.local.as_ref())
    }

    fn writer(&self) -> String {
        format!(
            "{}/{:x}",
            self.parts.remote.mesh.own_id(),
            self.parts.boot.0
        )
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the result of a task's step, and returns whether it has succeeded. Logs only a change.
    fn note(&self, task: &'static str, result: Result<(), StoreError>) -> bool {
        let faults = &mut self.progress().faults;
        match &result {
            Ok(()) if faults.remove(task).is_some() => info!(task, "the history works again"),
            Err(error) if !faults.contains_key(task) => {
                warn!(task, %error, "the history falls behind; calls are not affected");
                faults.insert(task, (wall_clock_ms(), error.to_string()));
            }
            _ => {}
        }
        self.parts
            .metrics
            .history_failing
            .set((!faults.is_empty()).into());
        result.is_ok()
    }

    /// Describes why this node's history falls behind, if it does.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let progress = self.progress();
        let (task, (_, error)) = progress.faults.first_key_value()?;
        let node = self.parts.remote.mesh.own_id();
        Some(format!(
            "the history of node {node} cannot {task}: {error}. Calls are not affected"
        ))
    }

    /// Returns the bytes that the history may still write to the disk.
    fn spare_bytes(&self) -> u64 {
        let space = crate::disk::space(&self.parts.data_dir);
        space.map_or(u64::MAX, |(disk, _)| {
            disk.free.saturating_sub(RESERVE_BYTES)
        })
    }

    /// Returns the local store, if it may take rows.
    fn writable(&self) -> Result<&Store, StoreError> {
        match &self.local {
            Some(_) if self.spare_bytes() == 0 => Err(StoreError(format!(
                "the disk of cluster.data_dir has less than {} MiB free",
                RESERVE_BYTES >> 20
            ))),
            Some(local) if self.is_on() => Ok(local),
            _ => Err(StoreError("the history is turned off".to_owned())),
        }
    }

    async fn flush(&self) -> Result<(), StoreError> {
        let _turn = self.flushing.lock().await;
        (self.parts.metrics.history_rows_refused).inc_by(self.queue.take_refused());
        let rows = self.queue.take();
        let written = match self.writable() {
            _ if rows.is_empty() => Ok(()),
            Ok(local) => local.write(&rows, &self.erasures()).await,
            Err(error) => Err(error),
        };
        self.queue
            .finish(if written.is_ok() { Vec::new() } else { rows });
        written
    }

    /// Waits until the node knows all committed changes. Returns the last one that its former process has recorded.
    async fn await_quorum(&self) -> Revision {
        let node = self.parts.remote.mesh.own_id().to_string();
        let last = match &self.local {
            Some(local) => local.last_coverage(&node).await.ok().flatten(),
            None => None,
        };
        let seen_at = (last.as_ref().and_then(|row| row.ended_at))
            .unwrap_or(0)
            .max(self.parts.log_at.0);
        self.progress().outage = seen_at..seen_at;
        while self.group().read().await.is_err() {
            sleep(FEED_PAUSE).await;
        }
        self.progress().outage.end = if seen_at == 0 { 0 } else { wall_clock_ms() };
        last.as_ref().and_then(covered_until).unwrap_or_default()
    }

    /// Records the log while this node is a voter, beginning `after` a revision if the feed still has that.
    async fn record(&self, mut after: Revision) {
        while self.is_on() {
            if self.is_voter() {
                let feed = self.group().feed_since(after);
                after = self
                    .follow(feed.unwrap_or_else(|_| self.group().feed()))
                    .await;
            }
            sleep(FEED_PAUSE * 5).await;
        }
    }

    /// Records changes until the feed or the queue has a break. Returns the last revision that the queue has.
    async fn follow(&self, mut feed: Feed) -> Revision {
        let mut queued = feed.after();
        let Ok(mut next) = feed.try_next() else {
            return queued;
        };
        let origin = Origin {
            region: self.parts.region.clone(),
            writer: self.writer(),
            outage: self.progress().outage.clone(),
            started_at: self.started_at,
            status_of: |one| {
                egress::info_of(one)
                    .status()
                    .as_str_name()
                    .trim_start_matches("EGRESS_")
                    .to_lowercase()
            },
        };
        let mut recorder = match &next {
            Some(first) => Recorder::new(origin, &first.before, queued, first.at.0),
            None => Recorder::new(origin, feed.start(), queued, wall_clock_ms()),
        };
        let mut noted_at = None;
        loop {
            while let Some(change) = next {
                recorder.handle(&change);
                // A break shows in the next wait.
                next = feed.try_next().unwrap_or(None);
                tokio::task::consume_budget().await;
            }
            if recorder.has_rows() || noted_at.is_none_or(|at: Instant| at.elapsed() >= HEARTBEAT) {
                if !self.queue.push(recorder.take(wall_clock_ms())) {
                    return queued;
                }
                queued = feed.after();
                noted_at = Some(Instant::now());
            }
            sleep(FEED_PAUSE).await;
            let is_noted = queued == feed.after() && !recorder.has_rooms();
            next = match timeout(
                if is_noted { Duration::MAX } else { HEARTBEAT },
                feed.next(),
            )
            .await
            {
                _ if !self.is_voter() => return queued,
                Ok(Ok(change)) => Some(change),
                Ok(Err(FeedError::Lagged(_) | FeedError::Stopped)) => return queued,
                Err(_) => None,
            };
        }
    }
}
