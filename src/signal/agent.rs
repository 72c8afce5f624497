//! The session of one agent worker, which speaks LiveKit's worker protocol.
//!
//! The replicated state machine assigns jobs to workers. The session watches that state and sends
//! job offers and terminations to its worker. It turns the worker's messages into Raft proposals.
//! The `/agent` task in `flotilla-node` owns the session.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::agent::{
    AgentCommand, AgentRequest, JOB_ATTRIBUTE, Job, JobKey, JobKind, JobPhase, JobUpdate, JobView,
    Load, Pool,
};
use flotilla_model::id::{DispatchId, JobId, UnixMillis, WorkerId};
use flotilla_model::limit::NAME_BYTES_MAX;
use flotilla_model::map::Map;
use flotilla_model::permission::Permission;
use livekit_protocol as proto;
use proto::server_message::Message;
use proto::worker_message::Message as Incoming;

use crate::config::SessionConfig;
use crate::convert;
use crate::token::{self, Claims, VideoGrant};

/// Lifetime of an agent's token in seconds, the same as in LiveKit.
const TOKEN_LIFETIME_S: u64 = 3600;
/// An agent worker's load is written to the Raft log only if it changed by at least this many
/// percentage points.
const LOAD_STEP: u8 = 5;
/// Maximum number of jobs in one `migrate_job` message.
const MIGRATED_MAX: usize = 10_000;

/// Returns whether a token may register an agent worker. It needs the `agent` grant, and must not
/// be a token that a node issued to a participant.
#[must_use]
pub fn may_register(claims: &Claims) -> bool {
    claims.video.as_ref().is_some_and(|video| video.agent)
        && claims.rejoins.is_none()
        && !claims.attributes.contains_key(JOB_ATTRIBUTE)
}

/// An action that the node performs in response to an agent worker's message.
#[derive(Debug)]
pub enum Step {
    /// Sends a message to the agent worker.
    Send(Box<Message>),
    /// Proposes a command through Raft, then sends the agent worker the `applied` or `refused`
    /// reply.
    Propose {
        /// The command to propose.
        command: AgentCommand,
        /// The reply if the command is applied.
        applied: Option<Box<Message>>,
        /// The reply if the command is rejected.
        refused: Option<Box<Message>>,
    },
    /// Counts an invalid message under the given metric label.
    Discard(&'static str),
}

/// The protocol state of one agent worker's connection.
#[derive(Debug)]
pub struct WorkerSession {
    /// The agent worker's id in the replicated state.
    pub id: WorkerId,
    /// The pool of interchangeable agent workers that this worker belongs to. Jobs are dispatched
    /// per pool.
    pub pool: Pool,
    config: Arc<SessionConfig>,
    /// The API key that signed the agent worker's token. The same key signs the room tokens for
    /// this worker's jobs.
    api_key: String,
    permission: Permission,
    load: Load,
    /// The jobs assigned to the agent worker as of the last call to [`Self::follow`].
    assigned: Map<JobId, JobKey>,
    /// The time at which each assigned job was offered to the agent worker.
    offered: BTreeMap<JobId, UnixMillis>,
}

impl WorkerSession {
    /// Creates a session from an agent worker's first message.
    ///
    /// # Errors
    ///
    /// Returns the reason if the message is not a valid registration.
    pub fn register(
        id: WorkerId,
        claims: &Claims,
        config: Arc<SessionConfig>,
        first: proto::WorkerMessage,
    ) -> Result<Self, &'static str> {
        let Some(Incoming::Register(request)) = first.message else {
            return Err("the first message must be a registration");
        };
        let kind = [JobKind::Room, JobKind::Publisher, JobKind::Participant]
            .into_iter()
            .find(|kind| *kind as i32 == request.r#type);
        let default_permission = Permission {
            can_update_metadata: true,
            ..Claims::default().permission()
        };
        Ok(Self {
            id,
            pool: Pool {
                agent_name: request.agent_name,
                deployment: request.deployment,
                namespace: request.namespace.unwrap_or_default(),
                kind: kind.ok_or("the job type is not known")?,
            },
            config,
            api_key: claims.iss.clone(),
            permission: Permission {
                agent: true,
                ..request
                    .allowed_permissions
                    .as_ref()
                    .map_or(default_permission, convert::permission)
            },
            load: Load::default(),
            assigned: Map::new(),
            offered: BTreeMap::new(),
        })
    }

    /// Returns the agent worker's registration response. Send it after the registration is
    /// committed through Raft.
    #[must_use]
    pub fn registered(&self) -> Message {
        Message::Register(proto::RegisterWorkerResponse {
            worker_id: self.id.to_string(),
            server_info: Some(convert::server_info(&self.config)),
            endpoint_settings: None,
        })
    }

    /// Returns whether the agent worker's jobs may have changed since the last call to
    /// [`Self::follow`].
    #[must_use]
    pub fn has_job_changes(&self, state: &State) -> bool {
        let assigned = state.agents.assignments.get(&self.id);
        assigned.map_or(!self.assigned.is_empty(), |all| !all.ptr_eq(&self.assigned))
    }

