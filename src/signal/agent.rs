//! The session of one agent worker, which speaks LiveKit's worker protocol.
//!
//! The replicated state machine assigns jobs to workers. The session watches that state and sends
//! job offers and terminations to its worker. It turns the worker's messages into Raft proposals.
//! The `/agent` task in `flotilla-node` owns the session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::agent::{
    AgentCommand, JOB_ATTRIBUTE, JobKey, JobKind, JobPhase, JobUpdate, JobView, Load, Pool,
    Progress,
};
use flotilla_model::command::Rejection;
use flotilla_model::encoding::digest;
use flotilla_model::id::{JobId, UnixMillis, WorkerId};
use flotilla_model::limit::NAME_BYTES_MAX;
use flotilla_model::map::Map;
use flotilla_model::permission::Permission;
use livekit_protocol as proto;
use prost::Message as _;
use proto::server_message::Message;
use proto::worker_message::Message as Incoming;

use crate::api::{ApiError, Format};
use crate::config::SessionConfig;
use crate::convert::{self, job_in_room, nanos};
use crate::token::{self, Claims, VideoGrant};

mod job_token;

/// Lifetime of an agent's token in seconds, the same as in LiveKit.
const TOKEN_LIFETIME_S: u64 = 3600;
/// An agent worker's load is written to the Raft log only if it changed by at least this many
/// percentage points.
const LOAD_STEP: u8 = 5;
/// Maximum number of jobs in one `migrate_job` message.
const MIGRATED_MAX: usize = 10_000;
/// Maximum number of unanswered offers for `simulate_job`. Beyond it, the oldest is dropped.
const SIMULATED_MAX: usize = 64;

/// Returns whether a token may register an agent worker. It needs the `agent` grant. A worker gets the jobs of
/// all rooms, so the token must be bound to none.
#[must_use]
pub fn may_register(claims: &Claims) -> bool {
    (claims.video.as_ref())
        .is_some_and(|video| video.agent && video.room.is_empty() && !video.room_join)
}

/// Decodes a worker's message. Text frames contain JSON, and binary frames contain protobuf.
///
/// # Errors
///
/// Returns `malformed` if the payload is not a `WorkerMessage`.
pub fn decode(format: Format, payload: &[u8]) -> Result<proto::WorkerMessage, ApiError> {
    format.read(payload)
}

/// Encodes a message for a worker, which expects the format of its own last message. Returns `None` if JSON
/// cannot express one of its timestamps.
#[must_use]
pub fn encode(format: Format, message: Message) -> Option<Vec<u8>> {
    let message = proto::ServerMessage {
        message: Some(message),
    };
    match format {
        Format::Protobuf => Some(message.encode_to_vec()),
        Format::Json => crate::json::write_compact(&message),
    }
}

/// Returns the response if `message` is a ping. A worker may ping before it registers.
#[must_use]
pub fn pong_for(message: &proto::WorkerMessage, now: UnixMillis) -> Option<Message> {
    let Some(Incoming::Ping(ping)) = &message.message else {
        return None;
    };
    Some(Message::Pong(proto::WorkerPong {
        last_timestamp: ping.timestamp,
        timestamp: convert::millis(now),
    }))
}

