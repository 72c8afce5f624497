//! A simulated node's periodic work: pings, failure detection, lease renewal, removing participants
//! without a session, draining and rebalancing. Drives the state machines of `flotilla_control` as
//! the server's tasks do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_control::liveness::detector::{FailureDetector, RECHECK_DELAY, Step, View};
use flotilla_control::liveness::fence::{Action, Guard, Recovery, recovery};
use flotilla_control::liveness::table::{HealthFault, IndirectPing};
use flotilla_control::orphans::Orphan;
use flotilla_control::pressure::{Cause, OVERLOADED, Pressure};
use flotilla_control::rebalance::Reason;
use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, Value};
use flotilla_model::cluster::{LivenessEpoch, LossCause};
use flotilla_model::command::Command;
use flotilla_model::id::NodeId;
use flotilla_model::participant::LeaveReason;
use flotilla_model::project::Project;
use flotilla_node::inbox::Message as InboxMessage;

use crate::bug::Bug;
use crate::message::Message;
use crate::net::Endpoint;
use crate::node::{
    FAILURE_TIMEOUT, IncomingProbe, PendingProbe, PingStream, Reader, RecoveryState, TICK, Waiter,
};
use crate::observer::Fact;
use crate::time::{Time, ms, secs};
use crate::world::{SimEvent, World};

/// Ping interval: a fifth of the failure detection timeout, as in production.
const PING: u64 = FAILURE_TIMEOUT.as_micros() as u64 / 5;
/// Minimum and maximum backoff between connect probes. A probe opens a TCP connection to test
/// whether a node's process is running.
const PROBE_BACKOFF: (u64, u64) = (ms(10), ms(100));
/// Timeout for a TCP connection attempt that tests whether a node's process is running.
const PROBE_TIMEOUT: u64 = ms(250);
/// A node reports itself unhealthy if a disk sync takes longer than this.
const UNHEALTHY_AFTER: u64 = secs(1);
/// Id of the simulated network stream that carries liveness pings.
const PING_STREAM: u64 = 1;

impl World {
    /// Runs a node's periodic work and schedules its next tick.
    pub fn tick(&mut self, id: u64) {
        let boot = self.process(id).boot;
        self.after(TICK, SimEvent::Tick(id, boot));
        self.process(id).ticks += 1;
        let now = self.instant();
        self.process(id)
            .liveness
            .tick(now, Duration::from_micros(TICK));
        self.consensus_tick(id);
        self.register(id);
        self.send_pings(id);
        self.answer_indirect_pings(id);
        self.finish_probes(id);
        let steps = self.decide(id, FailureDetector::tick);
        self.execute(id, steps);
        self.renew_lease(id);
        self.update_detours(id);
        self.links_tick(id);
        self.claims_tick(id);
        self.resumes_tick(id);
        self.sessions_tick(id);
        self.duties(id);
    }

    fn register(&mut self, id: u64) {
        let process = self.process(id);
        if process.registered || !process.ticks.is_multiple_of(8) {
            return;
        }
        let waits = process
            .pending
            .values()
            .any(|pending| matches!(pending.waiter, Waiter::Register));
        if !waits {
            let record = process.record.clone();
            self.propose(id, Command::PutNode(record), Waiter::Register);
            if let Some(project) = self.plan.second_project() {
                let project = Project {
                    id: project,
                    ..Project::default()
                };
                let create = CatalogCommand::Create(Value::Project(project));
                self.propose(id, create.into(), Waiter::Project);
            }
        }
    }

