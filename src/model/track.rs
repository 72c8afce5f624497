//! A published track, with everything that another node needs to take it over or to relay it.

use minicbor::{Decode, Encode};

use crate::id::TrackSid;
use crate::unit::Size;

/// Audio or video.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Kind {
    /// Sound.
    #[n(0)]
    Audio,
    /// Pictures.
    #[n(1)]
    Video,
}

/// `livekit.TrackSource`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Source {
    /// Not said.
    #[n(0)]
    Unknown = 0,
    /// Camera.
    #[n(1)]
    Camera = 1,
    /// Microphone.
    #[n(2)]
    Microphone = 2,
    /// Screen.
    #[n(3)]
    ScreenShare = 3,
    /// Sound of the shared screen.
    #[n(4)]
    ScreenShareAudio = 4,
}

/// `livekit.VideoQuality`, same numbers.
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
    /// No picture.
    #[n(3)]
    Off = 3,
}

/// End-to-end encryption of a track (`livekit.Encryption.Type`, same numbers).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum Encryption {
    /// None.
    #[n(0)]
    None = 0,
    /// AES-GCM.
    #[n(1)]
    Gcm = 1,
    /// Application's own.
    #[n(2)]
    Custom = 2,
}

/// One layer of a codec: a simulcast stream.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Layer {
    /// Which quality it serves.
    #[n(0)]
    pub quality: Quality,
    /// Picture size the publisher announced.
    #[n(1)]
    pub size: Size,
    /// Announced bits per second.
    #[n(2)]
    pub bitrate_bps: u32,
    /// RTP stream id (`q`, `h`, `f`), empty without simulcast.
    #[n(3)]
    pub rid: String,
    /// Synchronisation source; 0 until the first packet is seen.
    #[n(4)]
    pub ssrc: u32,
    /// Of the retransmission stream; 0 if none or unknown.
    #[n(5)]
    pub repair_ssrc: u32,
}

/// One encoding of a track.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct TrackCodec {
    /// MIME type in lower case, e.g. `video/vp8`; empty until negotiated.
    #[n(0)]
    pub mime: String,
    /// Format parameters as negotiated with the publisher (`a=fmtp`), needed to relay H.264; with
    /// [`RED`] behind them if Opus is sent so.
    #[n(1)]
    pub fmtp: String,
    /// Client's id for this encoding's track: the msid track id in its SDP.
    #[n(2)]
    pub cid: String,
    /// Media section in the publisher's SDP; empty until negotiated.
    #[n(3)]
    pub mid: String,
    /// Simulcast layers, lowest first; one without simulcast.
    #[n(4)]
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
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Track {
    /// Its sid.
    #[n(0)]
    pub sid: TrackSid,
    /// Audio or video.
    #[n(1)]
    pub kind: Kind,
    /// Name chosen by the publisher.
    #[n(2)]
    pub name: String,
    /// Where it comes from.
    #[n(3)]
    pub source: Source,
    /// Muted by publisher or administrator.
    #[n(4)]
    pub muted: bool,
    /// Announced picture size.
    #[n(5)]
    pub size: Size,
    /// Published as several layers.
    #[n(6)]
    pub simulcast: bool,
    /// Opus discontinuous transmission is off.
    #[n(7)]
    pub disable_dtx: bool,
    /// Two channels.
    #[n(8)]
    pub stereo: bool,
    /// RED is off.
    #[n(9)]
    pub disable_red: bool,
    /// End-to-end encryption.
    #[n(10)]
    pub encryption: Encryption,
    /// Stream it belongs to, for synchronised playback.
    #[n(11)]
    pub stream: String,
    /// `livekit.AudioTrackFeature` numbers for audio, `livekit.PacketTrailerFeature` numbers for video.
    #[n(12)]
    pub features: Vec<i32>,
    /// `livekit.BackupCodecPolicy` number.
    #[n(13)]
    pub backup_codec_policy: i32,
    /// Encodings; the first is the primary.
    #[n(14)]
    pub codecs: Vec<TrackCodec>,
    /// Media has been seen or the SDP negotiated: others are told of the track.
    #[n(15)]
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
