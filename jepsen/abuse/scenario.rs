//! The abuse scenarios and the limits that must hold in each.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Maximum media gap at a participant, excluding machine stalls.
pub(super) const SILENCE_MAX_MS: f64 = 100.0;
/// Maximum growth of a node's resident memory.
pub(super) const GROWTH_MAX_MB: f64 = 100.0;
/// Maximum allowed time without an acknowledged write.
pub(super) const WRITE_PAUSE_MAX_MS: f64 = 5_000.0;
/// Maximum allowed log rate of a node. It is this high because some attacks cause many logged
/// joins.
pub(super) const LOG_LINES_PER_SECOND_MAX: f64 = 300.0;
/// Maximum signal traffic to one participant during an attack.
pub(super) const SIGNAL_BYTES_PER_SECOND_MAX: f64 = 2e6;

/// An attack or security check that `chaos abuse` runs against the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scenario {
    /// No attack: the baseline.
    #[value(skip)]
    Idle,
    /// Idle TCP connections on every port while the nodes take Raft snapshots.
    IdleConnections,
    /// Requests for unknown server API methods while metrics are scraped.
    MethodNames,
    /// Unauthenticated requests with slow headers or bodies.
    SlowBodies,
    /// Clients that send WebSocket and HTTP requests but never read the responses.
    UnreadReplies,
    /// Forwarded clients that never read, beside one that needs the same connection between two nodes.
    ForwardedStalls,
    /// Joins with large but valid session descriptions.
    LargeJoins,
    /// One client that sends reliable messages as fast as it can, and one that reads them slowly.
    FastSender,
    /// A flood of large subscription permissions, metadata and attributes.
    LargeWrites,
    /// A client sets large metadata and sends a flood of mute requests.
    MuteFlood,
    /// Accidentally insecure settings, and access to the demo API.
    OpenSettings,
    /// A recorded connection between nodes, replayed at each node.
    Replay,
    /// Log injection through line breaks in names.
    LogLines,
}

impl Scenario {
    /// Returns all scenarios except the baseline.
    pub(crate) fn all() -> Vec<Self> {
        Self::value_variants().to_vec()
    }

    /// Returns the scenario's command-line name.
    pub(crate) fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(|| "idle".to_owned(), |value| value.get_name().to_owned())
    }
}
