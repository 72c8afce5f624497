//! Tells when all destination nodes have a message.
//!
//! Each inter-node link holds a [`Delivery`] until the remote node acknowledges the message. If a link
//! closes or its node is down, the [`Receipt`] drops its callback without calling it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_media::backlog::Share;

/// The guards that a data message holds while in flight. One keeps it in its sender's receive log, and the
/// other applies backpressure. Both are `None` unless the sender is a client.
#[derive(Clone, Default, Debug)]
pub struct Pending {
    /// Lives until every destination node has the message, or is down.
    pub receipt: Option<Receipt>,
    /// Counts the message toward the sender's backpressure limit until every recipient has received
    /// or dropped the message.
    pub share: Option<Share>,
}

/// A guard that confirms a message's delivery when its last clone is dropped. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Receipt(Arc<Inner>);

struct Inner {
    is_lost: AtomicBool,
    done: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Receipt {
    /// Creates a receipt that calls `done` when its last clone is dropped, unless a delivery
    /// failed.
    #[must_use]
    pub fn new(done: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Inner {
            is_lost: AtomicBool::new(false),
            done: Some(Box::new(done)),
        }))
    }

    /// Starts tracking the delivery to one destination.
    #[must_use]
    pub fn delivery(&self) -> Delivery {
        Delivery(Some(self.clone()))
    }
}

/// The delivery of a message to one destination. Dropping it before completion marks the message as
/// lost, so the receipt's callback never runs.
#[derive(Debug)]
pub struct Delivery(Option<Receipt>);

impl Delivery {
    /// Completes the delivery: the message was acknowledged, or its destination no longer exists.
    pub fn complete(mut self) {
        self.0 = None;
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(receipt) = self.0.take() {
            receipt.0.is_lost.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if !*self.is_lost.get_mut()
            && let Some(done) = self.done.take()
        {
            done();
        }
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("is_lost", &self.is_lost)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_acknowledged_only_after_delivery_to_every_destination() {
        for is_lost in [false, true] {
            let done = Arc::new(AtomicBool::new(false));
            let flag = done.clone();
            let receipt = Receipt::new(move || flag.store(true, Ordering::Relaxed));
            let one = receipt.delivery();
            let other = receipt.delivery();
            drop(receipt);
            one.complete();
            assert!(!done.load(Ordering::Relaxed));
            if is_lost {
                drop(other);
            } else {
                other.complete();
            }
            assert_eq!(done.load(Ordering::Relaxed), !is_lost);
        }
    }
}
