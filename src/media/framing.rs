//! Frames datagrams in a byte stream: RFC 4571 §2 for ICE over TCP, RFC 8656 §12.5 for TURN.
//!
//! This module is stateless. The caller owns the read buffer.

use std::ops::Range;

use rtc_stun::message::{MAGIC_COOKIE, MESSAGE_HEADER_SIZE};

use crate::discard::Discard;

/// Maximum frame length in bytes: an Ethernet-sized datagram plus TURN headers.
pub const FRAME_LEN_MAX: usize = 2048;

/// The framing protocol of a TCP stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framing {
    /// ICE over TCP: each datagram has a two-byte length prefix.
    Ice,
    /// TURN over TCP: STUN messages, and ChannelData messages padded to a multiple of four bytes.
    Turn,
}

/// The position of the first complete frame in a buffer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// Byte range of the datagram or TURN message.
    pub content: Range<usize>,
    /// Offset of the next frame.
    pub end: usize,
}

impl Framing {
    /// Detects the framing from the STUN request that opens a stream. Returns `None` if more bytes
    /// are needed.
    ///
    /// # Errors
    /// [`Discard::UnknownProtocol`] if the stream does not start with STUN.
    pub fn detect(bytes: &[u8]) -> Result<Option<Self>, Discard> {
        let cookie = MAGIC_COOKIE.to_be_bytes();
        match bytes.get(4..10) {
            None => Ok(None),
            Some(head) if head.starts_with(&cookie) => Ok(Some(Self::Turn)),
            Some(head) if head.ends_with(&cookie) => Ok(Some(Self::Ice)),
            Some(_) => Err(Discard::UnknownProtocol),
        }
    }

    /// Returns the first frame, or `None` if it is incomplete.
    ///
    /// # Errors
    /// The frame is invalid or exceeds [`FRAME_LEN_MAX`]. The stream cannot be read further.
    pub fn next(self, bytes: &[u8]) -> Result<Option<Frame>, Discard> {
        let len = |high, low| usize::from(u16::from_be_bytes([high, low]));
        let content = match (self, bytes) {
            (Self::Ice, &[high, low, ..]) => 2..2 + len(high, low),
            (Self::Turn, &[0x00..0x40, _, high, low, ..]) => {
                0..MESSAGE_HEADER_SIZE + len(high, low)
            }
            (Self::Turn, &[0x40..0x80, _, high, low, ..]) => 0..4 + len(high, low),
            (Self::Turn, &[0x80..=0xff, ..]) => return Err(Discard::UnknownProtocol),
            _ => return Ok(None),
        };
        if content.len() > FRAME_LEN_MAX {
            return Err(Discard::TooLarge);
        }
        let end = match self {
            Self::Ice => content.end,
            Self::Turn => content.end.next_multiple_of(4),
        };
        Ok((end <= bytes.len()).then_some(Frame { content, end }))
    }
}

/// Appends a datagram with its two-byte length prefix.
pub fn write_prefixed(datagram: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(datagram.len() as u16).to_be_bytes());
    out.extend_from_slice(datagram);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_framing_yields_only_complete_frames() {
        for (framing, bytes, content) in [
            (Framing::Ice, &[0, 3, 7, 8, 9][..], 2..5),
            (Framing::Ice, &[0, 0], 2..2),
            (Framing::Turn, &[0x40, 0, 0, 1, 7, 0, 0, 0], 0..5),
            (Framing::Turn, &[0; 20], 0..20),
        ] {
            let end = bytes.len();
            assert!((0..end).all(|cut| framing.next(&bytes[..cut]) == Ok(None)));
            assert_eq!(
                framing.next(&bytes.repeat(2)),
                Ok(Some(Frame { content, end }))
            );
        }
    }

    #[test]
    fn oversized_tcp_frame_is_rejected_before_its_body_arrives() {
        assert_eq!(Framing::Ice.next(&[8, 1]), Err(Discard::TooLarge));
        assert_eq!(Framing::Turn.next(&[0x40, 0, 8, 0]), Err(Discard::TooLarge));
    }
}
