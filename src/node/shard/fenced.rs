//! Restricts media output while this node's lease is expired.
//!
//! Other nodes may take over the clients during that time. The shard therefore sends only to
//! addresses from which a packet has recently arrived. The kernel's timestamp tells that, however late the shard reads it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::info;

/// After the lease expires, a shard sends only to addresses from which it received a packet within
/// this time.
///
/// The value must exceed libwebrtc's ICE check interval of 2.5 s, so that connected clients stay
/// active. It must be shorter than a client's failover time: 5 s in browsers, or the signalling
/// ping timeout.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(3);
/// For this long after a process stall, packets do not mark a client as active. The node learns
/// meanwhile which clients have moved.
pub(super) const RECOVERY_PERIOD: Duration = Duration::from_millis(500);
/// A scheduling delay this long counts as a process stall, during which another node may have taken over
/// sessions. It exceeds the kernel's CPU quota period, so that a throttled node keeps its calls.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(400);
/// How long a shard keeps sending after the node's lease expires, because a busy host may renew the
/// lease late. Does not apply after a process stall.
pub(super) const LEASE_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of source addresses for which a fenced shard records the time of the last packet.
const ADDRESSES_MAX: usize = 64 * 1024;

/// A shard's state after the node's lease expired, when other nodes may take over its participants.
pub(super) struct Fenced {
    /// When the lease expired, or when the process last stalled after that.
    since: Instant,
    /// Whether the process has stalled.
    has_stalled: bool,
    last_received: HashMap<SocketAddr, Instant>,
}

impl Fenced {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            has_stalled: false,
            last_received: HashMap::new(),
        }
    }

    /// Records how late an event loop iteration ran. After a process stall, the shard sends to a
    /// client only once it has heard from that client again.
    pub(super) fn record_delay(&mut self, now: Instant, late: Duration) {
        if late <= STALL_THRESHOLD {
            return;
        }
        if !self.has_stalled {
            info!(
                late_ms = late.as_millis() as u64,
                "process stalled without a lease; sending only to recently active addresses"
            );
        }
        self.has_stalled = true;
        self.since = now;
        self.last_received.clear();
    }

    pub(super) fn record_packet(&mut self, arrived: Instant, from: SocketAddr) {
        if (!self.has_stalled || arrived > self.since + RECOVERY_PERIOD)
            && (self.last_received.len() < ADDRESSES_MAX || self.last_received.contains_key(&from))
        {
            let last = self.last_received.entry(from).or_insert(arrived);
            *last = arrived.max(*last);
        }
    }

    pub(super) fn may_send_to(&self, now: Instant, to: SocketAddr) -> bool {
        if !self.has_stalled && now.saturating_duration_since(self.since) < LEASE_GRACE {
            return true;
        }
        let last_received = self.last_received.get(&to);
        last_received.is_some_and(|at| now.saturating_duration_since(*at) <= ACTIVITY_TIMEOUT)
    }
}

/// Returns the scheduling delay: the time since the previous iteration started, minus the requested
/// `wait`.
pub(super) fn lateness(iteration_start: Instant, wait: Option<Duration>, now: Instant) -> Duration {
    now.saturating_duration_since(iteration_start + wait.unwrap_or_default())
}
