//! The plan of a run: a seed, a cluster size and a list of faults. A plan is generated from a seed
//! or parsed from text, so a failing plan can be shrunk and saved.

use std::fmt;
use std::str::FromStr;

use crate::bug::Bug;
use crate::rng::Rng;

/// The node that a fault affects, resolved when the fault begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The node with this id.
    Node(u64),
    /// The current leader.
    Leader,
    /// A random node other than the leader.
    Follower,
    /// The home of this client.
    Home(usize),
}

/// The kind of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The process is killed, and restarts when the fault ends.
    Kill,
    /// The process is killed and starts again, over and over.
    Crashes,
    /// The machine loses power, and restarts when the fault ends.
    Power,
    /// All machines lose power, and restart afterwards.
    Blackout,
    /// The process is paused, as by `SIGSTOP`, and resumes afterwards.
    Pause,
    /// The node is cut off from every other node.
    Isolate,
    /// The node is cut off from other nodes and from clients.
    Vanish,
    /// Nodes and clients are split randomly into two partitions.
    Halves,
    /// The node's outbound traffic to other nodes is dropped.
    Mute,
    /// The node's inbound traffic from other nodes is dropped.
    Deaf,
    /// The link between the node and one other node is cut.
    Link,
    /// The node's links to all other nodes are repeatedly cut and restored.
    Flap,
    /// The node is cut off from clients.
    Clients,
    /// A client is cut off from every node.
    Offline,
    /// All links have high latency with jitter.
    Slow,
    /// All links have high, constant latency.
    Far,
    /// All links lose, duplicate and reorder packets. Some packets arrive seconds late.
    Lossy,
    /// The node's wall clock jumps and drifts.
    Clock,
    /// The node's disk syncs are slow.
    Disk,
    /// The node is drained, and returns to service when the fault ends.
    Drain,
    /// The node is removed from the cluster; a new one joins afterwards.
    Replace,
    /// The node drops the committed state changes that it has not dispatched yet, and
    /// resynchronizes from the full state.
    Lag,
    /// Committed state changes reach the node's media engine and local rooms with a delay.
    Behind,
    /// The node's sessions handle no input for up to 5 s, while Raft, its lease and media continue.
    /// Meanwhile a load balancer resets some of their signal connections.
    Stall,
}

impl Kind {
    /// All fault kinds with their names in simulation plan files.
    pub const ALL: &'static [(Self, &'static str)] = &[
        (Self::Kill, "kill"),
        (Self::Crashes, "crashes"),
        (Self::Power, "power"),
        (Self::Blackout, "blackout"),
        (Self::Pause, "pause"),
        (Self::Isolate, "isolate"),
        (Self::Vanish, "vanish"),
        (Self::Halves, "halves"),
        (Self::Mute, "mute"),
        (Self::Deaf, "deaf"),
        (Self::Link, "link"),
        (Self::Flap, "flap"),
        (Self::Clients, "clients"),
        (Self::Offline, "offline"),
        (Self::Slow, "slow"),
        (Self::Far, "far"),
        (Self::Lossy, "lossy"),
        (Self::Clock, "clock"),
        (Self::Disk, "disk"),
        (Self::Drain, "drain"),
        (Self::Replace, "replace"),
        (Self::Lag, "lag"),
        (Self::Behind, "behind"),
        (Self::Stall, "stall"),
    ];

    /// Returns the fault's name in simulation plan files.
    #[must_use]
    pub fn name(self) -> &'static str {
        let found = Self::ALL.iter().find(|(kind, _)| *kind == self);
        found.map_or("", |(_, name)| name)
    }
}

/// A scheduled fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timed {
    /// Start time, in milliseconds.
    pub at_ms: u64,
    /// Kind of the fault.
    pub kind: Kind,
    /// The affected node.
    pub target: Target,
    /// Duration, in milliseconds.
    pub for_ms: u64,
}

/// The inputs of one simulation run: seed, cluster size and faults.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Seed of the random number generator.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: u64,
    /// Number of nodes that are Raft voters.
    pub voters: u64,
    /// Number of clients.
    pub clients: usize,
    /// Whether every other client belongs to a second project, whose rooms have the same names.
    pub has_two_projects: bool,
    /// The faults to inject.
    pub faults: Vec<Timed>,
    /// The deliberate bug to enable in this run, if any.
    pub bug: Option<Bug>,
}

/// Fault-free time at the start of a run.
const QUIET_MS: u64 = 7_000;
/// Delay from the end of the last planned fault until the simulator restores all links and restarts
/// all stopped nodes.
const HEAL_DELAY_MS: u64 = 1_000;
/// Duration of the fault-free phase at the end of a run. In this phase, clients reconnect and
/// sessions without a client expire.
pub const SETTLE_MS: u64 = 42_000;

impl Plan {
    /// Returns the id of the second project, if there is one.
    #[must_use]
    pub fn second_project(&self) -> Option<flotilla_model::id::ProjectId> {
        (self.has_two_projects).then(|| flotilla_model::id::ProjectId::generate(0))
    }

