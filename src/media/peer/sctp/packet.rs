//! Validates incoming SCTP packets. Only well-formed chunks of known types reach rtc-sctp (RFC 9260
//! §3.2-3.3).

use bytes::{Bytes, BytesMut};

use crate::discard::Discard;

/// Length in bytes of the SCTP common header: ports, verification tag and checksum.
pub(super) const HEADER_LEN: usize = 12;
/// Byte range of the checksum in the common header.
pub(super) const CHECKSUM: std::ops::Range<usize> = 8..12;
const CHUNK_HEADER_LEN: usize = 4;
/// Maximum number of chunks per packet.
const CHUNKS_MAX: usize = 64;

const ABORT: u8 = 6;
/// Accepted chunk types: DATA through SHUTDOWN ACK, COOKIE ECHO, COOKIE ACK, SHUTDOWN COMPLETE,
/// RE-CONFIG and FORWARD TSN. HEARTBEAT ACK is excluded, because we send no HEARTBEAT.
const SUPPORTED_CHUNK_TYPES: [u8; 13] = [0, 1, 2, 3, 4, ABORT, 7, 8, 10, 11, 14, 130, 192];
/// Types of the chunks that are skipped while the rest of their packet is still processed.
const HEARTBEAT_ACK: u8 = 5;
const ERROR: u8 = 9;

/// Removes unsupported chunks from a packet. Returns `None` if no chunk remains.
pub(super) fn sanitize(packet: Bytes) -> Result<Option<Bytes>, Discard> {
    let mut kept: Option<BytesMut> = None;
    let mut at = HEADER_LEN;
    let mut count = 0;
    if packet.len() < HEADER_LEN + CHUNK_HEADER_LEN {
        return Err(Discard::Truncated);
    }
    while at < packet.len() {
        count += 1;
        if count > CHUNKS_MAX {
            return Err(Discard::LimitReached);
        }
        let chunk = packet.get(at..).unwrap_or_default();
        let &[kind, flags, l0, l1] = chunk.first_chunk().ok_or(Discard::Malformed)?;
        let len = usize::from(u16::from_be_bytes([l0, l1]));
        if !(CHUNK_HEADER_LEN..=chunk.len()).contains(&len) {
            return Err(Discard::Malformed);
        }
        // The last chunk may lack its padding.
        let end = (at + len.next_multiple_of(4)).min(packet.len());
        let known = SUPPORTED_CHUNK_TYPES.contains(&kind);
        let has_causes = kind == ABORT && len > CHUNK_HEADER_LEN;
        if (!known || has_causes) && kept.is_none() {
            kept = Some(BytesMut::from(packet.get(..at).unwrap_or_default()));
        }
        match &mut kept {
            // Strip the error causes, because an ABORT ends the association regardless of them.
            Some(kept) if has_causes => kept.extend_from_slice(&[ABORT, flags, 0, 4]),
            Some(kept) if known => {
                kept.extend_from_slice(packet.get(at..end).unwrap_or_default());
            }
            _ => {}
        }
        // The highest bit of an unknown chunk type means "skip and continue" (RFC 9260 §3.2).
        let should_continue = known || kind & 0x80 != 0 || matches!(kind, HEARTBEAT_ACK | ERROR);
        if !should_continue {
            break;
        }
        at = end;
    }
    let Some(mut kept) = kept else {
        return Ok(Some(packet));
    };
    if kept.len() == HEADER_LEN || !has_valid_checksum(&packet) {
        return Ok(None);
    }
    let checksum = checksum(&kept).to_le_bytes();
    if let Some(field) = kept.get_mut(CHECKSUM) {
        field.copy_from_slice(&checksum);
    }
    Ok(Some(kept.freeze()))
}

/// Returns whether the packet's CRC32c is valid. Call it before rewriting a packet, because
/// recomputing the checksum would hide an invalid one.
pub(super) fn has_valid_checksum(packet: &[u8]) -> bool {
    packet.get(CHECKSUM) == Some(&checksum(packet).to_le_bytes())
}

/// Computes the packet's CRC32c with the checksum field zeroed.
pub(super) fn checksum(packet: &[u8]) -> u32 {
    let (front, rest) = packet
        .split_at_checked(CHECKSUM.start)
        .unwrap_or((packet, &[]));
    let crc = crc32c::crc32c_append(crc32c::crc32c(front), &[0; 4]);
    crc32c::crc32c_append(crc, rest.get(4..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(chunks: &[(u8, &[u8])]) -> Bytes {
        let mut packet = vec![0x13, 0x88, 0x13, 0x88, 1, 2, 3, 4, 0, 0, 0, 0];
        for (kind, body) in chunks {
            packet.extend_from_slice(&[*kind, 0]);
            packet.extend_from_slice(&(body.len() as u16 + 4).to_be_bytes());
            packet.extend_from_slice(body);
            packet.resize(packet.len().next_multiple_of(4), 0);
        }
        let checksum = checksum(&packet).to_le_bytes();
        packet[CHECKSUM].copy_from_slice(&checksum);
        packet.into()
    }

    #[test]
    fn unsupported_chunks_are_removed_from_packets() {
        let whole = packet(&[(0, b"data"), (3, b"sacks")]);
        assert_eq!(sanitize(whole.clone()), Ok(Some(whole)));
        let mixed = packet(&[
            (9, &[0, 8, 0, 4]),
            (0, b"data"),
            (132, b"pad"),
            (3, b"sacks"),
        ]);
        assert_eq!(
            sanitize(mixed),
            Ok(Some(packet(&[(0, b"data"), (3, b"sacks")])))
        );
        let stopped = packet(&[(0, b"data"), (64, b"x"), (3, b"sacks")]);
        assert_eq!(sanitize(stopped), Ok(Some(packet(&[(0, b"data")]))));
        let aborted = packet(&[(ABORT, &[0, 12, 0, 6, b'n', b'o'])]);
        assert_eq!(sanitize(aborted), Ok(Some(packet(&[(ABORT, b"")]))));
    }

    #[test]
    fn malformed_packets_are_rejected() {
        assert_eq!(sanitize(packet(&[])), Err(Discard::Truncated));
        assert_eq!(
            sanitize(packet(&[(0, &[][..]); CHUNKS_MAX + 1])),
            Err(Discard::LimitReached)
        );
        let mut longer = packet(&[(0, b"data")]).to_vec();
        longer[15] = 20;
        assert_eq!(sanitize(longer.into()), Err(Discard::Malformed));
        let mut wrong = packet(&[(9, b""), (0, b"data")]).to_vec();
        wrong[9] ^= 1;
        assert_eq!(sanitize(wrong.into()), Ok(None));
    }
}
