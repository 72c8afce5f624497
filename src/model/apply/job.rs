//! Schedules the jobs of one dispatch: creation, worker selection and retries.
//!
//! [`super::agent`] runs the scheduler and stores the result. A job survives the disconnection of
//! its worker as long as the agent stays in the room. No second agent is started.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Context, State};
use crate::agent::{Dispatch, Job, JobKind, JobPhase, JobUpdate, Pool};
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
/// Timeout for an accepted job to be reported as running, or for its agent to join.
const START_TIMEOUT_MS: u64 = 60_000;
/// Time that a disconnected worker has to reconnect. Applies only while the job's agent is not in
/// the room. The Python SDK retries after 0, 2, 6 and 12 s.
const RECONNECT_TIMEOUT_MS: u64 = 15_000;
/// Timeout for a disconnected worker to report a job's result. It starts when the job's agent
/// leaves the room.
const REPORT_TIMEOUT_MS: u64 = 2_500;
/// Timeout for finding a worker that accepts a job. The job fails afterwards.
const ASSIGNMENT_TIMEOUT_MS: u64 = 5 * 60 * 1000;
/// A job's failure count is reset once an attempt has run for this long.
const STEADY_MS: u64 = 2 * START_TIMEOUT_MS;
/// Number of consecutive failures after which a job is not retried.
const FAILURES_MAX: u32 = 6;
/// Maximum number of agent workers that a job is offered to before the scheduler backs off.
const OFFERS_PER_ROUND_MAX: usize = 8;
/// Estimated load of one job, in percent. The scheduler adds it to an agent worker's reported load
/// for each job that the report does not cover yet.
const JOB_LOAD: usize = 5;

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
    pub(super) fn advance(mut self, pools: &BTreeSet<&Pool>) -> Dispatch {
        let (room, request) = (self.room, Arc::clone(&self.dispatch.request));
        for pool in pools.iter().filter(|pool| request.is_for(pool)) {
            if pool.kind == JobKind::Room {
                self.add(pool, None);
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
            if job.has_ended() && !has_target {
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
                (job.identity, job.started_at) = (identity.clone(), self.context.at);
                job.tried.clear();
                self.enter(
                    &mut job,
                    JobPhase::Running(worker.clone()),
                    Some(START_TIMEOUT_MS),
                );
                self.announce(&job);
            }
            JobUpdate::Declined if is_offered => self.enter(&mut job, JobPhase::Pending, None),
            JobUpdate::Running if has_begun => {
                self.enter(&mut job, JobPhase::Running(worker.clone()), None)
            }
            JobUpdate::Succeeded if is_offered || has_begun => {
                self.end(&mut job, JobPhase::Succeeded)
            }
            JobUpdate::Failed(error) if has_begun => {
                limit::check_name("bytes of a job's error", error)?;
                self.fail(&mut job, error);
            }
            _ => return Err(Rejection::StaleSession),
        }
        self.dispatch.jobs.insert(job.number, Arc::new(job));
        Ok(self.dispatch)
    }

    /// Ends all jobs of a dispatch that is being deleted, and emits their webhook events.
    pub(super) fn end_all(mut self) {
        for job in self
            .dispatch
            .jobs
            .clone()
            .values()
            .filter(|job| !job.has_ended())
        {
            self.end(&mut Job::clone(job), JobPhase::Succeeded);
        }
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
        let is_due = job.due.is_some_and(|due| due <= self.context.at);
        let has_agent = self.room.has_agent_of(job);
        match job.phase {
            JobPhase::Offered(_) if is_gone || is_due => self.enter(job, JobPhase::Pending, None),
            JobPhase::Offered(_) => {}
            _ if !has_agent && self.is_agent_removed(job) => self.end(job, JobPhase::Succeeded),
            JobPhase::Running(_) if is_gone => self.enter(
                job,
                JobPhase::Detached(worker),
                (!has_agent).then_some(RECONNECT_TIMEOUT_MS),
            ),
            _ if has_agent => job.due = None,
            JobPhase::Running(_) if is_due => self.fail(job, "the worker did not start the job"),
            JobPhase::Detached(_) if is_due => self.fail(job, "the worker is gone"),
            JobPhase::Detached(_) => {
                _ = job
                    .due
                    .get_or_insert(self.context.at.after(REPORT_TIMEOUT_MS))
            }
            _ => {}
        }
    }

    /// Returns whether the current command is an administrator's removal of the job's agent.
    fn is_agent_removed(&self, job: &Job) -> bool {
        self.context.events.iter().any(|event| matches!(event, Event::Room {
            change: RoomEvent::ParticipantLeft { participant, reason: LeaveReason::ParticipantRemoved }, ..
        } if participant.job == Some(job.id())))
    }

    /// Offers a job to the least loaded agent worker, preferring the local region.
    fn offer(&mut self, job: &mut Job) {
        let agents = &self.state.agents;
        let free = agents.workers.iter().filter(|(id, worker)| {
            worker.pool == job.pool && !worker.load.is_full && !job.tried.contains(*id)
        });
        let best = free.min_by_key(|(id, worker)| {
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
        match best.filter(|_| job.tried.len() < OFFERS_PER_ROUND_MAX) {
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
                self.end(job, JobPhase::Failed("no worker took the job".to_owned()))
            }
            None => {
                job.tried.clear();
                job.due = Some(self.context.at.after(waited.clamp(1_000, 30_000)));
            }
        }
    }

    /// Marks the agent job's current attempt as failed. The first retry is immediate, and later
    /// retries are delayed by 1, 3, 7 and 15 s.
    fn fail(&mut self, job: &mut Job, error: &str) {
        self.end(job, JobPhase::Failed(error.to_owned()));
        let was_steady = job.started_at.after(STEADY_MS) <= self.context.at;
        job.failures = if was_steady {
            1
        } else {
            job.failures.saturating_add(1)
        };
        let has_target = job.target.is_none() || self.room.target_of(job).is_some();
        if has_target && job.failures < FAILURES_MAX && !self.dispatch.request.never_restarts {
            job.attempt = job.attempt.saturating_add(1);
            (job.identity, job.started_at) = (Identity::from(""), self.context.at);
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
        (job.phase, job.updated_at, job.due) = (phase, at, for_ms.map(|ms| at.after(ms)));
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
