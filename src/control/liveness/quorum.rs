//! Decides whether enough voters agree to declare a suspect lost.
//!
//! `node/control/detector.rs` collects the witnesses' results and acts on the decision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_model::cluster::{LivenessEpoch, LossCause};
use flotilla_model::id::NodeId;

use super::table::Finding;

/// A node's status as seen by one other node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Impression {
    /// The node responded recently.
    Lives,
    /// The node has been silent for this long.
    Silent(Duration),
    /// The node's process has exited.
    Gone,
}

/// The evidence collected about one suspected node.
#[derive(Clone, Debug)]
pub struct Case {
    /// The node that runs the failure detector.
    pub judge: NodeId,
    /// The suspected node.
    pub suspect: NodeId,
    /// The suspect's liveness epoch when it was first suspected. The evidence applies only to this
    /// epoch.
    pub epoch: LivenessEpoch,
    /// The suspect's status as seen by the observer.
    pub impression: Impression,
    /// The group's voters.
    pub voters: BTreeSet<NodeId>,
    /// Voters that the observer knows to have crashed.
    pub gone: BTreeSet<NodeId>,
    /// The indirect ping results of the witnesses that responded.
    pub findings: BTreeMap<NodeId, Finding>,
    /// Failure timeout: a node that is silent this long is unreachable.
    pub bound: Duration,
    /// Timeout for a node that only the observer cannot reach. A node cannot work without the
    /// leader.
    pub patience: Duration,
}

impl Case {
    /// Returns the witnesses: all live voters except the observer and the suspect.
    #[must_use]
    pub fn witnesses(&self) -> BTreeSet<NodeId> {
        let known = [self.judge, self.suspect];
        self.voters
            .difference(&self.gone)
            .copied()
            .filter(|node| !known.contains(node))
            .collect()
    }

    /// Returns the cause if the suspect is confirmed lost.
    ///
    /// A crash needs one confirming witness, if any is alive, and no witness that reaches the
    /// suspect. Silence needs confirmation from a majority of live voters, which rules out a valid
    /// lease. Prolonged silence towards only the observer needs a majority that responds to the
    /// observer.
    #[must_use]
    pub fn verdict(&self) -> Option<LossCause> {
        match self.impression {
            Impression::Lives => None,
            Impression::Gone => self.is_confirmed_gone().then_some(LossCause::Crashed),
            Impression::Silent(silence) if silence < self.bound => None,
            Impression::Silent(silence) if silence >= self.patience && self.is_heard() => {
                Some(LossCause::Unreachable)
            }
            Impression::Silent(_) => {
                let electorate = self.voters.difference(&self.gone).count();
                let mut confirmed = usize::from(self.voters.contains(&self.judge));
                for finding in self.findings.values() {
                    confirmed += usize::from(is_missing(*finding));
                }
                (confirmed > electorate / 2).then_some(LossCause::Unreachable)
            }
        }
    }

    /// Returns whether the observer reaches a majority of live voters. If not, the observer itself
    /// is partitioned.
    fn is_heard(&self) -> bool {
        let electorate = self.voters.difference(&self.gone).count();
        let own = usize::from(self.voters.contains(&self.judge));
        own + self.findings.len() > electorate / 2
    }

