//! Applies changes to agent workers and dispatches, whether local or imported from another region.
//! Also selects the rooms whose jobs need scheduling.
//!
//! [`super::job`] schedules the individual jobs. Every dispatch is written through
//! [`State::put_dispatch`], which maintains deadlines and assignments.

use std::sync::Arc;

use super::job::Scheduler;
use super::{Context, State, done};
use crate::agent::{AgentCommand, AgentRequest, Dispatch, JobKind, JobPhase, JobUpdate, Worker};
use crate::command::{Command, Rejection, Reply};
use crate::deadline::Due;
use crate::encoding::digest;
use crate::event::{Event, RoomEvent};
use crate::id::{DispatchId, JobId, ProjectId, Region, RoomName, UnixMillis, Version, WorkerId};
use crate::limit;
use crate::map::{Map, changes};
use crate::operation::Recorded;
use crate::participant::LeaveReason;
use crate::room::{Room, RoomSetup};

/// Workers without an agent name are dispatched to new rooms automatically. New rooms still get
/// that dispatch for this long after the last such worker disconnects.
const AUTO_DISPATCH_GRACE_MS: u64 = 10 * 60 * 1000;
/// Time that the agents of a deleted dispatch have to leave before they are removed, as in LiveKit.
const SHUTDOWN_TIMEOUT_MS: u64 = 3_000;

