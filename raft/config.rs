//! Configuration of a Raft group on this node, and its translation for openraft.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_model::id::{NodeId, Region};
use openraft::SnapshotPolicy;

use crate::clock::Clock;
use crate::error::StartError;
use crate::network::Timeouts;

/// Maximum length of a Raft group name in bytes.
const NAME_MAX: usize = 64;

/// Identifies a Raft group in the registry, on the wire and on disk.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum GroupId {
    /// The Raft group that replicates one region's rooms, participants, tracks and nodes.
    Region(Region),
}

impl GroupId {
    /// Returns the Raft group's name, as used on the wire and on disk.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Region(region) => format!("region-{region}"),
        }
    }
}

/// Configuration of a Raft group on this node.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The Raft group to run.
    pub id: GroupId,
    /// This node's id.
    pub node: NodeId,
    /// Advertised address of this node's cluster port (`host:port`).
    pub address: String,
    /// Data directory for the Raft log and snapshots.
    pub data: PathBuf,
    /// Leader heartbeat interval, 50 ms by default. Lower values detect a dead leader sooner but
    /// add idle traffic.
    ///
    /// The leader sends half as often while all members acknowledge in time. It does so only if the
    /// upper bound of [`GroupConfig::election`] is at least six intervals.
    pub heartbeat: Duration,
    /// Range of the randomized election timeout, 150–300 ms by default. It must be well above the
    /// heartbeat interval and the RTT, or leaders change under load.
    pub election: (Duration, Duration),
    /// Timeout for `propose`, including retries.
    pub propose_timeout: Duration,
    /// Timeout for `read`, including retries.
    pub read_timeout: Duration,
    /// Timeout for a single RPC between nodes.
    pub call_timeout: Duration,
    /// Timeout for an append, including the peer's disk write.
    pub append_timeout: Duration,
    /// Timeout for a Raft snapshot transfer.
    pub snapshot_timeout: Duration,
    /// Maximum clock skew between a joining node and the cluster.
    pub clock_skew_max: Duration,
    /// Number of new log entries that triggers a Raft snapshot.
    pub snapshot_entries: u64,
    /// Total size of newly applied commands that triggers a Raft snapshot, in bytes.
    pub snapshot_bytes: u64,
    /// Number of log entries to keep although a Raft snapshot covers them. A briefly absent node
    /// can then catch up from the log.
    pub retained_entries: u64,
    /// Size limit in bytes for the log entries kept after a Raft snapshot. Takes precedence over
    /// [`GroupConfig::retained_entries`].
    pub retained_bytes: u64,
    /// Maximum size of a Raft snapshot accepted from a leader, in bytes.
    pub snapshot_bytes_max: u64,
    /// The wall clock that timestamps commands. Tests can offset it.
    pub clock: Clock,
}

impl GroupConfig {
    /// Defaults for a node of the region `default`.
    #[must_use]
    pub fn new(node: NodeId, address: impl Into<String>, data: impl Into<PathBuf>) -> Self {
        Self {
            id: GroupId::Region(Region::from("default")),
            node,
            address: address.into(),
            data: data.into(),
            heartbeat: Duration::from_millis(50),
            election: (Duration::from_millis(150), Duration::from_millis(300)),
            propose_timeout: Duration::from_secs(5),
            read_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(1),
            append_timeout: Duration::from_secs(3),
            snapshot_timeout: Duration::from_secs(120),
            clock_skew_max: Duration::from_secs(5),
            snapshot_entries: 20_000,
            snapshot_bytes: 64 << 20,
            retained_entries: 5_000,
            retained_bytes: 64 << 20,
            snapshot_bytes_max: 4 << 30,
            clock: Clock::default(),
        }
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            call: self.call_timeout,
            heartbeat: self.election.1,
            pre_vote_delay: self.heartbeat / 2,
            append: self.append_timeout,
            snapshot: self.snapshot_timeout,
        }
    }

    /// Validates the configuration and converts it for openraft.
    pub(crate) fn openraft(&self) -> Result<openraft::Config, StartError> {
        let wrong = |text: String| Err(StartError::Config(text));
        let (election_min, election_max) = self.election;
        if self.node.0 == 0 {
            return wrong("node id 0 is not allowed: use 1 or higher".to_owned());
        }
        let name = self.id.name();
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if name.len() > NAME_MAX || !name.chars().all(fits) {
            return wrong(format!(
                "invalid group name {name:?}: use at most {NAME_MAX} letters, digits, '-', '_' \
                 and '.'"
            ));
        }
        if self.heartbeat * 2 > election_min {
            return wrong(format!(
                "the minimum election timeout ({election_min:?}) must be at least twice the heartbeat \
                 interval ({:?})",
                self.heartbeat
            ));
        }
        let heartbeat = millis(self.heartbeat);
        let config = openraft::Config {
            cluster_name: self.id.name(),
            heartbeat_interval: heartbeat,
            // Skip a heartbeat if the follower acknowledged an append within the last half
            // heartbeat interval.
            heartbeat_min_interval: Some(heartbeat / 2),
            election_timeout_min: millis(election_min),
            election_timeout_max: millis(election_max),
            install_snapshot_timeout: millis(self.snapshot_timeout),
            max_payload_entries: 64,
            max_append_entries: Some(1024),
            replication_lag_threshold: self.snapshot_entries.saturating_mul(2),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.retained_entries,
            // Purge in small batches: deleting thousands of keys takes tens of milliseconds.
            purge_batch_size: (self.snapshot_entries / 8).clamp(1, 256),
            enable_pre_vote: Some(true),
            // `timers` sends the heartbeats.
            enable_tick: false,
            // Start with elections disabled, so that a wiped node cannot elect itself.
            // `follow_members` enables them once the membership lists this node with its current
            // data directory.
            enable_elect: false,
            // A restarted leader must be elected again. Its stored commit index may be stale,
            // because that index is persisted lazily.
            enable_leader_restore: Some(false),
            ..openraft::Config::default()
        };
        config
            .validate()
            .map_err(|error| StartError::Config(error.to_string()))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> GroupConfig {
        GroupConfig::new(NodeId(1), "127.0.0.1:1", "data")
    }

    #[test]
    fn default_raft_configuration_is_valid() {
        let openraft = config().openraft().expect("valid");
        assert_eq!(openraft.heartbeat_interval, 50);
        assert_eq!(openraft.election_timeout_min, 150);
    }

    #[test]
    fn raft_config_validation_rejects_invalid_settings() {
        let mut election = config();
        election.election.0 = Duration::from_millis(60);
        let mut node = config();
        node.node = NodeId(0);
        let mut region = config();
        region.id = GroupId::Region(Region::from("Überall"));
        for wrong in [election, node, region] {
            assert!(matches!(wrong.openraft(), Err(StartError::Config(_))));
        }
    }
}
