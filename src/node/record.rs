//! Runs the recordings for which the log makes this node responsible.
//!
//! ```text
//! shard ─ RTP ─▶ capture ─ chunks ─▶ output ─▶ a file, or a spool ─▶ objects in a store
//!                   └──── changes ─────┴─▶ Raft log
//! ```
//! Each arrow is a queue, so a slow store or a missing quorum delays no media. See
//! `docs/adr/recording.md`.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::id::EntryId;
use flotilla_model::operation::{Operation, Stage};
use flotilla_model::participant::LeaveReason;
use flotilla_model::recording::MIX_COST;
use flotilla_raft::{Group, ProposeError};
use flotilla_signal::api::egress::recording::{
    self, Change, Content, EgressInfo, Plan, Progress, Search,
};
use flotilla_signal::api::{ApiError, Code};
use flotilla_signal::id_source::IdSource;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{Instrument as _, info, warn};

use crate::bus::Runner;
use crate::connector::AddressPolicy;
use crate::proposal::new_request;
use crate::shard::Shards;
use crate::telemetry::Metrics;

mod azure;
mod capture;
mod http;
mod output;
mod part;
mod s3;
mod spool;
mod store;

use output::Output;
use spool::{Job, Spool};
pub(crate) use store::{default_store, describe, unless_absent};

/// Minimum time between two searches for new recordings, and between two attempts to commit.
const INTERVAL: Duration = Duration::from_millis(50);
/// How long a track egress waits for its track, as in LiveKit.
const TRACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a participant's file waits for video, whose codec chooses its type. The engine keeps the audio for 2 s.
const VIDEO_TIMEOUT: Duration = Duration::from_secs(1);
/// What all recordings together may queue in memory, before each needs its own space: a minute at 35 Mbit/s.
const SHARED_QUEUE_BYTES: usize = 256 << 20;
/// Interval of the metric of the disk.
const DISK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of the search for old spools. After a start, the operator has this long to correct a setting.
const SWEEP_INTERVAL: Duration = Duration::from_hours(24);
/// How long a stopping node waits for its files.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// What the recordings of a node share.
pub(crate) struct Recordings {
    runner: Runner,
    shards: Weak<Shards>,
    /// The client for the stores that requests name.
    http: http::Client,
    /// The client for `recording.storage`. No request chooses its addresses, and a cloud role needs local ones.
    own_http: http::Client,
    /// For the stores of projects that may reach no private address.
    confined_http: http::Client,
    metrics: Arc<Metrics>,
    /// Each recording that takes media holds as many permits as it costs.
    capacity: Semaphore,
    /// One permit for each byte of [`SHARED_QUEUE_BYTES`].
    queued_bytes: Arc<Semaphore>,
    /// One permit for each core, for codecs and containers.
    cores: Semaphore,
    /// Whether the node stops. Each [`Egress`] has a receiver.
    is_stopping: watch::Sender<bool>,
    /// The folder of all spools.
    spools: PathBuf,
    /// The egress of each part that this node still stores.
    parts: watch::Sender<Vec<EntryId>>,
}

impl Recordings {
    /// Creates them without starting any. `policy` says which addresses a store may have.
    pub(crate) fn new(
        runner: Runner,
        shards: &Arc<Shards>,
        policy: AddressPolicy,
        metrics: Arc<Metrics>,
        is_stopping: watch::Sender<bool>,
        data_dir: &Path,
    ) -> Arc<Self> {
        Arc::new(Self {
            capacity: Semaphore::new(
                runner
                    .config
                    .recording
                    .max_per_node
                    .saturating_mul(MIX_COST)
                    .min(Semaphore::MAX_PERMITS),
            ),
            cores: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
            queued_bytes: Arc::new(Semaphore::new(SHARED_QUEUE_BYTES)),
            runner,
            shards: Arc::downgrade(shards),
            confined_http: http::Client::new(policy.for_projects()),
            http: http::Client::new(policy),
            own_http: http::Client::new(AddressPolicy::new(Default::default(), &[])),
            metrics,
            is_stopping,
            spools: data_dir.join(crate::data_dir::SPOOL),
            parts: watch::Sender::default(),
        })
    }

