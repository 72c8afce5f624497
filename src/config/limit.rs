//! Limits that clients can meet: the section `limit` of the configuration.
//!
//! [`LimitConfig`] must be equal on all nodes. [`NodeLimits`] belongs to one node, as nodes may differ in
//! size; new limits belong there, because the hash of [`super::ClusterConfig`] must stay the same while
//! nodes are upgraded. `docs/operations.md` has a table of all limits.

use std::time::Duration;

use flotilla_net::network::Network;
use flotilla_net::tcp::Timeouts;
use serde::{Deserialize, Deserializer};

use super::ConfigError;
use super::value::Period;

/// Limits; 0 means no limit where the reference says so.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(default)]
pub struct LimitConfig {
    /// Bytes of metadata.
    pub max_metadata_size: usize,
    /// Bytes of attributes.
    pub max_attributes_size: usize,
    /// Bytes of a room name.
    pub max_room_name_length: usize,
    /// Bytes of an identity.
    pub max_participant_identity_length: usize,
    /// Bytes of a name.
    pub max_participant_name_length: usize,
    /// Bytes of a signal message.
    pub signal_message_size_limit: usize,
    /// Bytes of an API request.
    pub max_api_request_body_size: usize,
    /// Participants on this node; belongs to [`Config::participants_max`].
    #[serde(rename = "num_participants")]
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

/// Limits of one node; 0 means no limit where the reference says so.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(default)]
pub struct NodeLimits {
    /// TCP connections to the HTTP port at once.
    pub max_connections: usize,
    /// Those of one address; for IPv6, of one /64 network.
    pub max_connections_per_address: usize,
    /// Addresses that carry the connections of many clients.
    pub proxy_addresses: Vec<Network>,
    /// How long a client may take for a request's headers, and how long its body may pause.
    #[serde(deserialize_with = "period")]
    pub request_timeout: Duration,
    /// How long a client may read nothing of what is sent to it.
    #[serde(deserialize_with = "period")]
    pub read_timeout: Duration,
    /// Bytes of requests that are being received, of all clients together.
    pub max_request_memory: usize,
    /// Bytes of signal responses that wait for one client.
    pub max_unread_size: usize,
    /// Bytes of signal responses that wait for all clients together.
    pub max_unread_memory: usize,
    /// Bytes of a data blob's key.
    pub max_data_blob_key_length: usize,
    /// Bytes of all data blobs of a participant, keys included.
    pub max_data_blobs_size: usize,
    /// Changes of the log per second and session.
    pub session_changes_per_second: u32,
    /// Bytes of changes of the log per second and session.
    pub session_change_bytes_per_second: u32,
    /// New joins per second at this node.
    pub joins_per_second: u32,
    /// Changes of the log per second by the server API of this node.
    pub api_changes_per_second: u32,
    /// Bytes of changes of the log per second by the server API of this node.
    pub api_change_bytes_per_second: u32,
    /// Offers of one client that are answered per second.
    pub offers_per_second: u32,
    /// Bytes about one participant that another client is sent per second.
    pub update_bytes_per_second: u32,
    /// Data messages of one client per second.
    pub data_messages_per_second: u32,
    /// Media packets per second and connection.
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
            max_data_blob_key_length: 256,
            max_data_blobs_size: 64_000,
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

/// The section of a node's own limits, in a file that may have others.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct NodeFile {
    pub(crate) limit: NodeLimits,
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