    /// Updates the agent worker's jobs from the replicated `state`. Returns a job offer for each
    /// new job, and a termination message for each removed job.
    pub fn follow(&mut self, state: &State) -> Vec<Message> {
        let assigned = state
            .agents
            .assignments
            .get(&self.id)
            .cloned()
            .unwrap_or_default();
        // Terminate a job only if it is gone from the replicated state. A job also loses its
        // assignment when the worker declines it or reconnects, and then needs no termination.
        let ended = self
            .assigned
            .keys()
            .filter(|id| !assigned.contains_key(*id) && state.job(id).is_none());
        let mut messages: Vec<_> = ended.map(termination).collect();
        self.offered.retain(|id, _| assigned.contains_key(id));
        for (id, view) in assigned
            .iter()
            .filter_map(|(id, place)| Some((id, state.job_at(place)?)))
        {
            let at = view.job.updated_at;
            if matches!(view.job.phase, JobPhase::Offered(_))
                && self.offered.insert(id.clone(), at) != Some(at)
            {
                let job = Some(job_in_room(view, &self.config));
                messages.push(Message::Availability(proto::AvailabilityRequest {
                    job,
                    resuming: view.job.attempt > 1,
                }));
            }
        }
        self.assigned = assigned;
        messages
    }

    /// Handles a message from a registered agent worker.
    pub fn handle(
        &mut self,
        now: UnixMillis,
        state: &State,
        message: proto::WorkerMessage,
    ) -> Vec<Step> {
        let step = match message.message {
            Some(Incoming::Ping(ping)) => {
                let pong = proto::WorkerPong {
                    last_timestamp: ping.timestamp,
                    timestamp: convert::millis(now),
                };
                Some(Step::Send(Box::new(Message::Pong(pong))))
            }
            Some(Incoming::UpdateWorker(status)) => self.handle_status(&status),
            Some(Incoming::Availability(answer)) => Some(
                self.handle_availability(now, state, answer)
                    .unwrap_or(Step::Discard("late_answer")),
            ),
            Some(Incoming::UpdateJob(report)) => {
                let update = match report.status() {
                    proto::JobStatus::JsPending | proto::JobStatus::JsRunning => JobUpdate::Running,
                    proto::JobStatus::JsSuccess => JobUpdate::Succeeded,
                    proto::JobStatus::JsFailed => JobUpdate::Failed(
                        report.error[..report.error.floor_char_boundary(NAME_BYTES_MAX)].to_owned(),
                    ),
                };
                self.report(state, report.job_id.into(), update)
            }
            Some(Incoming::MigrateJob(jobs)) => {
                let ids = jobs.job_ids.into_iter().take(MIGRATED_MAX);
                return ids
                    .filter_map(|id| self.report(state, id.into(), JobUpdate::Running))
                    .collect();
            }
            Some(Incoming::Register(_) | Incoming::SimulateJob(_)) | None => {
                Some(Step::Discard("unsupported"))
            }
        };
        step.into_iter().collect()
    }

    /// Returns a Raft command that updates the agent worker's load, if it differs enough from the
    /// replicated value.
    #[must_use]
    pub fn load_update(&self, state: &State) -> Option<AgentCommand> {
        let (known, load) = (state.agents.workers.get(&self.id)?.load, self.load);
        let differs = (known.is_full, known.jobs) != (load.is_full, load.jobs)
            || known.percent.abs_diff(load.percent) >= LOAD_STEP;
        differs.then(|| AgentCommand::SetLoad(self.id.clone(), load))
    }

    /// Stores the agent worker's reported status. A load outside 0 to 1 is treated as 100 %.
    fn handle_status(&mut self, status: &proto::UpdateWorkerStatus) -> Option<Step> {
        let is_valid = (0.0..=1.0).contains(&status.load);
        let is_full = status.status.map_or(self.load.is_full, |status| {
            status != proto::WorkerStatus::WsAvailable as i32
        });
        self.load = Load {
            percent: if is_valid {
                (status.load * 100.0).round() as u8
            } else {
                100
            },
            jobs: self.assigned.len() as u32,
            is_full: is_full || status.draining,
        };
        (!is_valid).then_some(Step::Discard("bad_load"))
    }

    fn handle_availability(
        &self,
        now: UnixMillis,
        state: &State,
        mut answer: proto::AvailabilityResponse,
    ) -> Option<Step> {
        let id = JobId(answer.job_id.clone());
        let view = state
            .job(&id)
            .filter(|view| view.job.phase == JobPhase::Offered(self.id.clone()))?;
        if answer.participant_identity.is_empty() {
            answer.participant_identity = format!("agent-{id}");
        }
        let (update, applied) = if answer.terminate {
            (JobUpdate::Succeeded, None)
        } else if answer.available {
            (
                JobUpdate::Accepted(answer.participant_identity.clone().into()),
                self.assignment(now, view, answer),
            )
        } else {
            (JobUpdate::Declined, None)
        };
        Some(Step::Propose {
            command: AgentCommand::UpdateJob(self.id.clone(), id, update),
            applied,
            refused: None,
        })
    }

