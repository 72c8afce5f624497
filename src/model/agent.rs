//! The replicated state of LiveKit agents: workers, dispatches and jobs.
//!
//! ```text
//! Pending ─► Offered ─► Running ⇄ Detached ─► Ended
//!    ▲──────────┴──────────┴─────────┘   declined, or worker and agent are lost
//! ```
//! [`crate::apply`] chooses the workers. The node that a worker is connected to watches
//! [`Agents::assignments`], and commits the worker's responses through Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::State;
use crate::command::CreateRoom;
use crate::encoding::adapter;
use crate::id::{
    BootId, DispatchId, Identity, JobId, NodeId, ParticipantSid, ProjectId, Region, RoomName,
    UnixMillis, WorkerId,
};
use crate::map::{Map, changes};
use crate::room::Room;

/// Attribute in an agent's token that identifies its job, as `JOB:ATTEMPT`.
pub const JOB_ATTRIBUTE: &str = "lk.agent.job_attempt";

/// The scope of an agent job. The values equal those of `livekit.JobType`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug, Default)]
pub enum JobKind {
    /// One job for a room.
    #[default]
    #[n(0)]
    Room = 0,
    /// One job for each participant that publishes.
    #[n(1)]
    Publisher = 1,
    /// One job for each participant.
    #[n(2)]
    Participant = 2,
}

/// A set of interchangeable agent workers, with the same agent name, deployment, namespace and job
/// kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug, Default)]
pub struct Pool {
    /// The project of the workers' key, unless that is the default one. They get only its jobs.
    #[cbor(n(4), tag(19))]
    pub project: Option<ProjectId>,
    /// Name of the agent. An agent with an empty name is dispatched to every new room that requests
    /// no specific agent.
    #[n(0)]
    pub agent_name: String,
    /// Distinguishes versions of one agent.
    #[n(1)]
    pub deployment: String,
    /// Worker namespace. Each namespace gets its own jobs.
    #[n(2)]
    pub namespace: String,
    /// Kind of job that the workers run.
    #[n(3)]
    pub kind: JobKind,
}

/// The load that an agent worker last reported.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Load {
    /// Load from 0 to 100.
    #[n(0)]
    pub percent: u8,
    /// Number of jobs at the time of the report.
    #[n(1)]
    pub jobs: u32,
    /// The worker accepts no more jobs.
    #[n(2)]
    pub is_full: bool,
}

/// The replicated record of one connection from a LiveKit agent worker.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Worker {
    /// Node that the agent worker is connected to.
    #[n(0)]
    pub node: NodeId,
    /// Process incarnation of `node` when the agent worker connected.
    #[n(1)]
    pub boot: BootId,
    /// Determines which jobs the agent worker can run.
    #[n(2)]
    pub pool: Pool,
    /// Last reported load.
    #[n(3)]
    pub load: Load,
    /// Whether a job that fails on this worker is retried. By default, only the loss of the worker
    /// causes a retry.
    #[cbor(n(4), tag(11))]
    pub restarts_failed_jobs: Option<bool>,
}

/// A room's request for an agent (`livekit.RoomAgentDispatch`).
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct AgentRequest {
    /// Name of the requested agent. See [`Pool::agent_name`].
    #[n(0)]
    pub agent_name: String,
    /// Requested version of the agent. See [`Pool::deployment`].
    #[n(1)]
    pub deployment: String,
    /// Metadata passed to each job.
    #[n(2)]
    pub metadata: String,
    /// Attributes passed to each job.
    #[n(3)]
    pub attributes: BTreeMap<String, String>,
    /// If true, a failed job is not retried.
    #[n(4)]
    pub never_restarts: bool,
}

impl AgentRequest {
    /// Returns whether both requests have the same agent name and deployment.
    pub(crate) fn is_same_agent(&self, other: &Self) -> bool {
        (&self.agent_name, &self.deployment) == (&other.agent_name, &other.deployment)
    }

    /// Returns whether the workers of `pool` run the requested agent and deployment.
    #[must_use]
    pub fn is_for(&self, pool: &Pool) -> bool {
        (&self.agent_name, &self.deployment) == (&pool.agent_name, &pool.deployment)
    }
}

