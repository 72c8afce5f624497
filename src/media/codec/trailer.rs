//! Frame metadata, such as an application timestamp, that LiveKit's SDKs append to a video frame.
//!
//! ```text
//! … frame │ metadata │ length of the trailer, inverted │ "LKTS"
//! ```
//! SDKs that support the trailer strip it. The node strips it for other subscribers, if it lies
//! entirely in the frame's last packet.

use super::{Codec, h265};

const MAGIC: &[u8] = b"LKTS";
/// NAL unit type of an H.264 aggregation packet (RFC 6184 §5.7.1).
const STAP_A: u8 = 24;

/// The location of LiveKit's frame metadata trailer in the payload of a video frame's last packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trailer {
    /// Length in bytes, counted from the end of the payload.
    pub len: usize,
    /// For an aggregation packet: the offset of the last NAL unit's size field, and its value without the trailer.
    unit_size: Option<(usize, u16)>,
}

impl Trailer {
    /// Locates LiveKit's frame metadata trailer. Returns `None` if the payload has no trailer, or
    /// nothing besides the trailer.
    #[must_use]
    pub fn find(codec: Codec, payload: &[u8]) -> Option<Self> {
        let len = usize::from(!*payload.strip_suffix(MAGIC)?.last()?);
        if len <= MAGIC.len() || len >= payload.len() {
            return None;
        }
        let mut unit_size = None;
        let (is_aggregation, mut at) = match codec {
            Codec::H264 => (payload[0] & 0x1f == STAP_A, 1),
            Codec::H265 => (h265::unit_type(payload[0]) == h265::AGGREGATION, 2),
            _ => (false, 0),
        };
        while is_aggregation && unit_size.is_none() {
            let size = u16::from_be_bytes(*payload.get(at..)?.first_chunk()?);
            let end = at + 2 + usize::from(size);
            if end == payload.len() {
                unit_size = Some((at, size.checked_sub(len as u16)?));
            }
            at = end;
        }
        Some(Self { len, unit_size })
    }

    /// Corrects the NAL unit size in an aggregation packet after the trailer is removed. `copy` is
    /// the payload without the trailer.
    pub fn fix_unit_size(self, copy: &mut [u8]) {
        if let Some((at, size)) = self.unit_size {
            copy[at..at + 2].copy_from_slice(&size.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripped(codec: Codec, payload: &[u8]) -> Option<Vec<u8>> {
        let trailer = Trailer::find(codec, payload)?;
        let mut copy = payload[..payload.len() - trailer.len].to_vec();
        trailer.fix_unit_size(&mut copy);
        Some(copy)
    }

    #[test]
    fn frame_metadata_trailer_is_stripped_from_vp8_and_h264_payloads() {
        assert_eq!(
            stripped(Codec::Vp8, b"\x18frameXY\xf8LKTS"),
            Some(b"\x18frame".into())
        );
        assert_eq!(
            stripped(Codec::H264, b"\x18\0\x01a\0\x09bcXY\xf8LKTS"),
            Some(b"\x18\0\x01a\0\x02bc".into())
        );
        for other in [
            &b"frame"[..],
            b"LKTS",
            b"Y\xf8LKTS",
            b"frame\xffLKTS",
            b"\x18\0\x20bcXY\xf8LKTS",
            b"\x18\0\x01a\0\x05\xf8LKTS",
        ] {
            assert_eq!(stripped(Codec::H264, other), None);
        }
    }
}