impl State {
    pub(super) fn run_agent(
        &mut self,
        context: &mut Context<'_>,
        command: &AgentCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            AgentCommand::AddWorker(id, worker) => {
                let pool = &worker.pool;
                for name in [&id.0, &pool.agent_name, &pool.deployment, &pool.namespace] {
                    limit::check_name("bytes of an agent's name", name)?;
                }
                if self.agents.workers.len() >= limit::WORKERS_MAX {
                    let own = self
                        .agents
                        .workers
                        .values()
                        .filter(|one| self.nodes.contains_key(&one.node));
                    limit::check("workers", own.count() + 1, limit::WORKERS_MAX)?;
                }
                // One customer must not take the places of all.
                if let Some(project) = &pool.project {
                    let own: usize = self
                        .agents
                        .pools_in(project)
                        .map(|(_, all)| all.len())
                        .sum();
                    limit::check("workers of a project", own + 1, limit::WORKERS_MAX / 2)?;
                }
                if !self.is_connected(worker) {
                    return Err(Rejection::NodeNotFound);
                }
                self.put_worker(context, id, Some(Arc::new(worker.clone())));
            }
            AgentCommand::SetLoad(id, load) => {
                let known = self.agents.workers.get(id).ok_or(Rejection::StaleSession)?;
                let worker = Worker {
                    load: *load,
                    ..Worker::clone(known)
                };
                self.put_worker(context, id, Some(Arc::new(worker)));
            }
            AgentCommand::RemoveWorker(id) => _ = self.put_worker(context, id, None),
            AgentCommand::UpdateJob(worker, job, update) => {
                self.update_job(context, worker, job, update)?
            }
            AgentCommand::CreateDispatch {
                room,
                create,
                id,
                request,
                dispatches_max,
            } => {
                limit::check_agent(request)?;
                self.check_dispatches(room, *dispatches_max)?;
                match create {
                    Some(create) if create.name == *room => {
                        _ = self.create_room(context, create)?
                    }
                    _ => _ = self.room(room)?,
                }
                self.replace_dispatches(context, room, id, request)?;
                self.add_dispatch(context, room, id, request);
            }
            AgentCommand::DeleteDispatch(room, id) => self.delete_dispatch(context, room, id)?,
        }
        Ok(done(Version(0)))
    }

    /// Lets the new dispatch `id` replace the waiting and interrupted jobs of the same agent.
    fn replace_dispatches(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        id: &DispatchId,
        request: &AgentRequest,
    ) -> Result<(), Rejection> {
        let dispatches = self.room(name)?.services.dispatches.clone();
        for (other, old) in &dispatches {
            if other != id && old.imported_from.is_none() && old.request.is_same_agent(request) {
                let new = Scheduler::new(self, context, (self.room(name)?, other), old)
                    .replace_with(request);
                self.put_dispatch(context, name, other, Some(new));
            }
        }
        Ok(())
    }

    fn delete_dispatch(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        id: &DispatchId,
    ) -> Result<(), Rejection> {
        let known = self
            .dispatch(name, id)
            .filter(|known| known.deleted_at.is_none())
            .ok_or(Rejection::DispatchNotFound)?;
        let room = self.room(name)?;
        let mut ended = Scheduler::new(self, context, (room, id), known).end_all();
        ended.deleted_at = Some(context.at);
        let kept = has_agents(room, &ended).then_some(ended);
        self.put_dispatch(context, name, id, kept);
        Ok(())
    }

    /// Looks up a dispatch of a room.
    #[must_use]
    pub fn dispatch(&self, room: &RoomName, id: &DispatchId) -> Option<&Dispatch> {
        self.rooms.get(room)?.services.dispatches.get(id)
    }

    fn update_job(
        &mut self,
        context: &mut Context<'_>,
        worker: &WorkerId,
        id: &JobId,
        update: &JobUpdate,
    ) -> Result<(), Rejection> {
        let view = self.job(id).ok_or(Rejection::DispatchNotFound)?;
        let scheduler = Scheduler::new(self, context, (view.room, view.dispatch_id), view.dispatch);
        let dispatch = scheduler.update(view.job, worker, update)?;
        let room = view.room.name.clone();
        let id = view.dispatch_id.clone();
        self.put_dispatch(context, &room, &id, Some(dispatch));
        context.to_schedule.insert(room);
        Ok(())
    }

    /// Applies a join or a room creation, then adds the requested agent dispatches and webhooks to
    /// the room.
    pub(super) fn with_setup(
        &mut self,
        context: &mut Context<'_>,
        (room, setup): (&RoomName, Option<&RoomSetup>),
        run: impl FnOnce(&mut Self, &mut Context<'_>) -> Result<Reply, Rejection>,
    ) -> Result<Reply, Rejection> {
        let Some(setup) = setup else {
            return run(self, context);
        };
        setup
            .agents
            .iter()
            .try_for_each(|request| limit::check_agent(request))?;
        limit::check_webhooks(&setup.webhooks)?;
        limit::check(
            "dispatches of a room",
            setup.agents.len(),
            limit::DISPATCHES_MAX,
        )?;
        setup
            .egress
            .iter()
            .try_for_each(|egress| limit::check_sealed(&egress.sealed))?;
        let is_new = !self.rooms.contains_key(room);
        let reply = run(self, context)?;
        self.add_room_webhooks(room, &setup.webhooks);
        if is_new
            && let Some(egress) = &setup.egress
            && let Some(room) = self.merge_auto_egress(room, Some(&self.with_salt(egress)))
            && egress.records_room
        {
            self.record_once(context.at, &room, Recorded::Room);
        }
        if is_new || !setup.is_repeated {
            self.dispatch_missing_agents(context, room, &setup.agents);
        }
        Ok(reply)
    }

    /// Dispatches each requested agent that has no unfinished dispatch in the room. Tokens often
    /// name the same agent with different metadata, and must not start one agent each.
    fn dispatch_missing_agents(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        requests: &[Arc<AgentRequest>],
    ) {
        if requests.is_empty() {
            return;
        }
        let Some(before) = self.rooms.get(room).cloned() else {
            return;
        };
        for (index, request) in requests.iter().enumerate() {
            let is_present = before.services.dispatches.values().any(|dispatch| {
                dispatch.request.is_same_agent(request)
                    && dispatch.deleted_at.is_none()
                    && (!is_finished(dispatch) || has_agents(&before, dispatch))
            });
            // At the room's dispatch limit, skip the agent instead of failing the join.
            if is_present || self.check_dispatches(room, None).is_err() {
                continue;
            }
            let earlier = requests[..index].iter();
            let instance = earlier.filter(|other| other.is_same_agent(request)).count();
            self.add_dispatch(context, room, &id_of(room, request, instance), request);
        }
    }

    fn check_dispatches(&self, room: &RoomName, max: Option<u32>) -> Result<(), Rejection> {
        let known = self
            .rooms
            .get(room)
            .into_iter()
            .flat_map(|room| room.services.dispatches.values());
        // A configured limit also counts replaced dispatches, which the caller still sees listed.
        let count = known
            .filter(|one| !is_finished(one) || (max.is_some() && one.replaced_at.is_some()))
            .count();
        let max = limit::configured(max, limit::DISPATCHES_MAX);
        limit::check("dispatches of a room", count + 1, max)
    }

    /// Adds an agent dispatch to a room, or restarts a finished one. Does nothing if the dispatch
    /// is still running.
    fn add_dispatch(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        id: &DispatchId,
        request: &Arc<AgentRequest>,
    ) {
        let known = self.dispatch(room, id);
        if known.is_some_and(|known| !is_finished(known)) {
            return;
        }
        let dispatch = Dispatch {
            request: Arc::clone(request),
            created_at: context.at.above(known.map(|known| known.created_at)),
            imported_from: None,
            term: known.map_or(0, |known| known.term.saturating_add(1)),
            jobs: Map::new(),
            deleted_at: None,
            replaced_at: None,
        };
        self.put_dispatch(context, room, id, Some(dispatch));
        context.to_schedule.insert(room.clone());
        let all = self.rooms.get(room).map(|room| &room.services.dispatches);
        let too_many = all
            .filter(|all| all.len() > limit::DISPATCHES_MAX)
            .into_iter()
            .flatten();
        let finished = too_many.filter(|(_, one)| is_finished(one) && one.imported_from.is_none());
        if let Some((oldest, _)) = finished.min_by_key(|(_, one)| one.created_at) {
            self.put_dispatch(context, room, &oldest.clone(), None);
        }
    }

    /// Stores or deletes a dispatch. Removes the agents of deleted and retried jobs from the room.
    /// Returns true if the state changed.
    pub(super) fn put_dispatch(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        id: &DispatchId,
        new: Option<Dispatch>,
    ) -> bool {
        if self.dispatch(name, id) == new.as_ref() {
            return false;
        }
        let Some(room) = self.rooms.get_mut(name).map(Arc::make_mut) else {
            return false;
        };
        let old = match new.clone() {
            Some(new) => room.services.dispatches.insert(id.clone(), new),
            None => room.services.dispatches.remove(id),
        };
        self.index_dispatch((name, id), old.as_ref(), new.as_ref());
        // Do not remove the agents of a dispatch imported from another region. Such a dispatch also
        // disappears when a third region takes it over, and its jobs then keep running.
        let old = old.filter(|old| old.imported_from.is_none());
        for job in old.iter().flat_map(|old| old.jobs.values()) {
            let next = new.as_ref().and_then(|new| new.jobs.get(&job.number));
            if next.is_none_or(|next| next.attempt != job.attempt)
                && self
                    .rooms
                    .get(name)
                    .is_some_and(|room| room.has_agent_of(job))
            {
                self.remove_participant(
                    context,
                    name,
                    &job.identity,
                    LeaveReason::ParticipantRemoved,
                );
            }
        }
        true
    }

    pub(super) fn index_dispatch(
        &mut self,
        (room, id): (&RoomName, &DispatchId),
        old: Option<&Dispatch>,
        new: Option<&Dispatch>,
    ) {
        let [before, after] = [old, new].map(|dispatch| {
            let own = dispatch.filter(|dispatch| dispatch.imported_from.is_none())?;
            removal_time(own).or_else(|| own.jobs.values().filter_map(|job| job.due).min())
        });
        self.deadlines
            .change(Due::Dispatch(room.clone(), id.clone()), before, after);
        let [old, new] =
            [old, new].map(|dispatch| dispatch.map(|one| one.jobs.clone()).unwrap_or_default());
        for (number, old, new) in changes(&old, &new) {
            let key = || (room.clone(), id.clone(), *number);
            match new {
                Some(new) => self.agents.jobs.insert(*number, (key(), Arc::clone(new))),
                None => self.agents.jobs.remove(number),
            };
            let [was_pending, pending] =
                [old, new].map(|job| job.filter(|job| job.phase == JobPhase::Pending));
            if let Some(job) = was_pending {
                self.agents.pending.remove(&(job.pool.clone(), *number));
            }
            if let Some(job) = pending {
                self.agents
                    .pending
                    .insert((job.pool.clone(), *number), room.clone());
            }
            for (job, is_new) in [(old, false), (new, true)] {
                let Some((job, worker)) = job.and_then(|job| Some((job, job.worker()?))) else {
                    continue;
                };
                let mut jobs = self.agents.assignments.remove(worker).unwrap_or_default();
                if is_new {
                    jobs.insert(job.id(), key());
                } else {
                    jobs.remove(&job.id());
                }
                if !jobs.is_empty() {
                    self.agents.assignments.insert(worker.clone(), jobs);
                }
            }
        }
    }

    /// Stores or deletes an agent worker's record. Returns true if the state changed.
    pub(super) fn put_worker(
        &mut self,
        context: &mut Context<'_>,
        id: &WorkerId,
        new: Option<Arc<Worker>>,
    ) -> bool {
        // The first unnamed worker also serves the participants of existing rooms.
        if let Some(pool) = new.as_ref().map(|new| &new.pool)
            && pool.agent_name.is_empty()
            && pool.kind != JobKind::Room
            && let project = pool.project.clone().unwrap_or_default()
            && !self.has_unnamed_workers(context.at, &project)
        {
            for room in Vec::from_iter(self.rooms_in(&project).cloned()) {
                if room.services.dispatches.is_empty()
                    && self.home_region(&room.name) == self.regions.own_name()
                {
                    self.add_unnamed_dispatch(context, &room.name);
                }
            }
        }
        let agents = &mut self.agents;
        if let Some(new) = &new {
            match agents.pools.get(&new.pool) {
                // Any dispatch may need a job for a new pool.
                None => context.schedules_all = true,
                Some(pool) if !new.load.is_full && pool.values().all(|one| one.load.is_full) => {
                    let waiting = agents
                        .pending
                        .range((new.pool.clone(), 0)..=(new.pool.clone(), u64::MAX));
                    context
                        .to_schedule
                        .extend(waiting.map(|(_, room)| room.clone()));
                }
                Some(_) => {}
            }
        } else {
            let jobs = agents.assignments.get(id).into_iter().flat_map(Map::values);
            context
                .to_schedule
                .extend(jobs.map(|(room, ..)| room.clone()));
        }
        let old = agents.set_worker(id, new.as_ref());
        if let Some(one) = old.as_ref().xor(new.as_ref())
            && one.pool.agent_name.is_empty()
        {
            agents.see_unnamed(&one.pool, context.at);
        }
        old != new
    }

    pub(super) fn is_connected(&self, worker: &Worker) -> bool {
        self.node(worker.node).is_some_and(|node| {
            let is_own = self.nodes.contains_key(&node.id);
            node.boot == worker.boot
                && !node.state.is_lost()
                && (is_own || self.regions.serves(&node.region))
        })
    }

    /// Stores or removes a dispatch imported from another region. If two regions schedule the same
    /// dispatch, the higher [`Dispatch::term`] wins, then the earlier creation time.
    pub(super) fn import_dispatch(
        &mut self,
        context: &mut Context<'_>,
        from: &Region,
        (room, id): (&RoomName, &DispatchId),
        new: Option<&Dispatch>,
    ) -> bool {
        let wins = self.dispatch(room, id).is_none_or(|known| {
            let owner = known.imported_from.as_ref().or(self.regions.own_name());
            owner == Some(from)
                || new.is_some_and(|new| {
                    (new.term, known.created_at, Some(from)) > (known.term, new.created_at, owner)
                })
        });
        let new = new.map(|new| Dispatch {
            imported_from: Some(from.clone()),
            ..new.clone()
        });
        wins && self.put_dispatch(context, room, id, new)
    }

    /// Terminates the agent jobs of a room that has closed.
    pub(super) fn end_dispatches(&mut self, context: &mut Context<'_>, room: &Room) {
        for (id, dispatch) in &room.services.dispatches {
            self.index_dispatch((&room.name, id), Some(dispatch), None);
            if dispatch.imported_from.is_none() {
                Scheduler::new(self, context, (room, id), dispatch).end_all();
            }
        }
    }

    /// Runs the agent job scheduler for the rooms that a successful command affects.
    pub(super) fn schedule(&mut self, context: &mut Context<'_>, command: &Command) {
        let mut created = Vec::new();
        let mut checks_workers = context.schedules_all;
        for event in &*context.events {
            match event {
                Event::NodeChanged(_) | Event::NodeRemoved(_) => checks_workers = true,
                Event::Room {
                    room,
                    change: RoomEvent::Created(_),
                    ..
                } => created.push(room.clone()),
                Event::Room {
                    change:
                        RoomEvent::Updated
                        | RoomEvent::RoutesChanged
                        | RoomEvent::AudienceNodesChanged
                        | RoomEvent::SubscriptionsChanged { .. },
                    ..
                } => {}
                Event::Room { room, .. } => {
                    if self
                        .rooms
                        .get(room)
                        .is_some_and(|room| !room.services.dispatches.is_empty())
                    {
                        context.to_schedule.insert(room.clone());
                    }
                }
            }
        }
        if checks_workers {
            for (id, worker) in &self.agents.workers.clone() {
                if !self.is_connected(worker) {
                    self.put_worker(context, id, None);
                }
            }
        }
        for room in created {
            if self.dispatches_automatically(context.at, &room, command) {
                self.add_unnamed_dispatch(context, &room);
            }
        }
        if context.schedules_all {
            let rooms = self
                .rooms
                .values()
                .filter(|room| !room.services.dispatches.is_empty());
            context
                .to_schedule
                .extend(rooms.map(|room| room.name.clone()));
        }
        if !context.to_schedule.is_empty() {
            self.schedule_rooms(context);
        }
    }

    fn add_unnamed_dispatch(&mut self, context: &mut Context<'_>, room: &RoomName) {
        let request = Arc::<AgentRequest>::default();
        self.add_dispatch(context, room, &id_of(room, &request, 0), &request);
    }

    fn dispatches_automatically(&self, at: UnixMillis, room: &RoomName, command: &Command) -> bool {
        let setup = match command {
            Command::Join(join) => join.setup.as_deref(),
            Command::PutRoom { setup, .. } => setup.as_deref(),
            Command::Region(_) => return false,
            _ => None,
        };
        setup.is_none_or(|setup| setup.agents.is_empty())
            && self.has_unnamed_workers(at, &room.project())
    }

    /// Returns whether a worker without an agent name is connected, or was connected recently.
    fn has_unnamed_workers(&self, at: UnixMillis, project: &ProjectId) -> bool {
        self.agents.unnamed_seen(project).is_some_and(|seen| {
            let first = self.agents.pools_in(project).next();
            at < seen.after(AUTO_DISPATCH_GRACE_MS)
                || first.is_some_and(|(pool, _)| pool.agent_name.is_empty())
        })
    }

    fn schedule_rooms(&mut self, context: &mut Context<'_>) {
        for name in std::mem::take(&mut context.to_schedule) {
            let Some(room) = self.rooms.get(&name).cloned() else {
                continue;
            };
            for (id, dispatch) in &room.services.dispatches {
                let mut dispatch = dispatch.clone();
                if let Some(owner) = dispatch.imported_from.take() {
                    if self.regions.serves(&owner)
                        || self.home_region(&name) != self.regions.own_name()
                    {
                        continue;
                    }
                    dispatch.term = dispatch.term.saturating_add(1);
                }
                let dispatch = match removal_time(&dispatch) {
                    Some(due) => (context.at < due).then_some(dispatch),
                    None => Some(Scheduler::new(self, context, (&room, id), &dispatch).advance()),
                };
                self.put_dispatch(context, &name, id, dispatch);
            }
        }
    }
}

/// Derives a dispatch id from the agent's name and deployment, so that concurrent joins in two
/// regions create the same dispatch. `instance` numbers an agent that one request lists repeatedly.
fn id_of(room: &RoomName, request: &AgentRequest, instance: usize) -> DispatchId {
    let agent = AgentRequest {
        agent_name: request.agent_name.clone(),
        deployment: request.deployment.clone(),
        ..AgentRequest::default()
    };
    let id = digest(&(room, &agent)).wrapping_add(instance as u64);
    DispatchId(format!("AD_{id:016x}"))
}

fn removal_time(dispatch: &Dispatch) -> Option<UnixMillis> {
    dispatch.deleted_at.map(|at| at.after(SHUTDOWN_TIMEOUT_MS))
}

fn has_agents(room: &Room, dispatch: &Dispatch) -> bool {
    dispatch.jobs.values().any(|job| room.has_agent_of(job))
}

fn is_finished(dispatch: &Dispatch) -> bool {
    if dispatch.deleted_at.is_some() {
        return true;
    }
    (!dispatch.jobs.is_empty() || dispatch.replaced_at.is_some())
        && dispatch
            .jobs
            .values()
            .all(|job| job.has_ended() && job.target.is_none())
}
