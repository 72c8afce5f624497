//! Redundant audio (RED, RFC 2198): each packet also carries a copy of the previous Opus packet.
//!
//! Nodes store and relay plain Opus. [`parse`] splits a publisher's RED payload on arrival, and its
//! redundant blocks replace lost packets. [`write()`] builds RED for each subscriber that
//! negotiated it.

use crate::discard::Discard;

/// Maximum number of redundant blocks read from a payload. Browsers send one, some clients two.
pub const REDUNDANT_MAX: usize = 4;
/// Maximum length of a generated payload in bytes, so that it fits a datagram with all headers.
const PAYLOAD_LEN_MAX: usize = 1_200;
/// Header lengths in bytes of a redundant block and of the primary block.
const HEADER_LEN: usize = 4;
const LAST_HEADER_LEN: usize = 1;

/// A redundant block: its timestamp offset from the primary block in RTP ticks, and its payload.
pub type RedundantBlock<'a> = (u32, &'a [u8]);

/// A parsed RED payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Blocks<'a> {
    /// The primary block, which contains the newest Opus packet.
    pub primary: &'a [u8],
    /// Copies of the preceding packets, newest first.
    pub redundant: [Option<RedundantBlock<'a>>; REDUNDANT_MAX],
}

/// Splits a RED payload into blocks. A padding-only packet yields an empty primary block.
///
/// # Errors
/// `Truncated` if the payload is shorter than its headers declare.
pub fn parse(payload: &[u8]) -> Result<Blocks<'_>, Discard> {
    let mut blocks = Blocks::default();
    if payload.is_empty() {
        return Ok(blocks);
    }
    let mut count = 0;
    while payload.get(count * HEADER_LEN).ok_or(Discard::Truncated)? & 0x80 != 0 {
        count += 1;
    }
    let (headers, mut rest) = payload.split_at(count * HEADER_LEN + LAST_HEADER_LEN);
    for (index, header) in headers.as_chunks::<HEADER_LEN>().0.iter().enumerate() {
        let [_, high, middle, low] = *header;
        let ticks = u32::from(high) << 6 | u32::from(middle) >> 2;
        let len = usize::from(middle & 3) << 8 | usize::from(low);
        let (block, after) = rest.split_at_checked(len).ok_or(Discard::Truncated)?;
        rest = after;
        if let Some(slot) = blocks.redundant.get_mut(count - 1 - index)
            && !block.is_empty()
        {
            *slot = Some((ticks, block));
        }
    }
    blocks.primary = rest;
    Ok(blocks)
}

/// Returns whether the previous Opus packet can be encoded as a redundant RED block. Its timestamp
/// offset must fit 14 bits, and its length 10 bits. Neither payload may be empty.
#[must_use]
pub fn redundant_block_fits(ticks: u32, redundant_len: usize, primary_len: usize) -> bool {
    (1..1 << 14).contains(&ticks)
        && (1..1 << 10).contains(&redundant_len)
        && primary_len > 0
        && redundant_len + primary_len + HEADER_LEN + LAST_HEADER_LEN <= PAYLOAD_LEN_MAX
}

/// Returns the number of bytes that [`write()`] writes.
#[must_use]
pub fn len(redundant: Option<RedundantBlock<'_>>, primary: &[u8]) -> usize {
    if primary.is_empty() {
        return 0;
    }
    LAST_HEADER_LEN + primary.len() + redundant.map_or(0, |(_, block)| HEADER_LEN + block.len())
}

