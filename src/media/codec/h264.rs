//! Detects key frames in H.264 payloads (RFC 6184 §5): IDR slices and their parameter sets.
//! Supports single NAL units, STAP-A aggregates and FU-A fragments.

use crate::codec::{Inspection, aggregated_units};

const SLICE: u8 = 1;
const IDR: u8 = 5;
const SEQUENCE_PARAMETERS: u8 = 7;
const STAP_A: u8 = 24;
const FU_A: u8 = 28;

/// Detects key frames and frame starts in an H.264 payload. An SPS is treated as a frame start,
/// because decoding can begin there.
#[must_use]
pub fn inspect(payload: &[u8]) -> Inspection {
    let Some(&first) = payload.first() else {
        return Inspection::default();
    };
    let mut inspection = Inspection::default();
    match first & 0x1f {
        STAP_A => {
            for head in aggregated_units(&payload[1..]).filter_map(<[u8]>::first) {
                record_nal_type(&mut inspection, head & 0x1f);
            }
        }
        FU_A => {
            if let Some(&header) = payload.get(1) {
                record_nal_type(&mut inspection, header & 0x1f);
                // Only the first fragment can start a frame.
                inspection.is_frame_start &= header & 0x80 != 0;
            }
        }
        kind => record_nal_type(&mut inspection, kind),
    }
    inspection
}

/// Returns the bytes after the header of the first NAL unit of type `kind` that starts in `payload`.
fn find_unit(payload: &[u8], kind: u8) -> Option<&[u8]> {
    let (first, rest) = payload.split_first()?;
    match first & 0x1f {
        STAP_A => aggregated_units(rest)
            .filter_map(<[u8]>::split_first)
            .find_map(|(head, body)| (head & 0x1f == kind).then_some(body)),
        FU_A => (rest.first()? & 0x9f == 0x80 | kind).then(|| &rest[1..]),
        other => (other == kind).then_some(rest),
    }
}

/// Returns the payload's sequence parameter set, without its NAL unit header.
pub(super) fn sequence_parameters(payload: &[u8]) -> Option<&[u8]> {
    find_unit(payload, SEQUENCE_PARAMETERS)
}

/// Returns whether the payload starts a B-frame. Its slice header then begins with the Exp-Golomb
/// codes of macroblock 0, and of the slice type 1 or 6 (H.264 §7.3.3).
#[must_use]
pub fn starts_b_frame(payload: &[u8]) -> bool {
    matches!(find_unit(payload, SLICE), Some([first, ..]) if first >> 4 == 0b1010 || first >> 2 == 0b10_0111)
}

fn record_nal_type(inspection: &mut Inspection, kind: u8) {
    match kind {
        SEQUENCE_PARAMETERS => {
            inspection.is_key_frame = true;
            inspection.is_frame_start = true;
        }
        IDR => inspection.is_key_frame = true,
        _ => (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_and_start(payload: &[u8]) -> (bool, bool) {
        let inspection = inspect(payload);
        (inspection.is_key_frame, inspection.is_frame_start)
    }

    #[test]
    fn only_the_first_slice_of_a_b_frame_starts_one() {
        for payload in [
            &[0x01, 0x9e][..],
            &[0x41, 0xa8],
            &[0x1c, 0x81, 0x9e],
            &[24, 0, 1, 9, 0, 2, 1, 0x9f],
        ] {
            assert!(starts_b_frame(payload), "{payload:x?}");
        }
        for payload in [
            &[0x41, 0x9a][..],
            &[0x41, 0xe0],
            &[0x65, 0x88],
            &[0x1c, 0x01, 0x9e],
            &[0x1c],
        ] {
            assert!(!starts_b_frame(payload), "{payload:x?}");
        }
    }

    #[test]
    fn h264_key_frame_is_detected_in_a_single_nal_unit() {
        assert_eq!(key_and_start(&[0x67, 1]), (true, true));
        assert_eq!(key_and_start(&[0x65, 1]), (true, false));
        assert_eq!(key_and_start(&[0x41, 1]), (false, false));
        assert_eq!(key_and_start(&[0x68, 1]), (false, false));
        assert_eq!(key_and_start(&[]), (false, false));
    }

    #[test]
    fn h264_key_frame_is_detected_in_a_stap_a_packet() {
        assert_eq!(
            key_and_start(&[0x78, 0, 2, 0x67, 1, 0, 2, 0x68, 1]),
            (true, true)
        );
        assert_eq!(key_and_start(&[0x78, 0, 2, 0x65, 1]), (true, false));
        assert_eq!(
            key_and_start(&[0x78, 0, 2, 0x41, 1, 0, 9, 0x67]),
            (false, false)
        );
        assert_eq!(key_and_start(&[0x78, 0, 0, 0, 1, 0x67]), (true, true));
    }

    #[test]
    fn h264_key_frame_is_detected_in_a_fu_a_fragment() {
        assert_eq!(key_and_start(&[0x7c, 0x85, 1]), (true, false));
        assert_eq!(key_and_start(&[0x7c, 0x05, 1]), (true, false));
        assert_eq!(key_and_start(&[0x7c, 0x87, 1]), (true, true));
        assert_eq!(key_and_start(&[0x7c, 0x81, 1]), (false, false));
        assert_eq!(key_and_start(&[0x7c]), (false, false));
    }
}
