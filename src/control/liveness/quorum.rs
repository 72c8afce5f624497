//! Decides whether enough voters agree to declare a suspected node lost.
//!
//! The other live voters, called witnesses, ping the suspect. `node/control/detector.rs` collects
//! their results and acts on the decision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_model::cluster::{LivenessEpoch, LossCause};
use flotilla_model::id::NodeId;

use super::table::Finding;

/// A node's status as seen by one other node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerStatus {
    /// The node responded recently.
    Alive,
    /// The node has been silent for this long.
    Silent(Duration),
    /// The node's process has exited.
    Gone,
}

/// The evidence collected about one suspected node.
#[derive(Clone, Debug)]
pub struct Suspicion {
    /// The node that runs the failure detector.
    pub observer: NodeId,
    /// The suspected node.
    pub suspect: NodeId,
    /// The suspected node's liveness epoch when the suspicion began. If the node restarts or
    /// recovers, its epoch changes and the suspicion no longer applies.
    pub epoch: LivenessEpoch,
    /// The suspected node's status as seen by the `observer` node.
    pub status: PeerStatus,
    /// The voters of the region's Raft group.
    pub voters: BTreeSet<NodeId>,
    /// Voters whose crash the `observer` node has detected.
    pub gone: BTreeSet<NodeId>,
    /// The result of each responding voter's attempt to ping the suspected node.
    pub findings: BTreeMap<NodeId, Finding>,
    /// Failure timeout: a node that is silent this long is unreachable.
    pub failure_timeout: Duration,
    /// The leader declares a node lost after this long without contact, even if other voters still
    /// reach the node.
    pub lost_after: Duration,
}

impl Suspicion {
    /// Returns the voters that should ping the suspected node: all live voters except `observer`
    /// and `suspect`.
    #[must_use]
    pub fn witnesses(&self) -> BTreeSet<NodeId> {
        let known = [self.observer, self.suspect];
        self.voters
            .difference(&self.gone)
            .copied()
            .filter(|node| !known.contains(node))
            .collect()
    }

    /// Returns the cause of the failure, if there is enough evidence to declare the suspected node
    /// lost.
    ///
    /// A crash needs confirmation from one other voter, unless no other voter is alive. It is ruled
    /// out if any voter still reaches the node.
    ///
    /// A timeout needs confirmation from a majority of live voters. This proves that the node's
    /// lease has expired.
    ///
    /// A silence longer than `lost_after` needs no confirmation, provided that the observer can
    /// reach a majority.
    #[must_use]
    pub fn decision(&self) -> Option<LossCause> {
        match self.status {
            PeerStatus::Alive => None,
            PeerStatus::Gone => self.is_confirmed_gone().then_some(LossCause::Crashed),
            PeerStatus::Silent(silence) if silence < self.failure_timeout => None,
            PeerStatus::Silent(silence) if silence >= self.lost_after && self.has_quorum() => {
                Some(LossCause::Unreachable)
            }
            PeerStatus::Silent(_) => {
                let electorate = self.voters.difference(&self.gone).count();
                let mut confirmed = usize::from(self.voters.contains(&self.observer));
                for finding in self.findings.values() {
                    confirmed += usize::from(is_missing(*finding));
                }
                (confirmed > electorate / 2).then_some(LossCause::Unreachable)
            }
        }
    }

    /// Returns whether the observer reaches a majority of live voters. If not, the observer itself
    /// is partitioned.
    fn has_quorum(&self) -> bool {
        let electorate = self.voters.difference(&self.gone).count();
        let own = usize::from(self.voters.contains(&self.observer));
        own + self.findings.len() > electorate / 2
    }

    /// Returns whether the suspected node's crash is already confirmed, so that the remaining
    /// voters' ping results are not needed.
    #[must_use]
    pub fn is_conclusive(&self) -> bool {
        self.status == PeerStatus::Gone && self.decision().is_some()
    }

    fn is_confirmed_gone(&self) -> bool {
        let heard = self.findings.values().any(|f| *f == Finding::Heard);
        let missing = self.findings.values().any(|f| is_missing(*f));
        !heard && (missing || self.witnesses().is_empty())
    }
}

const fn is_missing(finding: Finding) -> bool {
    matches!(finding, Finding::Silent | Finding::Gone)
}

