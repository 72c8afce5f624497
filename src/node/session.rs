//! Starts the sessions of a node. Each participant gets one `task`.
//!
//! A join runs before the WebSocket is accepted, so a refused client gets an HTTP error. If a
//! client resumes a session from another node, the task starts a takeover ([`crate::takeover`]).

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use flotilla_control::placement::{JOIN_WORK_MAX, TURN_TIMEOUT, join_work};
use flotilla_control::pressure::backlog::Backlog;
use flotilla_control::pressure::{Gauge, Pressure};
use flotilla_control::rebalance::{Plan, pressures};
use flotilla_model::command::Command;
use flotilla_model::id::{NodeId, UnixMillis};
use flotilla_raft::Group;
use flotilla_signal::config::SessionConfig;
use flotilla_signal::connect::{Connect, HttpError};
use flotilla_signal::session::{Joining, Session};
use flotilla_signal::whip;
use rand::Rng as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::audience::Audience;
use crate::budget::{self, ApiBudget, WriteRates};
use crate::clock::wall_clock_ms;
use crate::executor::Executor;
use crate::hub::Hub;
use crate::regions::Remote;
use crate::shard::Shards;
use crate::takeover::Takeover;
use crate::telemetry::Metrics;

mod commit;
mod link;
mod restores;
mod takeover;
mod task;

use crate::inbox::Inbox;
use link::Link;
use restores::Restores;
use task::Task;

/// Starts sessions and holds their shared components. There is one per node.
pub struct Sessions {
    /// Settings shared by all sessions.
    pub config: Arc<SessionConfig>,
    /// The region's Raft group.
    pub group: Group,
    /// Client for reads and proposals that span regions.
    pub remote: Remote,
    /// Routes room events and data messages to local sessions.
    pub hub: Hub,
    /// The media shards.
    pub shards: Arc<Shards>,
    /// Moves sessions between nodes.
    pub takeover: Arc<Takeover>,
    /// Admits and changes viewers.
    pub audience: Audience,
    /// Changes and reads rooms for the services.
    pub executor: Executor,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The runtime for clients, once it has started. A standby starts its sessions there.
    pub runtime: OnceLock<tokio::runtime::Handle>,
    /// The standby's restores, which precede all other work of a takeover.
    restores: Restores,
    /// One permit for each subscription that joins may be setting up.
    turns: Arc<Semaphore>,
    writes: WriteRates,
    /// Rate limiter for Raft log writes, shared by all server API calls.
    api_budget: Mutex<ApiBudget>,
    /// Each session records its proposal here, and each join reads it.
    backlog: Mutex<Backlog>,
    /// The control tasks update these two, and each join or resume reads them.
    gauge: Mutex<Gauge>,
    rebalance: Mutex<Plan>,
}

/// A join that the cluster has accepted, before the client's WebSocket upgrade.
pub struct Accepted {
    /// The session's inbox, for messages from the WebSocket.
    pub inbox: Inbox,
}

impl Sessions {
    /// Creates the node's session context.
    #[must_use]
    pub fn new(
        (config, writes): (Arc<SessionConfig>, WriteRates),
        group: Group,
        hub: Hub,
        shards: Arc<Shards>,
        (takeover, audience): (Arc<Takeover>, Audience),
        (gauge, rebalance): (Gauge, Plan),
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let remote = Remote::new(group.clone(), hub.mesh().clone());
        Arc::new(Self {
            executor: Executor::new(remote.clone(), audience.clone()),
            remote,
            restores: Restores::default(),
            turns: Arc::new(Semaphore::new(
                JOIN_WORK_MAX as usize * shards.handles().len(),
            )),
            config,
            group,
            hub,
            shards,
            takeover,
            audience,
            runtime: OnceLock::new(),
            metrics,
            writes,
            backlog: Mutex::new(Backlog::new(Instant::now(), writes.commit_delay)),
            gauge: Mutex::new(gauge),
            rebalance: Mutex::new(rebalance),
            api_budget: Mutex::new(ApiBudget::new(writes.api, Instant::now())),
        })
    }

