//! The handle of a Raft group: proposals, linearizable reads and change feeds.
//!
//! [`Group::start`] opens the storage and starts openraft, [`crate::proposer`], [`crate::reader`]
//! and [`crate::maintenance`]. The group runs until [`Group::shutdown`] or the end of the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::command::{Command, LoggedCommand, Origin, Reply};
use flotilla_model::encoding::{UpgradePending, encode_proposal, state_hash};
use flotilla_model::id::{NodeId, RequestId, Revision, UnixMillis};
use flotilla_storage::{Health, Identity, Storage};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::appender;
use crate::blocking::blocking;
use crate::channels::Channels;
use crate::config::GroupConfig;
use crate::envelope::{Cluster, Local};
use crate::error::{BootstrapError, ProposeError, ReadError, StartError};
use crate::feed::{Applied, Change, Feed, History, Lagged};
use crate::incarnation::{self, Generation};
use crate::leader_stream::{AppendOutcome, QueuedBatch};
use crate::machine::{Machine, Progress, Raft};
use crate::maintenance::Maintenance;
use crate::network::{Addresses, Network};
use crate::pending::{EncodedCommand, PENDING_MAX, Pending};
use crate::proposer::{COMMAND_MAX, Driver, Leader};
use crate::reader::{PendingRead, READS_MAX, Reader};
use crate::status::StateHash;
use crate::stop::stopped;
use crate::types::{Member, Metrics, StoredMembership, TypeConfig};

/// Timeout for the leadership transfer during shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Duration of a disk error from which this node refuses its proposals. Shorter errors only delay them.
const DISK_ERROR_TOLERATED: Duration = Duration::from_millis(500);

/// A handle to a Raft group on this node. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    pub(crate) core: Arc<Core>,
    /// The participant session on whose behalf this handle proposes, if any. It is stored with each
    /// command in the Raft log.
    origin: Option<Origin>,
}

/// State shared by the Raft group's handles, tasks and gRPC service.
pub(crate) struct Core {
    pub(crate) config: GroupConfig,
    pub(crate) local: Local,
    pub(crate) started_at: UnixMillis,
    pub(crate) generation: Generation,
    /// Set by each append, and cleared by [`Group::mismatch`].
    pub(crate) has_heard_leader: AtomicBool,
    pub(crate) network: Network,
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    owns_storage: bool,
    pub(crate) history: Arc<History>,
    pub(crate) pending: Arc<Pending>,
    pub(crate) progress: Arc<Progress>,
    /// This node's budget for the state in bytes, or 0 while it is unknown.
    pub(crate) budget: AtomicU64,
    pub(crate) stop: watch::Sender<bool>,
    /// Serializes membership changes.
    pub(crate) changing: Mutex<()>,
    /// Allows only one incoming Raft snapshot at a time.
    pub(crate) receiving: Mutex<()>,
    /// Queue of request ids for the proposer task. Their commands are stored in `pending`.
    queue: mpsc::Sender<RequestId>,
    reads: mpsc::Sender<PendingRead>,
    pub(crate) appender: mpsc::Sender<QueuedBatch>,
    /// Wakes the task that serves [`Group::expedite`].
    pub(crate) expedite: Notify,
}

/// Opens the storage. For tests, `FLOTILLA_PLANTED=no-fsync` deliberately injects a bug that skips
/// fdatasync.
#[cfg(feature = "planted-bugs")]
fn open(
    data: &std::path::Path,
    identity: Identity,
) -> Result<Storage, flotilla_storage::OpenError> {
    use flotilla_storage::fault::Plant;
    if std::env::var("FLOTILLA_PLANTED").as_deref() == Ok("no-fsync") {
        return Storage::open_planted(data, identity, Plant::SkipFdatasync);
    }
    Storage::open(data, identity)
}

#[cfg(not(feature = "planted-bugs"))]
fn open(
    data: &std::path::Path,
    identity: Identity,
) -> Result<Storage, flotilla_storage::OpenError> {
    Storage::open(data, identity)
}