    /// Calls `decide` with the node's view of the cluster, its failure detector and its lease
    /// state.
    fn view<T>(
        &mut self,
        id: u64,
        decide: impl FnOnce(&View<'_>, &mut FailureDetector, &mut Guard) -> T,
    ) -> T {
        let now = self.instant();
        let node = self.node(id);
        let state: Arc<State> = Arc::clone(node.replica.state());
        let voters: BTreeSet<NodeId> = node
            .replica
            .members()
            .voters
            .iter()
            .map(|id| NodeId(*id))
            .collect();
        let leader = node.replica.leader().map(NodeId);
        let process = node.process.as_mut().expect("the node is running");
        let view = View {
            now,
            leader,
            voters: &voters,
            state: &state,
            liveness: &process.liveness,
        };
        decide(&view, &mut process.detector, &mut process.guard)
    }

    fn decide(
        &mut self,
        id: u64,
        decide: impl FnOnce(&mut FailureDetector, &View<'_>) -> Vec<Step>,
    ) -> Vec<Step> {
        self.view(id, |view, detector, _| decide(detector, view))
    }

    fn execute(&mut self, id: u64, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::IndirectPing { suspicion, within } => {
                    let boot = suspicion.epoch.boot;
                    if self.bug == Some(Bug::LossWithoutQuorum) && self.node(id).replica.leads() {
                        self.declare_lost(
                            id,
                            suspicion.suspect,
                            suspicion.epoch,
                            LossCause::Unreachable,
                        );
                        continue;
                    }
                    let open: BTreeSet<u64> =
                        suspicion.witnesses().iter().map(|node| node.0).collect();
                    let number = self.process(id).number();
                    for witness in &open {
                        let message = Message::IndirectPing {
                            id: number,
                            node: suspicion.suspect.0,
                            boot,
                            failure_timeout: FAILURE_TIMEOUT,
                            within,
                        };
                        self.datagram(Endpoint::Node(id), Endpoint::Node(*witness), message);
                    }
                    let timeout = within.as_micros() as u64 * 3 / 2 + ms(50);
                    let deadline = self.now + timeout;
                    self.process(id).probes.insert(
                        number,
                        PendingProbe {
                            suspicion,
                            open,
                            deadline,
                        },
                    );
                }
                Step::DeclareLost {
                    suspect,
                    epoch,
                    cause,
                    ..
                } => self.declare_lost(id, suspect, epoch, cause),
                Step::Pause(suspect) => {
                    let until = self.now + RECHECK_DELAY.as_micros() as u64;
                    self.process(id).pauses.push((until, suspect));
                }
                Step::Campaign(leader) => {
                    self.observer.coverage.campaigns += 1;
                    self.replica(id, |replica, now, rng, out| {
                        replica.campaign(now, leader.0, rng, out);
                    });
                }
            }
        }
    }

    fn declare_lost(&mut self, id: u64, suspect: NodeId, epoch: LivenessEpoch, cause: LossCause) {
        let command = Command::NodeLost {
            node: suspect,
            boot: epoch.boot,
            returns: Some(epoch.returns),
            cause,
        };
        self.propose(id, command, Waiter::NodeLoss(suspect));
    }

    fn finish_probes(&mut self, id: u64) {
        let now = self.now;
        let process = self.process(id);
        let settled: Vec<NodeId> = process
            .pauses
            .iter()
            .filter(|(until, _)| *until <= now)
            .map(|(_, node)| *node)
            .collect();
        process.pauses.retain(|(until, _)| *until > now);
        for node in settled {
            process.detector.allow_recheck(node);
        }
        let over: Vec<u64> = process
            .probes
            .iter()
            .filter(|(_, asked)| {
                asked.open.is_empty() || asked.deadline <= now || asked.suspicion.is_conclusive()
            })
            .map(|(number, _)| *number)
            .collect();
        for number in over {
            if let Some(asked) = self.process(id).probes.remove(&number) {
                let steps =
                    self.decide(id, |detector, view| detector.decide(view, asked.suspicion));
                self.execute(id, steps);
            }
        }
    }

    fn answer_indirect_pings(&mut self, id: u64) {
        let now = self.instant();
        let process = self.process(id);
        let mut answers = Vec::new();
        process.incoming_probes.retain(|incoming_probes| {
            let finding = process.liveness.find(&incoming_probes.ping, now);
            if let Some(finding) = finding {
                answers.push((incoming_probes.from, incoming_probes.id, finding));
            }
            finding.is_none()
        });
        for (to, number, finding) in answers {
            let message = Message::IndirectPingReply {
                id: number,
                finding,
            };
            self.datagram(Endpoint::Node(id), Endpoint::Node(to), message);
        }
    }

