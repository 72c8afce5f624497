//! Reads and writes SCTP chunks in place (RFC 9260 §3), for flow control and takeover. The `packet`
//! module has already validated all incoming packets.

use bytes::{Bytes, BytesMut};

use super::packet::{CHECKSUM, HEADER_LEN, checksum};

/// SCTP chunk type values (RFC 9260 §3.2).
pub(super) const DATA: u8 = 0;
pub(super) const INIT: u8 = 1;
pub(super) const INIT_ACK: u8 = 2;
pub(super) const SACK: u8 = 3;
pub(super) const ABORT: u8 = 6;
pub(super) const SHUTDOWN: u8 = 7;
pub(super) const COOKIE_ECHO: u8 = 10;
pub(super) const COOKIE_ACK: u8 = 11;
pub(super) const RE_CONFIG: u8 = 130;
pub(super) const FORWARD_TSN: u8 = 192;

/// The E, B and U flags of a DATA chunk (RFC 9260 §3.3.1).
pub(super) const END: u8 = 1;
pub(super) const BEGIN: u8 = 2;
pub(super) const UNORDERED: u8 = 4;
/// The I flag of a DATA chunk, which requests an immediate SACK (RFC 7053).
pub(super) const IMMEDIATE: u8 = 8;

/// RE-CONFIG parameter types (RFC 6525 §4). Each value starts with a request or response sequence
/// number.
pub(super) const RESET_OUTGOING: u16 = 13;
pub(super) const RESET_INCOMING: u16 = 14;
pub(super) const RESET_RESPONSE: u16 = 16;

/// Payload protocol identifier of DCEP, which is reliable on every channel (RFC 8832 §6).
pub(super) const DCEP: u32 = 50;

/// Size of a chunk header: type, flags and length.
pub(super) const CHUNK_HEADER_LEN: usize = 4;
/// Offset of the verification tag in the common header.
const TAG_AT: usize = 4;
/// The default SCTP port over DTLS, used by both endpoints.
const PORT: u16 = 5000;

/// Returns whether `a` precedes `b` in serial number arithmetic (RFC 1982).
pub(super) const fn is_before(a: u32, b: u32) -> bool {
    a != b && b.wrapping_sub(a) < 1 << 31
}

/// Returns whether the stream sequence number `a` precedes `b` (RFC 1982).
pub(super) const fn is_before_16(a: u16, b: u16) -> bool {
    a != b && b.wrapping_sub(a) < 1 << 15
}

/// A view of one chunk in a packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chunk<'a> {
    pub(super) kind: u8,
    pub(super) flags: u8,
    /// Header and value, without padding.
    pub(super) bytes: &'a [u8],
}

impl Chunk<'_> {
    /// Reads a big-endian `u32` at offset `at` from the start of the chunk header.
    pub(super) fn u32(&self, at: usize) -> Option<u32> {
        u32_at(self.bytes, at)
    }

    pub(super) fn u16(&self, at: usize) -> Option<u16> {
        u16_at(self.bytes, at)
    }
}

/// The header fields of a DATA chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Data {
    pub(super) tsn: u32,
    pub(super) stream: u16,
    pub(super) ssn: u16,
    pub(super) flags: u8,
}

impl Data {
    /// Field offsets in a DATA chunk.
    pub(super) const TSN_AT: usize = 4;
    pub(super) const STREAM_AT: usize = 8;
    pub(super) const SSN_AT: usize = 10;
    pub(super) const PPID_AT: usize = 12;
    pub(super) const PAYLOAD_AT: usize = 16;

    /// Parses `bytes` as a DATA chunk.
    pub(super) fn parse(bytes: &[u8]) -> Option<(Chunk<'_>, Self)> {
        let chunk = parse(bytes)?;
        Some((chunk, Self::of(&chunk)?))
    }

    pub(super) fn of(chunk: &Chunk<'_>) -> Option<Self> {
        if chunk.kind != DATA {
            return None;
        }
        Some(Self {
            tsn: chunk.u32(Self::TSN_AT)?,
            stream: chunk.u16(Self::STREAM_AT)?,
            ssn: chunk.u16(Self::SSN_AT)?,
            flags: chunk.flags,
        })
    }

    pub(super) const fn is_ordered(&self) -> bool {
        self.flags & UNORDERED == 0
    }

    pub(super) const fn begins(&self) -> bool {
        self.flags & BEGIN != 0
    }

    pub(super) const fn ends(&self) -> bool {
        self.flags & END != 0
    }
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u16::from_be_bytes(*bytes))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_be_bytes(*bytes))
}

