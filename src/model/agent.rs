//! Agents: workers, the dispatches of rooms, and their jobs.
//!
//! ```text
//! Pending ─► Offered ─► Running ⇄ Detached ─► Ended
//!    ▲──────────┴──────────┴─────────┘   declined, failed, or worker and agent are gone
//! ```
//! [`crate::apply`] chooses the workers. The node with a worker's connection follows
//! [`Agents::assignments`], and proposes the worker's answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::State;
use crate::command::CreateRoom;
use crate::encoding::adapter;
use crate::id::{
    BootId, DispatchId, Identity, JobId, NodeId, ParticipantSid, Region, RoomName, UnixMillis,
    WorkerId,
};
use crate::map::Map;
use crate::room::Room;

/// Attribute in an agent's token that names its job, as `JOB:ATTEMPT`.
pub const JOB_ATTRIBUTE: &str = "lk.agent.job_attempt";

/// `livekit.JobType`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug, Default)]
pub enum JobKind {
    /// One job for a room.
    #[default]
    #[n(0)]
    Room = 0,
    /// One for each participant that publishes.
    #[n(1)]
    Publisher = 1,
    /// One for each participant.
    #[n(2)]
    Participant = 2,
}

/// Workers of one pool can take each other's jobs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug, Default)]
pub struct Pool {
    /// Empty: the agent is sent to every new room that names no agents.
    #[n(0)]
    pub agent_name: String,
    /// Tells versions of one agent apart.
    #[n(1)]
    pub deployment: String,
    /// Each namespace gets its own jobs.
    #[n(2)]
    pub namespace: String,
    /// What gets a job.
    #[n(3)]
    pub kind: JobKind,
}

/// What a worker has last said of itself.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Load {
    /// 0 to 100.
    #[n(0)]
    pub percent: u8,
    /// The jobs that it had then.
    #[n(1)]
    pub jobs: u32,
    /// It takes no further job.
    #[n(2)]
    pub is_full: bool,
}

/// One connection of a worker process.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Worker {
    /// Node with the connection.
    #[n(0)]
    pub node: NodeId,
    /// Start of that node.
    #[n(1)]
    pub boot: BootId,
    /// Its pool.
    #[n(2)]
    pub pool: Pool,
    /// Its load.
    #[n(3)]
    pub load: Load,
}

/// Which agent a room asks for (`livekit.RoomAgentDispatch`).
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct AgentRequest {
    /// See [`Pool`].
    #[n(0)]
    pub agent_name: String,
    /// See [`Pool`].
    #[n(1)]
    pub deployment: String,
    /// For the jobs.
    #[n(2)]
    pub metadata: String,
    /// For the jobs.
    #[n(3)]
    pub attributes: BTreeMap<String, String>,
    /// A job that fails is not run again.
    #[n(4)]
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
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Dispatch {
    /// What was asked for.
    #[cbor(n(0), with = "adapter")]
    pub request: Arc<AgentRequest>,
    /// When.
    #[n(1)]
    pub created_at: UnixMillis,
    /// The region that schedules its jobs; `None`: this one.
    #[n(2)]
    pub imported_from: Option<Region>,
    /// Rises when another region takes it over.
    #[n(3)]
    pub term: u32,
    /// Its jobs, by [`Job::number`].
    #[cbor(n(4), with = "adapter")]
    pub jobs: Map<u64, Arc<Job>>,
}

/// Where a job is in its life.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum JobPhase {
    /// It waits for a worker.
    #[n(0)]
    Pending,
    /// This worker is asked.
    #[n(1)]
    Offered(#[n(0)] WorkerId),
    /// This worker has accepted it.
    #[n(2)]
    Running(#[n(0)] WorkerId),
    /// This worker's connection has ended. The agent may still be in the room.
    #[n(3)]
    Detached(#[n(0)] WorkerId),
    /// It is over.
    #[n(4)]
    Succeeded,
    /// It is over, for this reason.
    #[n(5)]
    Failed(#[n(0)] String),
}

/// The work of one agent.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Job {
    /// The same for all attempts.
    #[n(0)]
    pub number: u64,
    /// Counts from 1.
    #[n(1)]
    pub attempt: u32,
    /// The workers that can run it.
    #[n(2)]
    pub pool: Pool,
    /// The participant that it is for; `None`: the room.
    #[n(3)]
    pub target: Option<(Identity, ParticipantSid)>,
    /// Its phase.
    #[n(4)]
    pub phase: JobPhase,
    /// When the phase ends by itself.
    #[n(5)]
    pub due: Option<UnixMillis>,
    /// The agent's identity in this attempt; empty until a worker accepts.
    #[n(6)]
    pub identity: Identity,
    /// When this attempt was first offered, and then when a worker accepted it.
    #[n(7)]
    pub started_at: UnixMillis,
    /// When the phase began.
    #[n(8)]
    pub updated_at: UnixMillis,
    /// Attempts in a row that failed soon after their start.
    #[n(9)]
    pub failures: u32,
    /// Workers that were asked in this round.
    #[n(10)]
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
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Agents {
    /// The workers of all regions.
    #[cbor(n(0), with = "adapter")]
    pub workers: Map<WorkerId, Arc<Worker>>,
    /// When a worker without an agent name last came or went.
    #[n(1)]
    pub(crate) unnamed_seen_at: Option<UnixMillis>,
    /// The jobs of each worker, also of workers that are gone; derived.
    #[cbor(skip)]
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
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum JobUpdate {
    /// It takes the offer, and its agent will have this identity.
    #[n(0)]
    Accepted(#[n(0)] Identity),
    /// It leaves the offer to other workers.
    #[n(1)]
    Declined,
    /// It runs the job. On a new connection, this takes the job over.
    #[n(2)]
    Running,
    /// The job is done, or needs no agent.
    #[n(3)]
    Succeeded,
    /// The job has failed, for this reason.
    #[n(4)]
    Failed(#[n(0)] String),
}

/// A change that is about agents.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum AgentCommand {
    /// A worker has registered.
    #[n(0)]
    AddWorker(#[n(0)] WorkerId, #[n(1)] Worker),
    /// A worker has another load.
    #[n(1)]
    SetLoad(#[n(0)] WorkerId, #[n(1)] Load),
    /// A worker's connection has ended.
    #[n(2)]
    RemoveWorker(#[n(0)] WorkerId),
    /// A worker reports on a job.
    #[n(3)]
    UpdateJob(#[n(0)] WorkerId, #[n(1)] JobId, #[n(2)] JobUpdate),
    /// Asks for an agent.
    #[n(4)]
    CreateDispatch {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// If the room does not exist: create it with these, or refuse if `None`.
        #[n(1)]
        create: Option<CreateRoom>,
        /// For the new dispatch.
        #[n(2)]
        id: DispatchId,
        /// The agent.
        #[cbor(n(3), with = "adapter")]
        request: Arc<AgentRequest>,
    },
    /// Ends a dispatch and its jobs.
    #[n(5)]
    DeleteDispatch(#[n(0)] RoomName, #[n(1)] DispatchId),
}
