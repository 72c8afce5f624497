//! Simulates the autopilot while nodes are added, stopped and killed, and the network partitions.
//!
//! Raft is modelled by its quorums: a leader needs a majority, and a change a majority of both sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::autopilot::{Autopilot, AutopilotConfig, awaits_handover};
use flotilla_model::State;
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::fixture;
use flotilla_model::id::NodeId;
use flotilla_model::membership::{Membership, MembershipChange, Replication};
use sim::rng::Rng;

const TICK: Duration = Duration::from_millis(500);
const REMOVE_AFTER: Duration = Duration::from_secs(40);
/// Ticks of one phase with faults. The same number of ticks without faults follows.
const PHASE: u32 = 200;
/// A stopping node waits at most this many ticks for its vote to move.
const HANDOVER_TICKS: u32 = 20;

struct Node {
    zone: u64,
    runs: bool,
    /// Ticks until a stopping node exits regardless of its vote.
    stopping: Option<u32>,
    side: u64,
    acknowledged_at: Option<Instant>,
    autopilot: Autopilot,
}

struct World {
    rng: Rng,
    now: Instant,
    config: AutopilotConfig,
    has_bug: bool,
    nodes: BTreeMap<NodeId, Node>,
    members: BTreeSet<NodeId>,
    voters: BTreeSet<NodeId>,
    /// The new voters of a joint consensus.
    joint: Option<BTreeSet<NodeId>>,
    leader: Option<NodeId>,
    term: u64,
    state: State,
    changed_at: Instant,
}

impl World {
    fn new(seed: u64, has_bug: bool) -> Self {
        let mut rng = Rng::new(seed);
        let now = Instant::now();
        let config = AutopilotConfig {
            voters: if rng.per_mille(700) { 3 } else { 5 },
            replace_after: Duration::from_secs(10),
            remove_after: Some(REMOVE_AFTER),
        };
        let mut world = Self {
            rng,
            now,
            config,
            has_bug,
            nodes: BTreeMap::new(),
            members: [NodeId(1)].into(),
            voters: [NodeId(1)].into(),
            joint: None,
            leader: None,
            term: 0,
            state: State::default(),
            changed_at: now,
        };
        (0..config.voters).for_each(|_| world.add());
        world
    }

    fn add(&mut self) {
        let mut autopilot = Autopilot::new(self.config);
        autopilot.ignores_silence = self.has_bug;
        let node = Node {
            zone: self.rng.below(3),
            runs: true,
            stopping: None,
            side: 0,
            acknowledged_at: None,
            autopilot,
        };
        self.nodes.insert(NodeId(self.nodes.len() as u64 + 1), node);
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("nodes are never forgotten")
    }

