//! Limits on clients: the `limit` section of the configuration.
//!
//! [`LimitConfig`] must be equal on all nodes, while [`NodeLimits`] may differ. Add new limits to
//! [`NodeLimits`], because the hash of [`super::ClusterConfig`] must not change during a rolling
//! upgrade. `docs/limits.md` lists all limits.

use std::time::Duration;

use flotilla_net::network::Network;
use flotilla_net::tcp::Timeouts;
use serde::{Deserialize, Deserializer, Serialize};

use super::ConfigError;
use super::value::{Period, limit};

/// Cluster-wide size limits. 0 means no limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitConfig {
    /// Maximum size of room or participant metadata, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_metadata_size: usize,
    /// Maximum bytes of the attributes in one token or request, without `lk.` attributes.
    #[serde(deserialize_with = "limit")]
    pub max_attributes_size: usize,
    /// Maximum length of a room name, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_room_name_length: usize,
    /// Maximum length of a participant identity, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_participant_identity_length: usize,
    /// Maximum length of a display name, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_participant_name_length: usize,
    /// Maximum size of a signal message, in bytes.
    #[serde(deserialize_with = "limit")]
    pub signal_message_size_limit: usize,
    /// Maximum size of a server API request body, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_api_request_body_size: usize,
    /// Maximum participants on this node. Parsed here for [`crate::Config::participants_max`].
    /// Unlike the other fields, it may differ between nodes.
    #[serde(rename = "num_participants", skip_serializing)]
    pub(crate) participants_max: u32,
}

impl Default for LimitConfig {
    fn default() -> Self {
        Self {
            max_metadata_size: 512 * 1024,
            max_attributes_size: 64 * 1024,
            max_room_name_length: 256,
            max_participant_identity_length: 256,
            max_participant_name_length: 256,
            signal_message_size_limit: 2 * 1024 * 1024,
            max_api_request_body_size: 10 * 1024 * 1024,
            participants_max: 0,
        }
    }
}

