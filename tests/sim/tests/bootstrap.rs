//! Simulates nodes that form a cluster from one file, with late starts, lagging DNS, partitions,
//! restarts and lost data directories.

use std::collections::BTreeSet;

use flotilla_control::bootstrap::{Announcement, LISTEN_TIME, Obstacle, Step};
use flotilla_model::id::{BootId, NodeId};
use sim::rng::Rng;

const FAULTS_END: u64 = 300;
const END: u64 = 600;
/// Upper bound of a node's first start, and of the delay until a resolver lists it, in steps.
const START_MAX: u64 = 60;

struct Node {
    starts_at: u64,
    /// The step from which this node's resolver lists each node.
    lists_from: Vec<u64>,
    /// The cluster in the data directory.
    cluster: Option<u64>,
    side: u64,
    own: Announcement,
    /// The seeds still to ask in this round, and the replies so far.
    round: (Vec<usize>, Vec<Option<Announcement>>),
    step: Option<Step>,
}

impl Node {
    fn restart(&mut self) {
        self.own.boot.0 += 1;
        self.own.has_cluster = self.cluster.is_some();
        self.own.found.clear();
        (self.round, self.step) = Default::default();
    }
}

/// Runs one seed. With `ignores_silence`, nodes disregard the seeds that do not answer.
fn run(seed: u64, ignores_silence: bool) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let count = rng.range(3, 8) as usize;
    let expect = rng.range(2, count as u64) as u32;
    let starts: Vec<_> = (0..count).map(|_| rng.below(START_MAX)).collect();
    // A list of addresses is complete from the start. A DNS name lists a node some time after it.
    let uses_dns = rng.per_mille(500);
    let new = |(at, starts_at): (usize, &u64)| Node {
        starts_at: *starts_at,
        lists_from: (starts.iter())
            .map(|start| u64::from(uses_dns) * (start + rng.below(START_MAX / 4)))
            .collect(),
        cluster: None,
        side: 0,
        own: Announcement {
            node: NodeId(rng.below(1000) * 10 + at as u64),
            boot: BootId(1),
            expect,
            has_cluster: false,
            found: BTreeSet::new(),
        },
        round: Default::default(),
        step: None,
    };
    let mut nodes: Vec<_> = starts.iter().enumerate().map(new).collect();
    for now in 0..END {
        for at in 0..count {
            let node = &mut nodes[at];
            if now >= FAULTS_END {
                node.side = 0;
            } else if rng.per_mille(10) {
                node.side = rng.below(2);
            } else if rng.per_mille(15) {
                let is_wiped = now > 2 * START_MAX && rng.per_mille(500);
                if is_wiped {
                    node.cluster = None;
                }
                node.restart();
            }
            if now >= node.starts_at && node.cluster.is_none() && rng.per_mille(700) {
                advance(&mut nodes, at, now, ignores_silence)?;
            }
            let clusters: BTreeSet<_> = nodes.iter().filter_map(|node| node.cluster).collect();
            if clusters.len() > 1 {
                return Err(format!("seed {seed}: two clusters at step {now}"));
            }
        }
    }
    let is_formed = nodes.iter().all(|node| node.cluster.is_some());
    is_formed
        .then_some(())
        .ok_or(format!("seed {seed}: no cluster of all nodes"))
}

/// Lets a node without a cluster take one step: ask one seed, decide, or carry out its decision.
fn advance(nodes: &mut [Node], at: usize, now: u64, ignores_silence: bool) -> Result<(), String> {
    let side = nodes[at].side;
    let is_reachable = |node: &&Node| now >= node.starts_at && node.side == side;
    if let Some(step) = nodes[at].step.take() {
        let joined = nodes
            .iter()
            .filter(is_reachable)
            .find_map(|node| node.cluster);
        let created = (step == Step::Bootstrap).then_some(now * 10 + at as u64);
        nodes[at].cluster = created.or(joined);
        nodes[at].own.has_cluster = nodes[at].cluster.is_some();
    } else if let Some(asked) = nodes[at].round.0.pop() {
        let reply = Some(&nodes[asked])
            .filter(is_reachable)
            .map(|node| node.own.clone());
        nodes[at].round.1.push(reply);
    } else {
        let node = &mut nodes[at];
        let mut replies = std::mem::take(&mut node.round.1);
        if ignores_silence {
            replies.retain(Option::is_some);
        }
        match node
            .own
            .decide(&replies, LISTEN_TIME)
            .map_err(|error| error.to_string())?
        {
            Step::Wait(_) => {
                let listed = (0..node.lists_from.len()).filter(|one| node.lists_from[*one] <= now);
                node.round.0 = listed.collect();
            }
            step => node.step = Some(step),
        }
    }
    Ok(())
}

#[test]
fn nodes_form_exactly_one_cluster_for_a_thousand_seeds() {
    let failed: Vec<_> = (0..1000)
        .filter_map(|seed| run(seed, false).err())
        .collect();
    assert_eq!(failed, [""; 0]);
}

#[test]
fn simulation_finds_two_clusters_if_nodes_ignore_silent_seeds() {
    let mut failed = (0..1000).filter_map(|seed| run(seed, true).err());
    assert!(failed.any(|text| text.contains("two clusters")));
}

#[test]
fn seed_listens_for_members_before_it_bootstraps() {
    let own = Announcement {
        node: NodeId(1),
        boot: BootId(1),
        expect: 1,
        has_cluster: false,
        found: BTreeSet::new(),
    };
    let member = Announcement {
        node: NodeId(4),
        has_cluster: true,
        ..own.clone()
    };
    let replies = [Some(own.clone()), Some(member)];
    let decide = |count, listened| own.clone().decide(&replies[..count], listened);
    assert_eq!(
        decide(1, LISTEN_TIME / 2),
        Ok(Step::Wait(Obstacle::Listening))
    );
    assert_eq!(decide(1, LISTEN_TIME), Ok(Step::Bootstrap));
    assert_eq!(decide(2, LISTEN_TIME), Ok(Step::Join));
}
