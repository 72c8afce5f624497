//! Negotiated parameters of a peer's media sections. The SDP code produces them, and the router
//! uses them to receive and send RTP.

use flotilla_model::id::TrackSid;
use flotilla_model::track::{Kind, Layer};

/// RTP header extension ids, each `None` if not negotiated. With BUNDLE, all SDP media sections of
/// a peer connection share the ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExtensionIds {
    /// `urn:ietf:params:rtp-hdrext:sdes:mid`.
    pub mid: Option<u8>,
    /// `urn:ietf:params:rtp-hdrext:sdes:rtp-stream-id`.
    pub rid: Option<u8>,
    /// `urn:ietf:params:rtp-hdrext:sdes:repaired-rtp-stream-id`.
    pub repaired_rid: Option<u8>,
    /// `urn:ietf:params:rtp-hdrext:ssrc-audio-level` (RFC 6464).
    pub audio_level: Option<u8>,
    /// `http://www.ietf.org/id/draft-holmer-rmcat-transport-wide-cc-extensions-01`. Outbound packets
    /// have it only with RTX, because a repeated packet must not get a new number.
    pub twcc: Option<u8>,
    /// `http://www.webrtc.org/experiments/rtp-hdrext/abs-send-time`.
    pub abs_send_time: Option<u8>,
    /// `http://www.webrtc.org/experiments/rtp-hdrext/playout-delay`: sent only.
    pub playout_delay: Option<u8>,
    /// `http://www.webrtc.org/experiments/rtp-hdrext/abs-capture-time`. The id may exceed 14.
    pub capture_time: Option<u8>,
    /// The dependency descriptor ([`crate::codec::dependencies::URI`]). The id may exceed 14.
    pub dependencies: Option<u8>,
}

impl ExtensionIds {
    /// Returns these header extension ids, using the id from `other` wherever `self` has none.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            mid: self.mid.or(other.mid),
            rid: self.rid.or(other.rid),
            repaired_rid: self.repaired_rid.or(other.repaired_rid),
            audio_level: self.audio_level.or(other.audio_level),
            twcc: self.twcc.or(other.twcc),
            abs_send_time: self.abs_send_time.or(other.abs_send_time),
            playout_delay: self.playout_delay.or(other.playout_delay),
            capture_time: self.capture_time.or(other.capture_time),
            dependencies: self.dependencies.or(other.dependencies),
        }
    }
}

/// A codec negotiated for an inbound SDP media section.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReceiveCodec {
    /// Payload type.
    pub pt: u8,
    /// RTX payload type (RFC 4588), if negotiated.
    pub rtx_pt: Option<u8>,
    /// MIME type in lower case, e.g. `video/vp8`.
    pub mime: String,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Audio channels; 0 for video.
    pub channels: u8,
    /// Format parameters (`a=fmtp` value), empty if none.
    pub fmtp: String,
}

/// The RTCP feedback types negotiated for an SDP media section.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Feedback {
    /// Whether generic NACK (`nack`) is negotiated.
    pub nack: bool,
    /// Whether PLI (`nack pli`) is negotiated.
    pub pli: bool,
    /// Whether the publisher probably sends key frames only at its own interval.
    pub may_ignore_pli: bool,
    /// Whether TWCC feedback (`transport-cc`) is negotiated.
    pub twcc: bool,
    /// Whether REMB (`goog-remb`) is negotiated.
    pub remb: bool,
}

/// A negotiated SDP media section on which the server receives a track from the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceiveSection {
    /// The SDP media section's `a=mid` value.
    pub mid: String,
    /// The track received on this section.
    pub track: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// Whether the section carries the track's backup codec.
    pub is_backup: bool,
    /// Whether the publisher announces no picture sizes, so that the router reads them from key frames.
    pub lacks_sizes: bool,
    /// Codecs in order of preference.
    pub codecs: Vec<ReceiveCodec>,
    /// The negotiated RTP header extension ids.
    pub extensions: ExtensionIds,
    /// Simulcast stream ids as negotiated (`a=rid … send`), in SDP order; empty without simulcast.
    pub rids: Vec<String>,
    /// The SSRCs that the SDP declares, each with its RTX SSRC (`a=ssrc-group:FID`). The lowest
    /// simulcast layer comes first (`a=ssrc-group:SIM`). Empty if rids identify the streams.
    pub ssrcs: Vec<(u32, Option<u32>)>,
    /// RID, SSRC and RTX SSRC of each stream that this node or a previous home already identified
    /// from its packets.
    pub learned: Vec<(String, u32, Option<u32>)>,
    /// The negotiated RTCP feedback types.
    pub feedback: Feedback,
}

/// A negotiated SDP media section on which the server sends a track to the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SendSection {
    /// The SDP media section's `a=mid` value.
    pub mid: String,
    /// The track sent on this section.
    pub track: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// Payload type to send.
    pub pt: u8,
    /// Payload type for retransmissions, if negotiated.
    pub rtx_pt: Option<u8>,
    /// The outbound SSRC. A media section that is reused for another track needs a new SSRC.
    pub ssrc: u32,
    /// SSRC for retransmissions; ignored without `rtx_pt`.
    pub rtx_ssrc: u32,
    /// The negotiated RTP header extension ids.
    pub extensions: ExtensionIds,
    /// MIME type of the codec, lower case.
    pub mime: String,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Codec format parameters (`a=fmtp` value).
    pub fmtp: String,
    /// Whether to strip the frame metadata trailer ([`crate::codec::trailer`]).
    pub strips_trailer: bool,
}

/// Returns the RIDs of a section that become layers, at most one per quality. Among too many, the
/// track's `announced` layers choose.
pub fn forwarded_rids<'a>(
    rids: &'a [String],
    announced: &[Layer],
) -> impl Iterator<Item = &'a String> {
    const QUALITIES: usize = 3;
    let is_announced = |rid: &String| announced.iter().any(|layer| layer.rid == *rid);
    let has_choice = rids.len() > QUALITIES && rids.iter().any(is_announced);
    rids.iter()
        .filter(move |rid| !has_choice || is_announced(rid))
        .take(QUALITIES)
}