/// A LiveKit agent dispatch: a room's request for an agent, and the resulting jobs. It is removed
/// when the room closes.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Dispatch {
    /// The requested agent.
    #[cbor(n(0), with = "adapter")]
    pub request: Arc<AgentRequest>,
    /// Creation time.
    #[n(1)]
    pub created_at: UnixMillis,
    /// The region that schedules the jobs, or `None` for the local region.
    #[n(2)]
    pub imported_from: Option<Region>,
    /// Generation of the dispatch. Increases when the dispatch restarts or another region takes it
    /// over.
    #[n(3)]
    pub term: u32,
    /// Jobs by [`Job::number`].
    #[cbor(n(4), with = "adapter")]
    pub jobs: Map<u64, Arc<Job>>,
    /// When `DeleteDispatch` was called. The record stays briefly, so that its agents can leave.
    #[cbor(n(5), tag(11))]
    pub deleted_at: Option<UnixMillis>,
    /// When an equal dispatch replaced this one, which was waiting for a worker. A replaced
    /// dispatch gets no room job.
    #[cbor(n(6), tag(11))]
    pub replaced_at: Option<UnixMillis>,
}

/// Lifecycle state of a job.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum JobPhase {
    /// The job is not yet offered to an agent worker.
    #[n(0)]
    Pending,
    /// The job is offered to this worker.
    #[n(1)]
    Offered(#[n(0)] WorkerId),
    /// This worker has accepted the job.
    #[n(2)]
    Running(#[n(0)] WorkerId),
    /// The worker that ran the job has disconnected. The job's agent may still be in the room.
    #[n(3)]
    Detached(#[n(0)] WorkerId),
    /// The job has ended successfully.
    #[n(4)]
    Succeeded,
    /// The job has failed with this error.
    #[n(5)]
    Failed(#[n(0)] String),
}

/// The progress of an accepted job, as the server observes it. Some workers report no job status.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Progress {
    /// The assignment was sent to the worker. The agent may join at any time, or never.
    #[cbor(n(0), tag(11))]
    Assigned,
    /// The agent is in the room.
    #[cbor(n(1), tag(11))]
    Joined,
    /// The agent has left the room on purpose.
    #[cbor(n(2), tag(11))]
    Left,
    /// The agent's connection has failed.
    #[cbor(n(3), tag(11))]
    Lost,
    /// The worker closed its connection before the agent joined. The job has either finished, or
    /// is still starting while the worker reconnects.
    #[cbor(n(4), tag(12))]
    WorkerClosed,
}

/// A task for one agent. An interrupted job is retried as a new attempt.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Job {
    /// Identifies the job across all its attempts.
    #[n(0)]
    pub number: u64,
    /// Number of the current attempt, starting at 1.
    #[n(1)]
    pub attempt: u32,
    /// Pool of the workers that can run the job.
    #[n(2)]
    pub pool: Pool,
    /// The participant that the job serves, or `None` for a room job.
    #[n(3)]
    pub target: Option<(Identity, ParticipantSid)>,
    /// Current lifecycle state.
    #[n(4)]
    pub phase: JobPhase,
    /// Deadline of the current phase.
    #[n(5)]
    pub due: Option<UnixMillis>,
    /// The agent's identity in this attempt; empty until a worker accepts.
    #[n(6)]
    pub identity: Identity,
    /// Start time of this attempt. It is set when the job is first offered, and updated when a
    /// worker accepts.
    #[n(7)]
    pub started_at: UnixMillis,
    /// When the job entered its current phase.
    #[n(8)]
    pub updated_at: UnixMillis,
    /// Number of consecutive attempts that failed soon after their start.
    #[n(9)]
    pub failures: u32,
    /// Agent workers that were already offered the job since its last retry backoff.
    #[n(10)]
    pub tried: BTreeSet<WorkerId>,
    /// Progress of this attempt, or `None` until its assignment is sent.
    #[cbor(n(11), tag(11))]
    pub progress: Option<Progress>,
    /// When a worker last reported this attempt as running. Such a worker also reports the result,
    /// and claims the job after a reconnect.
    #[cbor(n(12), tag(11))]
    pub reported_at: Option<UnixMillis>,
    /// When the worker of a detached job disconnected. `None` if its node was lost instead, which
    /// the worker normally survives.
    #[cbor(n(13), tag(11))]
    pub worker_lost_at: Option<UnixMillis>,
}

impl Job {
    /// Returns the job id of the current attempt. Each attempt has its own id, so a stale worker's
    /// report cannot affect a later attempt.
    #[must_use]
    pub fn id(&self) -> JobId {
        JobId(format!("AJ_{:016x}-{}", self.number, self.attempt))
    }

    /// Returns whether the agent of this attempt has joined the room at some time.
    #[must_use]
    pub const fn has_joined(&self) -> bool {
        !matches!(
            self.progress,
            None | Some(Progress::Assigned | Progress::WorkerClosed)
        )
    }

    /// Returns the worker that the job is offered or assigned to.
    #[must_use]
    pub const fn worker(&self) -> Option<&WorkerId> {
        match &self.phase {
            JobPhase::Offered(id) | JobPhase::Running(id) | JobPhase::Detached(id) => Some(id),
            _ => None,
        }
    }

    /// Whether the job has succeeded or failed.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        matches!(self.phase, JobPhase::Succeeded | JobPhase::Failed(_))
    }
}