impl Group {
    /// Opens the storage in `config.data` and starts the Raft group. An existing member resumes
    /// from its data. A new node waits for [`Group::bootstrap`] or [`Group::join`].
    ///
    /// The caller must register the group and serve [`crate::Groups::routes`] on the cluster port.
    pub async fn start(config: GroupConfig, channels: Channels) -> Result<Self, StartError> {
        let identity = Identity {
            cluster: None,
            node: config.node.0,
        };
        let data = config.data.clone();
        let storage = tokio::task::spawn_blocking(move || open(&data, identity))
            .await
            .map_err(|error| StartError::Data(error.to_string()))??;
        Self::start_with(storage, true, config, channels).await
    }

    /// Starts the Raft group on an already open storage, so that several groups can share one log
    /// writer. The storage stays open when the group stops.
    pub async fn start_in(
        storage: Storage,
        config: GroupConfig,
        channels: Channels,
    ) -> Result<Self, StartError> {
        Self::start_with(storage, false, config, channels).await
    }

    async fn start_with(
        storage: Storage,
        owns_storage: bool,
        config: GroupConfig,
        channels: Channels,
    ) -> Result<Self, StartError> {
        let settings = Arc::new(config.openraft()?);
        let name: Arc<str> = Arc::from(config.id.name());
        let local = Local {
            node: config.node,
            group: Arc::clone(&name),
            incarnation: incarnation::load(&storage)?,
            cluster: Cluster::new(storage.clone()),
        };
        let network = Network {
            local: local.clone(),
            channels,
            timeouts: Arc::new(config.timeouts()),
            addresses: Addresses::default(),
            demand: Arc::default(),
        };
        let history = Arc::new(History::new());
        let pending = Arc::new(Pending::default());
        let progress = Arc::new(Progress::default());
        let (log, snapshots) = {
            let opened = storage.clone();
            let name = Arc::clone(&name);
            let group = blocking(&storage, move || opened.group::<TypeConfig>(&name));
            group
                .await
                .map_err(|error| StartError::Data(error.to_string()))??
        };
        let machine = Machine::new(
            Arc::clone(&history),
            Arc::clone(&pending),
            Arc::clone(&progress),
            Arc::clone(&network.demand),
            snapshots,
            storage.clone(),
        );
        let raft = Raft::new(config.node, settings, network.clone(), log, machine)
            .await
            .map_err(|error| StartError::Data(error.to_string()))?;
        // Wait for openraft's core task, so that the metrics include the loaded membership.
        raft.with_raft_state(|_| ())
            .await
            .map_err(|error| StartError::Data(error.to_string()))?;
        // This call returns after openraft has loaded its stored state. The metrics then show
        // whether this node is in a cluster.
        raft.is_initialized()
            .await
            .map_err(|error| StartError::Data(error.to_string()))?;
        let (queue, queued) = mpsc::channel(PENDING_MAX);
        let (reads, waiting) = mpsc::channel(READS_MAX);
        let (appender, batches) = mpsc::channel(appender::QUEUE_MAX);
        config.clock.step();
        let core = Arc::new(Core {
            budget: AtomicU64::new(0),
            started_at: config.clock.now(),
            generation: Generation::load(&storage)?,
            has_heard_leader: AtomicBool::new(false),
            config,
            local,
            network,
            raft,
            storage,
            owns_storage,
            history,
            pending,
            progress,
            stop: watch::Sender::new(false),
            changing: Mutex::default(),
            receiving: Mutex::default(),
            queue,
            reads,
            appender,
            expedite: Notify::new(),
        });
        tokio::spawn(appender::run(Arc::clone(&core), batches));
        core.spawn(queued, waiting);
        Ok(Self { core, origin: None })
    }

    /// Creates a new cluster with this node as its only voter.
    pub async fn bootstrap(&self) -> Result<(), BootstrapError> {
        let cluster = self.cluster_id();
        self.bootstrap_in(cluster.unwrap_or_else(|| format!("C_{:016x}", rand::random::<u64>())))
            .await
    }

    /// Like [`Group::bootstrap`], but uses an existing cluster id instead of generating one.
    pub async fn bootstrap_in(&self, cluster: String) -> Result<(), BootstrapError> {
        let core = &self.core;
        if self.is_initialized() {
            return Err(BootstrapError::Initialized(
                self.cluster_id().unwrap_or_default(),
            ));
        }
        core.local
            .cluster
            .adopt(&cluster)
            .map_err(BootstrapError::Storage)?;
        let members = BTreeMap::from([(core.config.node, core.member())]);
        match core.raft.initialize(members).await {
            Ok(()) => {}
            Err(openraft::errors::RaftError::APIError(_)) => {
                return Err(BootstrapError::Initialized(cluster));
            }
            Err(error) => return Err(BootstrapError::Stopped(error.to_string())),
        }
        core.raft
            .wait(Some(core.config.propose_timeout))
            .current_leader(core.config.node, "bootstrap node is leader")
            .await
            .map_err(|error| BootstrapError::Stopped(error.to_string()))?;
        Ok(())
    }