    /// Starts a task for each of this node's recordings, until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        if let Some(folder) = &self.runner.config.recording.directory {
            tasks.spawn(self.clone().watch_disk(folder.clone()));
        }
        self.store_spools().await;
        tasks.spawn(self.clone().sweep_spools());
        let mut running = HashMap::<EntryId, tokio::task::AbortHandle>::new();
        loop {
            let state = self.runner.state();
            running.retain(|_, task| !task.is_finished());
            for egress in state.open_operations().values() {
                // The next node that runs begins the successors of a stopping node's recordings.
                if !running.contains_key(&egress.id)
                    && self.is_responsible(&state, egress)
                    && !(egress.stage == Stage::Starting && *self.is_stopping.borrow())
                {
                    let span =
                        tracing::info_span!("recording", egress = %egress.id, room = %egress.room);
                    running.insert(
                        egress.id.clone(),
                        tasks.spawn(Egress::new(&self, egress.id.clone()).run().instrument(span)),
                    );
                }
            }
            let revision = state.revision;
            drop(state);
            sleep(INTERVAL).await;
            tokio::select! {
                () = self.group().watch_until(|state| state.revision != revision && !state.open_operations().is_empty()) => {}
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    /// Starts to upload what the previous process has left.
    async fn store_spools(self: &Arc<Self>) {
        let found = on_disk(&self.spools, |root| Ok(Spool::unfinished(root))).await;
        for (spool, job) in found.unwrap_or_default() {
            let span = tracing::info_span!("recording", egress = %job.egress);
            let egress = Egress::new(self, job.egress.clone());
            match Output::new(egress.clone(), job) {
                Ok(output) => {
                    let store = async move { output.store_spool(spool).await };
                    span.in_scope(|| egress.spawn_part(store));
                }
                Err(error) => {
                    let folder = spool.folder.display();
                    warn!(%folder, error = error.msg, "cannot upload a recording's spool");
                }
            }
        }
    }

    async fn sweep_spools(self: Arc<Self>) -> Option<()> {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let root = self.spools.clone();
            let in_use = self.parts.borrow().clone();
            let _ = tokio::task::spawn_blocking(move || Spool::sweep(&root, &in_use)).await;
        }
    }

    async fn watch_disk(self: Arc<Self>, folder: PathBuf) -> Option<()> {
        loop {
            if let Some(spare) = self.spare_bytes(folder.clone()).await {
                let gauge = self
                    .metrics
                    .services
                    .recording_disk
                    .with_label_values(&["spare"]);
                gauge.set(spare as i64);
            }
            sleep(DISK_INTERVAL).await;
        }
    }

    /// Returns how much recordings may still write to the disk that has `path`, or would have it.
    async fn spare_bytes(&self, path: PathBuf) -> Option<u64> {
        let read = move || crate::disk::space_for(&path);
        let disk = tokio::task::spawn_blocking(read).await.ok()??;
        Some(disk.spare_bytes(&self.runner.config.recording))
    }

    /// Ends the recordings that no other node has taken, and waits until all parts are stored.
    pub(crate) async fn stop(&self) {
        self.is_stopping.send_replace(true);
        if timeout(STOP_TIMEOUT, self.is_stopping.closed())
            .await
            .is_err()
        {
            warn!(
                "this node stops before all its recordings are finished; the next node that runs finishes them"
            );
        }
    }

    /// Refuses a new recording while the shared queue is full. Its own space would outlast it, and add up.
    fn check_memory(&self) -> Result<(), ApiError> {
        if self.queued_bytes.available_permits() < SHARED_QUEUE_BYTES / 8 {
            let text = "the disk is full or too slow, and earlier recordings wait in memory";
            return Err(ApiError::new(Code::ResourceExhausted, text));
        }
        Ok(())
    }

    fn group(&self) -> &Group {
        &self.runner.remote().group
    }

    fn is_responsible(&self, state: &State, egress: &Operation) -> bool {
        state.recording_node(egress) == Some(self.runner.config.node)
    }

    /// Returns an up-to-date state, as soon as there is a quorum.
    async fn read(&self) -> Arc<State> {
        loop {
            match self.group().read().await {
                Ok(state) => return state,
                Err(_) => sleep(INTERVAL).await,
            }
        }
    }

    /// Runs codecs or containers on a thread that may block.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let _core = self.cores.acquire().await;
        tokio::task::spawn_blocking(work).await.map_err(internal)
    }

    /// Commits a change, as soon as there is a quorum.
    async fn commit(&self, id: &EntryId, change: &Change) {
        while let Some(command) = self
            .runner
            .decide(|context| recording::apply(context, context.state.operation(id)?, change))
        {
            if self.group().propose(new_request(), command).await.is_ok() {
                return;
            }
            sleep(INTERVAL).await;
            self.read().await;
        }
    }
}

