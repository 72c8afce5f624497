//! Delays the acknowledgement of a client's reliable message until all destination nodes have it.
//! Until then, the client would retransmit the message after a takeover.
//!
//! ```text
//! engine ─ session ─ hub ─┬─ link ─ held until acknowledged ─┐
//!                         └─ link ─ held until acknowledged ─┴─ last drop ─ DataSafe ─ engine
//! ```
//!
//! Each link holds a [`Leg`]. If a link closes without completing it, the message is never
//! confirmed.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_media::backlog::Share;

/// Guards that accompany a data message in flight. Empty if no client sent the message.
#[derive(Clone, Default, Debug)]
pub struct Pending {
    /// Held until every destination node has the message.
    pub receipt: Option<Receipt>,
    /// Share of the sender's backlog, held until each recipient has received or skipped the
    /// message.
    pub share: Option<Share>,
}

/// A guard that confirms a message's delivery when its last clone is dropped. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Receipt(Arc<Open>);

struct Open {
    is_lost: AtomicBool,
    done: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Receipt {
    /// Creates a receipt that calls `done` when its last clone is dropped, unless a delivery
    /// failed.
    #[must_use]
    pub fn new(done: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Open {
            is_lost: AtomicBool::new(false),
            done: Some(Box::new(done)),
        }))
    }

    /// Starts tracking the delivery to one destination.
    #[must_use]
    pub fn leg(&self) -> Leg {
        Leg(Some(self.clone()))
    }
}

/// The delivery of a message to one destination. Dropping it before completion marks the message as
/// lost, so the receipt's callback never runs.
#[derive(Debug)]
pub struct Leg(Option<Receipt>);

impl Leg {
    /// Completes the delivery: the message was acknowledged, or its destination no longer exists.
    pub fn end(mut self) {
        self.0 = None;
    }
}

impl Drop for Leg {
    fn drop(&mut self) {
        if let Some(receipt) = self.0.take() {
            receipt.0.is_lost.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if !*self.is_lost.get_mut()
            && let Some(done) = self.done.take()
        {
            done();
        }
    }
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Open")
            .field("is_lost", &self.is_lost)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_confirms_only_if_every_delivery_completes() {
        for is_lost in [false, true] {
            let done = Arc::new(AtomicBool::new(false));
            let told = done.clone();
            let receipt = Receipt::new(move || told.store(true, Ordering::Relaxed));
            let (one, other) = (receipt.leg(), receipt.leg());
            drop(receipt);
            one.end();
            assert!(!done.load(Ordering::Relaxed));
            if is_lost {
                drop(other);
            } else {
                other.end();
            }
            assert_eq!(done.load(Ordering::Relaxed), !is_lost);
        }
    }
}
