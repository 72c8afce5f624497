//! The `room` section: the defaults of every room in the cluster.

use serde::{Deserialize, Serialize};

/// Default room settings.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default)]
pub struct RoomConfig {
    /// Whether the first join creates the room.
    pub auto_create: bool,
    /// Maximum participants per room. 0 means no limit.
    pub max_participants: u32,
    /// Seconds until a room closes if no participant ever joins.
    pub empty_timeout: u32,
    /// Seconds until a room closes after its last participant leaves.
    pub departure_timeout: u32,
    /// Whether the server API may unmute tracks.
    pub enable_remote_unmute: bool,
    /// The delay that subscribers keep for video, in rooms that set none.
    pub playout_delay: PlayoutDelayConfig,
    /// Whether subscribers play a publisher's microphone and camera as one stream, in every room.
    pub sync_streams: bool,
}

/// The default playout delay of rooms.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PlayoutDelayConfig {
    /// Whether the delay applies.
    pub enabled: bool,
    /// The minimum in milliseconds.
    pub min: u32,
    /// The maximum in milliseconds. 0 means 10,000.
    pub max: u32,
}

impl Default for RoomConfig {
    fn default() -> Self {
        Self {
            auto_create: true,
            max_participants: 0,
            empty_timeout: 300,
            departure_timeout: 20,
            enable_remote_unmute: false,
            playout_delay: PlayoutDelayConfig::default(),
            sync_streams: false,
        }
    }
}