    /// Returns whether this node has stored a Raft membership, committed or not.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.core.is_initialized()
    }

    /// Returns whether the committed membership lists this node with its current incarnation (data
    /// directory id). This becomes true shortly after a join, and immediately after a restart.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.core.is_member()
    }

    /// The cluster's id, once this node is in one.
    #[must_use]
    pub fn cluster_id(&self) -> Option<String> {
        self.core.local.cluster.id().map(|id| id.to_string())
    }

    /// Sends a command to the leader and waits until this node has applied it. Each request id is
    /// applied at most once.
    pub async fn propose(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        self.propose_within(request, command, self.core.config.propose_timeout)
            .await
    }

    /// Like [`Group::propose`], but skips the Raft log if a linearizable read shows that the
    /// command would change nothing.
    ///
    /// Do not call this while an earlier command's outcome is unknown: that command could still be
    /// applied later.
    pub async fn propose_unless_noop(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        if self.state().reply_if_noop(&command).is_some() {
            // The local state may be stale, so confirm the no-op with a linearizable read.
            match self.read().await {
                Ok(state) => {
                    if let Some(reply) = state.reply_if_noop(&command) {
                        return Ok(reply);
                    }
                }
                // Do not fall back to proposing: without a leader, the proposal would time out too.
                Err(ReadError::NoLeader { waited, reason }) => {
                    return Err(ProposeError::NoLeader { waited, reason });
                }
                Err(ReadError::Stopped) => return Err(ProposeError::Stopped),
                Err(ReadError::Lagging { .. } | ReadError::Overloaded) => {}
            }
        }
        self.propose(request, command).await
    }

    /// Like [`Group::propose`], with a custom timeout.
    pub async fn propose_within(
        &self,
        request: RequestId,
        command: Command,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if let Some((error, lasted)) = self.health().error
            && lasted > DISK_ERROR_TOLERATED
        {
            return Err(ProposeError::Disk(error.to_string()));
        }
        let item = self.item(request, command)?;
        let core = &self.core;
        let Some(mut ticket) = core.pending.register(&item) else {
            return Err(ProposeError::Overloaded);
        };
        if ticket.first {
            core.queue.try_send(request).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            })?;
        }
        match timeout(deadline, &mut ticket.reply).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(ProposeError::Stopped),
            Err(_) => Err(if ticket.withdraw().await {
                ProposeError::NoLeader {
                    waited: deadline,
                    reason: core.describe_leadership(),
                }
            } else {
                core.unconfirmed(deadline)
            }),
        }
    }

    /// Proposes a command only if this node is the leader of `term`. The command bypasses the
    /// proposal queue and is never forwarded to another leader.
    ///
    /// # Errors
    /// As [`Group::propose`]. Returns [`ProposeError::NoLeader`] immediately if this node is not
    /// the leader of `term`.
    pub async fn propose_in_term(
        &self,
        term: u64,
        request: RequestId,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        let item = self.item(request, command)?;
        let core = &self.core;
        let waited = core.config.propose_timeout;
        let not_leader = || ProposeError::NoLeader {
            waited: Duration::ZERO,
            reason: format!(
                "this node does not lead in term {term}; {}",
                core.describe_leadership()
            ),
        };
        let is_current_term = core.raft.metrics().borrow_watched().current_term == term;
        if !is_current_term || core.leader() != Leader::This {
            return Err(not_leader());
        }
        let Some(mut ticket) = core.pending.register(&item) else {
            return Err(ProposeError::Overloaded);
        };

        let written = async {
            match appender::append(core, vec![item.command], BTreeSet::new())
                .await
                .await
            {
                AppendOutcome::Applied => (&mut ticket.reply)
                    .await
                    .unwrap_or(Err(ProposeError::Stopped)),
                AppendOutcome::Refused | AppendOutcome::Invalid(_) => Err(not_leader()),
                AppendOutcome::Unknown => Err(core.unconfirmed(Duration::ZERO)),
            }
        };
        let written = timeout(waited, written).await;
        written.unwrap_or_else(|_| Err(core.unconfirmed(waited)))
    }

    /// Returns a handle that proposes on behalf of one participant session. The state machine
    /// rejects its commands once the participant has another session or home.
    #[must_use]
    pub fn with_origin(&self, origin: Origin) -> Self {
        Self {
            core: Arc::clone(&self.core),
            origin: Some(origin),
        }
    }

    /// Encodes a command for the log, checking its version, its size and the state's budget.
    fn item(&self, request: RequestId, command: Command) -> Result<EncodedCommand, ProposeError> {
        self.check_budget(&command)?;
        let entry = LoggedCommand {
            // This timestamp is a placeholder. The leader's timestamp for the whole log entry
            // overrides it.
            at: UnixMillis(0),
            request,
            command,
            origin: self.origin.clone(),
        };
        let command = encode_proposal(&self.state(), &entry)
            .map(Bytes::from)
            .map_err(
                |UpgradePending { version, active }| ProposeError::UpgradePending {
                    version,
                    active,
                },
            )?;
        if command.len() > COMMAND_MAX {
            return Err(ProposeError::TooLarge {
                size: command.len(),
                max: COMMAND_MAX,
            });
        }
        Ok(EncodedCommand {
            request,
            command,
            may_wait: entry.may_wait(),
        })
    }

    /// Performs a linearizable read: the state includes every write acknowledged before this call.
    pub async fn read(&self) -> Result<Arc<State>, ReadError> {
        let core = &self.core;
        let waited = core.config.read_timeout;
        let deadline = Instant::now() + waited;
        let (read, index) = oneshot::channel();
        core.reads.try_send(read).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
        })?;
        let index = match timeout_at(deadline, index).await {
            Ok(Ok(index)) => index,
            Ok(Err(_)) => return Err(ReadError::Stopped),
            Err(_) => {
                return Err(ReadError::NoLeader {
                    waited,
                    reason: core.describe_leadership(),
                });
            }
        };
        let mut applied = core.history.watch();
        let reached = applied.wait_for(|applied| applied.log_index >= Some(index));
        match timeout_at(deadline, reached).await {
            Ok(Ok(applied)) => Ok(Arc::clone(&applied.state)),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Lagging { waited, index }),
        }
    }

    /// Returns the latest locally applied state, which may be stale. Even in a healthy region, changes
    /// to the rooms of other nodes can be missing for 250 ms.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.core.history.state()
    }

    /// Returns [`Self::state`] as a function, which does not keep the group's storage open.
    pub fn state_source(&self) -> impl Fn() -> Arc<State> + Send + Sync + use<> {
        let history = Arc::clone(&self.core.history);
        move || history.state()
    }

    /// Waits until the locally applied state satisfies `is_met`. If it must wait, it calls [`Self::expedite`] once.
    pub async fn wait_for(&self, mut is_met: impl FnMut(&State) -> bool) {
        if !is_met(&self.state()) {
            self.expedite();
            self.watch_until(is_met).await;
        }
    }

    /// Like [`Self::wait_for`], but asks nothing of the leader. It suits the leader's own tasks, and changes to local rooms.
    pub async fn watch_until(&self, mut is_met: impl FnMut(&State) -> bool) {
        let mut applied = self.core.history.watch();
        // This cannot fail, because `self` keeps the watch channel's sender alive.
        let _ = applied.wait_for(|applied| is_met(&applied.state)).await;
    }

    /// Returns the state at `revision`, if it is still buffered. If a log entry contains several
    /// commands, only the state after the last command is available.
    #[must_use]
    pub fn state_at(&self, revision: Revision) -> Option<Arc<State>> {
        let newest = self.state();
        let next = self.core.history.since(revision, 1).ok()?.pop();
        let state = next.map_or(newest, |change| Arc::clone(&change.before));
        (state.revision == revision).then_some(state)
    }

    /// Returns the latest locally applied state with its log position.
    #[must_use]
    pub fn applied(&self) -> Applied {
        self.core.history.applied()
    }

    /// Returns a change feed that starts at the latest applied state and yields every later change
    /// in order.
    #[must_use]
    pub fn feed(&self) -> Feed {
        Feed::new(Arc::clone(&self.core.history), self.core.stop.subscribe())
    }

    /// Returns a change feed that starts after revision `after`. Fails if the changes since then
    /// are not buffered.
    pub fn feed_since(&self, after: Revision) -> Result<Feed, Lagged> {
        let stop = self.core.stop.subscribe();
        Feed::resume(Arc::clone(&self.core.history), stop, after)
    }

    /// Returns the newest change at or before `log_index` that is still in the history. Its `state`
    /// field holds the replicated state at `log_index`.
    #[must_use]
    pub fn change_at(&self, log_index: u64) -> Option<Arc<Change>> {
        self.core.history.at(log_index)
    }

    /// Hashes the latest locally applied state on a blocking thread. Nodes at the same log index
    /// have the same hash.
    pub async fn state_hash(&self) -> StateHash {
        let applied = self.applied();
        let state = Arc::clone(&applied.state);
        let hash = blocking(&self.core.storage, move || state_hash(&state))
            .await
            .expect("hashing does not panic and is not cancelled");
        StateHash {
            revision: applied.state.revision,
            log_index: applied.log_index,
            hash,
        }
    }

    /// Builds a Raft snapshot now.
    pub async fn trigger_snapshot(&self) -> Result<(), ProposeError> {
        let triggered = self.core.raft.trigger().snapshot().await;
        triggered.map_err(|_| ProposeError::Stopped)
    }

    /// Purges this node's log through index `up_to`, as far as a Raft snapshot covers it. Followers
    /// that lack purged entries receive the snapshot.
    pub async fn purge_log(&self, up_to: u64) -> Result<(), ProposeError> {
        let purged = self.core.raft.trigger().purge_log(up_to).await;
        purged.map_err(|_| ProposeError::Stopped)
    }

    /// Stops the Raft group on this node. A leader first tries to transfer leadership.
    pub async fn shutdown(&self) {
        let core = &self.core;
        if core.raft.is_leader()
            && let Some(successor) = core.successor()
            && let Err(error) = timeout(TRANSFER_TIMEOUT, self.transfer_leader(successor)).await
        {
            tracing::warn!(%successor, %error, "leadership transfer timed out during shutdown; the other voters will elect a leader");
        }
        core.stop.send_replace(true);
        if core.owns_storage {
            core.storage.stop_retries();
        }
        if let Err(error) = core.raft.shutdown().await {
            tracing::warn!(%error, "the Raft group did not stop cleanly; the next start recovers from the log");
        }
        if core.owns_storage {
            let storage = core.storage.clone();
            let closed = blocking(&core.storage, move || storage.close()).await;
            if let Err(error) = closed {
                tracing::warn!(%error, "the storage did not close cleanly; check the disk of cluster.data_dir");
            }
        }
    }

    /// Waits until the Raft group stops and returns the reason: a storage failure, an unreadable
    /// log entry, or [`Group::shutdown`].
    pub async fn stopped(&self) -> String {
        // The server metrics channel closes when openraft exits. Unlike the full metrics channel,
        // it wakes this task only on a follower's contact with its leader.
        let mut roles = self.core.raft.server_metrics();
        while roles.changed().await.is_ok() {}
        match self.core.metrics().running_state {
            Err(error) => error.to_string(),
            Ok(()) => "openraft has stopped".to_owned(),
        }
    }

    /// Returns the health of the storage.
    #[must_use]
    pub fn health(&self) -> Health {
        self.core.storage.health()
    }
}