/// Writes a RED payload into a buffer of exactly [`len`] bytes. `pt` is the Opus payload type.
pub fn write(buffer: &mut [u8], pt: u8, redundant: Option<RedundantBlock<'_>>, primary: &[u8]) {
    if buffer.is_empty() {
        return;
    }
    let (ticks, block) = redundant.unwrap_or_default();
    let mut at = 0;
    if !block.is_empty() {
        let sizes = (ticks & 0x3fff) << 10 | (block.len() as u32 & 0x3ff);
        let [_, sizes @ ..] = sizes.to_be_bytes();
        buffer[0] = 0x80 | pt;
        buffer[1..HEADER_LEN].copy_from_slice(&sizes);
        at = HEADER_LEN;
    }
    buffer[at] = pt & 0x7f;
    at += LAST_HEADER_LEN;
    buffer[at..at + block.len()].copy_from_slice(block);
    buffer[at + block.len()..].copy_from_slice(primary);
}

/// Parses the block payload type from an fmtp value such as `111/111`. `None` if the types differ.
#[must_use]
pub fn block_type(fmtp: &str) -> Option<u8> {
    let mut types = fmtp
        .trim()
        .split('/')
        .map(|pt| pt.trim().parse::<u8>().ok());
    let first = types.next()??;
    types.all(|pt| pt == Some(first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn written(redundant: Option<RedundantBlock<'_>>, primary: &[u8]) -> Vec<u8> {
        let mut payload = vec![0xff; len(redundant, primary)];
        write(&mut payload, 111, redundant, primary);
        payload
    }

    #[test]
    fn red_payload_with_a_redundant_block_round_trips() {
        let payload = written(Some((960, b"before")), b"now");
        // F bit and payload type, 14-bit timestamp offset, 10-bit length, primary payload type.
        assert_eq!(payload[..5], [0x80 | 111, 0x0f, 0x00, 6, 111]);
        let blocks = parse(&payload).expect("well formed");
        assert_eq!(blocks.primary, b"now");
        assert_eq!(blocks.redundant[0], Some((960, &b"before"[..])));
        assert_eq!(blocks.redundant[1], None);
        assert_eq!(written(None, b"now"), b"\x6fnow");
        assert!(written(None, b"").is_empty());
    }

    #[test]
    fn red_blocks_are_parsed_from_oldest_to_newest() {
        let two = [
            0xef, 0x1e, 0x00, 2, // 1,920 ticks, two bytes
            0xef, 0x0f, 0x00, 1, // 960 ticks, one byte
            0x6f, b'a', b'b', b'c', b'd', b'e',
        ];
        let blocks = parse(&two).expect("well formed");
        assert_eq!(blocks.redundant[0], Some((960, &b"c"[..])));
        assert_eq!(blocks.redundant[1], Some((1_920, &b"ab"[..])));
        assert_eq!(blocks.primary, b"de");
        assert_eq!(parse(&two[..8]), Err(Discard::Truncated));
        assert_eq!(parse(&two[..10]), Err(Discard::Truncated));
        assert_eq!(parse(&[]), Ok(Blocks::default()));
    }

    #[test]
    fn red_block_is_refused_if_its_timestamp_offset_or_length_is_out_of_range() {
        assert!(redundant_block_fits(960, 200, 200));
        assert!(
            !redundant_block_fits(1 << 14, 200, 200),
            "longer ago than 341 ms"
        );
        assert!(!redundant_block_fits(0, 200, 200));
        assert!(!redundant_block_fits(960, 1 << 10, 10));
        assert!(!redundant_block_fits(960, 700, 700));
        assert!(!redundant_block_fits(960, 0, 10) && !redundant_block_fits(960, 10, 0));
    }

    #[test]
    fn red_fmtp_with_mixed_payload_types_is_rejected() {
        assert_eq!(block_type("111/111"), Some(111));
        assert_eq!(block_type("111/111/111"), Some(111));
        assert_eq!(block_type("111/0"), None);
        assert_eq!(block_type(""), None);
    }

    proptest! {
        #[test]
        fn red_parser_never_panics_on_arbitrary_payloads(
            payload in proptest::collection::vec(any::<u8>(), 0..80)
        ) {
            if let Ok(blocks) = parse(&payload) {
                prop_assert!(blocks.primary.len() <= payload.len());
            }
        }
    }
}
