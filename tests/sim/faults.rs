//! Injects and reverts the faults of a simulation plan. Also simulates an administrator that sends
//! requests during the faults.

use std::collections::BTreeSet;

use flotilla_model::cluster::NodeState;
use flotilla_model::command::{Command, ParticipantUpdate, Reply};
use flotilla_model::id::{Identity, NodeId, UnixMillis};
use flotilla_model::participant::LeaveReason;

use crate::client::Timer;
use crate::net::{Endpoint, NORMAL};
use crate::node::{DISK, FEED, Failure, Waiter};
use crate::observer::Fact;
use crate::plan::{Kind, Target};
use crate::raft::Members;
use crate::time::{Time, WallClock, ms};
use crate::world::{SimEvent, World};

/// The action that reverts a fault.
#[derive(Debug)]
pub enum Undo {
    /// Restarts these nodes.
    Start(Vec<u64>),
    /// Resumes a paused process.
    Unpause(u64),
    /// Restores these directed links.
    RestoreLinks(Vec<(Endpoint, Endpoint)>),
    /// Stops the repeated cutting and restoring of these links. The flag is true while they are
    /// cut.
    Flap(Vec<(Endpoint, Endpoint)>, bool),
    /// Ends a node's crash loop.
    Crashes(u64),
    /// Restores normal network delay and loss.
    Clear,
    /// Restores a node's normal disk latency.
    Disk(u64),
    /// Restores the normal delay with which a node dispatches committed state changes.
    Feed(u64),
    /// Returns a drained node to service.
    Serve(u64),
    /// Adds a new node in place of a removed one.
    Join,
}

/// Maximum length of a stall of sessions. Recipients wait that long for a previous home's messages.
const STALL_MAX: u64 = ms(5_000);
/// Maximum clock skew that a cluster accepts from a joining node.
const CLOCK_SKEW_MS: u64 = 5_000;
/// Minimum and maximum time between state changes of a flapping link.
const FLAP: (u64, u64) = (ms(200), ms(1500));
/// Downtime ranges of a process in a crash loop: the usual range and a longer one.
const DOWNTIME: [(u64, u64); 2] = [(ms(1), ms(20)), (ms(20), ms(300))];
const UPTIME: (u64, u64) = (ms(1), ms(1500));

