//! Schedules the jobs of one dispatch: creation, worker selection and retries.
//!
//! [`super::agent`] runs the scheduler and stores the result. A job survives the disconnection of
//! its worker as long as the agent stays in the room. No second agent is started.
//! The Node.js framework reports no job status, so the scheduler follows the agent's [`Progress`].

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::{Context, State};
use crate::agent::{
    AgentRequest, Dispatch, Job, JobKind, JobPhase, JobUpdate, Pool, Progress, Worker,
};
use crate::command::Rejection;
use crate::encoding::digest;
use crate::event::{Event, RoomEvent};
use crate::id::{DispatchId, Identity, ParticipantSid, WorkerId};
use crate::limit;
use crate::map::Map;
use crate::participant::LeaveReason;
use crate::room::Room;
use crate::webhook::JobNotice;

/// Timeout for a worker's response to a job offer, as in LiveKit.
const OFFER_TIMEOUT_MS: u64 = 10_000;
/// Time after acceptance in which an unreported job without an agent counts as starting. An older
/// one may have finished without joining, so it is not retried.
const STARTUP_MS: u64 = 60_000;
/// Time that a worker or an agent has to reconnect. The frameworks retry after 2, 6 and 12 s.
const RECONNECT_TIMEOUT_MS: u64 = 15_000;
/// Time after an agent's departure in which its worker can report the result. It also covers a
/// full reconnect, which can begin with a leave request.
const REPORT_TIMEOUT_MS: u64 = 2_500;
/// Time after a worker's death in which its Node.js job processes leave. They exit 15 s after the
/// worker's last ping, which it sends every 2.5 s.
const ORPHAN_EXIT_MS: Range<u64> = 12_000..18_000;
/// Timeout for finding a worker that accepts a job. The job fails afterwards.
const ASSIGNMENT_TIMEOUT_MS: u64 = 5 * 60 * 1000;
/// A job's failure count is reset once an attempt has run for this long.
const STEADY_MS: u64 = 2 * STARTUP_MS;
/// Number of consecutive failures after which a job is not retried.
const FAILURES_MAX: u32 = 6;
/// Estimated load of one job, in percent. The scheduler adds it to an agent worker's reported load
/// for each job that the report does not cover yet.
const JOB_LOAD: usize = 5;
/// The error of a job that every worker has declined or ignored.
const NOT_ACCEPTED: &str = "no worker took the job";

pub(super) struct Scheduler<'a, 'events> {
    state: &'a State,
    context: &'a mut Context<'events>,
    room: &'a Room,
    id: &'a DispatchId,
    dispatch: Dispatch,
    /// The workers that received a job offer in this scheduler run. The state does not include
    /// these offers yet.
    offered: Vec<WorkerId>,
}

impl<'a, 'events> Scheduler<'a, 'events> {
    pub(super) fn new(
        state: &'a State,
        context: &'a mut Context<'events>,
        (room, id): (&'a Room, &'a DispatchId),
        dispatch: &Dispatch,
    ) -> Self {
        Self {
            state,
            context,
            room,
            id,
            dispatch: dispatch.clone(),
            offered: Vec::new(),
        }
    }

    /// Creates missing jobs, and advances the phase of every job.
    pub(super) fn advance(mut self) -> Dispatch {
        let room = self.room;
        let request = Arc::clone(&self.dispatch.request);
        for pool in self.state.agents.pools_for(&room.name, &request) {
            if pool.kind == JobKind::Room {
                if self.dispatch.replaced_at.is_none() {
                    self.add(pool, None);
                }
                continue;
            }
            for one in room.participants.values().filter(|one| one.needs_seat()) {
                if pool.kind == JobKind::Participant
                    || one.tracks.values().any(|track| track.announced)
                {
                    self.add(pool, Some((&one.identity, &one.sid)));
                }
            }
        }
        for before in self.dispatch.jobs.clone().values() {
            let mut job = Job::clone(before);
            let has_target = job.target.is_none() || room.target_of(&job).is_some();
            if !has_target && job.phase == JobPhase::Pending {
                self.end(&mut job, JobPhase::Succeeded);
            }
            self.reconcile(&mut job);
            if job.phase == JobPhase::Pending && job.due.is_none_or(|due| due <= self.context.at) {
                self.offer(&mut job);
            }
            if job.has_ended() && !has_target && !room.has_agent_of(&job) {
                self.dispatch.jobs.remove(&job.number);
            } else if job != **before {
                self.dispatch.jobs.insert(job.number, Arc::new(job));
            }
        }
        self.dispatch
    }

