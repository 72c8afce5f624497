//! One node's view of a Raft group, for operators and monitoring.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_model::id::{NodeId, Revision, UnixMillis};
use openraft::Instant as _;
use openraft::rt::WatchReceiver as _;

use crate::group::Group;
use crate::types::{LogId, Metrics};

/// The term and index of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// Term of the leader that wrote the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            index: id.index,
        }
    }
}

/// A node's role in the Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The node is not in a cluster yet.
    None,
    /// Replicates the log without voting.
    Learner,
    /// Replicates the log and votes.
    Follower,
    /// Requests votes in an election.
    Candidate,
    /// Leads the Raft group.
    Leader,
    /// The Raft group was shut down or failed on this node.
    Stopped,
}

/// A member's status, as seen by the reporting node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The member's node id.
    pub node: NodeId,
    /// Address of the member's cluster port.
    pub address: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Last entry replicated to the member's disk. Only the leader reports it.
    pub matched: Option<Position>,
    /// Replication lag in entries. Only the leader reports it.
    pub lag: Option<u64>,
    /// Time since the member's last acknowledgement. Only the leader reports it.
    pub silent: Option<Duration>,
}

/// The status of a Raft group, as seen by one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The cluster id, once the node is in a cluster.
    pub cluster: Option<String>,
    /// The Raft group's name.
    pub group: String,
    /// The reporting node.
    pub node: NodeId,
    /// The reporting node's role.
    pub role: Role,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The node's term.
    pub term: u64,
    /// All voters and learners, ordered by id.
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is uncommitted or in joint consensus.
    pub changing: bool,
    /// Last entry in the node's log.
    pub last_log: Option<u64>,
    /// Last entry the node knows to be committed.
    pub committed: Option<Position>,
    /// Last entry applied on the node.
    pub applied: Option<Position>,
    /// Last entry in the node's newest Raft snapshot.
    pub snapshot: Option<Position>,
    /// Last entry purged from the node's log.
    pub purged: Option<Position>,
    /// Revision of the applied state.
    pub revision: Revision,
    /// Time of the last applied command.
    pub applied_at: UnixMillis,
    /// Number of this node's proposals that are not yet applied.
    pub waiting: usize,
    /// Time since the last acknowledgement by a quorum. Only the leader reports it.
    pub quorum_silent: Option<Duration>,
    /// The fatal error that stopped the Raft group on this node, if any.
    pub fault: Option<String>,
}

/// A hash of the replicated state, for checking that replicas agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateHash {
    /// Revision of the state.
    pub revision: Revision,
    /// Index of the last log entry applied to the state.
    pub log_index: Option<u64>,
    /// The hash; nodes with equal log indices have equal hashes.
    pub hash: u64,
}

impl Group {
    /// Returns the wall clock time, but never a time before the last applied log entry. Use it for
    /// token revocation, where a slow local clock would leave recent tokens valid.
    #[must_use]
    pub fn time(&self) -> UnixMillis {
        let applied = self.core.history.applied().at;
        self.core.config.clock.now().max(applied)
    }

    /// Returns the present in the log's own time. Use it for the age of a timestamp from the log, because the wall
    /// clock may have stepped since.
    #[must_use]
    pub fn log_time(&self) -> UnixMillis {
        let applied = self.core.history.applied().at;
        self.core.config.clock.steady().max(applied)
    }

    /// Returns the group's generation, which each restore or recovery raises.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.core.generation.get()
    }

    /// Returns the leader, if known, and the voters. Cheap enough for frequent polling.
    #[must_use]
    pub fn voters(&self) -> (Option<NodeId>, BTreeSet<NodeId>) {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids();
        (metrics.current_leader, voters.collect())
    }

    /// Returns this node's view of the Raft group. It omits the expensive state hash, which
    /// [`Group::state_hash`] computes.
    #[must_use]
    pub fn status(&self) -> Status {
        let core = &self.core;
        let metrics = core.metrics();
        let applied = core.history.applied();
        let fault = metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        Status {
            cluster: self.cluster_id(),
            group: core.local.group.to_string(),
            node: core.config.node,
            role: role(&metrics),
            leader: metrics.current_leader,
            term: metrics.current_term,
            members: members(&metrics),
            changing: changing(&metrics),
            last_log: metrics.last_log_index,
            committed: metrics.local_committed.map(Into::into),
            applied: metrics.last_applied.map(Into::into),
            snapshot: metrics.snapshot.map(Into::into),
            purged: metrics.purged.map(Into::into),
            revision: applied.state.revision,
            applied_at: applied.at,
            waiting: core.pending.len(),
            quorum_silent: metrics.last_quorum_acked.map(|acked| acked.elapsed()),
            fault,
        }
    }
}

fn role(metrics: &Metrics) -> Role {
    use openraft::ServerState;
    if metrics.running_state.is_err() {
        return Role::Stopped;
    }
    let config = metrics.membership_config.membership();
    match metrics.state {
        _ if config.nodes().next().is_none() => Role::None,
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn changing(metrics: &Metrics) -> bool {
    let config = &metrics.membership_config;
    config.log_id() != metrics.committed_membership_config.log_id()
        || config.membership().get_joint_config().len() > 1
}

fn members(metrics: &Metrics) -> Vec<MemberStatus> {
    let config = metrics.membership_config.membership();
    let voters: Vec<NodeId> = config.voter_ids().collect();
    let last = metrics.last_log_index;
    config
        .nodes()
        .map(|(id, member)| {
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|replication| replication.get(id).copied().flatten());
            let silent = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeat| heartbeat.get(id)?.as_ref())
                .map(|confirmed| {
                    // A lone leader sends no heartbeats, so its own entry grows old.
                    if *id == metrics.id {
                        Duration::ZERO
                    } else {
                        confirmed.elapsed()
                    }
                });
            MemberStatus {
                node: *id,
                address: member.address.clone(),
                voter: voters.contains(id),
                matched: matched.map(Into::into),
                lag: matched.and_then(|matched| Some(last?.saturating_sub(matched.index))),
                silent,
            }
        })
        .collect()
}
