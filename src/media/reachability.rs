//! Tracks when other nodes last acknowledged a message from this node.
//!
//! The SCTP layer reads this time. It withholds SACKs from clients while this node may be
//! partitioned from the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The send time of this node's latest message that the cluster acknowledged. Cheap to clone; a
/// read costs one atomic load.
#[derive(Clone, Debug)]
pub struct Reachability {
    base: Instant,
    /// Send time of the latest acknowledged message, in nanoseconds after `base`.
    confirmed: Arc<AtomicU64>,
}

impl Reachability {
    /// Creates a tracker for which no message has been acknowledged yet.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            base: now,
            confirmed: Arc::new(AtomicU64::new(0)),
        }
    }

    /// Records that the cluster acknowledged a message sent at `sent`.
    pub fn confirm(&self, sent: Instant) {
        self.confirmed.store(self.nanos(sent), Ordering::Relaxed);
    }

    /// Marks this node as always reachable. Use it when there is no other node to acknowledge
    /// messages.
    pub fn set_standalone(&self) {
        self.confirmed.store(u64::MAX, Ordering::Relaxed);
    }

    /// Returns whether the cluster acknowledged a message sent at or after `at`.
    #[must_use]
    pub fn is_confirmed_since(&self, at: Instant) -> bool {
        self.nanos(at) <= self.confirmed.load(Ordering::Relaxed)
    }

    fn nanos(&self, at: Instant) -> u64 {
        let since: Duration = at.saturating_duration_since(self.base);
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_counts_as_connected_to_the_cluster_up_to_the_send_time_of_its_last_acked_message() {
        let start = crate::test_epoch();
        let reach = Reachability::new(start);
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert!(!reach.is_confirmed_since(at(1)));
        reach.confirm(at(50));
        assert!(reach.is_confirmed_since(at(50)) && !reach.is_confirmed_since(at(51)));
        reach.set_standalone();
        assert!(reach.is_confirmed_since(at(1_000_000)));
        reach.confirm(at(60));
        assert!(reach.is_confirmed_since(at(60)) && !reach.is_confirmed_since(at(61)));
    }
}