    /// Applies an agent worker's status report for a job.
    pub(super) fn update(
        mut self,
        job: &Job,
        worker: &WorkerId,
        update: &JobUpdate,
    ) -> Result<Dispatch, Rejection> {
        let mut job = job.clone();
        let is_offered = job.phase == JobPhase::Offered(worker.clone());
        // Accept the status report from any worker of the same agent pool. The process that runs
        // the job may have reconnected under a new worker id.
        let has_begun = !matches!(job.phase, JobPhase::Offered(_))
            && self
                .state
                .agents
                .workers
                .get(worker)
                .is_some_and(|known| known.pool == job.pool);
        match update {
            JobUpdate::Accepted(identity) if is_offered => {
                limit::check_name("bytes of an identity", identity.as_str())?;
                job.identity = identity.clone();
                job.started_at = self.context.at;
                job.tried.clear();
                self.enter(&mut job, JobPhase::Running(worker.clone()), None);
                self.announce(&job);
            }
            JobUpdate::Declined if is_offered => {
                // The last worker's refusal is final, as in LiveKit, unless that worker is full.
                let known = self.state.agents.workers.get(worker);
                let is_final = known.is_some_and(|known| !known.load.is_full)
                    && self.candidates(&job).next().is_none();
                if is_final && job.attempt == 1 {
                    self.end(&mut job, JobPhase::Failed(NOT_ACCEPTED.to_owned()));
                } else {
                    self.enter(&mut job, JobPhase::Pending, None);
                }
            }
            JobUpdate::Assigned if has_begun => _ = job.progress.get_or_insert(Progress::Assigned),
            JobUpdate::WorkerClosed if has_begun => {
                if is_unobserved(&job) {
                    job.progress = Some(Progress::WorkerClosed);
                    self.restart_timer(&mut job);
                }
            }
            JobUpdate::Running if has_begun => {
                if job.progress == Some(Progress::WorkerClosed) {
                    job.progress = Some(Progress::Assigned);
                }
                job.reported_at = Some(self.context.at);
                job.worker_lost_at = None;
                self.enter(&mut job, JobPhase::Running(worker.clone()), None);
                self.restart_timer(&mut job);
            }
            JobUpdate::Succeeded if is_offered || has_begun => {
                self.end(&mut job, JobPhase::Succeeded)
            }
            JobUpdate::Failed(error) if has_begun => {
                limit::check_name("bytes of a job's error", error)?;
                self.fail(&mut job, error, self.restarts_failed_jobs(worker));
            }
            _ => return Err(Rejection::StaleSession),
        }
        self.dispatch.jobs.insert(job.number, Arc::new(job));
        Ok(self.dispatch)
    }

    /// Ends all jobs of a dispatch that is being deleted, and emits their webhook events.
    pub(super) fn end_all(self) -> Dispatch {
        self.end_where(&JobPhase::Succeeded, |_| true)
    }

    /// Stops waiting and retrying, because the application has dispatched the same agent again.
    /// LiveKit does neither, so applications repeat a dispatch if its agent is missing.
    pub(super) fn replace_with(mut self, request: &AgentRequest) -> Dispatch {
        let is_equal = *self.dispatch.request == *request;
        if is_equal && self.dispatch.jobs.is_empty() {
            self.dispatch.replaced_at.get_or_insert(self.context.at);
        }
        let phase = JobPhase::Failed("replaced by a newer dispatch".to_owned());
        self.end_where(&phase, |job| {
            (is_equal && job.phase == JobPhase::Pending)
                || (job.attempt > 1 && !job.has_joined())
                || (matches!(job.phase, JobPhase::Detached(_))
                    && job.due.is_some()
                    && job.progress != Some(Progress::Left))
        })
    }

    fn end_where(mut self, phase: &JobPhase, is_selected: impl Fn(&Job) -> bool) -> Dispatch {
        for job in self.dispatch.jobs.clone().values() {
            if !job.has_ended() && is_selected(job) {
                let mut job = Job::clone(job);
                self.end(&mut job, phase.clone());
                self.dispatch.jobs.insert(job.number, Arc::new(job));
            }
        }
        self.dispatch
    }

    fn add(&mut self, pool: &Pool, target: Option<(&Identity, &ParticipantSid)>) {
        let number = digest(&(self.id, self.dispatch.created_at, pool, target));
        if self.dispatch.jobs.contains_key(&number) || self.dispatch.jobs.len() >= limit::JOBS_MAX {
            return;
        }
        let job = Job {
            number,
            attempt: 1,
            pool: pool.clone(),
            target: target.map(|(identity, sid)| (identity.clone(), sid.clone())),
            phase: JobPhase::Pending,
            due: None,
            identity: Identity::from(""),
            started_at: self.context.at,
            updated_at: self.context.at,
            failures: 0,
            tried: BTreeSet::new(),
            progress: None,
            reported_at: None,
            worker_lost_at: None,
        };
        self.announce(&job);
        self.dispatch.jobs.insert(number, Arc::new(job));
    }

