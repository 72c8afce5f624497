//! Which addresses a shard still sends to while its node has no lease. The shard's thread owns this.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tracing::info;

/// While this node's lease does not hold, a client or node that was heard from this recently is still
/// served: it is, by whom it chose. libwebrtc checks its path every 2.5 s when it has nothing else to send.
/// Less than after which a client that hears nothing looks for another node: browsers give a path up after 5 s,
/// signalling its connection after its timeout for pings. When the way to it is free again it may be served there.
const HEARD_MAX: Duration = Duration::from_secs(3);
/// Datagrams that were waiting while the process was stopped are no sign of that: until all of them have been
/// read, and every turn has been in time for this long, none is taken for one. A process with a few milliseconds
/// of processor in each tenth of a second never gets there.
pub(super) const WAKING: Duration = Duration::from_millis(500);
/// A thread that woke up this much too late was stopped, and with it the process, or has hardly any processor:
/// others may have decided meanwhile, or a client have left without its session having come to read that.
/// Less than a process without its share waits for the next period of the kernel's quota (100 ms).
pub(super) const STOPPED: Duration = Duration::from_millis(60);
/// How long a lease may have ended before it matters to a process that ran all the time: on a busy
/// machine its renewal is late now and then.
pub(super) const LATE_MAX: Duration = Duration::from_secs(1);
/// Addresses remembered as heard from.
const HEARD_ADDRESSES_MAX: usize = 64 * 1024;

/// The node's lease has ended: others may serve whom this shard served.
pub(super) struct Lapsed {
    /// Since when, or when a turn was late last.
    since: Instant,
    /// The process was stopped, or had to wait for the processor.
    was_stopped: bool,
    /// What had come while it was stopped has not all been read.
    has_backlog: bool,
    heard: HashMap<SocketAddr, Instant>,
}

impl Lapsed {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            was_stopped: false,
            has_backlog: false,
            heard: HashMap::new(),
        }
    }

    /// A turn begins, `late` by so much. If that is long, what waits in the sockets came meanwhile.
    pub(super) fn turn(&mut self, now: Instant, late: Duration) {
        if late <= STOPPED {
            return;
        }
        if !self.was_stopped {
            info!(
                late_ms = late.as_millis() as u64,
                "this process was stopped: serving only whom it still hears"
            );
        }
        self.was_stopped = true;
        self.has_backlog = true;
        self.since = now;
        self.heard.clear();
    }

    /// There was nothing left to read.
    pub(super) fn drained(&mut self) {
        self.has_backlog = false;
    }

    pub(super) fn hear(&mut self, now: Instant, from: SocketAddr) {
        let is_new = !self.has_backlog && now.saturating_duration_since(self.since) > WAKING;
        if is_new && (self.heard.len() < HEARD_ADDRESSES_MAX || self.heard.contains_key(&from)) {
            self.heard.insert(from, now);
        }
    }

    pub(super) fn serves(&self, now: Instant, to: SocketAddr) -> bool {
        if !self.was_stopped && now.saturating_duration_since(self.since) < LATE_MAX {
            return true;
        }
        let heard = self.heard.get(&to);
        heard.is_some_and(|at| now.saturating_duration_since(*at) <= HEARD_MAX)
    }
}

/// How much later than it should be it is, when a turn begins: counted from when the one before looked at
/// the clock, wherever the thread was stopped since. `wait` was asked for in between.
pub(super) fn lateness(turned: Instant, wait: Option<Duration>, now: Instant) -> Duration {
    now.saturating_duration_since(turned + wait.unwrap_or_default())
}