    /// Generates a random cluster size and fault schedule from `seed`. Each schedule uses only a
    /// few fault kinds, so that they repeat and overlap (swarm testing, Groce 2012).
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(1);
        let nodes = [3, 3, 3, 4, 5][rng.below(5) as usize];
        let voters = if nodes == 5 && rng.per_mille(400) {
            5
        } else {
            3
        };
        let clients = rng.range(3, 9) as usize;
        let mut kinds = Vec::new();
        while kinds.len() < rng.range(1, 5) as usize {
            if let Some((kind, _)) = rng.pick(Kind::ALL) {
                kinds.push(*kind);
            }
        }
        let count = rng.range(1, 8);
        let mut faults = Vec::new();
        let mut at_ms = QUIET_MS;
        for _ in 0..count {
            at_ms += rng.range(0, 9_000);
            let kind = *rng.pick(&kinds).unwrap_or(&Kind::Kill);
            let target = match rng.below(4) {
                0 => Target::Leader,
                1 => Target::Follower,
                2 => Target::Home(rng.below(clients as u64) as usize),
                _ => Target::Node(rng.range(1, nodes)),
            };
            let for_ms = match rng.below(3) {
                0 => rng.range(100, 1_000),
                1 => rng.range(1_000, 5_000),
                _ => rng.range(5_000, 14_000),
            };
            faults.push(Timed {
                at_ms,
                kind,
                target,
                for_ms,
            });
        }
        Self {
            seed,
            nodes,
            voters,
            clients,
            has_two_projects: seed % 3 == 2,
            faults,
            bug: None,
        }
    }

    /// Returns the time at which all faults are healed, in milliseconds.
    #[must_use]
    pub fn heal_ms(&self) -> u64 {
        let ends = self.faults.iter().map(|fault| fault.at_ms + fault.for_ms);
        ends.max().unwrap_or(QUIET_MS) + HEAL_DELAY_MS
    }

    /// Returns the time at which the run ends, in milliseconds.
    #[must_use]
    pub fn end_ms(&self) -> u64 {
        self.heal_ms() + SETTLE_MS
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node{node}"),
            Self::Leader => f.write_str("leader"),
            Self::Follower => f.write_str("follower"),
            Self::Home(client) => write!(f, "home{client}"),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse().map_err(|_| format!("invalid number: {text}"));
        match text {
            "leader" => Ok(Self::Leader),
            "follower" => Ok(Self::Follower),
            _ => {
                if let Some(node) = text.strip_prefix("node") {
                    Ok(Self::Node(number(node)?))
                } else if let Some(client) = text.strip_prefix("home") {
                    Ok(Self::Home(number(client)? as usize))
                } else {
                    Err(format!("unknown target: {text}"))
                }
            }
        }
    }
}

impl fmt::Display for Plan {
    /// Writes the plan file format: one line for the cluster, then one line per fault.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {} nodes {} voters {} clients {}",
            self.seed, self.nodes, self.voters, self.clients
        )?;
        if let Some(bug) = self.bug {
            write!(f, " bug {bug}")?;
        }
        writeln!(f)?;
        if self.has_two_projects {
            writeln!(f, "projects 2")?;
        }
        for fault in &self.faults {
            let name = fault.kind.name();
            writeln!(
                f,
                "at {} {name} {} for {}",
                fault.at_ms, fault.target, fault.for_ms
            )?;
        }
        Ok(())
    }
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut plan = None;
        for line in text.lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let words: Vec<&str> = line.split_whitespace().collect();
            let number = |text: &str| {
                let parsed: Result<u64, _> = text.parse();
                parsed.map_err(|_| format!("invalid number: {text}"))
            };
            match words[..] {
                [] => {}
                [
                    "seed",
                    seed,
                    "nodes",
                    nodes,
                    "voters",
                    voters,
                    "clients",
                    clients,
                    ref rest @ ..,
                ] => {
                    let bug = match rest {
                        [] => None,
                        ["bug", name] => {
                            let found = Bug::ALL.iter().find(|bug| bug.name() == *name);
                            Some(*found.ok_or_else(|| format!("unknown bug: {name}"))?)
                        }
                        _ => return Err(format!("unexpected words: {rest:?}")),
                    };
                    plan = Some(Self {
                        seed: number(seed)?,
                        nodes: number(nodes)?,
                        voters: number(voters)?,
                        clients: number(clients)? as usize,
                        has_two_projects: false,
                        faults: Vec::new(),
                        bug,
                    });
                }
                ["projects", "2"] => {
                    plan.as_mut()
                        .ok_or("the seed line must come first")?
                        .has_two_projects = true;
                }
                ["at", at, kind, target, "for", span] => {
                    let found = Kind::ALL.iter().find(|(_, name)| *name == kind);
                    let (kind, _) = found.ok_or_else(|| format!("unknown fault: {kind}"))?;
                    let plan = plan.as_mut().ok_or("the seed line must come first")?;
                    plan.faults.push(Timed {
                        at_ms: number(at)?,
                        kind: *kind,
                        target: target.parse()?,
                        for_ms: number(span)?,
                    });
                }
                _ => return Err(format!("invalid line: {line}")),
            }
        }
        plan.ok_or_else(|| "missing seed line".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulation_plan_is_unchanged_after_formatting_and_parsing() {
        for seed in 0..200 {
            let mut plan = Plan::of_seed(seed);
            plan.bug = Bug::ALL.get(seed as usize).copied();
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
    }
}