/// Per-node limits. `docs/config.md` gives the meaning of 0 for each.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(default)]
pub struct NodeLimits {
    /// Maximum concurrent client connections.
    pub max_connections: usize,
    /// Maximum concurrent connections per IPv4 address or IPv6 /64 network.
    pub max_connections_per_address: usize,
    /// Proxy addresses, which are exempt from the per-address limit.
    pub proxy_addresses: Vec<Network>,
    /// Timeout for receiving an HTTP request's headers. Also the maximum idle time while receiving
    /// the body.
    #[serde(deserialize_with = "period")]
    pub request_timeout: Duration,
    /// Time after which a client that does not read pending output is disconnected.
    #[serde(deserialize_with = "period")]
    pub read_timeout: Duration,
    /// Memory budget for partly received requests of all clients, in bytes.
    pub max_request_memory: usize,
    /// Maximum bytes of signal responses queued for one client.
    pub max_unread_size: usize,
    /// Maximum bytes of signal responses queued for all clients.
    pub max_unread_memory: usize,
    /// Budget for the replicated state, in bytes. 0 derives it from the node's memory.
    pub max_state_size: usize,
    /// Maximum length of a data blob key, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_data_blob_key_length: usize,
    /// Maximum bytes of one participant's data blobs, keys included.
    #[serde(deserialize_with = "limit")]
    pub max_data_blobs_size: usize,
    /// Number of published and subscribed tracks at which this node refuses joins.
    #[serde(deserialize_with = "limit")]
    pub num_tracks: usize,
    /// Media bytes per second, received plus sent, at which this node refuses joins.
    #[serde(deserialize_with = "limit")]
    pub bytes_per_sec: usize,
    /// Load of a media thread, in percent, at which this node refuses joins. 0 means no limit.
    pub shard_load_percent: u32,
    /// Mean queueing delay of proposals above which this node limits new calls. Zero means no limit.
    #[serde(deserialize_with = "period")]
    pub commit_delay: Duration,
    /// Maximum audio tracks that one participant receives.
    #[serde(deserialize_with = "limit")]
    pub subscription_limit_audio: usize,
    /// Maximum video tracks that one participant receives.
    #[serde(deserialize_with = "limit")]
    pub subscription_limit_video: usize,
    /// Maximum bytes of the `lk.` attributes in one token or request.
    #[serde(deserialize_with = "limit")]
    pub max_lk_attributes_size: usize,
    /// Maximum length of a custom frame or schema encoding's name, in bytes.
    #[serde(deserialize_with = "limit")]
    pub max_data_track_custom_encoding_length: usize,
    /// Maximum data tracks that one participant publishes.
    #[serde(deserialize_with = "limit")]
    pub max_data_tracks_per_participant: usize,
    /// Maximum unfinished agent dispatches per room.
    #[serde(deserialize_with = "limit")]
    pub max_agent_dispatches_per_room: usize,
    /// Maximum Raft proposals per second for each session.
    pub session_changes_per_second: u32,
    /// Maximum bytes per second that each session may propose to Raft.
    pub session_change_bytes_per_second: u32,
    /// Maximum joins per second on this node.
    pub joins_per_second: u32,
    /// Maximum Raft proposals per second from this node's server API.
    pub api_changes_per_second: u32,
    /// Maximum bytes per second that this node's server API may propose to Raft.
    pub api_change_bytes_per_second: u32,
    /// Maximum SDP offers answered per second for each client.
    pub offers_per_second: u32,
    /// Maximum rate at which a client receives updates about any one other participant, in bytes
    /// per second.
    pub update_bytes_per_second: u32,
    /// Maximum data messages per second from each client.
    pub data_messages_per_second: u32,
    /// Maximum media packets per second from each peer connection.
    pub packets_per_second: u32,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            max_connections_per_address: 2_000,
            proxy_addresses: Vec::new(),
            request_timeout: Duration::from_secs(10),
            read_timeout: Duration::from_secs(15),
            max_request_memory: 128 * 1024 * 1024,
            max_unread_size: 4 * 1024 * 1024,
            max_unread_memory: 256 * 1024 * 1024,
            max_state_size: 0,
            max_data_blob_key_length: 256,
            max_data_blobs_size: 64_000,
            num_tracks: 0,
            bytes_per_sec: 0,
            shard_load_percent: 85,
            commit_delay: Duration::from_millis(40),
            subscription_limit_audio: 0,
            subscription_limit_video: 0,
            max_lk_attributes_size: 65_536,
            max_data_track_custom_encoding_length: 32,
            max_data_tracks_per_participant: 0,
            max_agent_dispatches_per_room: 0,
            session_changes_per_second: 50,
            session_change_bytes_per_second: 64 * 1024,
            joins_per_second: 0,
            api_changes_per_second: 2000,
            api_change_bytes_per_second: 4 * 1024 * 1024,
            offers_per_second: 10,
            update_bytes_per_second: 16 * 1024,
            data_messages_per_second: 5_000,
            packets_per_second: 20_000,
        }
    }
}

/// Extracts the per-node limits from the configuration file.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct NodeFile {
    pub(crate) limit: NodeLimits,
    pub(crate) room: RoomLimits,
}

/// The deprecated `room.*` names of three limits.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct RoomLimits {
    #[serde(rename = "max_metadata_size", deserialize_with = "limit")]
    metadata: usize,
    #[serde(rename = "max_room_name_length", deserialize_with = "limit")]
    room_name: usize,
    #[serde(rename = "max_participant_identity_length", deserialize_with = "limit")]
    identity: usize,
}

impl RoomLimits {
    /// Overrides `limits` with each value that is not 0, as LiveKit does.
    pub(crate) fn apply(&self, limits: &mut LimitConfig) {
        for (value, target) in [
            (self.metadata, &mut limits.max_metadata_size),
            (self.room_name, &mut limits.max_room_name_length),
            (self.identity, &mut limits.max_participant_identity_length),
        ] {
            if value != 0 {
                *target = value;
            }
        }
    }
}

impl NodeLimits {
    /// The timeouts of all TCP ports.
    #[must_use]
    pub fn timeouts(&self) -> Timeouts {
        Timeouts {
            first_byte: self.request_timeout,
            write: self.read_timeout,
        }
    }

    /// Refuses values that would lock every client out.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        for (key, period) in [
            ("limit.request_timeout", self.request_timeout),
            ("limit.read_timeout", self.read_timeout),
        ] {
            if period < Duration::from_secs(1) {
                let reason = "must be at least 1s: clients on mobile networks pause that long";
                return Err(ConfigError::value(key, reason));
            }
        }
        Ok(())
    }
}

fn period<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    Period::deserialize(deserializer).map(|period| period.0)
}