    /// Updates an agent job's phase, based on its deadline, its worker's connection, and whether
    /// its agent is in the room.
    fn reconcile(&mut self, job: &mut Job) {
        let Some(worker) = job.worker().cloned() else {
            return;
        };
        let is_gone = !self.state.agents.workers.contains_key(&worker);
        let at = self.context.at;
        let is_due = |job: &Job| job.due.is_some_and(|due| due <= at);
        if matches!(job.phase, JobPhase::Offered(_)) {
            if is_gone || is_due(job) {
                self.enter(job, JobPhase::Pending, None);
            }
            return;
        }
        let departure = self.departure(job);
        if departure == Some(LeaveReason::ParticipantRemoved) {
            return self.end(job, JobPhase::Succeeded);
        }
        if is_gone && matches!(job.phase, JobPhase::Running(_)) {
            self.enter(job, JobPhase::Detached(worker.clone()), None);
            job.worker_lost_at = (!self.is_node_change()).then_some(at);
            self.restart_timer(job);
        }
        let progress = self.progress(job, departure);
        if progress != job.progress {
            job.progress = progress;
            self.restart_timer(job);
        }
        if !is_due(job) {
            return;
        }
        if matches!(progress, Some(Progress::Left | Progress::WorkerClosed)) {
            self.end(job, JobPhase::Succeeded);
        } else if matches!(job.phase, JobPhase::Detached(_)) {
            let may_have_finished =
                is_unobserved(job) && job.started_at.after(STARTUP_MS) <= job.updated_at;
            self.fail(job, "the worker is gone", !may_have_finished);
        } else {
            self.fail(
                job,
                "the agent lost its connection",
                self.restarts_failed_jobs(&worker),
            );
        }
    }

    /// Returns the reason if the job's agent has left the room in the current command.
    fn departure(&self, job: &Job) -> Option<LeaveReason> {
        self.context.events.iter().find_map(|event| match event {
            Event::Room {
                room,
                change:
                    RoomEvent::ParticipantLeft {
                        participant,
                        reason,
                    },
                ..
            } if *room == self.room.name
                && participant.job.as_ref().is_some_and(|id| *id == job.id()) =>
            {
                Some(*reason)
            }
            _ => None,
        })
    }

    fn progress(&self, job: &Job, departure: Option<LeaveReason>) -> Option<Progress> {
        // A job process can also leave because its worker has died. A live worker that reports
        // would have claimed the job again.
        let is_orphan = job.worker_lost_at.is_some_and(|lost| {
            let elapsed = self.context.at.0.saturating_sub(lost.0);
            elapsed < ORPHAN_EXIT_MS.end
                && (job.reported_at.is_some() || elapsed >= ORPHAN_EXIT_MS.start)
        });
        Some(match departure {
            _ if self.room.has_agent_of(job) => Progress::Joined,
            Some(LeaveReason::ClientInitiated) if is_orphan => Progress::Lost,
            // `MoveParticipant`: the job continues in another room.
            Some(LeaveReason::Migration) => Progress::Assigned,
            None if job.progress != Some(Progress::Joined) => job.progress?,
            None
            | Some(
                LeaveReason::Unknown
                | LeaveReason::ServerShutdown
                | LeaveReason::StateMismatch
                | LeaveReason::JoinFailure
                | LeaveReason::SignalClose
                | LeaveReason::ConnectionTimeout
                | LeaveReason::MediaFailure,
            ) => Progress::Lost,
            Some(_) => Progress::Left,
        })
    }

    /// Sets the deadline of an accepted job after a change of its phase or progress.
    fn restart_timer(&self, job: &mut Job) {
        let is_detached = matches!(job.phase, JobPhase::Detached(_));
        let timeout_ms = match (job.progress, is_detached) {
            (Some(Progress::Left), _) | (Some(Progress::Lost), true) => Some(REPORT_TIMEOUT_MS),
            (Some(Progress::WorkerClosed), _) => {
                let age_ms = self.context.at.0.saturating_sub(job.started_at.0);
                Some(STARTUP_MS.saturating_sub(age_ms).max(RECONNECT_TIMEOUT_MS))
            }
            (Some(Progress::Joined), _) | (None | Some(Progress::Assigned), false) => None,
            // The worker has outlived its node, and will not claim the job when it reconnects.
            _ if is_unobserved(job) && job.worker_lost_at.is_none() => None,
            _ => Some(RECONNECT_TIMEOUT_MS),
        };
        job.due = timeout_ms.map(|ms| self.context.at.after(ms));
    }