    /// Handles failure detection messages: pings, TCP connect probes, indirect pings (SWIM) and
    /// their responses.
    pub fn liveness_receives(&mut self, id: u64, from: u64, message: Message) {
        let now = self.instant();
        let here = self.now;
        let unhealthy = self.is_unhealthy(id);
        let process = self.process(id);
        let own = Endpoint::Node(id);
        let other = Endpoint::Node(from);
        match message {
            Message::Ping { boot, to, sent } => {
                if to != process.boot {
                    self.datagram(own, other, Message::Refused { broke: true });
                    return;
                }
                process.liveness.record_ping(NodeId(from), boot, now);
                let boot = process.boot;
                self.stream(
                    own,
                    other,
                    PING_STREAM,
                    Message::Pong {
                        boot,
                        sent,
                        unhealthy,
                    },
                );
            }
            Message::Pong {
                boot,
                sent,
                unhealthy,
            } => {
                let is_open = matches!(process.ping_streams.get(&from), Some(PingStream::Open(to, _)) if *to == boot);
                if is_open {
                    let health_fault = if unhealthy {
                        HealthFault::Disk
                    } else {
                        HealthFault::None
                    };
                    let sent = self.base.instant(sent);
                    let liveness = &mut self.process(id).liveness;
                    liveness.record_reply(NodeId(from), boot, sent, health_fault, now);
                }
            }
            Message::ConnectProbe => {
                let boot = process.boot;
                self.datagram(own, other, Message::ProbeAccepted(boot));
            }
            Message::ProbeAccepted(boot) => {
                if matches!(
                    process.ping_streams.get(&from),
                    Some(PingStream::Probing(..))
                ) {
                    process.liveness.record_probe(NodeId(from), false, now);
                    process
                        .ping_streams
                        .insert(from, PingStream::Open(boot, here));
                }
            }
            Message::Refused { broke: true } => {
                if matches!(process.ping_streams.get(&from), Some(PingStream::Open(..))) {
                    process.liveness.record_broken_stream(NodeId(from), now);
                    process
                        .ping_streams
                        .insert(from, PingStream::Probing(PROBE_BACKOFF.0, here, None));
                }
                self.link_broke(id, from);
            }
            Message::Refused { broke: false } => {
                if let Some(PingStream::Probing(pause, next, sent @ Some(_))) =
                    process.ping_streams.get_mut(&from)
                {
                    *sent = None;
                    *next = here + *pause;
                    *pause = (*pause * 2).min(PROBE_BACKOFF.1);
                    process.liveness.record_probe(NodeId(from), true, now);
                }
            }
            Message::IndirectPing {
                id: number,
                node,
                boot,
                failure_timeout,
                within,
            } => {
                process.incoming_probes.push(IncomingProbe {
                    from,
                    id: number,
                    ping: IndirectPing {
                        node: NodeId(node),
                        boot,
                        failure_timeout,
                        within,
                        received_at: now,
                    },
                });
            }
            Message::IndirectPingReply {
                id: number,
                finding,
            } => {
                if self.handle_detour_reply(id, from, number, finding) {
                    return;
                }
                if let Some(asked) = self.process(id).probes.get_mut(&number) {
                    asked.open.remove(&from);
                    asked.suspicion.findings.insert(NodeId(from), finding);
                }
                self.finish_probes(id);
            }
            _ => {}
        }
    }

    fn send_pings(&mut self, id: u64) {
        let now = self.instant();
        let here = self.now;
        let process = self.process(id);
        let boot = process.boot;
        let mut sends = Vec::new();
        for (other, stream) in &mut process.ping_streams {
            match stream {
                PingStream::Open(to, next) if *next <= here => {
                    *next = here + PING;
                    let to = *to;
                    let sent = here;
                    sends.push((*other, Some(Message::Ping { boot, to, sent })));
                }
                PingStream::Open(..) => {}
                PingStream::Probing(pause, next, sent) => match *sent {
                    Some(at) if here - at >= PROBE_TIMEOUT => {
                        *sent = None;
                        *next = here + *pause;
                        *pause = (*pause * 2).min(PROBE_BACKOFF.1);
                        process.liveness.record_probe(NodeId(*other), false, now);
                    }
                    None if *next <= here => {
                        *sent = Some(here);
                        sends.push((*other, None));
                    }
                    _ => {}
                },
            }
        }
        for (other, message) in sends {
            match message {
                Some(ping) => {
                    self.stream(Endpoint::Node(id), Endpoint::Node(other), PING_STREAM, ping)
                }
                None => self.datagram(
                    Endpoint::Node(id),
                    Endpoint::Node(other),
                    Message::ConnectProbe,
                ),
            }
        }
    }

    /// Returns true if the node reports itself unhealthy because a disk sync is overdue.
    fn is_unhealthy(&self, id: u64) -> bool {
        let process = self.nodes[&id].process.as_ref();
        let since = process.and_then(|process| process.syncing);
        since.is_some_and(|since| self.now - since > UNHEALTHY_AFTER)
    }