/// An action that the node performs in response to an agent worker's message.
#[derive(Debug)]
pub enum Step {
    /// Sends a message to the agent worker.
    Send(Box<Message>),
    /// Proposes a command through Raft.
    Propose {
        /// The command to propose.
        command: AgentCommand,
        /// The reply if the command is applied.
        applied: Option<Box<Message>>,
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
    /// The claims of the agent worker's token. Its API key signs the room tokens for this worker's jobs.
    claims: Box<Claims>,
    permission: Permission,
    load: Load,
    /// The jobs assigned to the agent worker as of the last call to [`Self::follow`].
    assigned: Map<JobId, JobKey>,
    /// The jobs that were waiting for a worker when this one registered.
    initial: Option<Map<JobId, JobKey>>,
    /// The time at which each assigned job was offered to the agent worker.
    offered: BTreeMap<JobId, UnixMillis>,
    /// The assigned jobs whose agents have joined.
    joined: BTreeSet<JobId>,
    /// The assigned jobs that the worker has declined or ended. They need no termination.
    released: BTreeSet<JobId>,
    /// Unanswered offers for `simulate_job`. Such jobs have no dispatch, and are not replicated.
    simulated: VecDeque<proto::Job>,
    /// The last of those jobs that the worker has accepted.
    accepted_simulations: VecDeque<JobId>,
    /// Number of `simulate_job` requests so far.
    simulations: u64,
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
        let Some(Incoming::Register(mut request)) = first.message else {
            return Err("the first message must be a registration");
        };
        let kind = [JobKind::Room, JobKind::Publisher, JobKind::Participant]
            .into_iter()
            .find(|kind| *kind as i32 == request.r#type);
        // LiveKit does not copy the source restriction into the agent's token.
        if let Some(permission) = &mut request.allowed_permissions {
            permission.can_publish_sources.clear();
        }
        let default_permission = Permission {
            can_update_metadata: true,
            ..Claims::default().permission()
        };
        Ok(Self {
            id,
            pool: Pool {
                project: claims.project.stored(),
                agent_name: request.agent_name,
                deployment: request.deployment,
                namespace: request.namespace.unwrap_or_default(),
                kind: kind.ok_or("the job type is not known")?,
            },
            config,
            claims: Box::new(claims.clone()),
            permission: Permission {
                agent: true,
                ..request
                    .allowed_permissions
                    .as_ref()
                    .map_or(default_permission, convert::permission)
            },
            load: Load::default(),
            assigned: Map::new(),
            initial: None,
            offered: BTreeMap::new(),
            joined: BTreeSet::new(),
            released: BTreeSet::new(),
            simulated: VecDeque::new(),
            accepted_simulations: VecDeque::new(),
            simulations: 0,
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
        // As in LiveKit, a job that never joined its room outlives that room.
        let ended = self.assigned.iter().filter(|(id, (room, ..))| {
            !assigned.contains_key(*id)
                && state.job(id).is_none()
                && !self.released.contains(*id)
                && (self.joined.contains(*id) || state.rooms.contains_key(room))
        });
        let mut messages: Vec<_> = ended.map(|(id, _)| termination(id)).collect();
        self.joined.retain(|id| assigned.contains_key(id));
        self.released.retain(|id| assigned.contains_key(id));
        self.offered.retain(|id, _| assigned.contains_key(id));
        for (id, view) in assigned
            .iter()
            .filter_map(|(id, place)| Some((id, state.job_at(place)?)))
        {
            if view.job.has_joined() {
                self.joined.insert(id.clone());
            }
            let at = view.job.updated_at;
            if matches!(view.job.phase, JobPhase::Offered(_))
                && self.offered.insert(id.clone(), at) != Some(at)
            {
                self.released.remove(id);
                // An offer tells the room's metadata.
                if !self.has_key() {
                    continue;
                }
                let job = Some(self.as_running(job_in_room(view, &self.config)));
                messages.push(Message::Availability(proto::AvailabilityRequest {
                    job,
                    resuming: view.job.attempt > 1,
                }));
            }
        }
        self.initial.get_or_insert_with(|| assigned.clone());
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
            Some(Incoming::Ping(_)) => pong_for(&message, now).map(Box::new).map(Step::Send),
            Some(Incoming::UpdateWorker(status)) => self.handle_status(&status),
            Some(Incoming::Availability(answer)) => self.handle_availability(now, state, answer),
            Some(Incoming::UpdateJob(report)) => {
                let update = match report.status() {
                    proto::JobStatus::JsPending | proto::JobStatus::JsRunning => JobUpdate::Running,
                    proto::JobStatus::JsSuccess => JobUpdate::Succeeded,
                    proto::JobStatus::JsFailed => JobUpdate::Failed(
                        report.error[..report.error.floor_char_boundary(NAME_BYTES_MAX)].to_owned(),
                    ),
                    // Only a server cancels a job.
                    proto::JobStatus::JsCancelled => return vec![Step::Discard("unsupported")],
                };
                self.report(state, report.job_id.into(), update)
            }
            Some(Incoming::MigrateJob(jobs)) => {
                let ids = jobs.job_ids.into_iter().take(MIGRATED_MAX);
                return ids
                    .filter_map(|id| self.report(state, id.into(), JobUpdate::Running))
                    .collect();
            }
            Some(Incoming::SimulateJob(request)) => Some(self.simulate(now, request)),
            Some(Incoming::CreateJobToken(request)) => {
                let mut response = (self.job_token(now, state, &request)).unwrap_or_else(|error| {
                    proto::CreateJobTokenResponse {
                        error,
                        ..Default::default()
                    }
                });
                response.request_id = request.request_id;
                Some(Step::Send(Box::new(Message::CreateJobToken(response))))
            }
            Some(Incoming::Register(_)) | None => Some(Step::Discard("unsupported")),
        };
        step.into_iter().collect()
    }

    /// Signs a token for one of the worker's jobs, with the worker's key. That keeps it within the project.
    fn job_token(
        &self,
        now: UnixMillis,
        state: &State,
        request: &proto::CreateJobTokenRequest,
    ) -> Result<proto::CreateJobTokenResponse, String> {
        let id = JobId(request.job_id.clone());
        // A worker has a new id after it reconnects, and Node's framework does not name its jobs then.
        let is_own = |JobView { job, .. }: JobView<'_>| match &job.phase {
            JobPhase::Offered(worker) | JobPhase::Running(worker) => *worker == self.id,
            JobPhase::Detached(_) => job.pool == self.pool,
            JobPhase::Pending | JobPhase::Succeeded | JobPhase::Failed(_) => false,
        };
        if !state.job(&id).is_some_and(is_own) && !self.accepted_simulations.contains(&id) {
            return Err("the job does not run on this worker".to_owned());
        }
        let claims = job_token::claims(now, &id, &request.claims)?;
        let secret = (self.config.keys.secret_of(&self.claims))
            .ok_or("the worker's API key is no longer valid")?;
        Ok(proto::CreateJobTokenResponse {
            expires_at: claims.exp.unwrap_or_default().cast_signed(),
            token: token::create(claims, &self.claims.iss, &secret)
                .map_err(|error| error.to_string())?,
            ..Default::default()
        })
    }

    /// Returns the step that follows once `reply` is sent. Until the log records an assignment as
    /// sent, the loss of this node retries the job.
    #[must_use]
    pub fn after_reply(&self, state: &State, reply: &Message) -> Option<Step> {
        let Message::Assignment(assignment) = reply else {
            return None;
        };
        let id = JobId(assignment.job.as_ref()?.id.clone());
        Some(match state.job(&id) {
            Some(_) => self.propose(id, JobUpdate::Assigned, None),
            None => Step::Send(Box::new(termination(&id))),
        })
    }

    /// Handles the worker's close frame. A worker closes after it has stopped its jobs, or to
    /// reconnect. Unreported jobs without an agent are therefore never retried.
    #[must_use]
    pub fn handle_close(&self, state: &State) -> Vec<Step> {
        let views = self.assigned.values().filter_map(|key| state.job_at(key));
        views
            .filter(|view| view.job.worker() == Some(&self.id) && view.job.reported_at.is_none())
            .filter_map(|JobView { job, .. }| {
                let update = match job.progress? {
                    Progress::Joined | Progress::WorkerClosed => return None,
                    Progress::Assigned => JobUpdate::WorkerClosed,
                    Progress::Left => JobUpdate::Succeeded,
                    Progress::Lost => JobUpdate::Failed("the worker has stopped".to_owned()),
                };
                Some(self.propose(job.id(), update, None))
            })
            .collect()
    }

    /// Whether the API key of the worker's token is still valid. Without it, the worker keeps its jobs and gets no
    /// new one.
    fn has_key(&self) -> bool {
        self.config.keys.secret_of(&self.claims).is_some()
    }

    /// Declines the jobs that were offered before the log knew that the worker's API key is gone.
    ///
    /// A refusal fails the job unless the scheduler sees the worker as full, so it waits for that entry.
    /// Another region learns of it at an unknown time, so its offers run into their timeout instead.
    pub fn decline_without_key(&mut self, state: &State) -> Vec<Step> {
        let known = state.agents.workers.get(&self.id);
        if !known.is_some_and(|known| known.load.is_full) || self.has_key() {
            return Vec::new();
        }
        let offered = JobPhase::Offered(self.id.clone());
        let is_open =
            |view: JobView<'_>| view.job.phase == offered && view.dispatch.imported_from.is_none();
        let open: Vec<_> = (self.offered.keys())
            .filter(|id| !self.released.contains(*id) && state.job(id).is_some_and(is_open))
            .cloned()
            .collect();
        self.released.extend(open.iter().cloned());
        open.into_iter()
            .map(|id| self.propose(id, JobUpdate::Declined, None))
            .collect()
    }

    /// Returns a Raft command that updates the agent worker's load, if it differs enough from the
    /// replicated value.
    #[must_use]
    pub fn load_update(&self, state: &State) -> Option<AgentCommand> {
        let known = state.agents.workers.get(&self.id)?.load;
        let mut load = self.load;
        // LiveKit gives no job to a fully loaded worker, whatever its status says.
        load.is_full |= load.percent == 100 || !self.has_key();
        let differs = (known.is_full, known.jobs) != (load.is_full, load.jobs)
            || known.percent.abs_diff(load.percent) >= LOAD_STEP;
        differs.then(|| AgentCommand::SetLoad(self.id.clone(), load))
    }

    /// Stores the agent worker's reported status. The load is clamped to 0 to 1, and a worker
    /// that reports NaN is asked last.
    fn handle_status(&mut self, status: &proto::UpdateWorkerStatus) -> Option<Step> {
        let is_valid = (0.0..=1.0).contains(&status.load);
        let is_full = status.status.map_or(self.load.is_full, |status| {
            status != proto::WorkerStatus::WsAvailable as i32
        });
        self.load = Load {
            percent: if status.load.is_nan() {
                99
            } else {
                (status.load.clamp(0.0, 1.0) * 100.0) as u8
            },
            jobs: self.assigned.len() as u32,
            is_full: is_full || status.draining,
        };
        (!is_valid).then_some(Step::Discard("bad_load"))
    }

    /// Offers the worker a job in a room of its choice. Like LiveKit, ignores the requested type.
    #[expect(deprecated, reason = "older workers have namespaces")]
    fn simulate(&mut self, now: UnixMillis, request: proto::SimulateJobRequest) -> Step {
        let Some(room) = &request.room else {
            return Step::Discard("no_room");
        };
        // On LiveKit no dispatch waits for a worker, so the room expects only one agent.
        let mut initial = self.initial.iter().flatten();
        if initial
            .any(|(id, (name, ..))| name.name() == room.name && self.assigned.contains_key(id))
        {
            return Step::Discard("already_dispatched");
        }
        self.simulations += 1;
        let kind = request
            .participant
            .as_ref()
            .map_or(JobKind::Room, |_| JobKind::Publisher);
        let job = self.as_running(proto::Job {
            id: format!("AJ_{:016x}", digest(&(&self.id, self.simulations))),
            r#type: kind as i32,
            room: request.room,
            participant: request.participant,
            namespace: self.pool.namespace.clone(),
            agent_name: self.pool.agent_name.clone(),
            state: Some(proto::JobState {
                started_at: nanos(now),
                updated_at: nanos(now),
                ..proto::JobState::default()
            }),
            ..proto::Job::default()
        });
        self.simulated.truncate(SIMULATED_MAX - 1);
        self.simulated.push_front(job.clone());
        Step::Send(Box::new(Message::Availability(
            proto::AvailabilityRequest {
                job: Some(job),
                resuming: false,
            },
        )))
    }

    /// Marks a job as running on this worker. LiveKit does so already in the offer.
    fn as_running(&self, mut job: proto::Job) -> proto::Job {
        job.enable_recording = self.config.records_agents(&self.claims.project);
        job.enable_redaction = self.config.user_data_redaction;
        let state = job.state.get_or_insert_default();
        state.set_status(proto::JobStatus::JsRunning);
        state.worker_id = self.id.to_string();
        job
    }

    fn handle_availability(
        &mut self,
        now: UnixMillis,
        state: &State,
        mut answer: proto::AvailabilityResponse,
    ) -> Option<Step> {
        let id = JobId(answer.job_id.clone());
        let accepts = answer.available && !answer.terminate;
        if accepts && !self.has_key() {
            // `decline_without_key` answers for the worker.
            return None;
        }
        if answer.participant_identity.is_empty() {
            answer.participant_identity = format!("agent-{id}");
        }
        if let Some(index) = self.simulated.iter().position(|job| job.id == id.0) {
            let job = self.simulated.remove(index)?;
            if !accepts {
                return None;
            }
            self.accepted_simulations.truncate(SIMULATED_MAX - 1);
            self.accepted_simulations.push_front(id);
            return self.assignment(now, (job, 1), answer).map(Step::Send);
        }
        let offered = state
            .job(&id)
            .filter(|view| view.job.phase == JobPhase::Offered(self.id.clone()));
        let Some(view) = offered else {
            return Some(Step::Discard("late_answer"));
        };
        if accepts {
            let update = JobUpdate::Accepted(answer.participant_identity.clone().into());
            let job = self.as_running(job_in_room(view, &self.config));
            let assignment = self.assignment(now, (job, view.job.attempt), answer);
            return Some(self.propose(id, update, assignment));
        }
        self.released.insert(id.clone());
        let update = if answer.terminate {
            JobUpdate::Succeeded
        } else {
            JobUpdate::Declined
        };
        Some(self.propose(id, update, None))
    }

    fn assignment(
        &self,
        now: UnixMillis,
        (mut job, attempt): (proto::Job, u32),
        answer: proto::AvailabilityResponse,
    ) -> Option<Box<Message>> {
        let state = job.state.get_or_insert_default();
        state
            .participant_identity
            .clone_from(&answer.participant_identity);
        let own = [
            ("lk.agent_name", self.pool.agent_name.clone()),
            (JOB_ATTRIBUTE, format!("{}:{attempt}", job.id)),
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
                room: job.room.as_ref()?.name.clone(),
                ..VideoGrant::default()
            }),
            ..Claims::valid_for(now, TOKEN_LIFETIME_S)
        };
        claims.set_permission(&self.permission);
        Some(Box::new(Message::Assignment(proto::JobAssignment {
            job: Some(job),
            url: None,
            token: token::create(
                claims,
                &self.claims.iss,
                &self.config.keys.secret_of(&self.claims)?,
            )
            .ok()?,
        })))
    }

    /// Handles a job status update. Terminates an attempt that a retry has superseded. Other
    /// unknown jobs continue, because development tools start jobs without a dispatch.
    fn report(&mut self, state: &State, id: JobId, update: JobUpdate) -> Option<Step> {
        let Some(JobView { job, .. }) = state.job(&id) else {
            // The worker may have reconnected to a region that lacks the job's room.
            let may_be_elsewhere =
                update == JobUpdate::Running && state.regions.own.is_some() && id.parts().is_some();
            return terminate_if_superseded(state, &id, &update)
                .map(Step::Send)
                .or_else(|| may_be_elsewhere.then(|| self.propose(id, update, None)));
        };
        let runs = update == JobUpdate::Running;
        if !runs {
            self.released.insert(id.clone());
        }
        let is_known =
            runs && job.reported_at.is_some() && job.phase == JobPhase::Running(self.id.clone());
        (!is_known).then(|| self.propose(id, update, None))
    }

    fn propose(&self, id: JobId, update: JobUpdate, applied: Option<Box<Message>>) -> Step {
        Step::Propose {
            command: AgentCommand::UpdateJob(self.id.clone(), id, update),
            applied,
        }
    }
}

