//! Media types shared by signalling and the media engine.

use minicbor::{Decode, Encode};

use crate::track::Quality;

/// Data channels of LiveKit's protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Channel {
    /// `_reliable`: ordered, reliable.
    Reliable,
    /// `_lossy`: unordered, without retransmission.
    Lossy,
    /// `_data_track`: unordered, without retransmission.
    DataTrack,
    /// A channel with an application-defined label. The node only receives on it.
    Custom,
}

/// Codec workarounds for clients whose behaviour differs from their SDP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quirks {
    /// Send plain Opus, although the client accepts RED.
    pub no_red: bool,
    /// Do not negotiate H.264 for publishing, although the client offers it.
    pub no_h264: bool,
    /// Once an SDP answer omits a codec, the client omits it from all later offers, even for other
    /// tracks.
    pub forgets_codecs: bool,
    /// The client does not strip the metadata trailer from video frames, so the node strips it.
    pub no_packet_trailer: bool,
}

/// A subscriber's settings for one track.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Settings {
    /// Whether the track is forwarded to the subscriber.
    #[n(0)]
    pub enabled: bool,
    /// Maximum quality. The engine forwards the highest active layer up to this quality.
    #[n(1)]
    pub quality: Quality,
    /// Maximum frame rate; 0 means unlimited.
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
