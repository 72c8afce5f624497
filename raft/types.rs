//! openraft's type configuration, log payload and member record.
//!
//! A log entry carries a [`Batch`] of commands, so many writers share one append and one
//! replication round. Replies bypass openraft: every node applies every command and replies to its
//! own callers ([`crate::pending`]).

use std::fmt;

use bytes::Bytes;
use flotilla_model::id::{NodeId, UnixMillis};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// The openraft type configuration of a Raft group.
    pub TypeConfig:
        D = Batch,
        R = (),
        NodeId = NodeId,
        Node = Member,
);

pub(crate) type LeaderId = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<NodeId, Member>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Bytes>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// A member of a Raft group, voter or learner.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Member {
    /// Address of the member's cluster port (`host:port`).
    pub address: String,
    /// Random id of the member's data directory. Messages for another incarnation are rejected, so
    /// a wiped node cannot vote as the old member.
    pub incarnation: u64,
}

/// Commands that share one log entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The leader's wall-clock time when it accepted the batch.
    pub at: UnixMillis,
    /// Commands encoded by `flotilla_model::encoding::encode_entry`. The batch's `at` overrides
    /// their timestamps.
    pub commands: Vec<Bytes>,
}

impl Batch {
    /// Returns the total size of the commands in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.commands.iter().map(Bytes::len).sum()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Batch({} commands, {} bytes)",
            self.commands.len(),
            self.size()
        )
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
