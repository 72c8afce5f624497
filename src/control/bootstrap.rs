//! Decides whether a node with an empty data directory joins a cluster, bootstraps one, or waits.
//!
//! The node asks every address of its seeds for an [`Announcement`]. It bootstraps only if all of
//! them answer, none has a cluster, all have found the same nodes, and its own id is the lowest.
//! A node's set of found nodes only grows, so two nodes never pass this test for different sets.
//! `node/run/discovery.rs` performs the I/O. See `docs/adr/membership.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_model::id::{BootId, NodeId};
use thiserror::Error;

/// Interval at which a member announces itself to each seed that it has no link to.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new node listens for such members before it bootstraps. It allows for failed attempts.
pub const LISTEN_TIME: Duration = ANNOUNCE_INTERVAL.saturating_mul(4);

/// What a node tells the nodes that have it as a seed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Announcement {
    /// The node's id.
    pub node: NodeId,
    /// The node's process.
    pub boot: BootId,
    /// The node's `cluster.bootstrap_expect`, or 0 if it has none.
    pub expect: u32,
    /// Whether the node is in a cluster, or is about to enter one.
    pub has_cluster: bool,
    /// The nodes that it has found through its seeds.
    pub found: BTreeSet<NodeId>,
}

/// The next step of a node without a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Join the cluster of the seeds that have one.
    Join,
    /// Create a cluster.
    Bootstrap,
    /// Ask the seeds again.
    Wait(Obstacle),
}

/// Why a node neither joins nor bootstraps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Obstacle {
    /// A seed may have a cluster, or be about to bootstrap one.
    #[error("every seed must answer before a cluster is bootstrapped")]
    Silent,
    /// The seeds are fewer than `cluster.bootstrap_expect`.
    #[error(
        "cluster.bootstrap_expect is {expect}, but cluster.seeds leads to {found} nodes: \
         start the others, or correct one of these keys"
    )]
    TooFew {
        /// The value of `cluster.bootstrap_expect`.
        expect: u32,
        /// The number of nodes found.
        found: usize,
    },
    /// The nodes resolve the seeds differently.
    #[error("node {0} has found other seeds than this node: give all nodes the same cluster.seeds")]
    OtherSeeds(NodeId),
    /// Another node has the lowest id.
    #[error("node {0} bootstraps the cluster")]
    OtherBootstraps(NodeId),
    /// The seeds may have lost their data, while other members still run.
    #[error("it listens for members of an existing cluster")]
    Listening,
}

/// A configuration with which no cluster can form.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Conflict {
    /// Two nodes expect different numbers of nodes.
    #[error(
        "cluster.bootstrap_expect is {own} here, but {theirs} on node {node}: use the same value on all nodes"
    )]
    Expect {
        /// This node's value.
        own: u32,
        /// The other node.
        node: NodeId,
        /// The other node's value.
        theirs: u32,
    },
    /// Two processes have one id.
    #[error(
        "two nodes have the id {0}: give them different host names, or set cluster.advertise or cluster.node_id. \
         Then empty the new nodes' data directories, which keep the id"
    )]
    Duplicate(NodeId),
}

impl Announcement {
    /// Takes one reply per seed address, `None` for a seed that did not answer. A member that has
    /// announced itself counts as a seed. `listened` is the time since this node began to accept calls.
    ///
    /// After [`Step::Join`] and [`Step::Bootstrap`] the node announces a cluster. If it fails to
    /// enter one, the caller clears `has_cluster`.
    ///
    /// # Errors
    /// The configurations of two nodes contradict each other.
    pub fn decide(
        &mut self,
        replies: &[Option<Self>],
        listened: Duration,
    ) -> Result<Step, Conflict> {
        let step = self.next_step(replies, listened)?;
        self.has_cluster = !matches!(step, Step::Wait(_));
        Ok(step)
    }

    fn next_step(
        &mut self,
        replies: &[Option<Self>],
        listened: Duration,
    ) -> Result<Step, Conflict> {
        let answers = || replies.iter().flatten();
        if answers().any(|one| one.has_cluster) {
            return Ok(Step::Join);
        }
        for one in answers() {
            if one.node == self.node && one.boot != self.boot {
                return Err(Conflict::Duplicate(one.node));
            }
            if one.expect != self.expect {
                let own = self.expect;
                let node = one.node;
                let theirs = one.expect;
                return Err(Conflict::Expect { own, node, theirs });
            }
        }
        let answered: BTreeSet<_> = answers().map(|one| one.node).collect();
        self.found.extend(&answered);
        let expect = self.expect;
        let found = self.found.len();
        let mut others = answers().filter(|one| one.node != self.node);
        let obstacle = if replies.contains(&None) || answered != self.found {
            Obstacle::Silent
        } else if found < expect as usize {
            Obstacle::TooFew { expect, found }
        } else if let Some(other) = others.find(|one| one.found != self.found) {
            Obstacle::OtherSeeds(other.node)
        } else if let Some(lowest) = self.found.first().filter(|id| **id != self.node) {
            Obstacle::OtherBootstraps(*lowest)
        } else if listened < LISTEN_TIME {
            Obstacle::Listening
        } else {
            return Ok(Step::Bootstrap);
        };
        Ok(Step::Wait(obstacle))
    }
}
