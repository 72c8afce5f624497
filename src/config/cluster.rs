//! The settings that must be equal on all nodes. A joining node's are compared with the cluster's.

use std::time::Duration;

use serde::{Serialize, Serializer};
use sha2::{Digest, Sha256};

use crate::file::File;
use crate::value::Period;
use crate::{ConfigError, LimitConfig, RoomConfig, Value, yaml};

/// Settings that must be equal on all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterConfig {
    /// Name of the cluster.
    pub name: String,
    /// Number of Raft voters per region.
    pub voters: u16,
    /// Raft heartbeat interval.
    #[serde(serialize_with = "period")]
    pub heartbeat: Duration,
    /// Minimum Raft election timeout.
    #[serde(serialize_with = "period")]
    pub election_timeout_min: Duration,
    /// Maximum Raft election timeout.
    #[serde(serialize_with = "period")]
    pub election_timeout_max: Duration,
    /// Time after which an unreachable voter is replaced.
    #[serde(serialize_with = "period")]
    pub voter_replace_after: Duration,
    /// Time after which an unreachable learner is removed. Zero keeps it forever.
    #[serde(serialize_with = "period")]
    pub node_remove_after: Duration,
    /// Time without contact after which a node counts as unreachable.
    #[serde(serialize_with = "period")]
    pub failure_detection: Duration,
    /// Time after which a reachable but unhealthy node is declared lost.
    #[serde(serialize_with = "period")]
    pub node_lost_after: Duration,
    /// Maximum clock skew of a joining node.
    #[serde(serialize_with = "period")]
    pub clock_skew_max: Duration,
    /// Default room settings.
    #[serde(skip)]
    pub room: RoomConfig,
    /// Size limits for client input.
    #[serde(skip)]
    pub limit: LimitConfig,
}

impl ClusterConfig {
    /// Returns the hash that nodes compare to detect a configuration mismatch.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.describe().join("\n")).into()
    }

    /// Returns one line per setting, such as `room.empty_timeout: 300`, for naming a mismatch.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (section, tree) in [
            ("cluster", serde_json::to_string(self)),
            ("room", serde_json::to_string(&self.room)),
            ("limit", serde_json::to_string(&self.limit)),
        ] {
            // The hash depends on the fields' order, which a JSON value would lose.
            let text = tree.expect("settings are maps of scalars");
            let document = yaml::parse(section, &text).expect("JSON is YAML");
            describe(section, &document.root, &mut lines);
        }
        lines
    }
}

fn describe(path: &str, value: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Map(map) => {
            for (name, value) in map {
                describe(&format!("{path}.{name}"), value, lines);
            }
        }
        Value::Text(text) if is_ambiguous(text) => {
            lines.push(format!("{path}: '{}'", text.replace('\'', "''")))
        }
        _ => lines.push(format!("{path}: {}", value.text().unwrap_or("null".into()))),
    }
}

/// Whether YAML needs quotes around a text. The hash includes them, and must equal that of earlier releases.
fn is_ambiguous(text: &str) -> bool {
    let is_number = !text.starts_with(char::is_alphabetic)
        && (text.parse::<f64>().is_ok()
            || !text.contains('_') && Value::from(text).whole_number().is_some());
    let is_word = "true True TRUE false False FALSE null Null NULL ~ - ?"
        .split(' ')
        .any(|one| one == text);
    let has_indicator = text.starts_with(|first| " #,[]{}&*!|>'\"%@`".contains(first))
        || ["- ", "? ", "---", "..."]
            .iter()
            .any(|one| text.starts_with(one))
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #");
    is_number || is_word || has_indicator
}

/// Writes a duration as the configuration file accepts it.
fn period<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    if duration.subsec_nanos() == 0 {
        serializer.collect_str(&format_args!("{}s", duration.as_secs()))
    } else {
        serializer.collect_str(&format_args!("{}ms", duration.as_nanos() as f64 / 1e6))
    }
}

/// A shorter time would remove nodes that only restart.
const NODE_REMOVE_AFTER_MIN: Duration = Duration::from_secs(5);

pub(crate) fn parse_cluster(file: &File) -> Result<ClusterConfig, ConfigError> {
    let given = &file.cluster;
    let period = |given: &Option<Period>, default_ms: u64| {
        given
            .as_ref()
            .map_or(Duration::from_millis(default_ms), |period| period.0)
    };
    let cluster = ClusterConfig {
        name: given.name.clone().unwrap_or_else(|| "flotilla".into()),
        voters: given.voters.unwrap_or(3),
        heartbeat: period(&given.heartbeat, 50),
        election_timeout_min: period(&given.election_timeout_min, 150),
        election_timeout_max: period(&given.election_timeout_max, 300),
        voter_replace_after: period(&given.voter_replace_after, 30_000),
        node_remove_after: period(&given.node_remove_after, 3_600_000),
        failure_detection: period(&given.failure_detection, 500),
        node_lost_after: period(&given.node_lost_after, 10_000),
        clock_skew_max: period(&given.clock_skew_max, 5_000),
        room: file.room.clone(),
        limit: LimitConfig {
            participants_max: 0,
            ..file.limit.clone()
        },
    };
    if !matches!(cluster.voters, 1 | 3 | 5 | 7) {
        return Err(ConfigError::value("cluster.voters", "must be 1, 3, 5 or 7"));
    }
    let remove_after = cluster.node_remove_after;
    if !remove_after.is_zero() && remove_after < NODE_REMOVE_AFTER_MIN {
        let reason = "must be at least 5s, or 0s to keep unreachable nodes forever";
        return Err(ConfigError::value("cluster.node_remove_after", reason));
    }
    if cluster.heartbeat.is_zero() || cluster.election_timeout_min < cluster.heartbeat * 2 {
        return Err(ConfigError::value(
            "cluster.election_timeout_min",
            "must be at least twice cluster.heartbeat",
        ));
    }
    if cluster.election_timeout_max <= cluster.election_timeout_min {
        return Err(ConfigError::value(
            "cluster.election_timeout_max",
            "must be greater than cluster.election_timeout_min",
        ));
    }
    // Bound the failure detection timeout. A shorter timeout mistakes scheduling delays for
    // failures. With a longer timeout, clients disconnect before a failure is detected.
    let sane = Duration::from_millis(100)..=Duration::from_secs(60);
    if !sane.contains(&cluster.failure_detection) {
        return Err(ConfigError::value(
            "cluster.failure_detection",
            "must be between 100ms and 60s",
        ));
    }
    if cluster.node_lost_after < cluster.failure_detection {
        return Err(ConfigError::value(
            "cluster.node_lost_after",
            "must not be less than cluster.failure_detection",
        ));
    }
    Ok(cluster)
}