/// A job's room, dispatch and number.
pub type JobKey = (RoomName, DispatchId, u64);

/// Replicated state of agent workers. Dispatches are stored in their rooms.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Agents {
    /// The workers of all regions.
    #[cbor(n(0), with = "adapter")]
    pub workers: Map<WorkerId, Arc<Worker>>,
    /// When an agent worker with an empty agent name last connected or disconnected. Such workers
    /// enable automatic dispatch to new rooms.
    #[n(1)]
    pub(crate) unnamed_seen_at: Option<UnixMillis>,
    /// The same for the projects other than the default one.
    #[cbor(n(2), tag(19))]
    unnamed_seen_in: Option<SeenByProject>,
    /// Derived index of jobs by worker, including disconnected workers.
    #[cbor(skip)]
    pub assignments: Map<WorkerId, Map<JobId, JobKey>>,
    /// Derived index of all jobs by [`Job::number`].
    #[cbor(skip)]
    pub(crate) jobs: Map<u64, (JobKey, Arc<Job>)>,
    /// Derived index of the workers by pool. No pool is empty.
    #[cbor(skip)]
    pub(crate) pools: Map<Pool, Map<WorkerId, Arc<Worker>>>,
    /// Derived index of the rooms of pending jobs, by pool and [`Job::number`].
    #[cbor(skip)]
    pub(crate) pending: Map<(Pool, u64), RoomName>,
}

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
struct SeenByProject(#[cbor(n(0), tag(19), with = "adapter")] Map<ProjectId, UnixMillis>);

impl Agents {
    /// Returns when a project's last worker without an agent name has connected or disconnected.
    pub(crate) fn unnamed_seen(&self, project: &ProjectId) -> Option<UnixMillis> {
        match project.stored() {
            Some(project) => self.unnamed_seen_in.as_ref()?.0.get(&project).copied(),
            None => self.unnamed_seen_at,
        }
    }

    pub(crate) fn see_unnamed(&mut self, pool: &Pool, at: UnixMillis) {
        match pool.project.clone() {
            Some(project) => {
                _ = self
                    .unnamed_seen_in
                    .get_or_insert_default()
                    .0
                    .insert(project, at)
            }
            None => self.unnamed_seen_at = Some(at),
        }
    }

    /// Drops what outlasts the workers of a deleted project.
    pub(crate) fn forget(&mut self, project: &ProjectId) {
        if let Some(seen) = &mut self.unnamed_seen_in {
            seen.0.remove(project);
        }
    }

    /// Returns a project's pools with their workers. Those without an agent name come first.
    pub(crate) fn pools_in(
        &self,
        project: &ProjectId,
    ) -> impl Iterator<Item = (&Pool, &Map<WorkerId, Arc<Worker>>)> {
        let project = project.stored();
        let first = Pool {
            project: project.clone(),
            ..Pool::default()
        };
        (self.pools.range(first..)).take_while(move |(pool, _)| pool.project == project)
    }

    /// Returns the workers that were removed, or whose jobs have changed, since `before`. A worker may
    /// appear repeatedly. The cost depends only on the number of changes.
    pub fn affected_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a WorkerId> {
        let removed = changes(&before.workers, &self.workers).filter(|(.., new)| new.is_none());
        let jobs =
            changes(&before.jobs, &self.jobs).flat_map(|(_, old, new)| old.into_iter().chain(new));
        removed
            .map(|(id, ..)| id)
            .chain(jobs.filter_map(|(_, job)| job.worker()))
    }

    /// Stores or removes a worker, and returns its previous record.
    pub(crate) fn set_worker(
        &mut self,
        id: &WorkerId,
        new: Option<&Arc<Worker>>,
    ) -> Option<Arc<Worker>> {
        let old = self.workers.remove(id);
        if let Some(old) = &old
            && let Some(pool) = self.pools.get_mut(&old.pool)
        {
            pool.remove(id);
            if pool.is_empty() {
                self.pools.remove(&old.pool);
            }
        }
        if let Some(new) = new {
            self.workers.insert(id.clone(), Arc::clone(new));
            self.pools
                .entry(new.pool.clone())
                .or_default()
                .insert(id.clone(), Arc::clone(new));
        }
        old
    }

    /// Returns the pools that run the requested agent for `room`.
    pub(crate) fn pools_for<'a>(
        &'a self,
        room: &RoomName,
        request: &'a AgentRequest,
    ) -> impl Iterator<Item = &'a Pool> + use<'a> {
        let project = room.project().stored();
        let first = Pool {
            project: project.clone(),
            agent_name: request.agent_name.clone(),
            deployment: request.deployment.clone(),
            ..Pool::default()
        };
        self.pools
            .range(first..)
            .map(|(pool, _)| pool)
            .take_while(move |pool| pool.project == project && request.is_for(pool))
    }
}

