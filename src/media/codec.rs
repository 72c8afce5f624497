//! Inspects RTP payloads for frame starts, key frames and layers. Also reads the picture counters,
//! which the SFU rewrites when it forwards a packet.
//!
//! The `receive` module inspects each new packet once, and stores the result in the packet ring
//! buffer.

pub mod av1;
pub mod dependencies;
pub mod h264;
pub mod h265;
pub mod opus;
pub mod red;
pub mod size;
pub mod trailer;
pub mod vp8;
pub mod vp9;

use flotilla_model::unit::Size;

use crate::discard::Discard;

/// Number of spatial layers that are told apart. Higher ones are not forwarded.
pub const SPATIAL_LAYERS_MAX: usize = 3;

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
    /// VP9 (RFC 9628).
    Vp9 = 4,
    /// AV1 (AOM RTP specification).
    Av1 = 5,
    /// Opus in RED (RFC 2198). Used towards clients only: nodes store and relay plain Opus.
    Red = 6,
    /// H.265 (RFC 7798).
    H265 = 7,
    /// G.711 µ-law (RFC 3551 §4.5.14).
    Pcmu = 8,
    /// G.711 A-law (RFC 3551 §4.5.14).
    Pcma = 9,
}

const MIME_TYPES: [(&str, Codec); 9] = [
    ("audio/opus", Codec::Opus),
    ("audio/red", Codec::Red),
    ("audio/pcmu", Codec::Pcmu),
    ("audio/pcma", Codec::Pcma),
    ("video/vp8", Codec::Vp8),
    ("video/h264", Codec::H264),
    ("video/vp9", Codec::Vp9),
    ("video/av1", Codec::Av1),
    ("video/h265", Codec::H265),
];

impl Codec {
    /// Returns the codec for a MIME type, ignoring case.
    #[must_use]
    pub fn from_mime(mime: &str) -> Self {
        MIME_TYPES
            .into_iter()
            .find(|(name, _)| mime.eq_ignore_ascii_case(name))
            .map_or(Self::Other, |(_, codec)| codec)
    }

    /// Decodes the codec number used in relay messages. An unknown number gives [`Self::Other`].
    #[must_use]
    pub fn from_number(number: u8) -> Self {
        let mut codecs = MIME_TYPES.into_iter().map(|(_, codec)| codec);
        codecs
            .find(|codec| *codec as u8 == number && *codec != Self::Red)
            .unwrap_or(Self::Other)
    }

    /// Returns whether a subscriber must start at a key frame.
    #[must_use]
    pub fn has_key_frames(self) -> bool {
        matches!(
            self,
            Self::Vp8 | Self::H264 | Self::Vp9 | Self::Av1 | Self::H265
        )
    }
}

/// The picture counters and the temporal layer of a packet. The `_at` fields are byte offsets into
/// the payload, or 0 if the field is absent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Descriptor {
    /// Length of the VP8 or VP9 payload descriptor in bytes.
    pub len: u16,
    /// Offset of the picture id.
    pub picture_id_at: u8,
    /// The picture id has 15 bits instead of 7.
    pub is_wide: bool,
    /// The picture id, a counter of 7 or 15 bits.
    pub picture_id: u16,
    /// Offset of TL0PICIDX.
    pub tl0_at: u8,
    /// The temporal level zero index, TL0PICIDX.
    pub tl0: u8,
    /// Temporal layer, 0 if absent.
    pub temporal: u8,
    /// Whether the frame depends only on temporal layer 0 (VP8's Y bit).
    pub is_layer_sync: bool,
    /// Whether all higher temporal layers are decodable after this frame (VP9's U bit).
    pub is_switching_up_point: bool,
}

impl Descriptor {
    /// Reads a picture id of 7 or 15 bits at the descriptor's end, and extends the descriptor.
    fn read_picture_id(&mut self, payload: &[u8]) -> Option<()> {
        self.picture_id_at = self.len as u8;
        let high = self.read_byte(payload)?;
        self.picture_id = u16::from(high & 0x7f);
        self.is_wide = high & 0x80 != 0;
        if self.is_wide {
            self.picture_id = self.picture_id << 8 | u16::from(self.read_byte(payload)?);
        }
        Some(())
    }

    /// Reads TL0PICIDX at the descriptor's end, and extends the descriptor.
    fn read_tl0(&mut self, payload: &[u8]) -> Option<()> {
        self.tl0_at = self.len as u8;
        self.tl0 = self.read_byte(payload)?;
        Some(())
    }

