//! The queue of outgoing datagrams, stored in one preallocated arena.
//!
//! The engine appends SRTP, RTCP, STUN, DTLS and relay packets. The shard thread groups consecutive
//! datagrams with the same destination into GSO messages. It sends them with `sendmmsg`, then calls
//! [`TransmitQueue::clear`].

use crate::path::Path;

/// Maximum datagram length: the longest payload with the headers of RTP, SRTP, a proxied path and
/// a detour, rounded up to a cache line.
pub const DATAGRAM_LEN_MAX: usize = 1_728;

/// One datagram in the queue.
#[derive(Clone, Copy, Debug)]
pub struct Datagram {
    /// The destination address, and the local socket or transport to send from.
    pub to: Path,
    /// Byte offset of the datagram in the transmit queue's buffer.
    pub start: u32,
    /// Length in bytes.
    pub len: u16,
    /// Whether this is a video RTP packet. Set only for clients that use TCP or TURN.
    pub is_video: bool,
}

/// Bounded queue of outgoing datagrams. A full queue drops and counts new datagrams. The shard
/// flushes it after every call into the engine, and whenever it is nearly full.
pub struct TransmitQueue {
    arena: Box<[u8]>,
    used: usize,
    datagrams: Vec<Datagram>,
    datagrams_max: usize,
    dropped: u64,
}

impl TransmitQueue {
    /// Creates a queue for `datagrams_max` datagrams. The minimum capacity is 16.
    #[must_use]
    pub fn new(datagrams_max: usize) -> Self {
        let datagrams_max = datagrams_max.max(16);
        Self {
            arena: vec![0; datagrams_max * DATAGRAM_LEN_MAX].into_boxed_slice(),
            used: 0,
            datagrams: Vec::with_capacity(datagrams_max),
            datagrams_max,
            dropped: 0,
        }
    }

    /// Returns the queued datagrams, oldest first.
    #[must_use]
    pub fn datagrams(&self) -> &[Datagram] {
        &self.datagrams
    }

    /// Bytes of one queued datagram.
    #[must_use]
    pub fn bytes(&self, datagram: &Datagram) -> &[u8] {
        let start = datagram.start as usize;
        &self.arena[start..start + usize::from(datagram.len)]
    }

    /// Returns the used part of the queue's buffer. Consecutive datagrams are contiguous, as GSO
    /// requires.
    #[must_use]
    pub fn arena(&self) -> &[u8] {
        &self.arena[..self.used]
    }

    /// Returns whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    /// Returns whether the queue is three quarters full and should be flushed before more input.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.datagrams.len() >= self.datagrams_max / 4 * 3
    }

    /// Returns the total number of datagrams dropped for lack of space.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Calls `keep` with each datagram's destination, and removes the datagram if the result is
    /// false. Returns the number removed.
    pub fn retain(&mut self, mut keep: impl FnMut(Path) -> bool) -> usize {
        let before = self.datagrams.len();
        self.datagrams.retain(|datagram| keep(datagram.to));
        before - self.datagrams.len()
    }

    /// Removes all datagrams.
    pub fn clear(&mut self) {
        self.datagrams.clear();
        self.used = 0;
    }

    /// Queues a datagram that `write` builds in place, and returns whether it was queued. `write`
    /// gets a buffer of [`DATAGRAM_LEN_MAX`] bytes, which is not zeroed. It returns the length
    /// used, or 0 to cancel.
    pub fn push_with(&mut self, to: Path, write: impl FnOnce(&mut [u8]) -> usize) -> bool {
        if self.datagrams.len() >= self.datagrams_max {
            self.dropped += 1;
            return false;
        }
        // The slice is in bounds, because the arena has `DATAGRAM_LEN_MAX` bytes per datagram.
        let slot = &mut self.arena[self.used..self.used + DATAGRAM_LEN_MAX];
        let len = write(slot).min(DATAGRAM_LEN_MAX);
        if len == 0 {
            return false;
        }
        self.datagrams.push(Datagram {
            to,
            start: self.used as u32,
            len: len as u16,
            is_video: false,
        });
        self.used += len;
        true
    }

    /// Marks the datagram that was queued last as video.
    pub(crate) fn mark_video(&mut self) {
        if let Some(last) = self.datagrams.last_mut() {
            last.is_video = true;
        }
    }

    /// Queues a copy of `bytes`. Returns false if it is too long or the queue is full.
    pub fn push(&mut self, to: impl Into<Path>, bytes: &[u8]) -> bool {
        if bytes.len() > DATAGRAM_LEN_MAX {
            self.dropped += 1;
            return false;
        }
        self.push_with(to.into(), |buffer| {
            buffer[..bytes.len()].copy_from_slice(bytes);
            bytes.len()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> Path {
        std::net::SocketAddr::from(([127, 0, 0, 1], port)).into()
    }

    #[test]
    fn transmit_queue_stores_datagrams_contiguously() {
        let mut queue = TransmitQueue::new(16);
        assert!(queue.push(address(1), b"abc"));
        assert!(queue.push_with(address(2), |buffer| {
            buffer[..2].copy_from_slice(b"de");
            2
        }));
        assert!(!queue.push_with(address(3), |_| 0));
        assert_eq!(queue.arena(), b"abcde");
        let second = queue.datagrams()[1];
        assert_eq!(second.to, address(2));
        assert_eq!(queue.bytes(&second), b"de");
        queue.clear();
        assert!(queue.is_empty());
    }

    #[test]
    fn full_transmit_queue_drops_and_counts_new_datagrams() {
        let mut queue = TransmitQueue::new(16);
        for _ in 0..16 {
            assert!(queue.push_with(address(1), |_| DATAGRAM_LEN_MAX));
        }
        assert!(queue.is_nearly_full());
        assert!(!queue.push(address(1), b"x"));
        assert!(!queue.push(address(1), &[0; DATAGRAM_LEN_MAX + 1]));
        assert_eq!(queue.dropped(), 2);
        assert_eq!(queue.datagrams().len(), 16);
    }
}
