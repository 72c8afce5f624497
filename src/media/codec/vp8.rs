//! Parses the VP8 payload descriptor (RFC 7741 §4.2), and the picture size of a key frame.

use flotilla_model::unit::Size;

use crate::codec::{Descriptor, Inspection, SpatialLayers};

/// Parses the descriptor at the start of a payload. Returns `None` if it is truncated.
#[must_use]
pub fn descriptor(payload: &[u8]) -> Option<Descriptor> {
    let mut descriptor = Descriptor::default();
    if descriptor.read_byte(payload)? & 0x80 == 0 {
        return Some(descriptor);
    }
    let extended = descriptor.read_byte(payload)?;
    if extended & 0x80 != 0 {
        descriptor.read_picture_id(payload)?;
    }
    if extended & 0x40 != 0 {
        descriptor.read_tl0(payload)?;
    }
    if extended & 0x30 != 0 {
        let byte = descriptor.read_byte(payload)?;
        if extended & 0x20 != 0 {
            descriptor.temporal = byte >> 6;
            descriptor.is_layer_sync = byte & 0x20 != 0;
        }
    }
    Some(descriptor)
}

/// Parses the descriptor, key frame flag and picture size. Returns `None` if the descriptor is
/// truncated.
#[must_use]
pub fn inspect(payload: &[u8]) -> Option<Inspection> {
    let descriptor = descriptor(payload)?;
    // The S bit is set, and the partition index is 0.
    let is_frame_start = payload[0] & 0x17 == 0x10;
    let frame = &payload[usize::from(descriptor.len)..];
    let is_key_frame = is_frame_start && frame.first().is_some_and(|first| first & 1 == 0);
    let size = match frame.first_chunk::<10>() {
        Some([_, _, _, 0x9d, 0x01, 0x2a, w0, w1, h0, h1]) if is_key_frame => Some(Size {
            width: u32::from(u16::from_le_bytes([*w0, *w1]) & 0x3fff),
            height: u32::from(u16::from_le_bytes([*h0, *h1]) & 0x3fff),
        }),
        _ => None,
    };
    Some(Inspection {
        is_key_frame,
        is_frame_start,
        descriptor,
        spatial: None,
        layers: size.map(|size| SpatialLayers {
            count: 1,
            active: 1,
            sizes: [Some(size), None, None],
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 16] = [
        0x90, 0xf0, 0x92, 0x34, 0x07, 0x40, // descriptor
        0x10, 0x02, 0x00, 0x9d, 0x01, 0x2a, 0x80, 0x02, 0x68, 0x41, // 640x360, scaled
    ];

    #[test]
    fn picture_size_and_descriptor_are_parsed_from_a_vp8_key_frame() {
        let found = inspect(&KEY).expect("well formed");
        assert!(found.is_key_frame && found.is_frame_start);
        assert_eq!(
            found.layers.expect("declared").sizes[0],
            Some(Size {
                width: 640,
                height: 360
            })
        );
        let descriptor = found.descriptor;
        assert_eq!(descriptor.picture_id, 0x1234);
        assert_eq!(descriptor.tl0, 7);
        assert_eq!(descriptor.temporal, 1);
        assert_eq!(descriptor.len, 6);
    }

    #[test]
    fn only_first_packet_of_a_vp8_key_frame_is_flagged_as_key_frame() {
        let mut later = KEY;
        later[0] = 0x80;
        assert!(!inspect(&later).expect("well formed").is_key_frame);
        let mut partition = KEY;
        partition[0] = 0x91;
        assert!(!inspect(&partition).expect("well formed").is_frame_start);
        let mut delta = KEY;
        delta[6] |= 1;
        assert!(!inspect(&delta).expect("well formed").is_key_frame);
        assert!(inspect(&delta).expect("well formed").is_frame_start);
    }

    #[test]
    fn vp8_picture_ids_of_7_and_15_bits_are_rewritten() {
        let mut payload = KEY;
        let descriptor = super::descriptor(&payload).expect("well formed");
        descriptor.rewrite(&mut payload, 0x7fff, 200);
        let again = super::descriptor(&payload).expect("well formed");
        assert_eq!((again.picture_id, again.tl0), (0x7fff, 200));
        assert_eq!(&payload[5..], &KEY[5..]);

        let mut narrow = [0x90, 0xc0, 0x7f, 9, 1];
        let descriptor = super::descriptor(&narrow).expect("well formed");
        assert!(!descriptor.is_wide);
        descriptor.rewrite(&mut narrow, 0x1ff, 10);
        assert_eq!(narrow, [0x90, 0xc0, 0x7f, 10, 1]);
    }

    #[test]
    fn vp8_descriptor_without_optional_fields_is_not_rewritten() {
        let mut payload = [0x10, 0, 0];
        let descriptor = super::descriptor(&payload).expect("well formed");
        assert_eq!(descriptor.len, 1);
        descriptor.rewrite(&mut payload, 5, 5);
        assert_eq!(payload, [0x10, 0, 0]);
    }
}