impl World {
    fn find(&mut self, target: Target) -> u64 {
        let running: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|id| self.nodes[id].runs())
            .collect();
        let leads = |id: &u64| self.nodes[id].replica.leads();
        let leader = running
            .iter()
            .copied()
            .filter(leads)
            .max_by_key(|id| self.nodes[id].replica.term());
        let found = match target {
            Target::Node(node) => Some(node).filter(|node| self.nodes.contains_key(node)),
            Target::Leader => leader,
            Target::Follower => {
                let others: Vec<u64> = running
                    .iter()
                    .copied()
                    .filter(|id| Some(*id) != leader)
                    .collect();
                self.rng.pick(&others).copied()
            }
            Target::Home(client) => {
                self.clients
                    .get(client)
                    .and_then(|client| match client.phase {
                        crate::client::Phase::In(_, node) => Some(node),
                        _ => None,
                    })
            }
        };
        found.or_else(|| running.first().copied()).unwrap_or(1)
    }

    fn ends(&self) -> (Vec<Endpoint>, Vec<Endpoint>) {
        let nodes = self.nodes.keys().map(|id| Endpoint::Node(*id)).collect();
        let clients = (0..self.clients.len()).map(Endpoint::Client).collect();
        (nodes, clients)
    }

    fn cut(&mut self, links: Vec<(Endpoint, Endpoint)>) -> Undo {
        for (from, to) in &links {
            self.net.cut(self.now, *from, *to);
        }
        Undo::RestoreLinks(links)
    }

    fn links(&mut self, kind: Kind, id: u64) -> Vec<(Endpoint, Endpoint)> {
        let (nodes, clients) = self.ends();
        let own = Endpoint::Node(id);
        let others: Vec<Endpoint> = nodes.iter().copied().filter(|end| *end != own).collect();
        let there = |ends: &[Endpoint]| ends.iter().map(|end| (own, *end)).collect::<Vec<_>>();
        let back = |ends: &[Endpoint]| ends.iter().map(|end| (*end, own)).collect::<Vec<_>>();
        match kind {
            Kind::Isolate | Kind::Flap => [there(&others), back(&others)].concat(),
            Kind::Vanish => [
                there(&others),
                back(&others),
                there(&clients),
                back(&clients),
            ]
            .concat(),
            Kind::Clients => [there(&clients), back(&clients)].concat(),
            Kind::Mute => there(&others),
            Kind::Deaf => back(&others),
            Kind::Link => {
                let other = self.rng.pick(&others).copied();
                other.map_or_else(Vec::new, |other| vec![(own, other), (other, own)])
            }
            Kind::Offline => {
                let client = self.rng.pick(&clients).copied();
                client.map_or_else(Vec::new, |client| {
                    nodes
                        .iter()
                        .flat_map(|node| [(client, *node), (*node, client)])
                        .collect()
                })
            }
            _ => {
                // Split nodes and clients randomly into two partitions.
                let mut side = BTreeSet::from([own]);
                let all: Vec<Endpoint> = others.iter().chain(&clients).copied().collect();
                for end in &all {
                    if self.rng.per_mille(450) {
                        side.insert(*end);
                    }
                }
                let mut links = Vec::new();
                for one in nodes.iter().chain(&clients) {
                    for other in nodes.iter().chain(&clients) {
                        if side.contains(one) != side.contains(other) {
                            links.push((*one, *other));
                        }
                    }
                }
                links
            }
        }
    }

    /// Injects the fault `plan.faults[number]` and schedules its end.
    pub fn begin_fault(&mut self, number: usize) {
        if self.healed {
            return;
        }
        let fault = self.plan.faults[number];
        let id = self.find(fault.target);
        self.mark(id);
        self.observer
            .coverage
            .fault(fault.kind, self.nodes[&id].replica.leads());
        let undo = match fault.kind {
            Kind::Kill | Kind::Power => {
                self.kill(id, fault.kind == Kind::Power);
                Undo::Start(vec![id])
            }
            Kind::Blackout => {
                let all: Vec<u64> = self.nodes.keys().copied().collect();
                for id in &all {
                    self.kill(*id, true);
                }
                Undo::Start(all)
            }
            Kind::Pause => {
                let node = self.node(id);
                if node.process.is_none() || node.stalled.is_some() {
                    return;
                }
                node.stalled = Some(Vec::new());
                Undo::Unpause(id)
            }
            Kind::Flap => {
                let links = self.links(fault.kind, id);
                self.after(0, SimEvent::Flap(number, true));
                Undo::Flap(links, false)
            }
            Kind::Crashes => {
                self.after(0, SimEvent::Flap(number, true));
                Undo::Crashes(id)
            }
            Kind::Slow => {
                self.net.conditions.delay = (ms(20), ms(120));
                Undo::Clear
            }
            Kind::Far => {
                self.net.conditions.delay = (ms(50), ms(50));
                Undo::Clear
            }
            Kind::Lossy => {
                self.net.conditions = crate::net::Conditions {
                    delay: (300, ms(60)),
                    loss: 120,
                    double: 60,
                    late: 10,
                };
                Undo::Clear
            }
            Kind::Clock => {
                // Pick a clock offset within the skew that the cluster accepts from joining nodes.
                // Pick a drift of up to 1%, a hundred times that of an ordinary clock.
                let offset_ms = self.rng.below(2 * CLOCK_SKEW_MS) as i64 - CLOCK_SKEW_MS as i64;
                let drift_ppm = self.rng.below(20_000) as i64 - 10_000;
                self.node(id).wall = WallClock {
                    offset_ms,
                    drift_ppm,
                };
                return;
            }
            Kind::Disk => {
                self.node(id).disk = (ms(50), ms(2_500));
                Undo::Disk(id)
            }
            Kind::Behind => {
                self.node(id).feed = (ms(1), ms(400));
                Undo::Feed(id)
            }
            Kind::Stall => {
                let length = ms(fault.for_ms).min(STALL_MAX);
                let until = self.now + length;
                let Some(process) = &mut self.node(id).process else {
                    return;
                };
                if process.sessions_stalled_until + length > until {
                    return;
                }
                process.sessions_stalled_until = until;
                let boot = process.boot;
                let clients: Vec<_> = process.sessions.values().map(|task| task.client).collect();
                for client in clients {
                    let wait = self.rng.below(2 * length);
                    if wait < length {
                        self.after(wait, SimEvent::Client(client, Timer::Reset));
                    }
                }
                return self.after(length, SimEvent::Sessions(id, boot));
            }
            Kind::Drain => {
                self.set_state(id, NodeState::Draining);
                Undo::Serve(id)
            }
            Kind::Replace => {
                if !self.remove(id) {
                    return;
                }
                Undo::Join
            }
            Kind::Lag => {
                if let Some(process) = &mut self.node(id).process {
                    process.feed_restart = true;
                    process.feed.clear();
                }
                return;
            }
            kind => {
                let links = self.links(kind, id);
                self.cut(links)
            }
        };
        self.undo.insert(number, undo);
        self.after(ms(fault.for_ms), SimEvent::Undo(number));
    }

    /// Toggles a flapping link or a crash-looping process, and schedules the next toggle.
    pub fn flap(&mut self, number: usize, on: bool) {
        if let Some(Undo::Crashes(id)) = self.undo.get(&number) {
            let id = *id;
            let (least, most) = if on {
                DOWNTIME[usize::from(self.rng.per_mille(300))]
            } else {
                UPTIME
            };
            if on {
                self.kill(id, false);
            } else {
                self.start(id);
            }
            let wait = self.rng.range(least, most);
            self.after(wait, SimEvent::Flap(number, !on));
            return;
        }
        let Some(Undo::Flap(links, is_cut)) = self.undo.get_mut(&number) else {
            return;
        };
        if *is_cut != on {
            *is_cut = on;
            let links = links.clone();
            for (from, to) in links {
                if on {
                    self.net.cut(self.now, from, to);
                } else {
                    self.net.restore(from, to);
                }
            }
            self.free_streams();
        }
        let wait = self.rng.range(FLAP.0, FLAP.1);
        self.after(wait, SimEvent::Flap(number, !on));
    }

    /// Reverts the fault `plan.faults[number]`.
    pub fn end_fault(&mut self, number: usize) {
        let Some(undo) = self.undo.remove(&number) else {
            return;
        };
        match undo {
            Undo::Start(nodes) => {
                for id in nodes {
                    self.start(id);
                }
            }
            Undo::Crashes(id) => self.start(id),
            Undo::Unpause(id) => self.unpause(id),
            Undo::RestoreLinks(links) => {
                for (from, to) in links {
                    self.net.restore(from, to);
                }
            }
            Undo::Flap(links, is_cut) => {
                if is_cut {
                    for (from, to) in links {
                        self.net.restore(from, to);
                    }
                }
            }
            Undo::Clear => self.net.conditions = NORMAL,
            Undo::Disk(id) => self.node(id).disk = DISK,
            Undo::Feed(id) => self.node(id).feed = FEED,
            Undo::Serve(id) => self.set_state(id, NodeState::Serving),
            Undo::Join => self.join_new(),
        }
        self.free_streams();
    }

    fn unpause(&mut self, id: u64) {
        if let Some(stalled) = self.node(id).stalled.take() {
            for what in stalled {
                self.after(0, what);
            }
        }
    }

    /// Reverts all faults and restarts all stopped nodes.
    pub fn heal(&mut self) {
        let open: Vec<usize> = self.undo.keys().copied().collect();
        for number in open {
            self.end_fault(number);
        }
        self.net.restore_all();
        self.net.conditions = NORMAL;
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        for id in all {
            self.unpause(id);
            self.node(id).disk = DISK;
            self.node(id).feed = FEED;
            self.start(id);
            self.set_state(id, NodeState::Serving);
        }
        self.free_streams();
        self.healed = true;
        let now = self.now;
        self.fact(&Fact::Healed { at: now });
    }

    /// Returns the running leader with the highest term.
    fn newest_leader(&self) -> Option<u64> {
        let leading = self
            .nodes
            .values()
            .filter(|node| node.runs() && node.replica.leads());
        let newest = leading.max_by_key(|node| node.replica.term());
        newest.map(|node| node.id)
    }

    /// Retries membership changes until they take effect, as an operator would. An isolated leader
    /// may have accepted a change without committing it.
    fn reconcile_members(&mut self) {
        let Some(leader) = self.newest_leader() else {
            return;
        };
        let Members {
            mut voters,
            mut learners,
        } = self.node(leader).replica.members().clone();
        let known: BTreeSet<u64> = voters.union(&learners).copied().collect();
        let mut wrong = None;
        for node in self.nodes.values() {
            let is_known = known.contains(&node.id);
            if node.removed == is_known {
                wrong = Some((node.id, node.removed));
            }
        }
        match wrong {
            Some((id, true)) => {
                voters.remove(&id);
                learners.remove(&id);
                let command = Command::RemoveNode { node: NodeId(id) };
                self.propose(leader, command, Waiter::Admin(0));
            }
            Some((id, false)) => {
                learners.insert(id);
            }
            None => return,
        }
        self.replica(leader, |replica, _, _, out| {
            replica.change_members(Members { voters, learners }, out);
        });
    }

    fn any_running(&mut self) -> Option<u64> {
        let running: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|id| self.nodes[id].runs())
            .collect();
        self.rng.pick(&running).copied()
    }

    fn set_state(&mut self, id: u64, state: NodeState) {
        if let Some(at) = self.any_running() {
            let command = Command::SetNodeState {
                node: NodeId(id),
                state,
            };
            self.propose(at, command, Waiter::Admin(0));
        }
    }

    /// Removes a follower permanently if at least three nodes remain. Returns true on success.
    fn remove(&mut self, id: u64) -> bool {
        let present = self.nodes.values().filter(|node| !node.removed).count();
        let leader = self.newest_leader();
        let Some(leader) = leader.filter(|leader| *leader != id && present > 3) else {
            return false;
        };
        let Members {
            mut voters,
            mut learners,
        } = self.node(leader).replica.members().clone();
        voters.remove(&id);
        learners.remove(&id);
        let mut changed = false;
        self.replica(leader, |replica, _, _, out| {
            changed = replica.change_members(Members { voters, learners }, out);
        });
        if !changed {
            return false;
        }
        self.propose(
            leader,
            Command::RemoveNode { node: NodeId(id) },
            Waiter::Admin(0),
        );
        self.kill(id, false);
        self.node(id).removed = true;
        self.observer.coverage.removed += 1;
        true
    }

    /// Adds a node with an empty disk as a learner.
    fn join_new(&mut self) {
        let Some(leader) = self.newest_leader() else {
            return;
        };
        let id = self.nodes.keys().max().copied().unwrap_or(0) + 1;
        let Members {
            voters,
            mut learners,
        } = self.node(leader).replica.members().clone();
        learners.insert(id);
        let mut changed = false;
        self.replica(leader, |replica, _, _, out| {
            changed = replica.change_members(Members { voters, learners }, out);
        });
        if changed {
            let bug = self.bug;
            self.nodes
                .insert(id, crate::node::Node::new(id, Members::default(), bug));
            self.start(id);
            self.observer.coverage.added += 1;
        }
    }

    /// Records whether a quorum of voters is available and whether it has a leader.
    pub fn note_quorum(&mut self) {
        let is_lossy = self.net.conditions.loss >= 50;
        let leader = self
            .nodes
            .values()
            .max_by_key(|node| node.replica.applied());
        let voters = leader
            .map(|node| node.replica.members().voters.clone())
            .unwrap_or_default();
        let reaches = |one: &u64, other: &u64| {
            one == other
                || !self
                    .net
                    .is_cut(Endpoint::Node(*one), Endpoint::Node(*other))
                    && !self
                        .net
                        .is_cut(Endpoint::Node(*other), Endpoint::Node(*one))
        };
        let works = |id: &u64| {
            let node = self.nodes.get(id);
            node.is_some_and(|node| node.runs() && node.disk.1 < ms(100))
        };
        let working: Vec<u64> = voters.iter().copied().filter(works).collect();
        let is_isolated = |one: &&u64| {
            voters.iter().filter(|other| reaches(one, other)).count() <= voters.len() / 2
        };
        let isolated: Vec<u64> = self.nodes.keys().filter(is_isolated).copied().collect();
        let can = working.iter().any(|one| {
            let reached = working.iter().filter(|other| reaches(one, other)).count();
            reached > voters.len() / 2
        });
        let steady = !is_lossy && self.net.conditions.delay.1 < ms(50);
        let all_healthy = working.len()
            == self
                .nodes
                .values()
                .filter(|node| !node.removed)
                .count()
                .min(voters.len())
            && self.net.is_whole();
        self.observer
            .quorum(self.now, can && steady, all_healthy && steady);
        let leads = |one: &u64| {
            let reached = working.iter().filter(|other| reaches(one, other)).count();
            self.nodes[one].replica.leads() && reached > voters.len() / 2
        };
        let is_led = working.iter().any(leads);
        let leaderless = self.observer.leaderless(self.now, can && !is_led);
        self.observer.isolated(self.now, &isolated);
        self.fact(&Fact::LeaderSample { leaderless });
    }

    /// Occasionally updates metadata or removes a participant, as a server API caller would.
    pub fn administrate(&mut self) {
        self.reconcile_members();
        if self.clients.is_empty() {
            return;
        }
        let roll = self.rng.below(1000);
        let number = self.rng.below(self.clients.len() as u64) as usize;
        let (room, identity) = {
            let client = &self.clients[number];
            (client.room.clone(), Identity(client.identity.clone()))
        };
        let Some(at) = self.any_running() else {
            return;
        };
        let stamp = self.now.0;
        let command = match roll {
            0..30 => Command::UpdateParticipant {
                room,
                identity,
                update: ParticipantUpdate {
                    metadata: Some(format!("a{stamp}")),
                    ..ParticipantUpdate::default()
                },
            },
            30..50 => Command::SetRoomMetadata {
                room,
                metadata: format!("r{stamp}"),
            },
            50..56 if !self.healed => {
                // Round the revocation time up to the next second, so that it covers all tokens
                // issued so far. Token issue times are whole seconds on an unskewed clock.
                let before = UnixMillis((1_700_000_000 + stamp / 1_000_000 + 1) * 1000);
                self.fact(&Fact::Removes { client: number });
                Command::Leave {
                    room,
                    identity,
                    sid: None,
                    reason: LeaveReason::ParticipantRemoved,
                    revoke_before: Some(before),
                    epoch: None,
                }
            }
            _ => return,
        };
        self.propose(at, command, Waiter::Admin(stamp));
    }

    /// Increments the coverage counter for administrator commands if the command succeeded.
    pub fn admin_decided(&mut self, _operation: u64, result: &Result<Reply, Failure>) {
        if result.is_ok() {
            self.observer.coverage.administered += 1;
        }
    }

    /// Converts milliseconds since the start of the simulation to virtual time.
    #[must_use]
    pub const fn at_ms(&self, at: u64) -> Time {
        Time(ms(at))
    }
}
