//! Counts the data channel bytes that a client has sent and that are still queued for receivers.
//!
//! Each queued copy of a message holds a `Share` guard. The message counts towards the sender's
//! `Backlog` until its last guard is dropped.
//!
//! The sender's SCTP receive window shrinks as its backlog grows. This slows a client that sends
//! faster than others read, and bounds every queue in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes added to each message's length in the backlog, because even an empty message costs memory
/// and CPU.
const MESSAGE_BYTES: usize = 256;

/// The total size of one client's messages that are queued for receivers. Cheap to clone.
#[derive(Clone, Default, Debug)]
pub struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    /// Backlog in bytes at which the client's SCTP window closes.
    pub const FULL: usize = 256 * 1024;

    /// Adds a message of `bytes` bytes to the backlog. The bytes are subtracted again when the
    /// returned guard and all its clones are dropped.
    #[must_use]
    pub fn add(&self, bytes: usize) -> Share {
        let bytes = bytes + MESSAGE_BYTES;
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Share(Arc::new(Part {
            backlog: self.clone(),
            bytes,
        }))
    }

    /// Marks the backlog as full until the returned guard is dropped. A full backlog closes the
    /// SCTP receive window, so the client stops sending.
    #[must_use]
    pub fn stop(&self) -> Share {
        self.add(Self::FULL)
    }

    /// Returns the queued bytes, including per-message overhead.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Guard that counts one message in a [`Backlog`]. Each queue that holds the message keeps a clone.
#[derive(Clone, Debug)]
pub struct Share(Arc<Part>);

impl Share {
    /// Returns the backlog of the client that sent the message.
    #[must_use]
    pub fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }
}

#[derive(Debug)]
struct Part {
    backlog: Backlog,
    bytes: usize,
}

impl Drop for Part {
    fn drop(&mut self) {
        self.backlog.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_message_counts_toward_undelivered_bytes_until_its_last_reference_is_dropped() {
        let backlog = Backlog::default();
        let one = backlog.add(1000);
        let other = backlog.add(0);
        let reader = one.clone();
        drop(one);
        assert_eq!(backlog.bytes(), 1000 + 2 * MESSAGE_BYTES);
        drop(reader);
        assert_eq!(other.backlog().bytes(), MESSAGE_BYTES);
        let stop = backlog.stop();
        assert!(backlog.bytes() >= Backlog::FULL);
        drop((stop, other));
        assert_eq!(backlog.bytes(), 0);
    }
}