    /// Starts a session. Returns once the join response is ready.
    ///
    /// # Errors
    /// Returns the HTTP status and text for refusing the upgrade request.
    pub async fn join(
        self: &Arc<Self>,
        connect: Connect,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Result<Accepted, HttpError> {
        let (inbox, ()) = self.start(connect, turn, Link::Admitting).await?;
        Ok(Accepted { inbox })
    }

    /// Starts the session of a WHIP or WHEP client. Returns once the SDP answer is ready.
    ///
    /// # Errors
    /// Returns the HTTP status and text for refusing the request.
    pub async fn join_http(
        self: &Arc<Self>,
        connect: Connect,
    ) -> Result<whip::Response, HttpError> {
        Ok(self.start(connect, None, Link::http).await?.1)
    }

    async fn start<T>(
        self: &Arc<Self>,
        connect: Connect,
        turn: Option<OwnedSemaphorePermit>,
        link: fn(oneshot::Sender<Result<T, HttpError>>) -> Link,
    ) -> Result<(Inbox, T), HttpError> {
        let (inbox, receiver) = Inbox::new();
        let (admission, admitted) = oneshot::channel();
        let mut seed = [0; 32];
        rand::rng().fill_bytes(&mut seed);
        let client = flotilla_signal::connect::client(&connect.parameters);
        let started = Instant::now();
        self.audience.handle_rejoin(&connect);
        let former = self.register_rejoin(&connect, &inbox).await;
        let is_registered = former.is_some();
        let joining = Joining {
            config: self.config.shared_for(&connect.claims.project),
            connect,
            seed,
            wall: UnixMillis(wall_clock_ms()),
        };
        let mut session = Session::join_as(started, joining, former.as_deref());
        let state = self.group.state();
        let has_standby = state
            .remote_standby(session.sid(), self.config.node)
            .is_some();
        session.set_has_backup_region(has_standby);
        if !state.has_clients_in_room(session.room()) {
            self.backlog().count_call(started);
        }
        drop(state);
        if !is_registered {
            self.hub
                .register(session.room(), session.sid(), session.identity(), &inbox);
        }
        let mut task = Task::new(self, session, &client, inbox.clone(), link(admission));
        task.turn = turn;
        task.spawn(receiver);
        let ended = "the session ended during the join; another client with this identity may have replaced it";
        let result = admitted
            .await
            .unwrap_or_else(|_| Err(HttpError::unavailable(ended)));
        if result.is_ok() {
            self.metrics.sessions.count_join(client.protocol, started);
        }
        result.map(|response| (inbox, response))
    }

    /// Waits until the node has finished enough of the earlier joins to large rooms. A turn passes through the
    /// log and the queues of the sessions and the shard, so joins slow down with whatever is busy.
    pub(crate) async fn take_turn(
        &self,
        connect: &Connect,
    ) -> Result<Option<OwnedSemaphorePermit>, HttpError> {
        let permission = connect.claims.permission();
        let subscribes = permission.can_subscribe && connect.parameters.auto_subscribe;
        let name = connect.claims.room_name();
        let work = self.group.state().rooms.get(&name).and_then(|room| {
            join_work(room, self.config.node, (subscribes, permission.can_publish))
        });
        let Some(work) = work else {
            return Ok(None);
        };
        let turn = self.turns.clone().acquire_many_owned(work);
        match tokio::time::timeout(TURN_TIMEOUT, turn).await {
            Ok(turn) => Ok(turn.ok()),
            // Some SDKs need a full reconnect for a takeover, so the load must not refuse it.
            Err(_) if connect.claims.rejoins.is_some() => Ok(None),
            Err(_) => Err(HttpError::unavailable(
                "too many joins on this node; try again",
            )),
        }
    }

    pub(crate) fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`pressures`].
    pub(crate) fn pressures(&self) -> impl Fn(NodeId) -> Option<Pressure> + Copy {
        pressures(&self.group.voters().1, move |node| {
            self.hub.mesh().pressure_of(node)
        })
    }

    pub(crate) fn gauge(&self) -> MutexGuard<'_, Gauge> {
        self.gauge.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn rebalance(&self) -> MutexGuard<'_, Plan> {
        self.rebalance
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a command against the server API's write rate limit. Returns false if the limit is
    /// exceeded.
    #[must_use]
    pub fn may_write(&self, project: &flotilla_model::id::ProjectId, command: &Command) -> bool {
        let now = Instant::now();
        let bytes = budget::size(command);
        let limit = self.group.state().limits_of(project).changes_per_second;
        let mut budget = self
            .api_budget
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let may_write = budget.try_take(now, (project, limit), bytes);
        if !may_write {
            self.metrics
                .writes_limited
                .with_label_values(&["api"])
                .inc();
        }
        may_write
    }
}
