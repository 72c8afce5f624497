//! The nodes, as replicated.

use std::net::{IpAddr, SocketAddr};

use minicbor::{Decode, Encode};

use crate::id::{BootId, NodeId, Region};

/// Whether a node takes participants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum NodeState {
    /// Takes everything.
    #[n(0)]
    Serving,
    /// Takes nobody new, is being emptied.
    #[n(1)]
    Draining,
    /// Taken for dead: whom it served has moved, nobody new is placed on it, until it writes its
    /// record again. Set by `Command::NodeLost` alone.
    #[n(2)]
    Lost {
        /// What the verdict rested on.
        #[n(0)]
        cause: LossCause,
    },
}

impl NodeState {
    /// Whether it is taken for dead.
    #[must_use]
    pub const fn is_lost(self) -> bool {
        matches!(self, Self::Lost { .. })
    }
}

/// Why a node was taken for lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum LossCause {
    /// Its process has ended: its connections were reset and new ones are refused.
    #[n(0)]
    Crashed,
    /// It was silent for longer than the bound, to a majority of the voters.
    #[n(1)]
    Unreachable,
    /// It answers but does not work: its disk stalls, its log lags or its sessions cannot connect.
    #[n(2)]
    Stalled,
    /// It said goodbye.
    #[n(3)]
    Stopped,
}

impl LossCause {
    /// Every cause, in order.
    pub const ALL: [Self; 4] = [
        Self::Crashed,
        Self::Unreachable,
        Self::Stalled,
        Self::Stopped,
    ];

    /// One word for metrics, logs and JSON.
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

/// One uninterrupted period of a node's service. An observation of the failure detector holds for one epoch only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub struct LivenessEpoch {
    /// See [`Node::boot`].
    #[n(0)]
    pub boot: BootId,
    /// See [`Node::returns`].
    #[n(1)]
    pub returns: u32,
}

/// A node. It writes its own record at every start.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Node {
    /// Its id.
    #[n(0)]
    pub id: NodeId,
    /// Its region.
    #[n(1)]
    pub region: Region,
    /// This start of its process.
    #[n(2)]
    pub boot: BootId,
    /// Where other nodes reach its gRPC (`host:port`): consensus and mesh.
    #[n(3)]
    pub cluster_address: String,
    /// Where its admin gRPC listens (`host:port`).
    #[n(4)]
    pub admin_address: String,
    /// Where clients reach its HTTP and WebSocket (`http://host:port`).
    #[n(5)]
    pub client_url: String,
    /// UDP addresses for media relays, one per shard, in shard order.
    #[n(6)]
    pub relay_addresses: Vec<SocketAddr>,
    /// Participants it can take; 0: not limited.
    #[n(7)]
    pub capacity: u32,
    /// Whether it takes participants.
    #[n(8)]
    pub state: NodeState,
    /// Version of the software, for display.
    #[n(9)]
    pub version: String,
    /// Newest formats that the node reads.
    #[n(10)]
    pub formats: Formats,
    /// How often this boot has returned to service. The state machine sets the count.
    #[n(11)]
    pub returns: u32,
    /// The node's own floating IP, and those taken over from lost nodes. At most [`crate::limit::FLOATING_IPS_MAX`].
    #[n(12)]
    pub floating_ips: Vec<IpAddr>,
}

impl Node {
    /// Returns the node's current liveness epoch.
    #[must_use]
    pub const fn liveness_epoch(&self) -> LivenessEpoch {
        LivenessEpoch {
            boot: self.boot,
            returns: self.returns,
        }
    }
}

/// The newest format versions that a program reads.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Formats {
    /// Version of log entries, snapshots and region feeds ([`crate::encoding::VERSION`]).
    #[n(0)]
    pub log: u8,
    /// Version of the messages between nodes.
    #[n(1)]
    pub mesh: u8,
}

impl Formats {
    /// Appends the formats to a software version as build metadata: `0.1.0+log10.mesh7`.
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
    fn formats_round_trip_through_a_version_label() {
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