    fn serving(&self) -> Vec<NodeId> {
        let serving = |id: &NodeId| self.nodes[id].runs && self.nodes[id].stopping.is_none();
        self.nodes.keys().copied().filter(serving).collect()
    }

    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let from = &self.nodes[&from];
        let to = &self.nodes[&to];
        from.runs && to.runs && from.side == to.side
    }

    fn has_quorum(&self, id: NodeId) -> bool {
        [&self.voters].into_iter().chain(&self.joint).all(|voters| {
            voters.iter().filter(|to| self.reaches(id, **to)).count() > voters.len() / 2
        })
    }

    fn elect(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
        self.term += 1;
        (self.nodes.values_mut()).for_each(|node| node.acknowledged_at = None);
    }

    /// Lets an autoscaler add or stop a node. With `is_hostile`, nodes also crash and are cut off.
    fn disturb(&mut self, is_hostile: bool) {
        let serving = self.serving();
        let any = NodeId(1 + self.rng.below(self.nodes.len() as u64));
        let is_registered = |id: &&NodeId| self.state.nodes.contains_key(*id);
        let may_shrink = serving.iter().filter(is_registered).count() > self.config.voters;
        match self.rng.below(40) {
            0..3 if serving.len() < 9 => self.add(),
            3..12 if may_shrink && serving.contains(&any) => {
                self.node(any).stopping = Some(HANDOVER_TICKS);
            }
            12 if is_hostile => self.node(any).runs = false,
            13 if is_hostile => self.node(any).side ^= 1,
            14..16 if is_hostile => self.restart(any),
            _ => {}
        }
    }

    fn restart(&mut self, id: NodeId) {
        let node = self.node(id);
        node.runs = true;
        node.stopping = None;
    }

    /// Commits what the nodes and the failure detector propose.
    fn replicate(&mut self, leader: NodeId) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let now = self.now;
            let is_reached = self.reaches(leader, id);
            let node = self.node(id);
            let mut record = fixture::node(id.0);
            record.zone = Some(node.zone.to_string());
            record.state = match node.stopping {
                Some(_) => NodeState::Lost {
                    cause: LossCause::Stopped,
                },
                None => NodeState::Serving,
            };
            if is_reached {
                node.acknowledged_at = Some(now);
                self.members.insert(id);
                self.state.nodes.insert(id, Arc::new(record));
            } else if (self.state.nodes.get(&id)).is_some_and(|known| !known.state.is_lost())
                // The failure detector can be slow.
                && self.rng.per_mille(100)
            {
                record.state = NodeState::Lost {
                    cause: LossCause::Unreachable,
                };
                self.state.nodes.insert(id, Arc::new(record));
            }
        }
    }

    fn decide(&mut self, leader: NodeId) -> Result<(), String> {
        let replication = |id: &NodeId| Replication {
            is_voter: self.voters.contains(id),
            silent: self.nodes[id].acknowledged_at.map(|at| self.now - at),
            lag: Some(0),
        };
        let membership = Membership {
            leader,
            term: self.term,
            members: (self.members.iter().map(|id| (*id, replication(id)))).collect(),
        };
        let autopilot = &mut self.nodes.get_mut(&leader).expect("a node").autopilot;
        let Some(change) = autopilot.decide(self.now, &membership, &self.state) else {
            return Ok(());
        };
        self.changed_at = self.now;
        let responding = |voters: &BTreeSet<NodeId>| {
            let responds = |id: &&NodeId| membership.members[*id].responds();
            voters.iter().filter(responds).count()
        };
        match change {
            MembershipChange::SetVoters(voters) => {
                let added: BTreeSet<_> = &voters - &self.voters;
                if responding(&added) < added.len() || responding(&voters) <= voters.len() / 2 {
                    return Err(format!("{voters:?} has a silent new voter, or no majority"));
                }
                self.joint = Some(voters);
            }
            MembershipChange::TransferLeader(to) => self.elect(Some(to)),
            MembershipChange::RemoveLearner(id) | MembershipChange::RemoveRecord(id)
                if self.reaches(leader, id) || self.voters.contains(&id) =>
            {
                return Err(format!("node {id} is removed, but runs or votes"));
            }
            MembershipChange::RemoveLearner(id) => drop(self.members.remove(&id)),
            MembershipChange::RemoveRecord(id) => drop(self.state.nodes.remove(&id)),
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), String> {
        self.now += TICK;
        if self.leader.is_none_or(|leader| !self.has_quorum(leader)) {
            let mut candidates = self.voters.iter().copied();
            let elected = candidates.find(|id| self.has_quorum(*id));
            self.elect(elected);
        }
        if let Some(leader) = self.leader {
            self.replicate(leader);
            match self.joint.take() {
                Some(voters) if voters.contains(&leader) => self.voters = voters,
                Some(voters) => {
                    self.voters = voters;
                    self.elect(None);
                }
                None => self.decide(leader)?,
            }
        }
        for (id, node) in &mut self.nodes {
            let waits = self.joint.is_some()
                || awaits_handover(*id, &self.voters, self.config.voters, &self.state);
            node.runs &= node.stopping.is_none_or(|left| left > 0 && waits);
            node.stopping = node.stopping.map(|left| left.saturating_sub(1));
        }
        Ok(())
    }

    /// Heals the network, restarts the voters and waits. The region must then be in its best shape.
    fn settle(&mut self) -> Result<(), String> {
        (self.nodes.values_mut()).for_each(|node| node.side = 0);
        let all = self.voters.iter().chain(self.joint.iter().flatten());
        if self.leader.is_none() {
            let voters: Vec<_> = all.copied().collect();
            voters.into_iter().for_each(|id| self.restart(id));
        }
        while self.serving().len() < self.config.voters {
            self.add();
        }
        for _ in 0..PHASE {
            self.tick()?;
        }
        let serving: BTreeSet<_> = self.serving().into_iter().collect();
        let zones = |ids: &BTreeSet<NodeId>| {
            let zones: BTreeSet<_> = ids.iter().map(|id| self.nodes[id].zone).collect();
            zones.len()
        };
        let is_settled = self.voters.len() == self.config.voters
            && self.members == serving
            && self.state.nodes.keys().eq(&serving)
            && zones(&self.voters) == zones(&serving)
            && self.now > self.changed_at + 10 * TICK;
        let Self {
            voters, members, ..
        } = self;
        let text = || format!("voters {voters:?}, members {members:?}, serving {serving:?}");
        is_settled.then_some(()).ok_or_else(text)
    }
}

fn run(seed: u64, has_bug: bool) -> Result<(), String> {
    let mut world = World::new(seed, has_bug);
    world.settle()?;
    for is_hostile in [false, true] {
        for _ in 0..PHASE {
            world.disturb(is_hostile);
            world.tick()?;
            let has_quorum = world.voters.iter().any(|id| world.has_quorum(*id));
            if !is_hostile && !has_quorum {
                return Err("graceful stops have ended the quorum".to_owned());
            }
        }
        // A partition's last change may need the voters that are down.
        world.tick()?;
        world.settle()?;
    }
    Ok(())
}

fn run_seeds(count: u64) {
    for seed in 0..count {
        assert_eq!(run(seed, false), Ok(()), "seed {seed}");
    }
}

#[test]
fn autopilot_keeps_a_quorum_and_settles() {
    run_seeds(30);
}

mod system {
    #[test]
    fn autopilot_keeps_a_quorum_and_settles_in_1000_seeds() {
        super::run_seeds(1000);
    }
}

#[test]
fn simulation_catches_an_autopilot_that_promotes_silent_learners() {
    assert!((0..100).any(|seed| run(seed, true).is_err()));
}