impl Core {
    fn spawn(
        self: &Arc<Self>,
        queued: mpsc::Receiver<RequestId>,
        waiting: mpsc::Receiver<PendingRead>,
    ) {
        let driver = Driver {
            raft: self.raft.clone(),
            network: self.network.clone(),
            pending: Arc::clone(&self.pending),
            appender: self.appender.clone(),
            stop: self.stop.subscribe(),
        };
        tokio::spawn(driver.run(queued));
        tokio::spawn(follow_members(
            self.raft.clone(),
            self.network.clone(),
            self.stop.subscribe(),
        ));
        let reader = Reader {
            raft: self.raft.clone(),
            network: self.network.clone(),
        };
        tokio::spawn(reader.run(waiting, self.stop.subscribe()));
        tokio::spawn(
            Maintenance::new(Group {
                core: Arc::clone(self),
                origin: None,
            })
            .run(self.stop.subscribe()),
        );
    }

    /// Returns this node's membership record.
    pub(crate) fn member(&self) -> Member {
        Member {
            address: self.config.address.clone(),
            incarnation: self.local.incarnation,
        }
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    fn unconfirmed(&self, waited: Duration) -> ProposeError {
        ProposeError::Timeout {
            waited,
            reason: self.describe_leadership(),
        }
    }

    pub(crate) fn leader(&self) -> Leader {
        Leader::of(&self.raft, self.config.node)
    }

    pub(crate) fn is_initialized(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .nodes()
            .next()
            .is_some()
    }

    pub(crate) fn is_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let node = self.config.node;
        let is_in =
            |members: &StoredMembership| has_incarnation(members, node, self.local.incarnation);
        // Accept an uncommitted membership if this node is the only voter, because it forms a
        // quorum alone.
        let newest = &metrics.membership_config;
        let is_alone = newest.voter_ids().all(|voter| voter == node);
        is_in(&metrics.committed_membership_config) || is_alone && is_in(newest)
    }

