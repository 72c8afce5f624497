//! Parses the aggregation header of an AV1 payload (AOM RTP specification §4.4).
//!
//! The header tells only where a key frame starts. The layers are in the dependency descriptor
//! ([`super::dependencies`]).

use crate::codec::Inspection;

/// The first element continues an element of the previous packet (the Z bit).
const IS_CONTINUED: u8 = 0x80;
/// The packet starts a coded video sequence (the N bit).
const IS_NEW_SEQUENCE: u8 = 0x08;

/// Parses the header. Returns `None` if nothing follows it, or if a new sequence starts with a
/// continued element.
#[must_use]
pub fn inspect(payload: &[u8]) -> Option<Inspection> {
    let [header, _] = *payload.first_chunk()?;
    let is_key_frame = header & IS_NEW_SEQUENCE != 0;
    (!is_key_frame || header & IS_CONTINUED == 0).then_some(Inspection {
        is_key_frame,
        is_frame_start: is_key_frame,
        ..Inspection::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_sequence_is_a_key_frame_and_cannot_be_continued() {
        let is_key_frame = |payload: &[u8]| inspect(payload).map(|found| found.is_key_frame);
        assert_eq!(is_key_frame(&[0x18, 1]), Some(true));
        assert_eq!(is_key_frame(&[0x90, 1]), Some(false));
        assert_eq!(is_key_frame(&[0x98, 1]), None);
        assert_eq!(is_key_frame(&[0x10]), None);
    }
}