/// Returns the reply for a worker whose `command` was rejected. The session had checked the report against a
/// state that was behind the log. `state` must include the cause of the rejection,
/// unless another region has answered [`Rejection::TokenRevoked`] for a superseded attempt.
#[must_use]
pub fn reply_to_rejected(
    state: &State,
    command: &AgentCommand,
    rejection: &Rejection,
) -> Option<Box<Message>> {
    let AgentCommand::UpdateJob(_, id, update) = command else {
        return None;
    };
    if *rejection == Rejection::TokenRevoked && *update == JobUpdate::Running {
        return Some(Box::new(termination(id)));
    }
    terminate_if_superseded(state, id, update)
}

fn terminate_if_superseded(state: &State, id: &JobId, update: &JobUpdate) -> Option<Box<Message>> {
    (*update == JobUpdate::Running && state.is_superseded(id)).then(|| Box::new(termination(id)))
}

fn termination(id: &JobId) -> Message {
    Message::Termination(proto::JobTermination {
        job_id: id.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::{Command, LoggedCommand};
    use flotilla_model::fixture::node;
    use flotilla_model::fixture::services::{add_worker, dispatch, jobs, report};
    use flotilla_model::id::RequestId;

    use super::*;

    fn apply(state: &mut State, at: u64, command: Command) -> bool {
        let entry = LoggedCommand {
            at: UnixMillis(at),
            request: RequestId(u128::from(state.revision.0) + 1),
            command,
            origin: None,
        };
        state.apply(&entry).result.is_ok()
    }

    #[test]
    fn only_the_worker_of_a_job_gets_its_token_and_only_with_a_valid_key() {
        let mut state = State::default();
        for command in [
            Command::PutNode(node(1)),
            add_worker("w1", &node(1)),
            dispatch("r"),
        ] {
            assert!(apply(&mut state, 1, command));
        }
        let offered = jobs(&state).remove(0);
        let job = offered.id();
        let accepted = report("w1", &offered, JobUpdate::Accepted("agent".into()));
        assert!(apply(&mut state, 2, accepted));
        let config = Arc::new(crate::fixture::config());
        let (key, secret) = config.keys.pairs()[0].clone();
        let now = UnixMillis(1_000_000);
        let token = token::create(Claims::valid_for(now, 60), &key, &secret).expect("is signed");
        let claims = token::verify(&token, &config.keys, now).expect("is valid");
        let from_worker = |message| proto::WorkerMessage {
            message: Some(message),
        };
        let ask = |worker: &str, job: &str| {
            let first = from_worker(Incoming::Register(Default::default()));
            let mut session =
                WorkerSession::register(worker.into(), &claims, config.clone(), first)
                    .expect("is valid");
            let request = from_worker(Incoming::CreateJobToken(proto::CreateJobTokenRequest {
                request_id: "7".into(),
                job_id: job.into(),
                claims: r#"{"observability":{"write":true}}"#.into(),
            }));
            match session.handle(now, &state, request).pop() {
                Some(Step::Send(reply)) => match *reply {
                    Message::CreateJobToken(reply) => reply,
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }
        };
        let given = ask("w1", job.as_str());
        assert_eq!(
            (&*given.request_id, &*given.error, given.expires_at),
            ("7", "", 1_600)
        );
        let verified = token::verify(&given.token, &config.keys, now).expect("is valid");
        assert_eq!((&verified.job, &verified.iss), (&job.0, &key));
        let mut refused = vec![ask("w2", job.as_str()), ask("w1", "AJ_absent")];
        config.keys.replace(Vec::new());
        refused.push(ask("w1", job.as_str()));
        for reply in refused {
            assert!(reply.token.is_empty() && !reply.error.is_empty() && reply.request_id == "7");
        }
    }

    #[test]
    fn job_waits_for_another_worker_if_the_key_of_its_only_one_is_removed() {
        for answers in [false, true] {
            let mut state = State::default();
            let commands = [
                Command::PutNode(node(1)),
                add_worker("w1", &node(1)),
                dispatch("r"),
            ];
            for command in commands {
                assert!(apply(&mut state, 1, command));
            }
            let from_worker = |message| proto::WorkerMessage {
                message: Some(message),
            };
            let mut session = WorkerSession::register(
                "w1".into(),
                &Claims::default(),
                Arc::new(crate::fixture::config()),
                from_worker(Incoming::Register(Default::default())),
            )
            .expect("a valid registration");
            assert_eq!(session.follow(&state), []);
            let mut steps = session.decline_without_key(&state);
            if answers {
                let answer = Incoming::Availability(proto::AvailabilityResponse {
                    job_id: jobs(&state)[0].id().to_string(),
                    available: true,
                    ..Default::default()
                });
                steps.extend(session.handle(UnixMillis(1), &state, from_worker(answer)));
            }
            assert!(steps.is_empty(), "{steps:?}");

            let full = session.load_update(&state).expect("a load update");
            assert!(apply(&mut state, 1, full.into()));
            let Ok([Step::Propose { command, .. }]) =
                <[Step; 1]>::try_from(session.decline_without_key(&state))
            else {
                panic!("expected one refusal");
            };
            assert!(apply(&mut state, 1, command.into()));
            assert_eq!(jobs(&state)[0].phase, JobPhase::Pending);
        }
    }

    #[test]
    fn rejected_claim_terminates_an_attempt_that_was_superseded_meanwhile() {
        let mut state = State::default();
        for command in [
            Command::PutNode(node(1)),
            add_worker("w1", &node(1)),
            dispatch("r"),
            add_worker("w2", &node(1)),
        ] {
            assert!(apply(&mut state, 1, command));
        }
        let job = jobs(&state).remove(0);
        let claim = AgentCommand::UpdateJob("w2".into(), job.id(), JobUpdate::Running);
        assert!(apply(
            &mut state,
            1,
            report("w1", &job, JobUpdate::Accepted("agent".into()))
        ));
        assert_eq!(
            reply_to_rejected(&state, &claim, &Rejection::DispatchNotFound),
            None
        );

        assert!(apply(
            &mut state,
            1,
            AgentCommand::RemoveWorker("w1".into()).into()
        ));
        assert!(apply(&mut state, 60_000, Command::Expire));
        assert!(!apply(&mut state, 60_000, claim.clone().into()));
        assert_eq!(
            reply_to_rejected(&state, &claim, &Rejection::DispatchNotFound),
            Some(Box::new(termination(&job.id())))
        );
    }
}
