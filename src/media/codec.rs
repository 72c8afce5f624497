//! Inspects RTP payloads for frame starts and key frames. Also reads the VP8 counters, which the
//! SFU rewrites when it forwards a packet.
//!
//! The `receive` module inspects each new packet once, and stores the result in the packet ring
//! buffer.

pub mod h264;
pub mod opus;
pub mod red;
pub mod trailer;
pub mod vp8;

use flotilla_model::unit::Size;

/// A payload format. Unrecognized formats are forwarded without inspection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Codec {
    /// Any other payload format. Forwarding to a subscriber can start at any packet, without
    /// waiting for a key frame.
    Other = 0,
    /// Opus (RFC 7587).
    Opus = 1,
    /// VP8 (RFC 7741).
    Vp8 = 2,
    /// H.264 (RFC 6184).
    H264 = 3,
    /// VP9 (RFC 9628). The stream is forwarded as a whole, without SVC layer selection.
    Vp9 = 4,
    /// AV1 (AOM RTP specification). The stream is forwarded as a whole, without SVC layer
    /// selection.
    Av1 = 5,
    /// Opus in RED (RFC 2198). Used towards clients only: nodes store and relay plain Opus.
    Red = 6,
}

impl Codec {
    /// Returns the codec for a MIME type, ignoring case.
    #[must_use]
    pub fn from_mime(mime: &str) -> Self {
        let known = [
            ("audio/opus", Self::Opus),
            ("audio/red", Self::Red),
            ("video/vp8", Self::Vp8),
            ("video/h264", Self::H264),
            ("video/vp9", Self::Vp9),
            ("video/av1", Self::Av1),
        ];
        known
            .into_iter()
            .find(|(name, _)| mime.eq_ignore_ascii_case(name))
            .map_or(Self::Other, |(_, codec)| codec)
    }

    /// Decodes the codec number used in relay messages. Returns `None` for an unknown number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        [
            Self::Other,
            Self::Opus,
            Self::Vp8,
            Self::H264,
            Self::Vp9,
            Self::Av1,
        ]
        .into_iter()
        .find(|codec| *codec as u8 == number)
    }

    /// Returns whether a subscriber must start at a key frame.
    #[must_use]
    pub fn has_key_frames(self) -> bool {
        !matches!(self, Self::Opus | Self::Red | Self::Other)
    }
}

/// Frame metadata parsed from one RTP payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Inspection {
    /// Whether the payload is identifiable as part of a key frame. May be false after the frame's
    /// first packet.
    pub is_key_frame: bool,
    /// Whether the payload marks the start of a frame. Without this mark, the packet buffer finds
    /// frame starts by comparing RTP timestamps.
    pub is_frame_start: bool,
    /// Picture size, if this packet starts a key frame that declares it.
    pub size: Option<Size>,
    /// VP8's payload descriptor.
    pub vp8: Option<vp8::Descriptor>,
}

/// Parses the frame metadata of a payload.
#[must_use]
pub fn inspect(codec: Codec, payload: &[u8]) -> Inspection {
    match codec {
        Codec::Opus | Codec::Red | Codec::Other => Inspection {
            is_key_frame: true,
            is_frame_start: true,
            ..Inspection::default()
        },
        Codec::Vp8 => vp8::inspect(payload),
        Codec::H264 => h264::inspect(payload),
        Codec::Vp9 => inspect_vp9(payload),
        Codec::Av1 => inspect_av1(payload),
    }
}

/// A VP9 key frame has bit P (predicted) clear and bit B (start of frame) set (RFC 9628 §4.2).
fn inspect_vp9(payload: &[u8]) -> Inspection {
    let first = payload.first().copied().unwrap_or(0x40);
    let is_frame_start = first & 0x08 != 0;
    Inspection {
        is_key_frame: is_frame_start && first & 0x40 == 0,
        is_frame_start,
        ..Inspection::default()
    }
}

/// An AV1 key frame has bit N (new coded video sequence) set and bit Z (later fragment) clear.
fn inspect_av1(payload: &[u8]) -> Inspection {
    let first = payload.first().copied().unwrap_or(0x80);
    let is_key_frame = first & 0x88 == 0x08;
    Inspection {
        is_key_frame,
        is_frame_start: is_key_frame,
        ..Inspection::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn codec_is_parsed_from_its_numeric_id_and_its_mime_type() {
        for number in 0..6 {
            let codec = Codec::from_number(number).expect("in range");
            assert_eq!(codec as u8, number);
        }
        assert_eq!(Codec::from_number(6), None);
        assert_eq!(Codec::from_mime("Video/VP8"), Codec::Vp8);
        assert_eq!(Codec::from_mime("audio/red"), Codec::Red);
        assert_eq!(Codec::from_mime("audio/pcmu"), Codec::Other);
    }

    #[test]
    fn vp9_and_av1_key_frames_are_detected() {
        assert!(inspect(Codec::Vp9, &[0x8c, 1]).is_key_frame);
        assert!(!inspect(Codec::Vp9, &[0xcc, 1]).is_key_frame);
        assert!(!inspect(Codec::Vp9, &[0x84, 1]).is_key_frame);
        assert!(inspect(Codec::Av1, &[0x18, 1]).is_key_frame);
        assert!(!inspect(Codec::Av1, &[0x90, 1]).is_key_frame);
    }

    proptest! {
        #[test]
        fn codec_inspection_never_panics_on_arbitrary_payloads(
            number in 0_u8..6,
            payload in proptest::collection::vec(any::<u8>(), 0..60)
        ) {
            let codec = Codec::from_number(number).expect("in range");
            let found = inspect(codec, &payload);
            if let Some(descriptor) = found.vp8 {
                prop_assert!(usize::from(descriptor.len) <= payload.len());
            }
        }
    }
}