    /// Sets the other nodes whose liveness this node tracks.
    pub fn listen_to(&mut self, id: u64, others: &BTreeSet<u64>) {
        let now = self.instant();
        let here = self.now;
        let process = self.process(id);
        process
            .ping_streams
            .retain(|other, _| others.contains(other));
        for other in others {
            process.liveness.insert(NodeId(*other), now);
            process
                .ping_streams
                .entry(*other)
                .or_insert(PingStream::Probing(PROBE_BACKOFF.0, here, None));
        }
        let known: Vec<NodeId> = process.liveness.all().keys().copied().collect();
        for node in known {
            if !others.contains(&node.0) {
                process.liveness.remove(node);
            }
        }
    }

    fn renew_lease(&mut self, id: u64) {
        let health_fault = if self.is_unhealthy(id) {
            HealthFault::Disk
        } else {
            HealthFault::None
        };
        self.process(id).liveness.set_own_fault(health_fault);
        let action = self.view(id, |view, _, guard| guard.tick(view));
        match action {
            Action::None => {}
            Action::Expired(_) => self.lease_expired(id),
            Action::Read => self.start_recovery(id),
            Action::ExpiredAndRead(_) => {
                self.lease_expired(id);
                self.start_recovery(id);
            }
            Action::RedirectClients => {
                let rooms = &mut self.process(id).rooms;
                rooms
                    .inboxes()
                    .for_each(|inbox| inbox.deliver(InboxMessage::LeaseExpired));
                rooms
                    .inboxes()
                    .for_each(|inbox| inbox.deliver(InboxMessage::Drain));
                self.rooms_changed(id);
                self.observer.coverage.fence_drains += 1;
            }
        }
        if let RecoveryState::StoppingSessions(since) = self.process(id).recovery {
            let state = Arc::clone(self.node(id).replica.state());
            let late = self.now - since > secs(3);
            if late || !self.process(id).rooms.has_stale_sessions(&state) {
                self.returned(id);
            }
        }
    }

    fn lease_expired(&mut self, id: u64) {
        let process = self.process(id);
        process.holds = false;
        process
            .rooms
            .inboxes()
            .for_each(|inbox| inbox.deliver(InboxMessage::LeaseExpired));
        self.rooms_changed(id);
        self.observer.coverage.lease_expiries += 1;
    }

    fn start_recovery(&mut self, id: u64) {
        let now = self.now;
        let process = self.process(id);
        match process.recovery {
            RecoveryState::No => {}
            RecoveryState::Pause(until) if until <= now => {}
            _ => return,
        }
        process.recovery = RecoveryState::InFlight;
        self.read(id, Reader::Recovery, None);
    }

    /// Handles the result of a linearizable read, the first step in regaining an expired lease.
    /// `done` is false on timeout.
    pub fn recovery_read(&mut self, id: u64, done: bool) {
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        // A process that is still starting has its first registration in flight.
        let is_starting = !process.registered
            && state
                .node(NodeId(id))
                .is_none_or(|own| own.boot != process.boot);
        if !done || is_starting {
            self.recovery_failed(id);
            return;
        }
        match recovery(&state, &process.record, process.open) {
            Recovery::Serve => {
                let node = NodeId(id);
                let boot = process.boot;
                self.propose(id, Command::NodeReturns { node, boot }, Waiter::Barrier);
            }
            Recovery::Wait => self.recovery_failed(id),
            Recovery::Register => {
                let record = process.record.clone();
                self.propose(id, Command::PutNode(record), Waiter::Recovery);
            }
        }
    }

    /// Handles the result of `NodeReturns`, the command with which a node regains its lease. Once
    /// the node has applied this command, it has also applied all earlier log entries.
    pub fn recovery_written(&mut self, id: u64, done: bool) {
        let now = self.now;
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let next = recovery(&state, &process.record, process.open);
        if done && next == Recovery::Serve {
            process.recovery = RecoveryState::StoppingSessions(now);
        } else {
            self.recovery_failed(id);
        }
    }

    /// Handles the result of the `PutNode` command with which a node registers again to regain its
    /// lease.
    pub fn recovery_registered(&mut self, id: u64, done: bool) {
        if done {
            self.process(id).recovery = RecoveryState::StoppingSessions(self.now);
        } else {
            self.recovery_failed(id);
        }
    }

    fn recovery_failed(&mut self, id: u64) {
        self.process(id).recovery = RecoveryState::Pause(self.now + ms(100));
    }