fn internal(error: impl ToString) -> ApiError {
    ApiError::new(Code::Internal, error.to_string())
}

async fn on_disk<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let owned = path.to_owned();
    tokio::task::spawn_blocking(move || work(&owned))
        .await
        .map_err(internal)?
        .map_err(|error| internal(format!("cannot write {}: {error}", path.display())))
}

/// This node's handle to one recording. Cheap to clone.
#[derive(Clone)]
struct Egress {
    node: Arc<Recordings>,
    id: EntryId,
    /// Without a quorum the room does not change, so few changes can wait here.
    changes: mpsc::UnboundedSender<(Change, oneshot::Sender<()>)>,
    is_stopping: watch::Receiver<bool>,
}

impl Egress {
    fn new(node: &Arc<Recordings>, id: EntryId) -> Self {
        let (changes, mut queue) = mpsc::unbounded_channel();
        let this = Self {
            node: node.clone(),
            id: id.clone(),
            changes,
            is_stopping: node.is_stopping.subscribe(),
        };
        let node = node.clone();
        tokio::spawn(async move {
            while let Some((change, done)) = queue.recv().await {
                node.commit(&id, &change).await;
                let _ = done.send(());
            }
        });
        this
    }

    /// Queues a change behind the earlier ones.
    fn report(&self, change: Change) {
        let _ = self.changes.send((change, oneshot::channel().0));
    }

    /// Queues a change, and waits for its commit.
    async fn commit(&self, change: Change) {
        let (done, committed) = oneshot::channel();
        let _ = self.changes.send((change, done));
        let _ = committed.await;
    }

    async fn check<T>(&self, result: Result<T, ApiError>) -> Option<T> {
        if let Err(error) = &result {
            warn!(error = error.msg, "a recording has failed");
            self.commit(Change::Fail(error.clone())).await;
        }
        result.ok()
    }

    /// Stores a part in a task of its own, which continues after the recording has moved.
    fn spawn_part(&self, store: impl Future<Output = ()> + Send + 'static) {
        (self.node.parts).send_modify(|ids| ids.push(self.id.clone()));
        let this = self.clone();
        let store = tokio::spawn(store.in_current_span());
        tokio::spawn(async move {
            this.check(store.await.map_err(internal)).await;
            this.node.parts.send_modify(|ids| {
                let position = ids.iter().position(|id| *id == this.id);
                if let Some(position) = position {
                    ids.swap_remove(position);
                }
            });
        });
    }

