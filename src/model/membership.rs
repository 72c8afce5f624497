//! A Raft leader's view of its members, and the changes that it can make to them.
//!
//! `flotilla-raft` produces the view and executes the changes. `flotilla-control` chooses them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::id::NodeId;

/// The committed membership of a Raft group, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    /// The leader.
    pub leader: NodeId,
    /// The leader's term.
    pub term: u64,
    /// All voters and learners, the leader included.
    pub members: BTreeMap<NodeId, Replication>,
}

/// The state of the replication to one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replication {
    /// Whether the member votes.
    pub is_voter: bool,
    /// Time since the member's last acknowledgement, or `None` if this leader has had none.
    pub silent: Option<Duration>,
    /// Number of log entries that the member lacks, or `None` if unknown.
    pub lag: Option<u64>,
}

impl Replication {
    /// Time without an acknowledgement after which a member counts as unresponsive.
    pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
    /// Maximum lag, in log entries, at which a member counts as caught up.
    const LAG_MAX: u64 = 1000;

    /// Whether the member has acknowledged a message within [`Self::RESPONSE_TIMEOUT`].
    #[must_use]
    pub fn responds(&self) -> bool {
        self.silent
            .is_some_and(|time| time < Self::RESPONSE_TIMEOUT)
    }

    /// Whether the member responds and has nearly the whole log.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.responds() && self.lag.is_some_and(|lag| lag <= Self::LAG_MAX)
    }
}

/// A change that the leader makes without an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Make these members the voters. Former voters become learners.
    SetVoters(BTreeSet<NodeId>),
    /// Make this voter the leader.
    TransferLeader(NodeId),
    /// Remove a learner from the Raft group.
    RemoveLearner(NodeId),
    /// Remove the record of a node that is not a member from the replicated state.
    RemoveRecord(NodeId),
}