    /// Returns the leader's address, or an empty string if unknown.
    pub(crate) fn leader_address(&self) -> String {
        match self.leader() {
            Leader::Unknown => String::new(),
            Leader::This => self.config.address.clone(),
            Leader::Other(_, member) => member.address,
        }
    }

    /// Returns the other voter with the most up-to-date log, or `None` if this node is not leader.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let metrics = self.metrics();
        let replication = metrics.replication?;
        let config = metrics.membership_config;
        config
            .voter_ids()
            .filter(|id| *id != self.config.node)
            .filter_map(|id| Some((replication.get(&id).copied().flatten()?, id)))
            .max()
            .map(|(_, id)| id)
    }

    /// Describes this node's view of the leader and voters, for error messages.
    pub(crate) fn describe_leadership(&self) -> String {
        let metrics = self.metrics();
        let config = &metrics.membership_config;
        let voters: Vec<String> = config.voter_ids().map(|id| id.to_string()).collect();
        if voters.is_empty() {
            return "this node is in no cluster: bootstrap or join one".to_owned();
        }
        let health = self.storage.health();
        let waited = health.pending.unwrap_or_default();
        if !self.storage.is_simulated() && waited > self.config.propose_timeout / 2 {
            let node = self.config.node;
            return format!("the disk of node {node} has not finished a write for {waited:.0?}");
        }
        let voters = voters.join(", ");
        match metrics.current_leader {
            None => format!(
                "node {} sees no leader; changes wait until a majority of the voters {voters} reach \
                 each other",
                self.config.node
            ),
            Some(leader) if leader == self.config.node => format!(
                "node {leader} is leader, but no majority of the voters {voters} responds; \
                 changes wait until they reach each other"
            ),
            Some(leader) => format!(
                "node {} gets no confirmation from node {leader}, the leader of the voters \
                 {voters}",
                self.config.node
            ),
        }
    }
}

/// Returns whether `members` lists `node` with the given incarnation (data directory id).
pub(crate) fn has_incarnation(members: &StoredMembership, node: NodeId, incarnation: u64) -> bool {
    let known = members.get_node(&node);
    known.is_some_and(|known| known.incarnation == incarnation)
}

/// Watches the Raft membership and updates the members' addresses and roles. Lets this node start elections
/// only while the membership lists its current incarnation (data directory id).
///
/// This rule matters when a node rejoins with a wiped disk and replays the log. An old membership
/// may list that node as the only voter. The node could then elect itself and overwrite committed
/// entries.
async fn follow_members(raft: Raft, network: Network, mut stop: watch::Receiver<bool>) {
    let mut metrics = raft.server_metrics();
    loop {
        let role = metrics.borrow_watched().clone();
        let config = &role.membership_config;
        network.addresses.set(config.membership().nodes());
        network
            .demand
            .set_members(role.state.is_leader().then(|| config.membership()));
        let is_own = has_incarnation(config, network.local.node, network.local.incarnation);
        raft.runtime_config().elect(is_own);
        tokio::select! {
            () = stopped(&mut stop) => return,
            changed = metrics.changed() => if changed.is_err() {
                return;
            },
        }
    }
}
