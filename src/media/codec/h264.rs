//! Detects key frames in H.264 payloads (RFC 6184 §5): IDR slices and their parameter sets.
//! Supports single NAL units, STAP-A aggregates and FU-A fragments.

use crate::codec::Inspection;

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
            let mut rest = &payload[1..];
            while let Some((len, after)) = rest.split_first_chunk::<2>() {
                let len = usize::from(u16::from_be_bytes(*len));
                let Some((unit, after)) = after.split_at_checked(len) else {
                    break;
                };
                if let Some(&head) = unit.first() {
                    record_nal_type(&mut inspection, head & 0x1f);
                }
                rest = after;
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