    /// Returns whether the current command changes a node, which can disconnect its workers.
    fn is_node_change(&self) -> bool {
        let mut events = self.context.events.iter();
        events.any(|event| matches!(event, Event::NodeChanged(_) | Event::NodeRemoved(_)))
    }

    fn restarts_failed_jobs(&self, worker: &WorkerId) -> bool {
        let known = self.state.agents.workers.get(worker);
        known.is_some_and(|known| known.restarts_failed_jobs == Some(true))
    }

    /// Returns the available workers that have not been offered the job in this round.
    fn candidates(&self, job: &Job) -> impl Iterator<Item = (&'a WorkerId, &'a Arc<Worker>)> {
        self.state
            .agents
            .pools
            .get(&job.pool)
            .into_iter()
            .flatten()
            .filter(move |(id, worker)| !worker.load.is_full && !job.tried.contains(*id))
    }

    /// Offers a job to the least loaded agent worker, preferring the local region.
    fn offer(&mut self, job: &mut Job) {
        let agents = &self.state.agents;
        let best = self.candidates(job).min_by_key(|(id, worker)| {
            let jobs = agents.assignments.get(*id).map_or(0, Map::len)
                + self.offered.iter().filter(|one| one == id).count();
            let unreported = jobs.saturating_sub(worker.load.jobs as usize);
            (
                !self.state.nodes.contains_key(&worker.node),
                usize::from(worker.load.percent) + unreported * JOB_LOAD,
                jobs,
            )
        });
        let waited = self.context.at.0.saturating_sub(job.started_at.0);
        match best {
            Some((id, _)) => {
                if job.tried.is_empty() && job.due.is_none() {
                    job.started_at = self.context.at;
                }
                job.tried.insert(id.clone());
                self.offered.push(id.clone());
                self.enter(job, JobPhase::Offered(id.clone()), Some(OFFER_TIMEOUT_MS));
            }
            // No worker is available. The job needs no deadline, because scheduling runs again when
            // a worker becomes available.
            None if job.tried.is_empty() => job.due = None,
            None if waited > ASSIGNMENT_TIMEOUT_MS => {
                self.end(job, JobPhase::Failed(NOT_ACCEPTED.to_owned()))
            }
            None => {
                job.tried.clear();
                job.due = Some(self.context.at.after(waited.clamp(1_000, 30_000)));
            }
        }
    }

    /// Marks the agent job's current attempt as failed. The first retry is immediate, and later
    /// retries are delayed by 1, 3, 7 and 15 s.
    fn fail(&mut self, job: &mut Job, error: &str, may_retry: bool) {
        self.end(job, JobPhase::Failed(error.to_owned()));
        let was_steady = job.started_at.after(STEADY_MS) <= self.context.at;
        job.failures = if was_steady {
            1
        } else {
            job.failures.saturating_add(1)
        };
        let has_target = job.target.is_none() || self.room.target_of(job).is_some();
        if may_retry
            && has_target
            && job.failures < FAILURES_MAX
            && !self.dispatch.request.never_restarts
        {
            job.attempt = job.attempt.saturating_add(1);
            job.progress = None;
            job.reported_at = None;
            job.worker_lost_at = None;
            job.identity = Identity::from("");
            job.started_at = self.context.at;
            self.enter(job, JobPhase::Pending, Some((500 << job.failures) - 1_000));
            self.announce(job);
        }
    }

    fn end(&mut self, job: &mut Job, phase: JobPhase) {
        self.enter(job, phase, None);
        self.announce(job);
    }

    fn enter(&self, job: &mut Job, phase: JobPhase, for_ms: Option<u64>) {
        let at = self.context.at;
        job.phase = phase;
        job.updated_at = at;
        job.due = for_ms.map(|ms| at.after(ms));
    }

    fn announce(&mut self, job: &Job) {
        let notice = JobNotice {
            dispatch: self.id.clone(),
            request: Arc::clone(&self.dispatch.request),
            job: job.clone(),
        };
        self.context.jobs.push((self.room.name.clone(), notice));
    }
}

/// Returns whether neither a report nor an agent shows the state of an assigned job.
fn is_unobserved(job: &Job) -> bool {
    job.progress == Some(Progress::Assigned) && job.reported_at.is_none()
}