    /// Returns the egress in `state`, if this node is responsible for it.
    fn own<'a>(&self, state: &'a State) -> Option<&'a Arc<Operation>> {
        state
            .operation(&self.id)
            .filter(|egress| self.node.is_responsible(state, egress))
    }

    /// Returns the same, unless it has stopped taking media.
    fn active<'a>(&self, state: &'a State) -> Option<&'a Arc<Operation>> {
        self.own(state)
            .filter(|egress| egress.stage < Stage::Ending)
    }

    /// Returns the recording's cost, while it takes media on this node.
    fn cost(&self) -> Option<u32> {
        let state = self.node.runner.state();
        Some(self.active(&state)?.recording.as_ref()?.cost() as u32)
    }

    fn info(&self) -> EgressInfo {
        self.node
            .runner
            .state()
            .operation(&self.id)
            .map(|egress| recording::info_of(egress))
            .unwrap_or_default()
    }

    /// Records and finishes. Returns `None` as soon as another node is responsible.
    async fn run(self) -> Option<()> {
        let runner = &self.node.runner;
        self.node.read().await;
        // The operation must name this node, so that it stays responsible once the recorder has left.
        self.commit(Change::Node(runner.config.node)).await;
        let plan = runner.decide(|context| {
            Some(Plan::open(
                context,
                self.own(context.state)?.recording.as_ref()?,
            ))
        })?;
        let output = match self.check(plan).await {
            Some(plan) => self.check(self.prepare(plan).await).await.flatten(),
            None => None,
        };
        if let Some(output) = &output
            && let Some(cost) = self.cost()
        {
            let permit = self.node.capacity.try_acquire_many(cost);
            let unused = Progress {
                spare_bytes: output.measure_disk().await,
                has_video: output.format.has_video,
                ..Progress::default()
            };
            let space = (unused.check(&runner.config.recording)).and(self.node.check_memory());
            let is_full = permit.is_err() || space.is_err();
            if is_full && self.pass_on().await == Some(true) {
                return None;
            }
            if self.check(space).await.is_some()
                && self
                    .check(self.enter(runner.config.node).await)
                    .await
                    .is_some()
            {
                let (chunks, queue) = mpsc::unbounded_channel();
                self.spawn_part(output.clone().write_part(queue));
                info!("recording on this node");
                // Without a reason, the recorder has moved, or another task reports the end.
                if let Some(Some(reason)) =
                    self.check(capture::run(&self, output, chunks).await).await
                {
                    self.commit(Change::End(reason)).await;
                }
            }
        }
        self.leave().await?;
        let manifest = match &output {
            Some(output) => self.finish(output).await,
            None => None,
        };
        self.commit(Change::Finish(manifest.unwrap_or_default()))
            .await;
        info!(
            status = self.info().status().as_str_name(),
            "this node is done with the recording"
        );
        Some(())
    }

    /// Waits for this node's parts, and makes the file. Returns the manifest's location.
    async fn finish(&self, output: &Output) -> Option<String> {
        let info = self.info();
        let has_begun = info.file_results.iter().any(|file| file.started_at != 0);
        // An egress without media does not wait for a store that is down or slow.
        if let Some(bucket) = &output.bucket
            && !(has_begun || output.has_media.load(Ordering::Relaxed))
        {
            bucket.give_up();
            if info.error_code != 0 {
                return None;
            }
        }
        let mut parts = self.node.parts.subscribe();
        parts.wait_for(|ids| !ids.contains(&self.id)).await.ok()?;
        self.check(output.finish().await).await
    }

    /// Waits until the file has a name. Returns `None` if the recording ends or moves before that.
    async fn prepare(&self, plan: Plan) -> Result<Option<Arc<Output>>, ApiError> {
        if !matches!(plan.content, Content::Mix(..)) && self.info().file_results.is_empty() {
            self.commit(self.find_track(&plan).await?).await;
        }
        if self.active(&self.node.runner.state()).is_some() {
            self.take_own_name(&plan).await;
        }
        let job = || {
            let state = self.node.runner.state();
            let egress = state.operation(&self.id)?;
            let file = recording::info_of(egress).file_results.into_iter().next()?;
            Some(Job {
                egress: self.id.clone(),
                recording: *egress.recording.clone()?,
                filename: file.filename,
            })
        };
        let output = job().map(|job| Output::new(self.clone(), job).map(Arc::new));
        output.transpose()
    }

    /// Waits for the track that names the file, and returns the change that follows.
    async fn find_track(&self, plan: &Plan) -> Result<Change, ApiError> {
        let find = |state: &State| Some(plan.find_track(state.recorded_room(self.active(state)?)?));
        let group = self.node.group();
        let is_present = |state: &State| !matches!(find(state), Some(Ok(Search::Absent(_))));
        let _ = timeout(TRACK_TIMEOUT, group.watch_until(is_present)).await;
        group
            .watch_until(|state| find(state) != Some(Ok(Search::Unpublished)))
            .await;
        let has_video = |state: &State| !matches!(find(state), Some(Ok(Search::LacksVideo(_))));
        let _ = timeout(VIDEO_TIMEOUT, group.watch_until(has_video)).await;
        match find(&self.node.runner.state()).transpose()? {
            Some(Search::Complete(track) | Search::LacksVideo(track)) => Ok(Change::Track(track)),
            Some(Search::Absent(what)) => {
                Err(ApiError::new(Code::NotFound, format!("{what} not found")))
            }
            Some(Search::Unpublished) | None => Ok(Change::End(recording::SOURCE_CLOSED)),
        }
    }

    /// Renames the file if it would replace another recording's. The state must be up to date.
    async fn take_own_name(&self, plan: &Plan) {
        let path = self.node.runner.decide(|context| {
            recording::own_name(context, context.state.operation(&self.id)?, plan)
        });
        if let Some(path) = path {
            self.commit(Change::Rename(path)).await;
        }
    }

    /// Gives the recording to a node that is not full, and returns whether it is gone from here. Without
    /// such a node, this one exceeds its limit, because the API has acknowledged the recording.
    async fn pass_on(&self) -> Option<bool> {
        let config = &self.node.runner.config;
        let state = self.node.read().await;
        let egress = self.own(&state)?;
        let other = *state
            .free_recording_nodes(egress, config.recording.max_per_node)
            .iter()
            .find(|node| **node != config.node)?;
        info!(node = %other, "this node is full, and passes the recording on");
        self.commit(Change::PassOn(other)).await;
        self.enter(other).await.ok()?;
        Some(self.own(&self.node.runner.state()).is_none())
    }

    /// Makes the recorder an active participant on `home`, while this node is responsible.
    async fn enter(&self, home: flotilla_model::id::NodeId) -> Result<(), ApiError> {
        use flotilla_model::command::Rejection::{LimitExceeded, TokenRevoked};
        let sid = IdSource::new(rand::random()).participant();
        while let Some(command) = self.node.runner.decide(|context| {
            recording::enter(context, self.active(context.state)?, home, sid.clone())
        }) {
            match self.node.group().propose(new_request(), command).await {
                Ok(_) => {}
                // Other rejections of a join on this node are temporary, so the loop repeats it. Another node gets
                // only one attempt.
                Err(ProposeError::Rejected(why))
                    if matches!(why, LimitExceeded(_) | TokenRevoked)
                        || home != self.node.runner.config.node =>
                {
                    return Err(ApiError::rejected(&why));
                }
                Err(_) => sleep(INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Removes the recorder. Returns `None` unless this node must finish the recording.
    async fn leave(&self) -> Option<()> {
        loop {
            let state = self.node.read().await;
            let egress = self
                .own(&state)
                .filter(|egress| egress.stage == Stage::Ending)?;
            let Some(me) = state.recorder(egress) else {
                return Some(());
            };
            let leave = Command::Leave {
                room: egress.room.clone(),
                identity: me.identity.clone(),
                sid: Some(me.sid.clone()),
                reason: LeaveReason::ClientInitiated,
                revoke_before: None,
                epoch: None,
            };
            if let Ok(_) | Err(ProposeError::Rejected(_)) =
                self.node.group().propose(new_request(), leave).await
            {
                return Some(());
            }
            sleep(INTERVAL).await;
        }
    }
}