    /// Returns whether a crash is confirmed, so that the remaining witnesses need not be awaited.
    #[must_use]
    pub fn is_clear(&self) -> bool {
        self.impression == Impression::Gone && self.verdict().is_some()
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
pub fn place_in_line(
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

    const BOUND: Duration = Duration::from_millis(500);

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Builds node 1's suspicion of node 2.
    fn case(impression: Impression, voters: &[u64], findings: &[(u64, Finding)]) -> Case {
        Case {
            judge: NodeId(1),
            suspect: NodeId(2),
            epoch: LivenessEpoch {
                boot: BootId(1),
                returns: 0,
            },
            impression,
            voters: nodes(voters),
            gone: BTreeSet::new(),
            findings: findings.iter().map(|(id, f)| (NodeId(*id), *f)).collect(),
            bound: BOUND,
            patience: BOUND * 20,
        }
    }

    #[test]
    fn silence_needs_confirmation_by_a_witness() {
        let silent = Impression::Silent(BOUND);
        let heard = [(3, Finding::Heard)];
        assert_eq!(case(silent, &[1, 2, 3], &heard).verdict(), None);
        assert_eq!(case(silent, &[1, 2, 3], &[]).verdict(), None);
        let unknown = [(3, Finding::Unknown)];
        assert_eq!(case(silent, &[1, 2, 3], &unknown).verdict(), None);
        let missing = [(3, Finding::Silent)];
        let verdict = case(silent, &[1, 2, 3], &missing).verdict();
        assert_eq!(verdict, Some(LossCause::Unreachable));
        let soon = Impression::Silent(BOUND - Duration::from_millis(1));
        assert_eq!(case(soon, &[1, 2, 3], &missing).verdict(), None);
        assert_eq!(
            case(Impression::Lives, &[1, 2, 3], &missing).verdict(),
            None
        );
    }

    #[test]
    fn node_cut_off_from_only_the_leader_is_eventually_lost() {
        let silent = |silence| {
            case(
                Impression::Silent(silence),
                &[1, 2, 3],
                &[(3, Finding::Heard)],
            )
        };
        assert_eq!(silent(BOUND * 19).verdict(), None);
        let lost = Some(LossCause::Unreachable);
        assert_eq!(silent(BOUND * 20).verdict(), lost);
    }

    #[test]
    fn leader_without_a_majority_declares_no_node_lost() {
        let long = Impression::Silent(BOUND * 30);
        assert_eq!(case(long, &[1, 2, 3], &[]).verdict(), None);
        let one = [(3, Finding::Unknown)];
        assert_eq!(case(long, &[1, 2, 3, 4, 5], &one).verdict(), None);
        let two = [(3, Finding::Heard), (4, Finding::Heard)];
        let lost = Some(LossCause::Unreachable);
        assert_eq!(case(long, &[1, 2, 3, 4, 5], &two).verdict(), lost);
    }

    #[test]
    fn silence_must_be_confirmed_by_a_majority_of_live_voters() {
        let silent = Impression::Silent(BOUND * 2);
        let one = [(3, Finding::Silent), (4, Finding::Heard)];
        assert_eq!(case(silent, &[1, 2, 3, 4, 5], &one).verdict(), None);
        let two = [
            (3, Finding::Silent),
            (4, Finding::Gone),
            (5, Finding::Heard),
        ];
        let lost = Some(LossCause::Unreachable);
        assert_eq!(case(silent, &[1, 2, 3, 4, 5], &two).verdict(), lost);
        // Crashed voters are excluded from the majority.
        let mut case = case(silent, &[1, 2, 3, 4, 5], &[(3, Finding::Silent)]);
        assert_eq!(case.verdict(), None);
        case.gone = nodes(&[4, 5]);
        assert_eq!(case.verdict(), lost);
        assert_eq!(case.witnesses(), nodes(&[3]));
    }

    #[test]
    fn loss_of_a_learner_needs_a_majority_of_voters() {
        let silent = Impression::Silent(BOUND);
        let lost = Some(LossCause::Unreachable);
        assert_eq!(case(silent, &[1], &[]).verdict(), lost);
        assert_eq!(case(silent, &[1, 3, 4], &[]).verdict(), None);
        let one = [(3, Finding::Silent), (4, Finding::Heard)];
        assert_eq!(case(silent, &[1, 3, 4], &one).verdict(), lost);
    }

    #[test]
    fn crash_needs_one_witness_unless_none_is_alive() {
        let gone = Impression::Gone;
        let crashed = Some(LossCause::Crashed);
        assert_eq!(case(gone, &[1, 2], &[]).verdict(), crashed);
        assert_eq!(case(gone, &[1, 2, 3], &[]).verdict(), None);
        for finding in [Finding::Gone, Finding::Silent] {
            let found = [(3, finding)];
            assert_eq!(case(gone, &[1, 2, 3], &found).verdict(), crashed);
        }
        let heard = [(3, Finding::Gone), (4, Finding::Heard)];
        assert_eq!(case(gone, &[1, 2, 3, 4], &heard).verdict(), None);
        let mut last = case(gone, &[1, 2, 3], &[]);
        last.gone = nodes(&[2, 3]);
        assert_eq!(last.verdict(), crashed);
    }

    #[test]
    fn live_voters_campaign_in_id_order() {
        let voters = nodes(&[1, 2, 3]);
        let place =
            |node, gone: &[u64]| place_in_line(NodeId(node), NodeId(1), &voters, &nodes(gone));
        assert_eq!(place(2, &[1]), Some(0));
        assert_eq!(place(3, &[1]), Some(1));
        assert_eq!(place(3, &[1, 2]), Some(0));
        assert_eq!(place(4, &[1]), None, "a learner does not campaign");
    }
}