    fn read_byte(&mut self, payload: &[u8]) -> Option<u8> {
        let byte = *payload.get(usize::from(self.len))?;
        self.len += 1;
        Some(byte)
    }

    /// Overwrites the picture id and TL0PICIDX. `payload` must be a copy of the payload that this
    /// descriptor was parsed from.
    pub fn rewrite(&self, payload: &mut [u8], picture_id: u16, tl0: u8) {
        if self.picture_id_at != 0 {
            let at = usize::from(self.picture_id_at);
            if self.is_wide {
                let bytes = (picture_id | 0x8000).to_be_bytes();
                payload[at..at + 2].copy_from_slice(&bytes);
            } else {
                payload[at] = picture_id as u8 & 0x7f;
            }
        }
        if self.tl0_at != 0 {
            payload[usize::from(self.tl0_at)] = tl0;
        }
    }
}

/// The place of a packet among the spatial layers of a VP9 or AV1 stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpatialFrame {
    /// The spatial layer of the packet's frame.
    pub layer: u8,
    /// Whether the packet is the last one of that frame.
    pub is_end: bool,
    /// Bitmask of the spatial layers whose decoder needs the frame.
    pub needed_by: u8,
}

/// The spatial layers that an encoder produces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpatialLayers {
    /// Number of layers, from 1 to [`SPATIAL_LAYERS_MAX`].
    pub count: u8,
    /// Bitmask of the layers that the encoder has not paused.
    pub active: u8,
    /// The picture size of each layer, if the stream declares it.
    pub sizes: [Option<Size>; SPATIAL_LAYERS_MAX],
}

/// Frame metadata parsed from one RTP packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Inspection {
    /// Whether the payload is identifiable as part of a key frame. May be false after the frame's
    /// first packet.
    pub is_key_frame: bool,
    /// Whether the payload marks the start of a frame. Without this mark, the packet buffer finds
    /// frame starts by comparing RTP timestamps.
    pub is_frame_start: bool,
    /// Picture counters and temporal layer. All zero for a codec that has none.
    pub descriptor: Descriptor,
    /// `None` for a codec without spatial layers, and for AV1 while its structure is unknown.
    pub spatial: Option<SpatialFrame>,
    /// The stream's spatial layers, if this packet declares them.
    pub layers: Option<SpatialLayers>,
}

/// Returns the NAL units of an H.264 or H.265 aggregation packet, given the bytes after its header.
fn aggregated_units(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, after) = rest.split_first_chunk()?;
        let (unit, after) = after.split_at_checked(u16::from_be_bytes(*len).into())?;
        rest = after;
        Some(unit)
    })
}

/// Parses the frame metadata of a payload. An empty payload is padding, and has none.
///
/// # Errors
/// `Malformed` if the payload header is truncated or invalid.
pub fn inspect(codec: Codec, payload: &[u8]) -> Result<Inspection, Discard> {
    let inspection = match codec {
        _ if payload.is_empty() => Some(Inspection::default()),
        Codec::Opus | Codec::Red | Codec::Pcmu | Codec::Pcma | Codec::Other => Some(Inspection {
            is_key_frame: true,
            is_frame_start: true,
            ..Inspection::default()
        }),
        Codec::Vp8 => vp8::inspect(payload),
        Codec::H264 => Some(h264::inspect(payload)),
        Codec::Vp9 => vp9::inspect(payload),
        Codec::Av1 => av1::inspect(payload),
        Codec::H265 => h265::inspect(payload),
    };
    inspection.ok_or(Discard::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn codec_is_parsed_from_its_numeric_id_and_its_mime_type() {
        for number in (0..10).filter(|number| *number != Codec::Red as u8) {
            assert_eq!(Codec::from_number(number) as u8, number);
        }
        assert_eq!(Codec::from_number(Codec::Red as u8), Codec::Other);
        assert_eq!(Codec::from_mime("Video/VP8"), Codec::Vp8);
        assert_eq!(Codec::from_mime("audio/PCMU"), Codec::Pcmu);
        assert_eq!(Codec::from_mime("audio/G722"), Codec::Other);
    }

    proptest! {
        #[test]
        fn codec_inspection_never_panics_on_arbitrary_payloads(
            number in 0_u8..10,
            payload in proptest::collection::vec(any::<u8>(), 0..60)
        ) {
            if let Ok(found) = inspect(Codec::from_number(number), &payload) {
                prop_assert!(usize::from(found.descriptor.len) <= payload.len());
            }
        }
    }
}
