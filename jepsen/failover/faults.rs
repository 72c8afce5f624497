//! The faults of `chaos failover`: target selection, injection and healing.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde::Serialize;
use testkit::cluster::{Cluster, binary};

use super::checker::FaultScope;
use crate::clock::{Ms, now_ms};
use crate::lab::{NODES, Network};

/// A fault that `chaos failover` injects during a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// SIGKILL of a follower.
    KillFollower,
    /// SIGKILL of the leader.
    KillLeader,
    /// SIGSTOP of a node, then SIGCONT after other nodes have taken over its participants.
    Freeze,
    /// Temporary partition of a node from its peers and clients.
    CutNode,
    /// Partition between two nodes. Clients reach both.
    CutLink,
    /// A node moves its participants to other nodes and stops.
    Drain,
}

impl Fault {
    pub(crate) const ALL: [Self; 6] = [
        Self::KillFollower,
        Self::KillLeader,
        Self::Freeze,
        Self::CutNode,
        Self::CutLink,
        Self::Drain,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KillFollower => "kill-follower",
            Self::KillLeader => "kill-leader",
            Self::Freeze => "freeze",
            Self::CutNode => "cut-node",
            Self::CutLink => "cut-link",
            Self::Drain => "drain",
        }
    }

    /// Returns the reason why this fault is unavailable, if any.
    pub(crate) fn missing(self) -> Option<String> {
        if self != Self::Drain {
            return None;
        }
        let known = binary().ok().and_then(|binary| {
            std::process::Command::new(binary)
                .args(["node", "drain", "--help"])
                .output()
                .ok()
        });
        match known {
            Some(done) if done.status.success() => None,
            _ => Some("this flotilla has no `node drain`".to_owned()),
        }
    }

    /// Returns the fault's duration, or `None` if it lasts for the whole measurement window.
    pub(crate) fn lasts(self, silence: Duration) -> Option<Duration> {
        match self {
            Self::Freeze | Self::CutNode => Some(silence),
            Self::CutLink => Some(Duration::from_secs(4)),
            Self::KillFollower | Self::KillLeader | Self::Drain => None,
        }
    }

    /// Selects the node or link to fail. Successive values of `round` rotate through the
    /// candidates.
    pub(crate) fn target(self, round: u32, leader: u64) -> FaultScope {
        let followers: Vec<u64> = (1..=NODES).filter(|id| *id != leader).collect();
        let turn = usize::try_from(round).unwrap_or(0);
        let follower = followers[turn % followers.len()];
        match self {
            Self::KillFollower => FaultScope::Node(follower),
            Self::KillLeader => FaultScope::Node(leader),
            Self::Freeze | Self::CutNode | Self::Drain => {
                let all = [followers[0], leader, followers[1]];
                FaultScope::Node(all[turn % all.len()])
            }
            Self::CutLink => {
                let links = [
                    (followers[0], followers[1]),
                    (leader, followers[0]),
                    (leader, followers[1]),
                ];
                let (a, b) = links[turn % links.len()];
                FaultScope::Link(a, b)
            }
        }
    }

    /// Injects the fault and returns the injection time.
    pub(crate) fn inject(
        self,
        scope: FaultScope,
        cluster: &mut Cluster,
        network: &Network,
    ) -> Result<Ms> {
        let at = now_ms();
        match (self, scope) {
            (Self::KillFollower | Self::KillLeader, FaultScope::Node(id)) => {
                cluster.node(id).kill()?
            }
            (Self::Freeze, FaultScope::Node(id)) => cluster.node(id).freeze()?,
            (Self::CutNode, FaultScope::Node(id)) => network.cut_node(id)?,
            (Self::CutLink, FaultScope::Link(a, b)) => network.cut_link(a, b)?,
            (Self::Drain, FaultScope::Node(id)) => drain(cluster, id)?,
            _ => bail!("{} cannot target {scope:?}", self.name()),
        }
        Ok(at)
    }

    /// Heals a temporary fault.
    pub(crate) fn undo(
        self,
        scope: FaultScope,
        cluster: &mut Cluster,
        network: &Network,
    ) -> Result<()> {
        match (self, scope) {
            (Self::Freeze, FaultScope::Node(id)) => cluster.node(id).thaw(),
            (Self::CutNode | Self::CutLink, _) => network.heal(),
            _ => Ok(()),
        }
    }

    /// Heals the network and restarts the target node after the measurement window.
    pub(crate) fn repair(
        self,
        scope: FaultScope,
        cluster: &mut Cluster,
        network: &Network,
    ) -> Result<()> {
        network.heal()?;
        let FaultScope::Node(id) = scope else {
            return Ok(());
        };
        if self == Self::Drain {
            cluster.node(id).terminate()?;
        }
        if cluster.node(id).pid().is_none() {
            cluster.node(id).start()?;
        }
        cluster.wait_until_answers(id)
    }
}

/// Begins a drain and does not wait for its end.
fn drain(cluster: &mut Cluster, id: u64) -> Result<()> {
    let output = std::process::Command::new(binary()?)
        .args(["node", "drain", "--config"])
        .arg(cluster.node(id).config())
        .output()
        .context("flotilla node drain")?;
    ensure!(
        output.status.success(),
        "flotilla node drain: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_injector_picks_its_target_nodes_round_robin() {
        let hit = |fault: Fault, round| match fault.target(round, 2) {
            FaultScope::Node(id) => id,
            other => panic!("{other:?}"),
        };
        let of = |fault| (0..3).map(|round| hit(fault, round)).collect::<Vec<_>>();
        assert_eq!(of(Fault::KillFollower), [1, 3, 1]);
        assert_eq!(of(Fault::KillLeader), [2, 2, 2]);
        assert_eq!(of(Fault::Freeze), [1, 2, 3]);
        assert!(matches!(
            Fault::CutLink.target(0, 2),
            FaultScope::Link(1, 3)
        ));
    }
}
