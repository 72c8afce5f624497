//! Error types, one per operation of [`crate::Group`].

use std::time::Duration;

use flotilla_model::command::Rejection;
use flotilla_model::id::NodeId;
use thiserror::Error;

use crate::channels::ChannelError;

/// An error from proposing a command.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ProposeError {
    /// The state machine rejected the committed command, identically on every node.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// Not applied: no leader accepted the command before the timeout.
    #[error("no leader accepted the change within {waited:?}: {reason}")]
    NoLeader {
        /// Time spent on the proposal.
        waited: Duration,
        /// This node's view of the leader and voters.
        reason: String,
    },
    /// Outcome unknown: the command may be in a leader's log, but was not committed in time.
    /// Retrying with the same request id applies it at most once.
    #[error("the change is not confirmed after {waited:?}, it may still take effect: {reason}")]
    Timeout {
        /// Time spent on the proposal.
        waited: Duration,
        /// This node's view of the leader and voters.
        reason: String,
    },
    /// Not applied: this node already has too many pending proposals.
    #[error("too many changes are waiting on this node")]
    Overloaded,
    /// Not applied: this node's disk returns this error.
    #[error("this node accepts no change until its disk works again: {0}")]
    Disk(String),
    /// Not applied: the command is larger than a log entry may be.
    #[error("change of {size} bytes exceeds the log entry limit of {max} bytes")]
    TooLarge {
        /// Encoded size of the command in bytes.
        size: usize,
        /// Size limit in bytes.
        max: usize,
    },
    /// Not applied: some nodes cannot decode the log format version that the command needs.
    #[error(
        "this change has log version {version} and not every node reads it yet, only up to {active}: \
         upgrade the nodes that `flotilla admin nodes` shows with a lower version, or remove them"
    )]
    UpgradePending {
        /// Log format version that the command requires.
        version: u8,
        /// Highest log format version that all nodes support.
        active: u8,
    },
    /// Not applied: the leader does not accept commands from this node.
    #[error("the leader refuses changes from this node: {0}")]
    Refused(String),
    /// The Raft group stopped on this node; outcome unknown.
    #[error("the group stopped on this node")]
    Stopped,
}

/// Why a linearizable read failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ReadError {
    /// No leader could confirm with a majority that it still leads.
    #[error("linearizable read not confirmed within {waited:?}: {reason}")]
    NoLeader {
        /// Time spent on the read.
        waited: Duration,
        /// This node's view of the leader and voters.
        reason: String,
    },
    /// This node timed out while applying the Raft log up to the read index.
    #[error("this node did not catch up with log index {index} within {waited:?}")]
    Lagging {
        /// Time spent on the read.
        waited: Duration,
        /// The log index that this node must apply before it can serve the read.
        index: u64,
    },
    /// Too many reads are waiting on this node.
    #[error("too many reads are waiting on this node")]
    Overloaded,
    /// The Raft group stopped on this node.
    #[error("the group stopped on this node")]
    Stopped,
}

/// Why a Raft group could not be started on this node.
#[derive(Debug, Error)]
pub enum StartError {
    /// A setting is out of range.
    #[error("raft setting: {0}")]
    Config(String),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] flotilla_storage::OpenError),
    /// A metadata file in the data directory cannot be read or written.
    #[error("{path}: {error}")]
    File {
        /// Path of the file.
        path: String,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The log or snapshot cannot be read.
    #[error("the group's data cannot be read: {0}")]
    Data(String),
}

/// An error from bootstrapping a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BootstrapError {
    /// The node already belongs to a cluster.
    #[error("cannot bootstrap: this node is in a cluster already ({0})")]
    Initialized(String),
    /// The data directory cannot be written.
    #[error("cannot store the cluster id: {0}")]
    Storage(String),
    /// The Raft group stopped.
    #[error("the group stopped on this node: {0}")]
    Stopped(String),
}

/// Why a node could not join.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum JoinError {
    /// The list of seed node addresses is empty.
    #[error("no address of a cluster member was given")]
    NoSeeds,
    /// An address does not parse.
    #[error("{0}")]
    Address(String),
    /// The seed node has a different cluster secret.
    #[error("{seed} refuses this node: {reason}")]
    WrongSecret {
        /// Address of the seed node.
        seed: String,
        /// The seed node's error message.
        reason: String,
    },
    /// The node's data belongs to another cluster.
    #[error(
        "this node's data belongs to cluster {own}, but {seed} is in cluster {found}: use an empty \
         data directory, or the address of a member of {own}"
    )]
    OtherCluster {
        /// Cluster id in this node's data directory.
        own: String,
        /// Address of the seed node.
        seed: String,
        /// The seed node's cluster id.
        found: String,
    },
    /// A member with a different data directory (incarnation) already has this node id.
    #[error("{0}")]
    DuplicateNode(String),
    /// The clock skew between this node and the seed node exceeds the limit.
    #[error(
        "this node's clock is {skew_ms} ms {direction} {seed}'s, at most {max_ms} ms are allowed: \
         synchronize the clocks (NTP) and retry"
    )]
    ClockSkew {
        /// Address of the seed node.
        seed: String,
        /// Measured clock skew in milliseconds.
        skew_ms: u64,
        /// Whether this node's clock is "ahead of" or "behind" the seed node's clock.
        direction: &'static str,
        /// Maximum allowed skew in milliseconds.
        max_ms: u64,
    },
    /// The cluster refused the node for a reason that a retry cannot fix.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
    /// No leader added the node before the timeout.
    #[error("not added to the cluster within {waited:?}; last error: {last}")]
    Timeout {
        /// Time spent on the join.
        waited: Duration,
        /// Result of the last attempt.
        last: String,
    },
}

impl From<ChannelError> for JoinError {
    fn from(error: ChannelError) -> Self {
        Self::Address(error.to_string())
    }
}

/// Why a change of membership or leader did not happen.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ChangeError {
    /// The leader refused the change, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// No leader completed the change before the timeout.
    #[error("change timed out after {waited:?}; last error: {last}")]
    Timeout {
        /// Time spent on the change.
        waited: Duration,
        /// Result of the last attempt.
        last: String,
    },
    /// The Raft group stopped on this node.
    #[error("the group stopped on this node")]
    Stopped,
    /// The node is not a member of the Raft group.
    #[error("node {0} is not a member of the group")]
    UnknownNode(NodeId),
}