/// Writes a big-endian `u16` at offset `at`. Does nothing if out of bounds.
pub(super) fn set_u16(bytes: &mut [u8], at: usize, value: u16) {
    if let Some(field) = bytes.get_mut(at..).and_then(<[u8]>::first_chunk_mut) {
        *field = value.to_be_bytes();
    }
}

pub(super) fn set_u32(bytes: &mut [u8], at: usize, value: u32) {
    if let Some(field) = bytes.get_mut(at..).and_then(<[u8]>::first_chunk_mut) {
        *field = value.to_be_bytes();
    }
}

/// Adds `offset` to the big-endian `u32` at `at`, wrapping on overflow.
pub(super) fn add_u32(bytes: &mut [u8], at: usize, offset: u32) {
    if let Some(value) = u32_at(bytes, at) {
        set_u32(bytes, at, value.wrapping_add(offset));
    }
}

/// Returns the packet's verification tag.
pub(super) fn tag(packet: &[u8]) -> Option<u32> {
    u32_at(packet, TAG_AT)
}

/// Iterates over a packet's chunks, stopping at the first truncated one.
pub(super) fn chunks(packet: &[u8]) -> impl Iterator<Item = Chunk<'_>> {
    let mut rest = packet.get(HEADER_LEN..).unwrap_or_default();
    std::iter::from_fn(move || {
        let &[kind, flags, l0, l1] = rest.first_chunk()?;
        let len = usize::from(u16::from_be_bytes([l0, l1]));
        if len < CHUNK_HEADER_LEN {
            return None;
        }
        let bytes = rest.get(..len)?;
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(Chunk { kind, flags, bytes })
    })
}

/// Parses `bytes` as a single chunk.
pub(super) fn parse(bytes: &[u8]) -> Option<Chunk<'_>> {
    let &[kind, flags, ..] = bytes.first_chunk::<CHUNK_HEADER_LEN>()?;
    Some(Chunk { kind, flags, bytes })
}

/// Yields the type, offset and length of each parameter after the chunk's first `fixed` bytes.
pub(super) fn parameters(
    chunk: &[u8],
    fixed: usize,
) -> impl Iterator<Item = (u16, usize, usize)> + '_ {
    let mut at = fixed;
    std::iter::from_fn(move || {
        let kind = u16_at(chunk, at)?;
        let len = usize::from(u16_at(chunk, at + 2)?);
        if len < 4 || at + len > chunk.len() {
            return None;
        }
        let here = at;
        at += len.next_multiple_of(4);
        Some((kind, here, len))
    })
}

/// A builder for an SCTP packet.
pub(super) struct Packet(BytesMut);

impl Packet {
    /// Creates an empty packet with the verification tag `tag`.
    pub(super) fn new(tag: u32) -> Self {
        let mut bytes = BytesMut::with_capacity(64);
        bytes.extend_from_slice(&PORT.to_be_bytes());
        bytes.extend_from_slice(&PORT.to_be_bytes());
        bytes.extend_from_slice(&tag.to_be_bytes());
        bytes.extend_from_slice(&[0; 4]);
        Self(bytes)
    }

    /// Creates an empty packet with the ports of `packet` and the verification tag `tag`.
    pub(super) fn with_ports_of(packet: &[u8], tag: u32) -> Self {
        let mut bytes = BytesMut::with_capacity(packet.len().next_multiple_of(4));
        bytes.extend_from_slice(packet.get(..HEADER_LEN).unwrap_or_default());
        set_u32(&mut bytes, TAG_AT, tag);
        Self(bytes)
    }

    /// Appends a chunk made of a type and a value.
    pub(super) fn push(&mut self, kind: u8, value: &[u8]) {
        let len = u16::try_from(CHUNK_HEADER_LEN + value.len()).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&[kind, 0]);
        self.0.extend_from_slice(&len.to_be_bytes());
        self.0.extend_from_slice(value);
        self.pad();
    }

    /// Appends a copy of `chunk` and returns it for modification.
    pub(super) fn copy(&mut self, chunk: &[u8]) -> &mut [u8] {
        let at = self.0.len();
        self.0.extend_from_slice(chunk);
        self.pad();
        self.0.get_mut(at..at + chunk.len()).unwrap_or_default()
    }

    /// Writes the checksum and returns the packet, or `None` if it has no chunks.
    pub(super) fn finish(mut self) -> Option<Bytes> {
        if self.0.len() <= HEADER_LEN {
            return None;
        }
        let checksum = checksum(&self.0).to_le_bytes();
        if let Some(field) = self.0.get_mut(CHECKSUM) {
            field.copy_from_slice(&checksum);
        }
        Some(self.0.freeze())
    }

    fn pad(&mut self) {
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}