/// Returns how many live voters campaign before this node after the leader crashed. Lower ids
/// campaign first. Returns `None` for a learner.
#[must_use]
pub fn campaign_rank(
    node: NodeId,
    leader: NodeId,
    voters: &BTreeSet<NodeId>,
    gone: &BTreeSet<NodeId>,
) -> Option<u32> {
    let line = voters
        .difference(gone)
        .filter(|voter| **voter != leader)
        .position(|voter| *voter == node)?;
    u32::try_from(line).ok()
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::BootId;

    use super::*;

    const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Builds the evidence that node 1 has collected about a possible failure of node 2.
    fn suspicion(status: PeerStatus, voters: &[u64], findings: &[(u64, Finding)]) -> Suspicion {
        Suspicion {
            observer: NodeId(1),
            suspect: NodeId(2),
            epoch: LivenessEpoch {
                boot: BootId(1),
                returns: 0,
            },
            status,
            voters: nodes(voters),
            gone: BTreeSet::new(),
            findings: findings.iter().map(|(id, f)| (NodeId(*id), *f)).collect(),
            failure_timeout: FAILURE_TIMEOUT,
            lost_after: FAILURE_TIMEOUT * 20,
        }
    }

    #[test]
    fn unresponsive_node_is_declared_lost_only_if_another_voter_confirms() {
        let silent = PeerStatus::Silent(FAILURE_TIMEOUT);
        let heard = [(3, Finding::Heard)];
        assert_eq!(suspicion(silent, &[1, 2, 3], &heard).decision(), None);
        assert_eq!(suspicion(silent, &[1, 2, 3], &[]).decision(), None);
        let unknown = [(3, Finding::Unknown)];
        assert_eq!(suspicion(silent, &[1, 2, 3], &unknown).decision(), None);
        let missing = [(3, Finding::Silent)];
        let decision = suspicion(silent, &[1, 2, 3], &missing).decision();
        assert_eq!(decision, Some(LossCause::Unreachable));
        let soon = PeerStatus::Silent(FAILURE_TIMEOUT - Duration::from_millis(1));
        assert_eq!(suspicion(soon, &[1, 2, 3], &missing).decision(), None);
        assert_eq!(
            suspicion(PeerStatus::Alive, &[1, 2, 3], &missing).decision(),
            None
        );
    }

    #[test]
    fn node_that_only_the_leader_cannot_reach_is_declared_lost_after_20_failure_timeouts() {
        let silent = |silence| {
            suspicion(
                PeerStatus::Silent(silence),
                &[1, 2, 3],
                &[(3, Finding::Heard)],
            )
        };
        assert_eq!(silent(FAILURE_TIMEOUT * 19).decision(), None);
        let lost = Some(LossCause::Unreachable);
        assert_eq!(silent(FAILURE_TIMEOUT * 20).decision(), lost);
    }

    #[test]
    fn leader_without_a_majority_declares_no_node_lost() {
        let long = PeerStatus::Silent(FAILURE_TIMEOUT * 30);
        assert_eq!(suspicion(long, &[1, 2, 3], &[]).decision(), None);
        let one = [(3, Finding::Unknown)];
        assert_eq!(suspicion(long, &[1, 2, 3, 4, 5], &one).decision(), None);
        let two = [(3, Finding::Heard), (4, Finding::Heard)];
        let lost = Some(LossCause::Unreachable);
        assert_eq!(suspicion(long, &[1, 2, 3, 4, 5], &two).decision(), lost);
    }

    #[test]
    fn declaring_an_unresponsive_node_lost_needs_a_majority_of_live_voters() {
        let silent = PeerStatus::Silent(FAILURE_TIMEOUT * 2);
        let one = [(3, Finding::Silent), (4, Finding::Heard)];
        assert_eq!(suspicion(silent, &[1, 2, 3, 4, 5], &one).decision(), None);
        let two = [
            (3, Finding::Silent),
            (4, Finding::Gone),
            (5, Finding::Heard),
        ];
        let lost = Some(LossCause::Unreachable);
        assert_eq!(suspicion(silent, &[1, 2, 3, 4, 5], &two).decision(), lost);
        // Crashed voters are excluded from the majority.
        let mut suspicion = suspicion(silent, &[1, 2, 3, 4, 5], &[(3, Finding::Silent)]);
        assert_eq!(suspicion.decision(), None);
        suspicion.gone = nodes(&[4, 5]);
        assert_eq!(suspicion.decision(), lost);
        assert_eq!(suspicion.witnesses(), nodes(&[3]));
    }

    #[test]
    fn declaring_a_learner_lost_needs_a_majority_of_voters() {
        let silent = PeerStatus::Silent(FAILURE_TIMEOUT);
        let lost = Some(LossCause::Unreachable);
        assert_eq!(suspicion(silent, &[1], &[]).decision(), lost);
        assert_eq!(suspicion(silent, &[1, 3, 4], &[]).decision(), None);
        let one = [(3, Finding::Silent), (4, Finding::Heard)];
        assert_eq!(suspicion(silent, &[1, 3, 4], &one).decision(), lost);
    }

    #[test]
    fn leader_declares_a_node_crashed_only_if_another_voter_agrees_or_no_other_is_alive() {
        let gone = PeerStatus::Gone;
        let crashed = Some(LossCause::Crashed);
        assert_eq!(suspicion(gone, &[1, 2], &[]).decision(), crashed);
        assert_eq!(suspicion(gone, &[1, 2, 3], &[]).decision(), None);
        for finding in [Finding::Gone, Finding::Silent] {
            let found = [(3, finding)];
            assert_eq!(suspicion(gone, &[1, 2, 3], &found).decision(), crashed);
        }
        let heard = [(3, Finding::Gone), (4, Finding::Heard)];
        assert_eq!(suspicion(gone, &[1, 2, 3, 4], &heard).decision(), None);
        let mut last = suspicion(gone, &[1, 2, 3], &[]);
        last.gone = nodes(&[2, 3]);
        assert_eq!(last.decision(), crashed);
    }

    #[test]
    fn voters_start_elections_in_id_order_after_a_leader_crash() {
        let voters = nodes(&[1, 2, 3]);
        let place =
            |node, gone: &[u64]| campaign_rank(NodeId(node), NodeId(1), &voters, &nodes(gone));
        assert_eq!(place(2, &[1]), Some(0));
        assert_eq!(place(3, &[1]), Some(1));
        assert_eq!(place(3, &[1, 2]), Some(0));
        assert_eq!(place(4, &[1]), None, "a learner does not campaign");
    }
}
