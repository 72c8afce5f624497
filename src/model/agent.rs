//! Agents: workers, the dispatches of rooms, and their jobs.
//!
//! ```text
//! Pending ─► Offered ─► Running ⇄ Detached ─► Ended
//!    ▲──────────┴──────────┴─────────┘   declined, failed, or worker and agent are gone
//! ```
//! [`crate::apply`] chooses the workers. The node with a worker's connection follows
//! [`Agents::assignments`], and proposes the worker's answers. Since encoding version 8.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::State;
use crate::command::CreateRoom;
use crate::id::{
    BootId, DispatchId, Identity, JobId, NodeId, ParticipantSid, Region, RoomName, UnixMillis,
    WorkerId,
};
use crate::map::Map;
use crate::room::Room;

/// Attribute in an agent's token that names its job, as `JOB:ATTEMPT`.
pub const JOB_ATTRIBUTE: &str = "lk.agent.job_attempt";

/// `livekit.JobType`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub enum JobKind {
    /// One job for a room.
    #[default]
    Room = 0,
    /// One for each participant that publishes.
    Publisher = 1,
    /// One for each participant.
    Participant = 2,
}

/// Workers of one pool can take each other's jobs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Pool {
    /// Empty: the agent is sent to every new room that names no agents.
    pub agent_name: String,
    /// Tells versions of one agent apart.
    pub deployment: String,
    /// Each namespace gets its own jobs.
    pub namespace: String,
    /// What gets a job.
    pub kind: JobKind,
}

/// What a worker has last said of itself.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Load {
    /// 0 to 100.
    pub percent: u8,
    /// The jobs that it had then.
    pub jobs: u32,
    /// It takes no further job.
    pub is_full: bool,
}

/// One connection of a worker process.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Worker {
    /// Node with the connection.
    pub node: NodeId,
    /// Start of that node.
    pub boot: BootId,
    /// Its pool.
    pub pool: Pool,
    /// Its load.
    pub load: Load,
}

/// Which agent a room asks for (`livekit.RoomAgentDispatch`).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct AgentRequest {
    /// See [`Pool`].
    pub agent_name: String,
    /// See [`Pool`].
    pub deployment: String,
    /// For the jobs.
    pub metadata: String,
    /// For the jobs.
    pub attributes: BTreeMap<String, String>,
    /// A job that fails is not run again.
    pub never_restarts: bool,
}

impl AgentRequest {
    /// Whether a pool gets jobs for this request.
    #[must_use]
    pub fn is_for(&self, pool: &Pool) -> bool {
        (&self.agent_name, &self.deployment) == (&pool.agent_name, &pool.deployment)
    }
}

/// A request with its jobs. It ends with its room.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Dispatch {
    /// What was asked for.
    pub request: Arc<AgentRequest>,
    /// When.
    pub created_at: UnixMillis,
    /// The region that schedules its jobs; `None`: this one.
    pub imported_from: Option<Region>,
    /// Rises when another region takes it over.
    pub term: u32,
    /// Its jobs, by [`Job::number`].
    pub jobs: Map<u64, Arc<Job>>,
}

/// Where a job is in its life.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum JobPhase {
    /// It waits for a worker.
    Pending,
    /// This worker is asked.
    Offered(WorkerId),
    /// This worker has accepted it.
    Running(WorkerId),
    /// This worker's connection has ended. The agent may still be in the room.
    Detached(WorkerId),
    /// It is over.
    Succeeded,
    /// It is over, for this reason.
    Failed(String),
}

/// The work of one agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Job {
    /// The same for all attempts.
    pub number: u64,
    /// Counts from 1.
    pub attempt: u32,
    /// The workers that can run it.
    pub pool: Pool,
    /// The participant that it is for; `None`: the room.
    pub target: Option<(Identity, ParticipantSid)>,
    /// Its phase.
    pub phase: JobPhase,
    /// When the phase ends by itself.
    pub due: Option<UnixMillis>,
    /// The agent's identity in this attempt; empty until a worker accepts.
    pub identity: Identity,
    /// When this attempt was first offered, and then when a worker accepted it.
    pub started_at: UnixMillis,
    /// When the phase began.
    pub updated_at: UnixMillis,
    /// Attempts in a row that failed soon after their start.
    pub failures: u32,
    /// Workers that were asked in this round.
    pub asked: BTreeSet<WorkerId>,
}

impl Job {
    /// The id of the present attempt. Each has its own, so a worker cannot claim a later one.
    #[must_use]
    pub fn id(&self) -> JobId {
        JobId(format!("AJ_{:016x}-{}", self.number, self.attempt))
    }

    /// The worker that has it or is asked.
    #[must_use]
    pub const fn worker(&self) -> Option<&WorkerId> {
        match &self.phase {
            JobPhase::Offered(id) | JobPhase::Running(id) | JobPhase::Detached(id) => Some(id),
            _ => None,
        }
    }

    /// Whether it is over.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        matches!(self.phase, JobPhase::Succeeded | JobPhase::Failed(_))
    }
}

/// A job's room, dispatch and number.
pub type JobPlace = (RoomName, DispatchId, u64);

/// What the state knows of agents, besides the dispatches in its rooms.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Agents {
    /// The workers of all regions.
    pub workers: Map<WorkerId, Arc<Worker>>,
    /// When a worker without an agent name last came or went.
    pub(crate) unnamed_seen_at: Option<UnixMillis>,
    /// The jobs of each worker, also of workers that are gone; derived.
    #[serde(skip)]
    pub assignments: Map<WorkerId, Map<JobId, JobPlace>>,
}

/// A job with what it belongs to.
#[derive(Clone, Copy)]
pub struct JobView<'a> {
    /// Its room.
    pub room: &'a Room,
    /// Its dispatch's id.
    pub dispatch_id: &'a DispatchId,
    /// Its dispatch.
    pub dispatch: &'a Dispatch,
    /// The job.
    pub job: &'a Job,
}

impl State {
    /// An attempt that is offered or under way. Costs a look at every worker with jobs.
    #[must_use]
    pub fn job(&self, id: &JobId) -> Option<JobView<'_>> {
        self.job_at(
            self.agents
                .assignments
                .values()
                .find_map(|jobs| jobs.get(id))?,
        )
    }

    /// The job at a place.
    #[must_use]
    pub fn job_at<'a>(&'a self, (room, dispatch_id, number): &'a JobPlace) -> Option<JobView<'a>> {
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

/// What a worker says of a job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum JobUpdate {
    /// It takes the offer, and its agent will have this identity.
    Accepted(Identity),
    /// It leaves the offer to other workers.
    Declined,
    /// It runs the job. On a new connection, this takes the job over.
    Running,
    /// The job is done, or needs no agent.
    Succeeded,
    /// The job has failed, for this reason.
    Failed(String),
}

/// A change that is about agents.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum AgentCommand {
    /// A worker has registered.
    AddWorker(WorkerId, Worker),
    /// A worker has another load.
    SetLoad(WorkerId, Load),
    /// A worker's connection has ended.
    RemoveWorker(WorkerId),
    /// A worker reports on a job.
    UpdateJob(WorkerId, JobId, JobUpdate),
    /// Asks for an agent.
    CreateDispatch {
        /// Room.
        room: RoomName,
        /// If the room does not exist: create it with these, or refuse if `None`.
        create: Option<CreateRoom>,
        /// For the new dispatch.
        id: DispatchId,
        /// The agent.
        request: Arc<AgentRequest>,
    },
    /// Ends a dispatch and its jobs.
    DeleteDispatch(RoomName, DispatchId),
}