/// A job with its room and dispatch.
#[derive(Clone, Copy)]
pub struct JobView<'a> {
    /// The job's room.
    pub room: &'a Room,
    /// Id of the job's dispatch.
    pub dispatch_id: &'a DispatchId,
    /// The job's dispatch.
    pub dispatch: &'a Dispatch,
    /// The agent job's replicated record.
    pub job: &'a Job,
}

impl State {
    /// Looks up the current attempt of a job that is offered or assigned to a worker. Disconnected
    /// workers are included.
    #[must_use]
    pub fn job(&self, id: &JobId) -> Option<JobView<'_>> {
        let (view, _) = self.job_and_attempt(id)?;
        (view.job.worker().is_some() && view.job.id() == *id).then_some(view)
    }

    /// Returns whether the job has a later attempt than `id`.
    #[must_use]
    pub fn is_superseded(&self, id: &JobId) -> bool {
        self.job_and_attempt(id)
            .is_some_and(|(view, attempt)| view.job.attempt > attempt)
    }

    /// Parses a [`Job::id`], and returns the job with the attempt that the id names.
    fn job_and_attempt(&self, id: &JobId) -> Option<(JobView<'_>, u32)> {
        let (number, attempt) = id.parts()?;
        let (key, _) = self.agents.jobs.get(&number)?;
        Some((self.job_at(key)?, attempt))
    }

    /// Returns the job with this key.
    #[must_use]
    pub fn job_at<'a>(&'a self, (room, dispatch_id, number): &'a JobKey) -> Option<JobView<'a>> {
        let room = self.rooms.get(room)?;
        let dispatch = room.services.dispatches.get(dispatch_id)?;
        Some(JobView {
            room,
            dispatch_id,
            dispatch,
            job: dispatch.jobs.get(number)?,
        })
    }
}

/// A worker's status report for a job.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum JobUpdate {
    /// The worker accepts the offered job. The agent will have this identity.
    #[n(0)]
    Accepted(#[n(0)] Identity),
    /// The worker declines the offered job.
    #[n(1)]
    Declined,
    /// The worker is running the job. If the worker sends this after a reconnect, the job moves to
    /// its new connection.
    #[n(2)]
    Running,
    /// The job is done, or needs no agent.
    #[n(3)]
    Succeeded,
    /// The job has failed, for this reason.
    #[n(4)]
    Failed(#[n(0)] String),
    /// The worker's node has sent the assignment.
    #[cbor(n(5), tag(11))]
    Assigned,
    /// The worker has closed its connection without reporting the job.
    #[cbor(n(6), tag(12))]
    WorkerClosed,
}

/// A command for agent workers, dispatches or jobs.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum AgentCommand {
    /// Registers a newly connected agent worker.
    #[n(0)]
    AddWorker(#[n(0)] WorkerId, #[n(1)] Worker),
    /// Stores the load that an agent worker has reported.
    #[n(1)]
    SetLoad(#[n(0)] WorkerId, #[n(1)] Load),
    /// Removes an agent worker whose connection has closed.
    #[n(2)]
    RemoveWorker(#[n(0)] WorkerId),
    /// Applies an agent worker's status report for a job.
    #[n(3)]
    UpdateJob(#[n(0)] WorkerId, #[n(1)] JobId, #[n(2)] JobUpdate),
    /// Dispatches an agent to a room.
    #[n(4)]
    CreateDispatch {
        /// Room that the agent should join.
        #[n(0)]
        room: RoomName,
        /// Parameters to create the room if it does not exist. With `None`, a missing room is an
        /// error.
        #[n(1)]
        create: Option<CreateRoom>,
        /// Id of the new dispatch.
        #[n(2)]
        id: DispatchId,
        /// The requested agent.
        #[cbor(n(3), with = "adapter")]
        request: Arc<AgentRequest>,
        /// The proposer's limit on the room's unfinished dispatches.
        #[cbor(n(4), tag(11))]
        dispatches_max: Option<u32>,
    },
    /// Deletes an agent dispatch and terminates its jobs.
    #[n(5)]
    DeleteDispatch(#[n(0)] RoomName, #[n(1)] DispatchId),
}
impl JobId {
    /// Returns the number and the attempt in a [`Job::id`]. The id of a simulated job has neither.
    #[must_use]
    pub fn parts(&self) -> Option<(u64, u32)> {
        let (number, attempt) = self.0.strip_prefix("AJ_")?.split_once('-')?;
        u64::from_str_radix(number, 16)
            .ok()
            .zip(attempt.parse().ok())
    }
}
