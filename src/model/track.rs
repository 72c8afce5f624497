//! A published track, with everything that another node needs to take it over or to relay it.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::TrackSid;
use crate::unit::Size;

/// Audio or video.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum Kind {
    /// Sound.
    Audio,
    /// Pictures.
    Video,
}

/// `livekit.TrackSource`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum Source {
    /// Not said.
    Unknown = 0,
    /// Camera.
    Camera = 1,
    /// Microphone.
    Microphone = 2,
    /// Screen.
    ScreenShare = 3,
    /// Sound of the shared screen.
    ScreenShareAudio = 4,
}

/// `livekit.VideoQuality`, same numbers.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
    Encode,
    Decode,
    Debug,
)]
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
    /// No picture.
    #[n(3)]
    Off = 3,
}

/// End-to-end encryption of a track (`livekit.Encryption.Type`, same numbers).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum Encryption {
    /// None.
    None = 0,
    /// AES-GCM.
    Gcm = 1,
    /// Application's own.
    Custom = 2,
}

/// One layer of a codec: a simulcast stream.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Layer {
    /// Which quality it serves.
    pub quality: Quality,
    /// Picture size the publisher announced.
    pub size: Size,
    /// Announced bits per second.
    pub bitrate_bps: u32,
    /// RTP stream id (`q`, `h`, `f`), empty without simulcast.
    pub rid: String,
    /// Synchronisation source; 0 until the first packet is seen.
    pub ssrc: u32,
    /// Of the retransmission stream; 0 if none or unknown.
    pub repair_ssrc: u32,
}

/// One encoding of a track.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TrackCodec {
    /// MIME type in lower case, e.g. `video/vp8`; empty until negotiated.
    pub mime: String,
    /// Format parameters as negotiated with the publisher (`a=fmtp`), needed to relay H.264; with
    /// [`RED`] behind them if Opus is sent so.
    pub fmtp: String,
    /// Client's id for this encoding's track: the msid track id in its SDP.
    pub cid: String,
    /// Media section in the publisher's SDP; empty until negotiated.
    pub mid: String,
    /// Simulcast layers, lowest first; one without simulcast.
    pub layers: Vec<Layer>,
}

/// Stands among the parameters of Opus that a publisher sends in RED (RFC 2198). Between nodes the track
/// is plain Opus, and nodes that do not know RED see nothing else in its record.
pub const RED: &str = "red=1";

/// Whether the parameters of an encoding say [`RED`].
#[must_use]
pub fn is_red(fmtp: &str) -> bool {
    fmtp.split(';').any(|parameter| parameter.trim() == RED)
}

/// MIME types as LiveKit spells them. Its clients compare some of them letter by letter.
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
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Track {
    /// Its sid.
    pub sid: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// Name chosen by the publisher.
    pub name: String,
    /// Where it comes from.
    pub source: Source,
    /// Muted by publisher or administrator.
    pub muted: bool,
    /// Announced picture size.
    pub size: Size,
    /// Published as several layers.
    pub simulcast: bool,
    /// Opus discontinuous transmission is off.
    pub disable_dtx: bool,
    /// Two channels.
    pub stereo: bool,
    /// RED is off.
    pub disable_red: bool,
    /// End-to-end encryption.
    pub encryption: Encryption,
    /// Stream it belongs to, for synchronised playback.
    pub stream: String,
    /// `livekit.AudioTrackFeature` numbers for audio, `livekit.PacketTrailerFeature` numbers for video.
    pub features: Vec<i32>,
    /// `livekit.BackupCodecPolicy` number.
    pub backup_codec_policy: i32,
    /// Encodings; the first is the primary.
    pub codecs: Vec<TrackCodec>,
    /// Media has been seen or the SDP negotiated: others are told of the track.
    pub announced: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mime_types_are_spelled_as_clients_expect() {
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
