//! Parses the VP9 payload descriptor (RFC 9628 §4.2), in flexible and in non-flexible mode.
//!
//! The descriptor stays readable under end-to-end encryption, unlike the frame header. `rtc-rtp`
//! is not used here, because it refuses a frame with three references, which the RFC allows.

use flotilla_model::unit::Size;

use crate::codec::{Descriptor, Inspection, SPATIAL_LAYERS_MAX, SpatialFrame, SpatialLayers};

const HAS_PICTURE_ID: u8 = 0x80;
const IS_PREDICTED: u8 = 0x40;
const HAS_LAYERS: u8 = 0x20;
const IS_FLEXIBLE: u8 = 0x10;
const IS_START: u8 = 0x08;
const IS_END: u8 = 0x04;
const HAS_STRUCTURE: u8 = 0x02;
/// No higher spatial layer refers to this frame (the Z bit).
const IS_UNREFERENCED: u8 = 0x01;
/// Maximum number of reference indices of one frame.
const REFERENCES_MAX: usize = 3;

/// Parses the descriptor. Returns `None` if it is truncated or has too many references.
#[must_use]
pub fn inspect(payload: &[u8]) -> Option<Inspection> {
    let mut descriptor = Descriptor::default();
    let flags = descriptor.read_byte(payload)?;
    let has = |flag: u8| flags & flag != 0;
    if has(HAS_PICTURE_ID) {
        descriptor.read_picture_id(payload)?;
    }
    let mut layer = 0;
    if has(HAS_LAYERS) {
        let indices = descriptor.read_byte(payload)?;
        descriptor.temporal = indices >> 5;
        descriptor.is_switching_up_point = indices & 0x10 != 0;
        layer = indices >> 1 & 0x07;
        if !has(IS_FLEXIBLE) {
            descriptor.read_tl0(payload)?;
        }
    }
    if has(IS_FLEXIBLE) && has(IS_PREDICTED) {
        skip_references(&mut descriptor, payload)?;
    }
    let layers = if has(HAS_STRUCTURE) {
        Some(read_structure(&mut descriptor, payload)?)
    } else {
        None
    };
    let is_key_frame = layer == 0 && !has(IS_PREDICTED);
    Some(Inspection {
        is_key_frame: is_key_frame && has(IS_START),
        is_frame_start: has(IS_START),
        descriptor,
        spatial: Some(SpatialFrame {
            layer,
            is_end: has(IS_END),
            needed_by: if has(IS_UNREFERENCED) && !is_key_frame {
                1 << layer
            } else {
                u8::MAX << layer
            },
        }),
        layers,
    })
}

/// Returns whether a packet is the last one of its spatial layer's frame.
#[must_use]
pub fn ends_frame(payload: &[u8]) -> bool {
    payload.first().is_some_and(|flags| flags & IS_END != 0)
}

fn skip_references(descriptor: &mut Descriptor, payload: &[u8]) -> Option<()> {
    for _ in 0..REFERENCES_MAX {
        if descriptor.read_byte(payload)? & 1 == 0 {
            return Some(());
        }
    }
    None
}

/// Reads the scalability structure (§4.2.1).
fn read_structure(descriptor: &mut Descriptor, payload: &[u8]) -> Option<SpatialLayers> {
    let mut next = || descriptor.read_byte(payload);
    let head = next()?;
    let declared = usize::from(head >> 5) + 1;
    let count = declared.min(SPATIAL_LAYERS_MAX) as u8;
    let mut sizes = [None; SPATIAL_LAYERS_MAX];
    if head & 0x10 != 0 {
        for layer in 0..declared {
            let width = u16::from_be_bytes([next()?, next()?]).into();
            let height = u16::from_be_bytes([next()?, next()?]).into();
            if let Some(size) = sizes.get_mut(layer) {
                *size = Some(Size { width, height });
            }
        }
    }
    let pictures = if head & 0x08 == 0 { 0 } else { next()? };
    for _ in 0..pictures {
        for _ in 0..next()? >> 2 & 0x03 {
            next()?;
        }
    }
    Some(SpatialLayers {
        count,
        active: (1 << count) - 1,
        sizes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of a key picture in non-flexible mode: two layers, and a group of one picture.
    const KEY: [u8; 18] = [
        0xaa, 0x92, 0x34, 0x10, 7, // descriptor
        0x38, 1, 64, 0, 180, 2, 128, 1, 104, 1, 0x04, 1, // structure
        0x82,
    ];

    #[test]
    fn key_frame_declares_its_layers_and_all_of_them_need_it() {
        let found = inspect(&KEY).expect("well formed");
        assert!(found.is_key_frame && found.descriptor.is_switching_up_point);
        let Descriptor {
            picture_id,
            tl0,
            len,
            ..
        } = found.descriptor;
        assert_eq!((picture_id, tl0, len), (0x1234, 7, 17));
        let layers = found.layers.expect("declared");
        let heights = layers.sizes.map(|size| size.map(|size| size.height));
        assert_eq!((layers.count, heights), (2, [Some(180), Some(360), None]));
        assert_eq!(found.spatial.expect("known").needed_by, u8::MAX);
    }

    #[test]
    fn frame_that_no_higher_layer_refers_to_is_needed_by_its_own_layer_only() {
        let found = inspect(&[0xfd, 0x81, 0, 0x42, 0x02, 0xaa]).expect("well formed");
        let expected = SpatialFrame {
            layer: 1,
            is_end: true,
            needed_by: 0b010,
        };
        assert_eq!(found.spatial, Some(expected));
        assert_eq!((found.descriptor.temporal, found.is_key_frame), (2, false));
    }

    #[test]
    fn upper_layer_of_a_key_picture_is_no_key_frame() {
        let found = inspect(&[0xb8, 0x81, 0, 0x03, 0xaa]).expect("well formed");
        assert!(found.is_frame_start && !found.is_key_frame);
    }

    #[test]
    fn three_references_are_accepted_and_four_are_not() {
        let three = inspect(&[0xf8, 1, 0, 0x03, 0x05, 0x06, 0xaa]).expect("well formed");
        assert_eq!(three.descriptor.len, 6);
        assert_eq!(inspect(&[0xf8, 1, 0, 0x03, 0x05, 0x07, 0x08, 0xaa]), None);
    }

    #[test]
    fn truncated_descriptor_is_refused() {
        assert!((0..17).all(|len| inspect(&KEY[..len]).is_none()));
    }
}
