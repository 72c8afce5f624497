//! Detects key frames in H.265 payloads (RFC 7798 §4.4): random access pictures and their parameter
//! sets. Supports single NAL units, aggregation packets and fragmentation units, without decoding
//! order numbers.

use std::ops::RangeInclusive;

use crate::codec::{Inspection, aggregated_units};

const RANDOM_ACCESS: RangeInclusive<u8> = 16..=21;
const VIDEO_PARAMETERS: u8 = 32;
const SEQUENCE_PARAMETERS: u8 = 33;
/// NAL unit type of an aggregation packet.
pub(super) const AGGREGATION: u8 = 48;
const FRAGMENT: u8 = 49;

/// Returns the type in the first byte of a NAL unit.
pub(super) fn unit_type(first: u8) -> u8 {
    first >> 1 & 0x3f
}

/// Returns the payload's sequence parameter set, without its NAL unit header.
pub(super) fn sequence_parameters(payload: &[u8]) -> Option<&[u8]> {
    let ([first, _], rest) = payload.split_first_chunk()?;
    match unit_type(*first) {
        AGGREGATION => aggregated_units(rest)
            .filter_map(<[u8]>::split_first_chunk)
            .find_map(|([head, _], body)| {
                (unit_type(*head) == SEQUENCE_PARAMETERS).then_some(body)
            }),
        kind => (kind == SEQUENCE_PARAMETERS).then_some(rest),
    }
}

/// Detects key frames and their starts. Returns `None` if a header or an aggregated unit is
/// truncated.
#[must_use]
pub fn inspect(payload: &[u8]) -> Option<Inspection> {
    let ([first, _], mut rest) = payload.split_first_chunk()?;
    let mut inspection = Inspection::default();
    let mut record = |kind: u8| {
        inspection.is_frame_start |= kind == VIDEO_PARAMETERS;
        inspection.is_key_frame |=
            matches!(kind, VIDEO_PARAMETERS | SEQUENCE_PARAMETERS) || RANDOM_ACCESS.contains(&kind);
    };
    match unit_type(*first) {
        AGGREGATION => {
            while !rest.is_empty() {
                let (len, after) = rest.split_first_chunk()?;
                let (unit, after) = after.split_at_checked(u16::from_be_bytes(*len).into())?;
                record(unit_type(*unit.first()?));
                rest = after;
            }
        }
        FRAGMENT => record(rest.first()? & 0x3f),
        kind => record(kind),
    }
    Some(inspection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_frames_are_found_in_each_kind_of_packet() {
        let flags =
            |payload: &[u8]| inspect(payload).map(|one| (one.is_key_frame, one.is_frame_start));
        let parameter_sets = [0x60, 1, 0, 2, 0x40, 1, 0, 2, 0x42, 1];
        assert_eq!(flags(&parameter_sets), Some((true, true)));
        assert_eq!(flags(&[0x42, 1, 0]), Some((true, false)));
        assert_eq!(flags(&[0x62, 1, 0x80 | 19, 0]), Some((true, false)));
        assert_eq!(flags(&[0x02, 1, 0]), Some((false, false)));
        assert_eq!(flags(&parameter_sets[..9]), None);
        assert_eq!(flags(&[0x62, 1]), None);
    }
}
