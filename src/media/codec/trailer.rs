//! Frame metadata that LiveKit's SDKs append to a video frame, such as a timestamp of the application.
//!
//! ```text
//! … frame │ metadata │ length of the trailer, inverted │ "LKTS"
//! ```
//! SDKs that know it take it off. For the others the node does, if the frame's last packet has all of it.

use super::Codec;

const MAGIC: &[u8] = b"LKTS";
/// RFC 6184 §5.7.1.
const STAP_A: u8 = 24;

/// Where a trailer is in the payload of a frame's last packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trailer {
    /// Its bytes, at the payload's end.
    pub len: usize,
    /// In an aggregation packet: where the size of the last unit is, and that size without the trailer.
    unit_size: Option<(usize, u16)>,
}

impl Trailer {
    /// `None` if there is none, or if no picture data would be left.
    #[must_use]
    pub fn find(codec: Codec, payload: &[u8]) -> Option<Self> {
        let len = usize::from(!*payload.strip_suffix(MAGIC)?.last()?);
        if len <= MAGIC.len() || len >= payload.len() {
            return None;
        }
        let mut unit_size = None;
        let mut at = 1;
        while codec == Codec::H264 && payload[0] & 0x1f == STAP_A && unit_size.is_none() {
            let size = u16::from_be_bytes(*payload.get(at..)?.first_chunk()?);
            let end = at + 2 + usize::from(size);
            if end == payload.len() {
                unit_size = Some((at, size.checked_sub(len as u16)?));
            }
            at = end;
        }
        Some(Self { len, unit_size })
    }

    /// Corrects a copy of the payload that ends before the trailer.
    pub fn mend(self, copy: &mut [u8]) {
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
        trailer.mend(&mut copy);
        Some(copy)
    }

    #[test]
    fn a_trailer_comes_off_a_frame_and_off_the_last_aggregated_unit() {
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
