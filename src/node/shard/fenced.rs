//! Restricts media output while the node's lease is expired, because other nodes may take its
//! clients over. The shard then sends only to addresses from which it recently received packets.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::info;

/// How long a shard with an expired lease keeps sending to an address after the last packet from
/// that address.
///
/// It exceeds libwebrtc's 2.5 s ICE check interval on an idle candidate pair. It must elapse before
/// a client can fail over: after 5 s in browsers, or after the signalling ping timeout.
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(3);
/// Period after a process stall in which received packets do not mark a client as active. Those
/// packets may have been queued before another node took the client over.
pub(super) const RECOVERY_PERIOD: Duration = Duration::from_millis(500);
/// Scheduling delay that is treated as a process stall, during which a takeover may have happened.
/// It is below the kernel's 100 ms CPU quota period, so that CPU throttling is detected too.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(60);
/// How long a shard keeps sending after lease expiry if the process has not stalled. This tolerates
/// late lease renewals on a busy host.
pub(super) const LEASE_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of source addresses tracked.
const ADDRESSES_MAX: usize = 64 * 1024;

/// A shard's state after the node's lease expired, when other nodes may take over its participants.
pub(super) struct Fenced {
    /// Time of the lease expiry or of the last stall.
    since: Instant,
    /// Whether the process was suspended or starved of CPU.
    has_stalled: bool,
    /// Whether packets that arrived during a stall may still be unread.
    has_backlog: bool,
    last_received: HashMap<SocketAddr, Instant>,
}

impl Fenced {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            has_stalled: false,
            has_backlog: false,
            last_received: HashMap::new(),
        }
    }

    /// Records the scheduling delay of an event loop iteration. After a stall, no client address
    /// counts as recently active.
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
        self.has_backlog = true;
        self.since = now;
        self.last_received.clear();
    }

    /// Records that all packets queued in the sockets have been read.
    pub(super) fn mark_drained(&mut self) {
        self.has_backlog = false;
    }

    pub(super) fn record_packet(&mut self, now: Instant, from: SocketAddr) {
        let is_new =
            !self.has_backlog && now.saturating_duration_since(self.since) > RECOVERY_PERIOD;
        if is_new
            && (self.last_received.len() < ADDRESSES_MAX || self.last_received.contains_key(&from))
        {
            self.last_received.insert(from, now);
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
