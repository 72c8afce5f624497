//! Parses the aggregation header of an AV1 payload (AOM RTP specification §4.4).
//!
//! The header tells only where a key frame starts. The layers are in the dependency descriptor
//! ([`super::dependencies`]).

use crate::codec::Inspection;

/// The first element continues an element of the previous packet (the Z bit).
const IS_CONTINUED: u8 = 0x80;
/// The packet starts a coded video sequence (the N bit).
const IS_NEW_SEQUENCE: u8 = 0x08;

/// Returns the bytes from the body of the payload's sequence header OBU on.
pub(super) fn sequence_header(payload: &[u8]) -> Option<&[u8]> {
    const SEQUENCE_HEADER: u8 = 1;
    let (header, mut rest) = payload.split_first()?;
    if header & IS_NEW_SEQUENCE == 0 {
        return None;
    }
    // A temporal delimiter may come first.
    for number in 1..=2 {
        let is_last = header >> 4 & 0x03 == number;
        let len = if is_last {
            rest.len()
        } else {
            take_leb128(&mut rest)?
        };
        let (head, body) = rest.split_off(..len)?.split_first()?;
        if head >> 3 & 0x0f == SEQUENCE_HEADER {
            let mut body = body.get(usize::from(head & 0x04 != 0)..)?;
            if head & 0x02 != 0 {
                take_leb128(&mut body)?;
            }
            return Some(body);
        }
    }
    None
}

fn take_leb128(bytes: &mut &[u8]) -> Option<usize> {
    let last = bytes.iter().take(4).position(|byte| byte & 0x80 == 0)?;
    let digits = bytes.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f)))
}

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
