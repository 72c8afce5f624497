//! Media types shared by signalling and the media engine.

use std::time::Duration;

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

impl Channel {
    /// Returns whether a late message is dropped instead of delivered.
    #[must_use]
    pub const fn is_lossy(self) -> bool {
        matches!(self, Self::Lossy | Self::DataTrack)
    }
}

/// The protocol between a client and a node, in fallback order (`livekit.CandidateProtocol`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug, Default)]
pub enum CandidateProtocol {
    /// UDP. A client that is assigned UDP may use every candidate.
    #[default]
    #[cbor(n(0), tag(11))]
    Udp,
    /// TCP without TLS. A client that is assigned TCP gets only ICE-TCP candidates.
    #[cbor(n(1), tag(11))]
    Tcp,
    /// TURN over TLS.
    #[cbor(n(2), tag(11))]
    Tls,
}

/// The media engine's report about a client's network path. Sessions base fallbacks on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathEvent {
    /// ICE selected a path with this protocol. Repeated after each ICE restart.
    Selected(CandidateProtocol),
    /// Connectivity checks keep arriving over this protocol, but the DTLS handshake has not
    /// completed within four seconds.
    HandshakeStalled(CandidateProtocol),
    /// Connectivity checks stopped on a path that depends on no other node.
    TimedOut,
    /// The client reported a loss of at least 25% in 20 of the last 32 seconds.
    Unstable {
        /// The RTT measured with RTCP.
        rtt: Duration,
    },
}

/// Workarounds for clients whose behaviour differs from their SDP.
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
    /// The client may ignore `a=ice-lite`, so the node sends connectivity checks of its own.
    pub needs_ice_checks: bool,
    /// The client receives data on its publisher connection. Its subscriber connection has only
    /// media sections, and gets no offer before the first subscription.
    pub publisher_is_primary: bool,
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
