//! Datagrams in a byte stream: RFC 4571 §2 for ICE over TCP, RFC 8656 §12.5 for TURN.
//!
//! The shell keeps the bytes that it has read, and asks here where the next frame is. Nothing is kept here.

use std::ops::Range;

use rtc_stun::message::{MAGIC_COOKIE, MESSAGE_HEADER_SIZE};

use crate::discard::Discard;

/// Longest frame: a datagram that fits Ethernet, with room for TURN's headers.
pub const FRAME_LEN_MAX: usize = 2048;

/// How a stream is cut into frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framing {
    /// Two bytes of length before each datagram.
    Ice,
    /// STUN messages, and ChannelData that is padded to four bytes.
    Turn,
}

/// A whole frame at the start of some bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The datagram or TURN message.
    pub content: Range<usize>,
    /// Where the next frame begins.
    pub end: usize,
}

impl Framing {
    /// Tells from a stream's first bytes what it is: both kinds begin with a STUN request. `None` while
    /// there are too few.
    ///
    /// # Errors
    /// [`Discard::UnknownProtocol`].
    pub fn detect(bytes: &[u8]) -> Result<Option<Self>, Discard> {
        let cookie = MAGIC_COOKIE.to_be_bytes();
        match bytes.get(4..10) {
            None => Ok(None),
            Some(head) if head.starts_with(&cookie) => Ok(Some(Self::Turn)),
            Some(head) if head.ends_with(&cookie) => Ok(Some(Self::Ice)),
            Some(_) => Err(Discard::UnknownProtocol),
        }
    }

    /// The first frame; `None` while it is not whole.
    ///
    /// # Errors
    /// The frame is longer than [`FRAME_LEN_MAX`], or is none. The stream cannot be read further.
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

/// Appends a datagram with its length before it.
pub fn write_prefixed(datagram: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(datagram.len() as u16).to_be_bytes());
    out.extend_from_slice(datagram);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_found_only_when_it_is_whole() {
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
    fn a_long_frame_is_refused_by_its_header() {
        assert_eq!(Framing::Ice.next(&[8, 1]), Err(Discard::TooLarge));
        assert_eq!(Framing::Turn.next(&[0x40, 0, 8, 0]), Err(Discard::TooLarge));
    }
}
