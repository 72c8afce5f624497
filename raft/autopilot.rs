//! Shows the leader's view of its members to a policy, and executes the changes that it chooses.
//!
//! The policy is `flotilla_control::autopilot`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::id::{NodeId, RequestId};
use flotilla_model::membership::{Membership, MembershipChange, Replication};
use openraft::{ChangeMembers, Instant as _};

use crate::group::{Core, Group};
use crate::interval::aligned_interval;
use crate::membership::ChangeOutcome;
use crate::types::Metrics;

/// Interval between two decisions.
const TICK: Duration = Duration::from_millis(200);

impl Group {
    /// Executes the changes that `decide` chooses while this node leads, until the group stops.
    /// Without this task, no learner becomes a voter.
    pub async fn run_autopilot(
        self,
        mut decide: impl FnMut(Instant, &Membership, &State) -> Option<MembershipChange>,
    ) {
        let core = &self.core;
        let mut tick = aligned_interval(TICK);
        while !*core.stop.borrow() {
            let now = tick.tick().await.into_std();
            if !core.raft.is_leader() {
                continue;
            }
            // An operator's change may be in progress. The lock also keeps the view current.
            let Ok(_one_at_a_time) = core.changing.try_lock() else {
                continue;
            };
            let state = self.state();
            let metrics = core.metrics();
            let config = &metrics.membership_config;
            if config.log_id() != metrics.committed_membership_config.log_id() {
                continue;
            }
            if config.membership().get_joint_config().len() > 1 {
                // Complete the joint consensus that an earlier leader has begun.
                let unchanged = ChangeMembers::AddVoterIds(BTreeSet::new());
                core.commit(unchanged, true).await;
                continue;
            }
            let members = config.nodes().map(|(id, _)| *id);
            let membership = Membership {
                leader: core.config.node,
                term: metrics.current_term,
                members: (members.map(|id| (id, core.replication(&metrics, id)))).collect(),
            };
            if let Some(change) = decide(now, &membership, &state) {
                self.execute(change, membership.term).await;
            }
        }
    }

    async fn execute(&self, change: MembershipChange, term: u64) {
        let core = &self.core;
        let outcome = match change.clone() {
            MembershipChange::SetVoters(voters) => {
                let change = ChangeMembers::ReplaceAllVoters(voters);
                core.commit(change, true).await
            }
            MembershipChange::TransferLeader(to) => core.transfer_leadership(to).await,
            MembershipChange::RemoveLearner(node) => {
                let change = ChangeMembers::RemoveNodes([node].into());
                core.commit(change, false).await
            }
            MembershipChange::RemoveRecord(node) => {
                let request = RequestId(rand::random());
                let command = Command::RemoveNode { node };
                match self.propose_in_term(term, request, command).await {
                    Ok(_) => ChangeOutcome::Done,
                    Err(error) => ChangeOutcome::Busy(error.to_string()),
                }
            }
        };
        match outcome {
            ChangeOutcome::Done => tracing::info!(?change, "the autopilot changed the region"),
            ChangeOutcome::NotLeader => {}
            ChangeOutcome::Refused(reason) => tracing::warn!(
                ?change,
                reason,
                "Raft refused the autopilot's membership change; see `flotilla cluster status`"
            ),
            ChangeOutcome::Busy(reason) => tracing::debug!(?change, reason, "change deferred"),
        }
    }
}

impl Core {
    /// Returns the state of the replication to `node`. Only a leader's `metrics` contain it.
    pub(crate) fn replication(&self, metrics: &Metrics, node: NodeId) -> Replication {
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == node);
        if node == self.config.node {
            return Replication {
                is_voter,
                silent: Some(Duration::ZERO),
                lag: Some(0),
            };
        }
        let acknowledged = (metrics.heartbeat.as_ref()).and_then(|all| all.get(&node)?.as_ref());
        let last = metrics.last_log_index.unwrap_or(0);
        Replication {
            is_voter,
            silent: acknowledged.map(|at| at.elapsed()),
            lag: matched(metrics, node).map(|index| last.saturating_sub(index)),
        }
    }
}

/// Returns the index of the last entry that `node` has acknowledged to this leader.
pub(crate) fn matched(metrics: &Metrics, node: NodeId) -> Option<u64> {
    Some((*metrics.replication.as_ref()?.get(&node)?)?.index)
}