    fn returned(&mut self, id: u64) {
        self.process(id).recovery = RecoveryState::No;
        if self.view(id, |view, _, guard| guard.finish_recovery(view)) {
            let process = self.process(id);
            process.holds = true;
            process.rooms.handle_lease_renewed();
            process
                .rooms
                .inboxes()
                .for_each(|inbox| inbox.deliver(InboxMessage::LeaseRenewed));
            let boot = process.boot;
            self.rooms_changed(id);
            self.fact(&Fact::LeaseHeld { node: id, boot });
        }
    }

    /// Returns true if the node's lease is valid, so that it may send media and data.
    #[must_use]
    pub fn may_send(&self, id: u64) -> bool {
        let lease = self.nodes[&id]
            .process
            .as_ref()
            .map(|process| &process.lease);
        self.bug == Some(Bug::LeaseNotChecked)
            || lease.is_some_and(|lease| lease.holds(self.instant()))
    }

    /// Runs the periodic tasks that are due: removing participants without a session, draining and
    /// rebalancing.
    fn duties(&mut self, id: u64) {
        let ticks = self.process(id).ticks;
        if ticks.is_multiple_of(20) {
            self.check_orphans(id);
        }
        if ticks.is_multiple_of(2) {
            self.drain(id);
        }
        if ticks.is_multiple_of(40) {
            self.rebalance(id);
            let now = self.instant();
            self.process(id).rooms.evict_expired(now);
            let state = Arc::clone(self.node(id).replica.state());
            self.process(id).checkpoints.expire(now, &state);
        }
    }

    fn check_orphans(&mut self, id: u64) {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let rooms = &process.rooms;
        let due = process
            .orphans
            .tick(now, &state, |room, sid| rooms.has_session(room, sid));
        let in_flight = process
            .reads
            .values()
            .any(|read| matches!(read.reader, Reader::Orphans(_)));
        if !due.is_empty() && !in_flight {
            self.read(id, Reader::Orphans(due), None);
        }
    }

    /// Removes timed-out orphans (participants without a session), after a linearizable read has
    /// confirmed that they are still orphans.
    pub fn orphans_read(&mut self, id: u64, due: Vec<Orphan>, done: bool) {
        if !done {
            return;
        }
        let state = Arc::clone(self.node(id).replica.state());
        for orphan in due {
            let process = self.process(id);
            if orphan.is_unchanged(&state, NodeId(id))
                && !process.rooms.has_session(&orphan.room, &orphan.sid)
            {
                self.observer.coverage.orphans_left += 1;
                let command = Command::Leave {
                    room: orphan.room,
                    identity: orphan.identity,
                    sid: Some(orphan.sid),
                    epoch: Some(orphan.epoch),
                    reason: LeaveReason::SignalClose,
                    revoke_before: None,
                };
                self.propose(id, command, Waiter::Orphan);
            }
        }
    }

    fn drain(&mut self, id: u64) {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let mut moves = process.drain.pick(now, &state);
        if moves.is_empty() {
            return;
        }
        moves.retain(|rehome| {
            let session = process
                .rooms
                .find(&rehome.room, &rehome.identity, Some(&rehome.sid));
            if let Some(session) = &session {
                session.deliver(InboxMessage::Drain);
            }
            session.is_none()
        });
        if !moves.is_empty() {
            self.propose(id, Command::Rehome { moves }, Waiter::Moves);
        }
        self.rooms_changed(id);
    }

    fn rebalance(&mut self, id: u64) {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let mut asked = 0;
        // The simulator has no CPU, so three participants overload a node.
        let pressure_of = |node| Pressure::new(30 * state.participants_at(node), Cause::Media);
        let mut rooms = Vec::new();
        if pressure_of(NodeId(id)).percent >= OVERLOADED {
            rooms.extend(state.rooms_at(NodeId(id)).map(|room| room.name.clone()));
        }
        let need = (Reason::Load, &rooms[..]);
        for chosen in process
            .rebalance
            .pick(now, &state, need, |node| Some(pressure_of(node)))
        {
            let session = process
                .rooms
                .find(&chosen.room, &chosen.identity, Some(&chosen.sid));
            if let Some(session) = session {
                session.deliver(InboxMessage::Drain);
                asked += 1;
            }
        }
        self.observer.coverage.rebalanced += asked;
        if asked > 0 {
            self.rooms_changed(id);
        }
    }

    /// Converts virtual time to the `Instant` that production code takes.
    #[must_use]
    pub fn moment(&self, time: Time) -> std::time::Instant {
        self.base.instant(time)
    }
}
