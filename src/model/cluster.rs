//! The cluster's nodes and their states, as replicated through Raft.

use std::net::SocketAddr;

use minicbor::{Decode, Encode};

use crate::id::{BootId, NodeId, Region};

/// Whether a node accepts participants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum NodeState {
    /// The node accepts new participants.
    #[n(0)]
    Serving,
    /// The node accepts no new participants, and moves its participants to other nodes.
    #[n(1)]
    Draining,
    /// `Command::NodeLost` has declared the node lost. The node accepts no participants until it
    /// registers again.
    #[n(2)]
    Lost {
        /// Why the node was declared lost.
        #[n(0)]
        cause: LossCause,
    },
}

impl NodeState {
    /// Whether the node is declared lost.
    #[must_use]
    pub const fn is_lost(self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// Whether the node is declared lost, although its process may still run.
    #[must_use]
    pub const fn may_return(self) -> bool {
        matches!(
            self,
            Self::Lost {
                cause: LossCause::Unreachable | LossCause::Stalled
            }
        )
    }
}

/// Why a node was declared lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum LossCause {
    /// The process has exited: its connections were reset and new ones are refused.
    #[n(0)]
    Crashed,
    /// A majority of the voters received nothing from the node within the failure detection
    /// timeout.
    #[n(1)]
    Unreachable,
    /// The node responds but is unhealthy: its disk stalls, its log lags or its sessions cannot
    /// connect.
    #[n(2)]
    Stalled,
    /// The node announced its shutdown.
    #[n(3)]
    Stopped,
}

impl LossCause {
    /// All variants, in declaration order.
    pub const ALL: [Self; 4] = [
        Self::Crashed,
        Self::Unreachable,
        Self::Stalled,
        Self::Stopped,
    ];

    /// Returns the label used in metrics, logs and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Crashed => "crashed",
            Self::Unreachable => "unreachable",
            Self::Stalled => "stalled",
            Self::Stopped => "stopped",
        }
    }
}

/// Identifies one uninterrupted period in which a node serves. A restart or a recovery begins a new
/// period, which invalidates the failure detector's earlier observations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub struct LivenessEpoch {
    /// Identifies the run of the node's process. See [`Node::boot`].
    #[n(0)]
    pub boot: BootId,
    /// Number of times that the node has returned to service since it started. See
    /// [`Node::returns`].
    #[n(1)]
    pub returns: u32,
}

/// A node's replicated record. Each node writes its own record at startup.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Node {
    /// Id of the node, which is also its Raft id.
    #[n(0)]
    pub id: NodeId,
    /// Region that the node belongs to.
    #[n(1)]
    pub region: Region,
    /// Identifies the current run of the node's process.
    #[n(2)]
    pub boot: BootId,
    /// gRPC address for Raft and other inter-node traffic (`host:port`).
    #[n(3)]
    pub cluster_address: String,
    /// Address of the admin gRPC service (`host:port`).
    #[n(4)]
    pub admin_address: String,
    /// HTTP and WebSocket URL for clients (`http://host:port`).
    #[n(5)]
    pub client_url: String,
    /// UDP addresses for media relays, one per shard, in shard order.
    #[n(6)]
    pub relay_addresses: Vec<SocketAddr>,
    /// Maximum number of participants; 0 means unlimited.
    #[n(7)]
    pub capacity: u32,
    /// Whether the node accepts participants.
    #[n(8)]
    pub state: NodeState,
    /// Version of the software, for display.
    #[n(9)]
    pub version: String,
    /// Newest versions of the Raft log encoding and the inter-node protocol that the node can read.
    #[n(10)]
    pub formats: Formats,
    /// Number of times that the node has returned to service since its process started, for example
    /// after a lease expiry. The state machine sets the count.
    #[n(11)]
    pub returns: u32,
    /// The UDP addresses at which clients reach the node as a standby, in shard order. Empty without
    /// `rtc.standby_candidate`.
    #[n(12)]
    pub standby_addresses: Vec<ShardAddresses>,
    /// The node's availability zone, if it has one. Voters spread over zones.
    #[cbor(n(13), tag(14))]
    pub zone: Option<String>,
    /// Whether the node should be a Raft voter. With `None`, it votes if needed.
    #[cbor(n(14), tag(15))]
    pub voting: Option<Voting>,
}

/// The public UDP addresses of one shard, best first. At most [`crate::limit::STANDBY_ADDRESSES_MAX`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct ShardAddresses(#[cbor(n(0), tag(16))] pub Vec<SocketAddr>);

/// A node's fitness as a Raft voter, by its configuration.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Voting {
    /// The node is one of its own seeds, so the operator expects it to stay.
    #[cbor(n(0), tag(15))]
    Preferred,
    /// The node has `cluster.may_vote: false`.
    #[cbor(n(1), tag(15))]
    Never,
}

impl Node {
    /// Returns the liveness epoch, an id that changes whenever the node restarts or recovers from
    /// being lost.
    #[must_use]
    pub const fn liveness_epoch(&self) -> LivenessEpoch {
        LivenessEpoch {
            boot: self.boot,
            returns: self.returns,
        }
    }
}

/// The newest versions of the Raft log and inter-node message formats that a Flotilla binary can
/// read.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Formats {
    /// Encoding version of Raft log entries, Raft snapshots and cross-region replication
    /// ([`crate::encoding::VERSION`]).
    #[n(0)]
    pub log: u8,
    /// Version of the messages between nodes.
    #[n(1)]
    pub mesh: u8,
}

impl Formats {
    /// Appends the format versions to a software version as SemVer build metadata:
    /// `0.1.0+log10.mesh7`.
    #[must_use]
    pub fn label(self, version: &str) -> String {
        let separator = if version.contains('+') { '.' } else { '+' };
        format!("{version}{separator}log{}.mesh{}", self.log, self.mesh)
    }

    /// Parses the output of [`Self::label`].
    #[must_use]
    pub fn from_label(label: &str) -> Option<Self> {
        let (_, metadata) = label.split_once('+')?;
        let number = |name| {
            metadata
                .split('.')
                .find_map(|part| part.strip_prefix(name)?.parse().ok())
        };
        Some(Self {
            log: number("log")?,
            mesh: number("mesh")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_log_and_node_protocol_versions_round_trip_through_semver_build_metadata() {
        let formats = Formats { log: 7, mesh: 3 };
        for (version, label) in [
            ("1.2.3-rc1", "1.2.3-rc1+log7.mesh3"),
            ("1.2.3+abc", "1.2.3+abc.log7.mesh3"),
        ] {
            assert_eq!(formats.label(version), label);
            assert_eq!(Formats::from_label(label), Some(formats));
        }
        for invalid in [
            "",
            "0.1.0",
            "0.1.0+",
            "log9",
            "0.1.0+log.mesh",
            "0.1.0+log256.mesh1",
        ] {
            assert_eq!(Formats::from_label(invalid), None, "{invalid}");
        }
    }
}
