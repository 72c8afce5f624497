//! Log entries, messages and outputs of the Raft model.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::command::{LoggedCommand, Rejection, Reply};
use flotilla_model::id::{RequestId, UnixMillis};
use flotilla_raft::Change;

/// The membership of the Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// Voting members.
    pub voters: BTreeSet<u64>,
    /// Non-voting members.
    pub learners: BTreeSet<u64>,
}

/// One log entry.
#[derive(Clone, Debug)]
pub struct LogEntry {
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Log index.
    pub index: u64,
    /// The leader's wall clock time when it appended the entry.
    pub at: UnixMillis,
    /// The commands batched in this entry.
    pub commands: Vec<LoggedCommand>,
    /// The new membership, if this entry changes it.
    pub members: Option<Members>,
}

/// A snapshot that replaces a prefix of the log.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Index of the last included entry.
    pub index: u64,
    /// Term of the last included entry.
    pub term: u64,
    /// Timestamp of the last included entry.
    pub at: UnixMillis,
    /// Membership at the last included entry.
    pub members: Members,
    /// The state in the production snapshot encoding.
    pub bytes: Arc<Vec<u8>>,
}

/// A message between replicas.
#[derive(Clone, Debug)]
pub enum RaftMessage {
    /// An AppendEntries request.
    Append {
        /// Leader's term.
        term: u64,
        /// Index and term of the preceding entry.
        prev: (u64, u64),
        /// The entries to append.
        entries: Vec<Arc<LogEntry>>,
        /// Leader's commit index.
        commit: u64,
        /// Sequence number of the leader's heartbeat. Followers echo it to confirm leadership for
        /// ReadIndex.
        round: u64,
    },
    /// An AppendEntries response.
    Appended {
        /// Follower's term.
        term: u64,
        /// Whether the follower's log contains the preceding entry.
        fits: bool,
        /// On success, the last matching log index on the follower's disk. On a conflict, the index
        /// from which the leader should retry.
        matched: u64,
        /// The heartbeat sequence number, echoed from the request.
        round: u64,
    },
    /// A RequestVote request.
    Vote {
        /// Candidate's term, or its next term in a pre-vote.
        term: u64,
        /// Index and term of the candidate's last entry.
        last: (u64, u64),
        /// Whether this is a pre-vote.
        pre: bool,
        /// The previous leader, if its process is known to have exited. Voters then skip the wait
        /// for that leader's lease to expire.
        exited_leader: Option<u64>,
    },
    /// A RequestVote response.
    Voted {
        /// Voter's term.
        term: u64,
        /// Whether the vote is granted.
        granted: bool,
        /// The proposed term, if this responds to a pre-vote.
        pre: Option<u64>,
    },
    /// An InstallSnapshot request.
    Install {
        /// Leader's term.
        term: u64,
        /// Leader's latest snapshot.
        snapshot: Snapshot,
    },
    /// Proposals that a follower forwards to the leader.
    Forward {
        /// The commands for the leader to append.
        commands: Vec<LoggedCommand>,
    },
    /// Rejects forwarded proposals because their receiver is not the leader.
    NotLeader {
        /// Ids of the rejected proposals.
        requests: Vec<RequestId>,
    },
    /// A follower's ReadIndex request.
    AskIndex {
        /// Request id, echoed in the response.
        id: u64,
    },
    /// A ReadIndex response.
    Index {
        /// Id of the ReadIndex request that this message answers.
        id: u64,
        /// The index that the follower must apply before it reads.
        index: u64,
    },
}

/// An output of a replica, which the simulator handles.
#[derive(Debug)]
pub enum Out {
    /// Sends a message to another replica.
    Send(u64, RaftMessage),
    /// Syncs the log up to this index, then calls [`super::Replica::synced`].
    Sync(u64),
    /// An entry was applied.
    Applied(Box<AppliedEntry>),
    /// A Raft snapshot replaced the state, so consumers of state changes must resynchronize from
    /// the full state.
    Replaced,
    /// The result of [`super::Replica::read`]: request id and read index.
    ReadIndex(u64, u64),
    /// This replica became the leader of the given term.
    Elected(u64),
    /// This leader committed an entry.
    Committed(Arc<LogEntry>),
}

/// A log entry with the results of applying it to the state machine.
#[derive(Debug)]
pub struct AppliedEntry {
    /// Hash of the resulting state. Computed only for every 16th entry.
    pub hash: Option<u64>,
    /// The log entry that was applied.
    pub entry: Arc<LogEntry>,
    /// The result of each command.
    pub outcomes: Vec<(RequestId, Result<Reply, Rejection>)>,
    /// The state change that each command produced.
    pub changes: Vec<Arc<Change>>,
}
