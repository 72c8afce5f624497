//! Parses RTP header extensions (RFC 8285) in one-byte and two-byte form.
//!
//! `receive` reads them once per packet. `forward::rewrite` writes them from a template.

use crate::parameters::ExtensionIds;
use crate::rtp::packet::HEADER_LEN;

/// Profile value that identifies one-byte RTP header extensions (RFC 8285 §4.2).
pub const PROFILE_ONE_BYTE: u16 = 0xbede;
/// Profile value of two-byte extensions (RFC 8285 §4.3).
const PROFILE_TWO_BYTE: u16 = 0x1000;
/// Offset of the first element in a packet without CSRCs.
pub const ELEMENTS_AT: usize = HEADER_LEN + 4;
/// Maximum length of the elements that [`append`] extends.
pub const ELEMENTS_LEN_MAX: usize = 48;

/// Returns whether the one-byte form can hold an element.
#[must_use]
pub fn fits_one_byte(id: u8, value: &[u8]) -> bool {
    (1..=14).contains(&id) && (1..=16).contains(&value.len())
}

/// Adds elements to a packet whose one-byte elements end at `end`, and changes to the two-byte form
/// if one of them needs it. Returns where the last element ends. The header then ends at the next
/// multiple of four.
#[inline]
pub fn append(packet: &mut [u8], mut end: usize, added: &[Option<(u8, &[u8])>]) -> usize {
    let added = added.iter().flatten().copied();
    let mut profile = PROFILE_ONE_BYTE;
    if added.clone().all(|(id, value)| fits_one_byte(id, value)) {
        for (id, value) in added {
            end = put(packet, end, &[id << 4 | (value.len() - 1) as u8], value);
        }
    } else {
        let mut copy = [0; ELEMENTS_LEN_MAX];
        copy[..end - ELEMENTS_AT].copy_from_slice(&packet[ELEMENTS_AT..end]);
        end = ELEMENTS_AT;
        profile = PROFILE_TWO_BYTE;
        for (id, value) in elements(PROFILE_ONE_BYTE, &copy) {
            end = put(packet, end, &[id, value.len() as u8], value);
        }
        for (id, value) in added {
            end = put(packet, end, &[id, value.len() as u8], value);
        }
    }
    let words = (end - ELEMENTS_AT).div_ceil(4) as u16;
    packet[0] |= 0x10;
    put(
        packet,
        HEADER_LEN,
        &profile.to_be_bytes(),
        &words.to_be_bytes(),
    );
    packet[end..end + 3].fill(0);
    end
}

#[inline]
fn put(packet: &mut [u8], at: usize, head: &[u8], value: &[u8]) -> usize {
    let start = at + head.len();
    let end = at + head.len() + value.len();
    packet[at..start].copy_from_slice(head);
    packet[start..end].copy_from_slice(value);
    end
}

/// Iterator over the id and value of each element in an RTP header extension block.
pub struct Elements<'a> {
    rest: &'a [u8],
    is_two_byte: bool,
}

/// Iterates over the elements of an RTP header extension block. Yields nothing for an unknown
/// profile, and stops at a truncated element.
#[must_use]
pub fn elements(profile: u16, bytes: &[u8]) -> Elements<'_> {
    let is_two_byte = profile & 0xfff0 == PROFILE_TWO_BYTE;
    let known = is_two_byte || profile == PROFILE_ONE_BYTE;
    Elements {
        rest: if known { bytes } else { &[] },
        is_two_byte,
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = (u8, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (&first, rest) = self.rest.split_first()?;
            if first == 0 {
                self.rest = rest;
                continue;
            }
            let (id, len, rest) = if self.is_two_byte {
                let (&len, rest) = rest.split_first()?;
                (first, usize::from(len), rest)
            } else {
                if first >> 4 == 15 {
                    // Reserved id: RFC 8285 §4.2 says to stop here.
                    return None;
                }
                (first >> 4, usize::from(first & 0x0f) + 1, rest)
            };
            let (value, rest) = rest.split_at_checked(len)?;
            self.rest = rest;
            return Some((id, value));
        }
    }
}

/// Header extension values that are read from the packet on arrival.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReceiveExtensions<'a> {
    /// The MID, which identifies the packet's media section.
    pub mid: Option<&'a [u8]>,
    /// The RID, which identifies the packet's simulcast stream.
    pub rid: Option<&'a [u8]>,
    /// Simulcast stream that this retransmission repairs.
    pub repaired_rid: Option<&'a [u8]>,
    /// Transport-wide sequence number.
    pub twcc: Option<u16>,
    /// The dependency descriptor, or nothing.
    pub dependencies: &'a [u8],
}

/// Header extension values that are forwarded to subscribers and other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ForwardedExtensions {
    /// RFC 6464 byte: voice-activity bit and level in −dBov.
    pub audio_level: Option<u8>,
    /// Absolute capture time, as NTP time on the clock of the publisher's sender reports.
    pub capture_time: Option<[u8; 8]>,
}