    fn assignment(
        &self,
        now: UnixMillis,
        view: JobView<'_>,
        answer: proto::AvailabilityResponse,
    ) -> Option<Box<Message>> {
        let job = Job {
            phase: JobPhase::Running(self.id.clone()),
            identity: answer.participant_identity.clone().into(),
            ..view.job.clone()
        };
        let own = [
            ("lk.agent_name", self.pool.agent_name.clone()),
            (JOB_ATTRIBUTE, format!("{}:{}", job.id(), job.attempt)),
        ];
        let mut claims = Claims {
            sub: answer.participant_identity,
            name: answer.participant_name,
            kind: "agent".to_owned(),
            metadata: answer.participant_metadata,
            attributes: answer
                .participant_attributes
                .into_iter()
                .chain(own.map(|(key, value)| (key.to_owned(), value)))
                .collect(),
            video: Some(VideoGrant {
                room_join: true,
                room: view.room.name.to_string(),
                ..VideoGrant::default()
            }),
            ..Claims::valid_for(now, TOKEN_LIFETIME_S)
        };
        claims.set_permission(&self.permission);
        Some(Box::new(Message::Assignment(proto::JobAssignment {
            job: Some(job_in_room(JobView { job: &job, ..view }, &self.config)),
            url: None,
            token: token::create(
                claims,
                &self.api_key,
                self.config.keys.secret(&self.api_key)?,
            )
            .ok()?,
        })))
    }

    /// Handles an agent worker's job status update. Terminates a running job if the replicated
    /// state machine rejects the update.
    fn report(&self, state: &State, id: JobId, update: JobUpdate) -> Option<Step> {
        let runs = update == JobUpdate::Running;
        let refused = runs.then(|| Box::new(termination(&id)));
        let Some(JobView { job, .. }) = state.job(&id) else {
            return refused.map(Step::Send);
        };
        let is_known = runs && job.due.is_none() && job.phase == JobPhase::Running(self.id.clone());
        (!is_known).then(|| Step::Propose {
            command: AgentCommand::UpdateJob(self.id.clone(), id, update),
            applied: None,
            refused,
        })
    }
}

fn termination(id: &JobId) -> Message {
    Message::Termination(proto::JobTermination {
        job_id: id.to_string(),
    })
}

/// Converts a job to protobuf, with the current state of its room and participant.
pub(crate) fn job_in_room(view: JobView<'_>, config: &SessionConfig) -> proto::Job {
    let room = convert::room(view.room, &config.enabled_codecs);
    let mut job = job_info(
        Some(room),
        (view.dispatch_id, &view.dispatch.request),
        view.job,
    );
    job.participant = view
        .room
        .target_of(view.job)
        .map(|one| convert::participant_info(one, &config.region))
        .or(job.participant);
    job
}

#[expect(deprecated, reason = "older workers have namespaces")]
pub(crate) fn job_info(
    room: Option<proto::Room>,
    (dispatch, request): (&DispatchId, &AgentRequest),
    job: &Job,
) -> proto::Job {
    let (status, error) = match &job.phase {
        JobPhase::Pending | JobPhase::Offered(_) => (proto::JobStatus::JsPending, ""),
        JobPhase::Running(_) | JobPhase::Detached(_) => (proto::JobStatus::JsRunning, ""),
        JobPhase::Succeeded => (proto::JobStatus::JsSuccess, ""),
        JobPhase::Failed(error) => (proto::JobStatus::JsFailed, error.as_str()),
    };
    proto::Job {
        id: job.id().0,
        dispatch_id: dispatch.to_string(),
        r#type: job.pool.kind as i32,
        room,
        participant: job
            .target
            .as_ref()
            .map(|(identity, sid)| convert::named_info(identity, sid)),
        namespace: job.pool.namespace.clone(),
        metadata: request.metadata.clone(),
        agent_name: request.agent_name.clone(),
        deployment: request.deployment.clone(),
        attributes: request.attributes.clone().into_iter().collect(),
        state: Some(proto::JobState {
            status: status as i32,
            error: error.to_owned(),
            started_at: nanos(job.started_at),
            ended_at: if job.has_ended() {
                nanos(job.updated_at)
            } else {
                0
            },
            updated_at: nanos(job.updated_at),
            participant_identity: job.identity.to_string(),
            worker_id: job.worker().map(ToString::to_string).unwrap_or_default(),
            agent_id: String::new(),
        }),
        ..proto::Job::default()
    }
}

/// Converts a time to Unix nanoseconds, the unit of job and dispatch timestamps.
pub(crate) fn nanos(at: UnixMillis) -> i64 {
    convert::millis(at).saturating_mul(1_000_000)
}
