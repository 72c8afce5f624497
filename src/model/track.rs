//! The replicated record of a published track, with all parameters that another node needs for a
//! takeover or a relay.

use minicbor::{Decode, Encode};

use crate::id::TrackSid;
use crate::unit::Size;

/// Audio or video.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Kind {
    /// An audio track.
    #[n(0)]
    Audio,
    /// A video track.
    #[n(1)]
    Video,
}

/// A track's capture source. The values equal those of `livekit.TrackSource`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Source {
    /// The publisher did not specify a source.
    #[n(0)]
    Unknown = 0,
    /// Video from a camera.
    #[n(1)]
    Camera = 1,
    /// Audio from a microphone.
    #[n(2)]
    Microphone = 2,
    /// Screen share video.
    #[n(3)]
    ScreenShare = 3,
    /// Screen share audio.
    #[n(4)]
    ScreenShareAudio = 4,
}

/// Quality level of a video layer. The values equal those of `livekit.VideoQuality`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Quality {
    /// Lowest layer.
    #[n(0)]
    Low = 0,
    /// Middle layer.
    #[n(1)]
    Medium = 1,
    /// Highest layer.
    #[n(2)]
    High = 2,
    /// No video.
    #[n(3)]
    Off = 3,
}

/// End-to-end encryption of a track (`livekit.Encryption.Type`, same numbers).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Encryption {
    /// No end-to-end encryption.
    #[n(0)]
    None = 0,
    /// AES-GCM.
    #[n(1)]
    Gcm = 1,
    /// An application-defined scheme.
    #[n(2)]
    Custom = 2,
}

/// One layer of a codec: a simulcast stream, or a spatial layer of an SVC stream.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Layer {
    /// Quality level of the layer.
    #[n(0)]
    pub quality: Quality,
    /// Resolution that the publisher announced.
    #[n(1)]
    pub size: Size,
    /// Bitrate that the publisher announced, in bits per second.
    #[n(2)]
    pub bitrate_bps: u32,
    /// RTP stream id (`q`, `h`, `f`), empty without simulcast.
    #[n(3)]
    pub rid: String,
    /// Synchronisation source; 0 until the first packet is seen.
    #[n(4)]
    pub ssrc: u32,
    /// SSRC of the RTX stream; 0 if absent or unknown.
    #[n(5)]
    pub repair_ssrc: u32,
}

/// The place of a codec in [`Track::codecs`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CodecRole {
    /// The codec that every subscriber gets if it can.
    Primary = 0,
    /// The video codec for subscribers that lack the primary one. It is sent only while they need it.
    Backup = 1,
}

impl CodecRole {
    /// Both roles, in the order of [`Track::codecs`].
    pub const ALL: [Self; 2] = [Self::Primary, Self::Backup];
}

/// Returns whether a lower-case MIME type can carry several spatial layers in one stream (SVC).
#[must_use]
pub fn is_scalable(mime: &str) -> bool {
    matches!(mime, "video/vp9" | "video/av1")
}

/// One encoding of a track.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct TrackCodec {
    /// MIME type in lower case, e.g. `video/vp8`; empty until negotiated.
    #[n(0)]
    pub mime: String,
    /// Format parameters negotiated with the publisher (`a=fmtp`), needed to relay H.264. [`RED`]
    /// is appended if the publisher sends Opus in RED.
    #[n(1)]
    pub fmtp: String,
    /// Client's id for this encoding's track: the msid track id in its SDP.
    #[n(2)]
    pub cid: String,
    /// The mid of the media section (m-line) in the publisher's SDP; empty until negotiated.
    #[n(3)]
    pub mid: String,
    /// Simulcast layers, lowest first. A track without simulcast has one layer.
    #[n(4)]
    pub layers: Vec<Layer>,
}

/// Format parameter that marks Opus published in RED (RFC 2198). Nodes relay such a track as plain
/// Opus.
pub const RED: &str = "red=1";

/// Whether the format parameters contain [`RED`].
#[must_use]
pub fn is_red(fmtp: &str) -> bool {
    fmtp.split(';').any(|parameter| parameter.trim() == RED)
}

/// MIME types as LiveKit spells them. Its clients compare some of them case-sensitively.
const MIME_TYPES: [&str; 10] = [
    "audio/opus",
    "audio/red",
    "audio/PCMU",
    "audio/PCMA",
    "audio/G722",
    "video/VP8",
    "video/VP9",
    "video/AV1",
    "video/H264",
    "video/H265",
];

impl TrackCodec {
    /// The MIME type that clients and the server API see.
    #[must_use]
    pub fn mime_type(&self) -> &str {
        if is_red(&self.fmtp) {
            return "audio/red";
        }
        MIME_TYPES
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(&self.mime))
            .unwrap_or(&self.mime)
    }
}

/// A published track; mirrors `livekit.TrackInfo`.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Track {
    /// Server-assigned id of the track (`TR_…`).
    #[n(0)]
    pub sid: TrackSid,
    /// Audio or video.
    #[n(1)]
    pub kind: Kind,
    /// Name chosen by the publisher.
    #[n(2)]
    pub name: String,
    /// Capture source, such as camera or microphone.
    #[n(3)]
    pub source: Source,
    /// Muted by publisher or administrator.
    #[n(4)]
    pub muted: bool,
    /// Video resolution that the publisher announced.
    #[n(5)]
    pub size: Size,
    /// Whether the track is published as several simulcast layers.
    #[n(6)]
    pub simulcast: bool,
    /// Opus discontinuous transmission is off.
    #[n(7)]
    pub disable_dtx: bool,
    /// The audio has two channels.
    #[n(8)]
    pub stereo: bool,
    /// Whether redundant audio encoding (RED, RFC 2198) is disabled.
    #[n(9)]
    pub disable_red: bool,
    /// End-to-end encryption.
    #[n(10)]
    pub encryption: Encryption,
    /// Media stream of the track, for synchronised playback.
    #[n(11)]
    pub stream: String,
    /// `livekit.AudioTrackFeature` numbers for audio, `livekit.PacketTrailerFeature` numbers for video.
    #[n(12)]
    pub features: Vec<i32>,
    /// `livekit.BackupCodecPolicy` number.
    #[n(13)]
    pub backup_codec_policy: i32,
    /// The codecs in which the track is published. The primary codec comes first. A backup codec
    /// follows it, and has no `cid` until the client publishes it.
    #[n(14)]
    pub codecs: Vec<TrackCodec>,
    /// Whether other participants see the track. Set once media has arrived or the SDP is
    /// negotiated.
    #[n(15)]
    pub announced: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn track_mime_type_uses_uppercase_vp8_and_h264_and_audio_red_for_opus_with_red() {
        let shown = |mime: &str, fmtp: &str| {
            let codec = TrackCodec {
                mime: mime.to_owned(),
                fmtp: fmtp.to_owned(),
                cid: String::new(),
                mid: String::new(),
                layers: Vec::new(),
            };
            codec.mime_type().to_owned()
        };
        assert_eq!(shown("video/vp8", ""), "video/VP8");
        assert_eq!(shown("video/h264", "packetization-mode=1"), "video/H264");
        assert_eq!(shown("audio/opus", "minptime=10"), "audio/opus");
        assert_eq!(shown("audio/opus", "minptime=10;red=1"), "audio/red");
        assert_eq!(shown("video/x-new", ""), "video/x-new");
        assert_eq!(shown("", ""), "");
    }
}
