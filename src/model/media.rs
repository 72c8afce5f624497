//! Words for media that the signalling and the engine share: both take them in orders and events.

use minicbor::{Decode, Encode};

use crate::track::Quality;

/// Data channels of LiveKit's protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Channel {
    /// `_reliable`: ordered, reliable.
    Reliable,
    /// `_lossy`: unordered, never sent twice.
    Lossy,
    /// `_data_track`: as lossy.
    DataTrack,
    /// Any channel with a label of the application's own. A node only receives on it.
    Custom,
}

/// What a client does other than its descriptions say, as far as it matters for codecs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quirks {
    /// It gets plain Opus, though it accepts RED.
    pub no_red: bool,
    /// It is not asked to send H.264, though it offers that.
    pub no_h264: bool,
    /// It offers only those codecs again that an answer left it, also for other tracks.
    pub forgets_codecs: bool,
    /// It does not take the metadata off video frames, so the node does.
    pub no_packet_trailer: bool,
}

/// What a subscriber wants of a track.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Settings {
    /// Wants packets at all.
    #[n(0)]
    pub enabled: bool,
    /// Best quality wanted; the engine forwards the best live layer up to it.
    #[n(1)]
    pub quality: Quality,
    /// Most frames per second wanted; 0: all.
    #[n(2)]
    pub fps_max: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: true,
            quality: Quality::High,
            fps_max: 0,
        }
    }
}