/// Parses the extensions that have a negotiated id in `ids`.
#[must_use]
pub fn read<'a>(
    ids: &ExtensionIds,
    profile: u16,
    bytes: &'a [u8],
) -> (ReceiveExtensions<'a>, ForwardedExtensions) {
    let mut identity = ReceiveExtensions::default();
    let mut extensions = ForwardedExtensions::default();
    for (id, value) in elements(profile, bytes) {
        let id = Some(id);
        if id == ids.twcc {
            identity.twcc = value.first_chunk().map(|bytes| u16::from_be_bytes(*bytes));
        } else if id == ids.audio_level {
            extensions.audio_level = value.first().copied();
        } else if id == ids.mid {
            identity.mid = Some(trimmed(value));
        } else if id == ids.rid {
            identity.rid = Some(trimmed(value));
        } else if id == ids.repaired_rid {
            identity.repaired_rid = Some(trimmed(value));
        } else if id == ids.dependencies {
            identity.dependencies = value;
        } else if id == ids.capture_time {
            extensions.capture_time = value.first_chunk().copied();
        }
    }
    (identity, extensions)
}

/// Strips the trailing zero bytes with which some stacks pad strings.
fn trimmed(value: &[u8]) -> &[u8] {
    let end = value
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1);
    &value[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const IDS: ExtensionIds = ExtensionIds {
        mid: Some(4),
        rid: Some(10),
        repaired_rid: Some(11),
        audio_level: Some(1),
        twcc: Some(3),
        abs_send_time: Some(2),
        playout_delay: None,
        capture_time: Some(5),
        dependencies: Some(16),
    };

    #[test]
    fn one_byte_header_extensions_are_parsed_across_padding() {
        let bytes = [
            0x40, b'0', 0, 0, 0x31, 0x12, 0x34, 0xa0, b'q', 0x10, 0xb0, 0x57, 1, 2, 3, 4, 5, 6, 7,
            8,
        ];
        let (identity, extensions) = read(&IDS, PROFILE_ONE_BYTE, &bytes);
        assert_eq!(identity.mid, Some(&b"0"[..]));
        assert_eq!(identity.rid, Some(&b"q"[..]));
        assert_eq!(identity.repaired_rid, None);
        assert_eq!(identity.twcc, Some(0x1234));
        assert_eq!(extensions.audio_level, Some(0xb0));
        assert_eq!(extensions.capture_time, Some([1, 2, 3, 4, 5, 6, 7, 8]));
    }

    #[test]
    fn long_value_or_high_id_changes_all_elements_to_the_two_byte_form() {
        for (id, len, profile) in [(9, 16, 0xbede), (9, 17, 0x1000), (16, 3, 0x1000)] {
            let mut packet = [0xff; 100];
            packet[0] = 0x80;
            packet[ELEMENTS_AT..][..5].copy_from_slice(&[0x31, 7, 8, 0, 0]);
            let value = vec![5; len];
            let end = append(&mut packet, ELEMENTS_AT + 5, &[None, Some((id, &value))]);
            let header = crate::rtp::packet::Header::parse(&packet).expect("well formed");
            assert_eq!(header.payload.start, end.next_multiple_of(4));
            let (found, range) = header.extension.expect("present");
            let read: Vec<_> = elements(found, &packet[range]).collect();
            assert_eq!(
                (found, read),
                (profile, vec![(3, &[7, 8][..]), (id, &value)])
            );
        }
    }

    #[test]
    fn two_byte_header_extensions_may_be_long_or_empty() {
        let mut bytes = vec![11, 18];
        bytes.extend_from_slice(b"a-rather-long-rid\0");
        bytes.extend_from_slice(&[10, 0, 13, 1, 3]);
        let (identity, _) = read(&IDS, 0x1000, &bytes);
        assert_eq!(identity.repaired_rid, Some(&b"a-rather-long-rid"[..]));
        assert_eq!(identity.rid, Some(&b""[..]));
    }

    #[test]
    fn header_extension_parsing_stops_at_a_reserved_id_or_truncated_element() {
        assert_eq!(elements(PROFILE_ONE_BYTE, &[0xf0, 1, 0x10, 1]).count(), 0);
        assert_eq!(elements(PROFILE_ONE_BYTE, &[0x10, 1, 0x43, 1]).count(), 1);
        assert_eq!(elements(0x1234, &[0x10, 1]).count(), 0);
    }

    proptest! {
        #[test]
        fn header_extension_parser_never_panics_on_arbitrary_bytes(
            profile in any::<u16>(),
            bytes in proptest::collection::vec(any::<u8>(), 0..64)
        ) {
            for profile in [profile, PROFILE_ONE_BYTE, 0x1005] {
                let total: usize = elements(profile, &bytes).map(|(_, value)| value.len()).sum();
                prop_assert!(total <= bytes.len());
                let _ = read(&IDS, profile, &bytes);
            }
        }
    }
}
