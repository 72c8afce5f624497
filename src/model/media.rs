//! Media types shared by signalling and the media engine.

use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::track::{Kind, Quality};

/// A time on this node's monotonic clock. It is never encoded.
#[expect(clippy::disallowed_types, reason = "it is not replicated state")]
pub type LocalInstant = std::time::Instant;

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

/// A participant's connection quality, in LiveKit's points from 20 to 100.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionQuality(u8);

/// The levels of `livekit.ConnectionQuality`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QualityLevel {
    /// A publisher sends nothing at all.
    Lost,
    /// Up to 40 points.
    Poor,
    /// Up to 80 points.
    Good,
    /// Above 80 points.
    Excellent,
}

impl ConnectionQuality {
    /// The quality of a publisher that sends nothing at all.
    pub const LOST: Self = Self(20);
    /// The lowest quality of a connection that still carries packets.
    pub const WORST: Self = Self(30);
    /// The quality without any loss.
    pub const BEST: Self = Self(100);

    /// Returns the quality with these points, limited to the valid range.
    #[must_use]
    pub fn new(points: u8) -> Self {
        Self(points).clamp(Self::LOST, Self::BEST)
    }

    /// Returns the points.
    #[must_use]
    pub const fn points(self) -> u8 {
        self.0
    }

    /// Returns the mean opinion score, from 1 to 4.5 (ITU-T G.107, annex B).
    #[must_use]
    pub fn opinion_score(self) -> f32 {
        let points = f32::from(self.0);
        1.0 + 0.035 * points + 0.000_007 * points * (points - 60.0) * (100.0 - points)
    }

    /// Returns the level that SDKs show.
    #[must_use]
    pub const fn level(self) -> QualityLevel {
        match self.0 {
            ..=20 => QualityLevel::Lost,
            21..=40 => QualityLevel::Poor,
            41..=80 => QualityLevel::Good,
            _ => QualityLevel::Excellent,
        }
    }
}

impl Default for ConnectionQuality {
    fn default() -> Self {
        Self::BEST
    }
}

/// Workarounds for clients whose behaviour differs from their SDP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quirks {
    /// Send plain Opus, although the client accepts RED.
    pub no_red: bool,
    /// Do not negotiate H.264 for publishing, although the client offers it.
    pub no_h264: bool,
    /// Do not negotiate VP9 for publishing, although the client offers it.
    pub no_vp9: bool,
    /// Do not negotiate AV1 in either direction, although the client offers it.
    pub no_av1: bool,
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
    /// The client uses WHIP or WHEP, and cannot renegotiate.
    pub has_no_signalling: bool,
    /// The client learns from a DTLS alert that its session has ended.
    pub needs_close_notify: bool,
    /// The client decodes AV1 with spatial layers only with the dependency descriptor. It does not
    /// offer that extension, but accepts it in the answer.
    pub needs_dependency_descriptor: bool,
    /// How the client gets its standby's candidate. `None` unless it is known to follow a nomination by that node.
    pub standby_candidate: Option<CandidateDelivery>,
    /// The client stops reading a track when its SSRC changes. Only its standby or a proxy can continue its streams.
    pub needs_stable_ssrcs: bool,
    /// The client passes repeated data messages to its application, and reports none that it has received.
    pub keeps_repeats: bool,
    /// The client is known to work as the DTLS server with AES-GCM, and to accept media with the node's Finished.
    pub accepts_false_start: bool,
    /// The client's WebSocket has no compression. The first answer therefore rejects its unused video sections.
    pub needs_short_descriptions: bool,
}

/// What a node withholds from a peer connection, so that a client without signalling resumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Withheld {
    /// The responses to connectivity checks. libwebrtc then reports `disconnected`, and later `failed`.
    CheckResponses,
    /// All packets, because Pion takes any packet for proof of a working connection.
    AllPackets,
}

/// How a client gets an ICE candidate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CandidateDelivery {
    /// In each description, because the client checks no candidate once it is connected.
    Description,
    /// By trickle ICE once it is connected, so that the candidate does not delay that.
    Trickle,
}

/// What a WHIP or WHEP offer says about one audio or video section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OfferedSection {
    /// Audio or video.
    pub kind: Kind,
    /// Whether the client publishes on the section. Otherwise it receives.
    pub sends: bool,
    /// The lower-case MIME types of the offered codecs that a node can forward.
    pub mime_types: Vec<&'static str>,
    /// The track id of `a=msid`, or nothing.
    pub track_id: String,
    /// The simulcast rids, in the offer's order.
    pub rids: Vec<String>,
    /// Whether the client sends stereo.
    pub is_stereo: bool,
}

impl Quirks {
    /// Returns whether the client may publish a codec, by its MIME type in any case.
    #[must_use]
    pub fn may_publish(&self, mime: &str) -> bool {
        let refused = [
            (self.no_h264, "video/h264"),
            (self.no_vp9, "video/vp9"),
            (self.no_av1, "video/av1"),
        ];
        !refused
            .iter()
            .any(|(is_refused, name)| *is_refused && mime.eq_ignore_ascii_case(name))
    }
}

/// The time that a subscriber lets pass between the capture and the display of video.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Debug)]
pub struct PlayoutDelay {
    /// The minimum in milliseconds.
    #[n(0)]
    pub min_ms: u16,
    /// The maximum in milliseconds.
    #[n(1)]
    pub max_ms: u16,
}

impl PlayoutDelay {
    /// The highest delay that libwebrtc accepts.
    const LIMIT_MS: u32 = 10_000;

    /// Returns the delay for a room's options, or `None` if both are 0. A maximum of 0 is unset.
    #[must_use]
    pub fn new(min_ms: u32, max_ms: u32) -> Option<Self> {
        let max = if max_ms == 0 {
            Self::LIMIT_MS
        } else {
            max_ms.max(min_ms)
        };
        (min_ms > 0 || max_ms > 0).then(|| Self {
            min_ms: min_ms.min(Self::LIMIT_MS) as u16,
            max_ms: max.min(Self::LIMIT_MS) as u16,
        })
    }
}

/// A subscriber's settings for one track.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Debug)]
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
    /// Whether the track is a screen share, which gets bandwidth before all cameras.
    #[cbor(n(3), default)]
    pub is_screen_share: bool,
    /// The subscriber's priority for the track: 1 is the highest, and 0 is unset and the lowest.
    #[cbor(n(4), default)]
    pub priority: u8,
    /// The area on the subscriber's screen, in pixels; 0 if unknown. Larger tracks get bandwidth first.
    #[cbor(n(5), default)]
    pub pixels: u32,
    /// Whether the lowest layer is sent even if it does not fit the subscriber's bandwidth.
    #[cbor(n(6), default)]
    pub never_pauses: bool,
    /// Maximum quality of the backup codec, whose layers have other sizes. `None` means `quality`.
    #[n(7)]
    pub backup_quality: Option<Quality>,
    /// The room's playout delay. A change applies from the next SDP change of the track on.
    #[n(8)]
    pub playout_delay: Option<PlayoutDelay>,
    /// Set if the publisher must not learn of this subscriber.
    #[cbor(n(9), tag(16))]
    pub is_hidden: Option<bool>,
    /// The subscriber gets no video that reached the publisher's node before this time.
    #[cbor(skip)]
    pub not_before: Option<LocalInstant>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: true,
            quality: Quality::High,
            fps_max: 0,
            is_screen_share: false,
            priority: 0,
            pixels: 0,
            never_pauses: false,
            backup_quality: None,
            playout_delay: None,
            is_hidden: None,
            not_before: None,
        }
    }
}
