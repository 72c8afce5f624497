//! Records pings and connection events to track the liveness of other nodes.
//!
//! `node/mesh/ping.rs` updates the [`LivenessTable`], and [`super::detector`] reads it.
//!
//! Two nodes take turns to ping each other. The sender confirms the reply, so three messages prove
//! contact to both nodes:
//!
//! ```text
//! round 0   node 1 ─ ping → node 2 ─ reply → node 1 ─ confirmation → node 2
//! round 1   node 2 ─ ping → node 1 ─ reply → node 2 ─ confirmation → node 1
//! ```
//!
//! In a region without participants, a reply grants a grace period of [`GRACE`] in which silence is
//! not counted. The other node skips its pings during that period. Its lease still expires before
//! it can be declared lost.
//!
//! A node that takes over calls at its CPU limit gets such grace periods too. The kernel delays its pings by
//! several hundred milliseconds, which would otherwise end its lease.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};

use super::delay::Delays;
use crate::pressure::{CpuLimit, Pressure};
use crate::rebalance::MOVE_TIMEOUT;

/// A fault of a node that still responds to pings.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum HealthFault {
    /// The node is healthy.
    #[default]
    None,
    /// A disk write has stalled or failed.
    Disk,
    /// The node has stopped applying committed entries.
    Log,
}

/// The result of an indirect ping, as reported by the node that was asked to ping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The pinging node does not monitor the target, or the request timed out.
    Unknown,
    /// The node responded.
    Heard,
    /// The node has been silent for longer than the failure timeout.
    Silent,
    /// The node's process has exited or restarted: connections were reset and are now refused, or
    /// its boot id has changed.
    Gone,
}

/// Number of consecutive refused connections that prove a crash. One refusal is not enough, because
/// an exiting process may still have other sockets open.
const REFUSALS_MIN: u32 = 2;
/// Age at which a refused connection no longer indicates a crash.
const REFUSAL_AGE: Duration = Duration::from_secs(1);
/// Grace period in which a node may skip pings. Detecting a frozen node can take this much longer.
///
/// Never raise this value. A restarted node assumes that the grace periods it granted earlier were
/// at most this long.
pub const GRACE: Duration = Duration::from_millis(1100);

/// How long a broken ping stream announces a takeover. The log names a crashed node well within that time.
const TAKEOVER_NOTICE: Duration = Duration::from_secs(5);

/// Why a node asks for a grace period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GraceRequest {
    /// Its region has no participants.
    Idle,
    /// It takes over calls at its CPU limit.
    Throttled,
}

/// Results of the pings and connection attempts between this node and one other node.
#[derive(Clone, Copy, Debug)]
pub struct Liveness {
    /// When monitoring of the node started.
    pub since: Instant,
    /// The process incarnation (boot id) that the node reported in its last ping reply.
    pub boot: Option<BootId>,
    /// When the node's last ping, ping reply or acknowledgement of a reply arrived.
    pub last_seen: Option<Instant>,
    /// Send time of this node's newest ping that the peer answered.
    answered: Option<Instant>,
    /// When this node sent its latest acknowledged ping reply.
    confirmed: Option<Instant>,
    /// End of the grace period in which the peer may skip its pings to this node.
    granted_until: Option<Instant>,
    /// End of the grace period in which this node may skip its pings to the peer.
    grace_until: Option<Instant>,
    /// The time up to which a grace period counts as contact. For a throttled node, that is the period's end.
    excused_until: Option<Instant>,
    /// When a [throttled](GraceRequest::Throttled) node next renews its grace period.
    renews_at: Option<Instant>,
    /// When the node's last message arrived on an inter-node link, possibly through a detour.
    pub reached: Option<Instant>,
    /// Send time of the newest link heartbeat that the node answered, possibly through a detour.
    pub echoed: Option<Instant>,
    /// When the stream that carries pings to the node failed, or `None` while it is open.
    pub broke: Option<Instant>,
    /// Number of consecutive refused connections.
    pub refusals: u32,
    /// Time of the last refused connection.
    pub refused_at: Option<Instant>,
    /// The health fault that the node reports, and when it was first reported.
    pub health_fault: Option<(HealthFault, Instant)>,
    /// The pressure in the node's last ping reply. Version 0.1.0 reports none.
    pub pressure: Option<Pressure>,
    /// What that reply said of [`LivenessTable::redirects`].
    pub redirects: bool,
}

impl Liveness {
    /// Creates the record of a node that is monitored from `now`.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        Self {
            since: now,
            boot: None,
            last_seen: None,
            answered: None,
            confirmed: None,
            granted_until: None,
            grace_until: None,
            excused_until: None,
            renews_at: None,
            reached: None,
            echoed: None,
            broke: None,
            refusals: 0,
            refused_at: None,
            health_fault: None,
            pressure: None,
            redirects: false,
        }
    }

    /// Returns whether the node's process has exited: its stream was reset and new connections are
    /// refused. Refusals alone are not enough, because a firewall can also cause them.
    #[must_use]
    pub fn is_gone(&self, now: Instant) -> bool {
        self.broke.is_some()
            && self.refusals >= REFUSALS_MIN
            && self
                .refused_at
                .is_some_and(|at| now.saturating_duration_since(at) < REFUSAL_AGE)
    }

    /// Returns the last time at which the peer certainly considered this node alive. This is
    /// normally the send time of the newest message that the peer acknowledged. A ping that the
    /// peer allowed this node to skip also counts. For a throttled node, that can lie in the future.
    #[must_use]
    pub fn contact(&self) -> Option<Instant> {
        self.answered.max(self.confirmed).max(self.excused_until)
    }

    /// Returns whether the ping stream is open, and [`Self::contact`] is less than `within` ago.
    #[must_use]
    pub fn answers(&self, now: Instant, within: Duration) -> bool {
        let is_recent = |sent| now.saturating_duration_since(sent) < within;
        self.broke.is_none() && self.contact().is_some_and(is_recent)
    }

    /// Returns whether this node may skip its next ping. Two nodes take turns pinging each other,
    /// one ping per `interval`.
    ///
    /// Skipping requires that the other node answered the previous ping and sends its own pings on
    /// schedule.
    #[must_use]
    pub fn may_skip_ping(&self, interval: Duration, now: Instant) -> bool {
        let age = |sent: Option<Instant>| sent.map(|sent| now.saturating_duration_since(sent));
        let is_turn = |age: Duration| age.min(age.abs_diff(interval * 2)) < interval / 3;
        self.broke.is_none()
            && age(self.answered).is_some_and(|age| age < interval * 3 / 2)
            && age(self.confirmed).is_some_and(is_turn)
    }

    /// Returns when the node's last message arrived, or when monitoring started if that is later.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.last_seen
            .map_or(self.since, |last_seen| last_seen.max(self.since))
    }

    /// Returns the start of the node's failure timeout. If the node has permission to skip pings,
    /// the timeout starts when that permission expires.
    #[must_use]
    pub fn silent_from(&self) -> Instant {
        self.last().max(self.granted_until.unwrap_or(self.since))
    }
}

/// Returns true if no node of this region serves a participant or a viewer.
#[must_use]
pub fn is_idle(state: &State) -> bool {
    !state.nodes.keys().any(|node| state.has_clients_at(*node))
}

/// Returns whether it is the turn of `own` to ping `other`. The two nodes swap turns every
/// `interval`. `wall` is the Unix time, which is rounded to the nearest interval.
#[must_use]
pub fn has_turn(own: NodeId, other: NodeId, interval: Duration, wall: Duration) -> bool {
    let round = (wall + interval / 2).as_nanos() / interval.as_nanos().max(1);
    round.is_multiple_of(2) == (own < other)
}

/// A request to check a node's liveness on behalf of another node, as in SWIM.
#[derive(Clone, Copy, Debug)]
pub struct IndirectPing {
    /// The node to check.
    pub node: NodeId,
    /// The process incarnation to check. A different boot id means that the node has restarted.
    pub boot: BootId,
    /// Time without a message after which the node is reported as silent.
    pub failure_timeout: Duration,
    /// Timeout for the response.
    pub within: Duration,
    /// When the request arrived.
    pub received_at: Instant,
}

/// The liveness records of all other nodes, and this process's scheduling delays.
#[derive(Clone, Default)]
pub struct LivenessTable {
    peers: BTreeMap<NodeId, Liveness>,
    delays: Delays,
    is_idle: bool,
    own_fault: HealthFault,
    /// The pressure that this node reports.
    pub own_pressure: Pressure,
    /// When this node, without its lease, last asked its clients to resume elsewhere.
    pub redirected_at: Option<Instant>,
    /// How this node's CPU limit affects it.
    pub cpu_limit: CpuLimit,
}

impl LivenessTable {
    /// Returns the records of all monitored nodes.
    #[must_use]
    pub const fn all(&self) -> &BTreeMap<NodeId, Liveness> {
        &self.peers
    }

    /// Returns the record of one node.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&Liveness> {
        self.peers.get(&node)
    }

    /// Returns the result of this node's health check.
    #[must_use]
    pub const fn own_fault(&self) -> HealthFault {
        self.own_fault
    }

    /// Records the result of this node's health check.
    pub const fn set_own_fault(&mut self, fault: HealthFault) {
        self.own_fault = fault;
    }

    /// Returns whether the healthy nodes outnumber the unhealthy ones, this node included. Otherwise the fault
    /// is probably common to all, and a takeover would not help. A report older than `within` does not count.
    #[must_use]
    pub fn is_mostly_healthy(&self, now: Instant, within: Duration) -> bool {
        let running = self.peers.values().filter(|peer| !peer.is_gone(now));
        let is_healthy =
            |peer: &Liveness| peer.health_fault.is_none() || self.silence(peer, now) >= within;
        let all = running
            .map(is_healthy)
            .chain([self.own_fault == HealthFault::None]);
        all.map(|is_healthy| if is_healthy { 1 } else { -1 })
            .sum::<i32>()
            > 0
    }

    /// Starts monitoring a node.
    pub fn insert(&mut self, node: NodeId, now: Instant) {
        self.peers.entry(node).or_insert_with(|| Liveness::new(now));
    }

    /// Stops monitoring a node.
    pub fn remove(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Records a tick of a timer with period `expected`. If the tick is late, the delay does not
    /// count toward any node's failure timeout.
    pub fn tick(&mut self, now: Instant, expected: Duration) {
        self.delays.tick(now, expected);
    }

    /// Returns how long a node has been silent, excluding this process's scheduling delays.
    #[must_use]
    pub fn silence(&self, peer: &Liveness, now: Instant) -> Duration {
        let last = peer.silent_from();
        let own = self.delays.since(last);
        now.saturating_duration_since(last).saturating_sub(own)
    }

    /// Returns how much to extend the failure timeout after a recent scheduling delay of this
    /// process. The same delay may have affected other nodes.
    #[must_use]
    pub fn allowance(&self, now: Instant) -> Duration {
        self.delays.allowance(now)
    }

    /// Returns whether all peers answer or are down, and this process had no recent scheduling delay.
    ///
    /// A peer is down after ten times `within` without any message. Its timeouts have expired by then,
    /// and the survivors need their CPU time for its calls.
    ///
    /// At the CPU limit, delays are usual, and faster timers would only lengthen them. A peer then has twice the time.
    #[must_use]
    pub fn is_steady(&self, now: Instant, within: Duration) -> bool {
        let is_down = |peer: &Liveness| {
            let heard = peer.silent_from().max(peer.reached.unwrap_or(peer.since));
            now.saturating_duration_since(heard) >= within * 10
        };
        let is_at_limit = self.cpu_limit != CpuLimit::Below;
        let within = within * (1 + u32::from(is_at_limit));
        (self.peers.values()).all(|peer| peer.answers(now, within) || is_down(peer))
            && (is_at_limit || self.delays.recent(now).next().is_none())
    }

    /// Returns whether every peer [answers](Liveness::answers).
    #[must_use]
    pub fn all_answer(&self, now: Instant, within: Duration) -> bool {
        self.peers.values().all(|peer| peer.answers(now, within))
    }

    /// Returns why this node asks the others for permission to skip pings, if it does.
    /// With a long ping `interval`, there is nothing to skip.
    #[must_use]
    pub fn wants_grace(&self, interval: Duration, now: Instant) -> Option<GraceRequest> {
        if interval >= GRACE / 2 {
            None
        } else if self.is_throttled(now) {
            Some(GraceRequest::Throttled)
        } else {
            self.is_idle.then_some(GraceRequest::Idle)
        }
    }

    /// Whether this node takes over calls at its CPU limit. A crashed node's clients resume before the log names it.
    fn is_throttled(&self, now: Instant) -> bool {
        let has_crashed = |peer: &Liveness| peer.broke.is_some_and(|at| now < at + TAKEOVER_NOTICE);
        match self.cpu_limit {
            CpuLimit::Below => false,
            CpuLimit::Reached => self.peers.values().any(has_crashed),
            CpuLimit::Takeover => true,
        }
    }

    /// Whether this node has neither participants nor another node to watch.
    #[must_use]
    pub fn is_idle_alone(&self) -> bool {
        self.is_idle && self.peers.is_empty()
    }

    /// Records whether the region has no participants ([`is_idle`]). Nodes of an idle region may
    /// skip pings. A stale `true` delays failure detection, but leases stay safe.
    pub const fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// Allows `node` to pause its pings, and returns the length of the pause. Returns `None` if
    /// `node` takes the region for idle, but this node sees participants.
    pub fn grant_grace(
        &mut self,
        node: NodeId,
        boot: BootId,
        request: GraceRequest,
        now: Instant,
    ) -> Option<Duration> {
        let peer = self.peers.get_mut(&node)?;
        let is_justified = self.is_idle || request == GraceRequest::Throttled;
        (is_justified && peer.boot == Some(boot)).then(|| {
            peer.granted_until = Some(now + GRACE);
            GRACE
        })
    }

    /// Delays each node's failure timeout by [`GRACE`]. Call this at startup.
    /// Before it restarted, this node may have allowed the others to skip pings for that long.
    pub fn honor_previous_grace(&mut self) {
        for peer in self.peers.values_mut() {
            peer.granted_until = peer.granted_until.max(Some(peer.since + GRACE));
        }
    }

    /// Starts a grace period in which this node need not ping `node`.
    ///
    /// The period starts at `sent`, when this node requested it in a ping. It lasts 90% of
    /// `length`, to allow for clock drift. An unhealthy node is still pinged, because only a ping
    /// reply reports its recovery.
    pub fn begin_grace(&mut self, node: NodeId, sent: Instant, length: Duration) {
        let is_throttled = self.is_throttled(sent);
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.answered == Some(sent)
            && peer.health_fault.is_none()
        {
            peer.grace_until = Some(sent + length.min(GRACE) * 9 / 10);
            // A throttled node's timer is too late to record each skipped ping.
            if is_throttled {
                peer.excused_until = peer.excused_until.max(peer.grace_until);
            }
        }
    }

    /// Returns whether `node` currently allows this node to skip pings. If so, records the skipped
    /// ping as successful, so that the lease is still renewed.
    ///
    /// A throttled node pings after a third of the period, so that the reply may take the rest.
    pub fn use_grace(&mut self, node: NodeId, now: Instant) -> bool {
        let is_throttled = self.is_throttled(now);
        let holds = |peer: &&mut Liveness| peer.grace_until.is_some_and(|until| now < until);
        match self.peers.get_mut(&node).filter(holds) {
            Some(peer) if is_throttled => {
                let skips = peer.renews_at.is_some_and(|at| now < at);
                if !skips {
                    peer.renews_at = Some(now + GRACE / 3);
                }
                skips
            }
            Some(peer) if self.is_idle => {
                peer.excused_until = peer.excused_until.max(Some(now));
                true
            }
            _ => false,
        }
    }

    /// Resumes pinging `node`. Pings pause in a grace period, but [`LivenessTable::find`] needs a recent reply.
    pub fn end_grace(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.grace_until = None;
        }
    }

    /// Records a ping received from a node.
    pub fn record_ping(&mut self, node: NodeId, boot: BootId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.boot.is_none_or(|known| known == boot)
        {
            peer.last_seen = Some(now);
        }
    }

    /// Records a message received on an inter-node link, possibly through a detour. If the message
    /// answers a heartbeat, `echo` is that heartbeat's send time.
    pub fn record_link_message(
        &mut self,
        node: NodeId,
        boot: BootId,
        echo: Option<Instant>,
        now: Instant,
    ) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.boot.is_none_or(|known| known == boot)
        {
            peer.reached = Some(now);
            // Ignore an echoed timestamp that lies in the future.
            peer.echoed = peer.echoed.max(echo.filter(|sent| *sent <= now));
        }
    }

    /// Records whether `node` refused a connection attempt.
    pub fn record_probe(&mut self, node: NodeId, refused: bool, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node) {
            if refused {
                peer.refusals = peer.refusals.saturating_add(1);
                peer.refused_at = Some(now);
            } else {
                peer.refusals = 0;
            }
        }
    }

    /// Records that the ping stream to a node broke.
    pub fn record_broken_stream(&mut self, node: NodeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.broke = Some(now);
            peer.grace_until = None;
        }
    }

    /// Records a node's reply to the ping sent at `sent`.
    pub fn record_reply(
        &mut self,
        node: NodeId,
        boot: BootId,
        sent: Instant,
        health_fault: HealthFault,
        now: Instant,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.boot = Some(boot);
        peer.last_seen = Some(now);
        // Ignore an echoed timestamp that lies in the future.
        if sent <= now {
            peer.answered = peer.answered.max(Some(sent));
        }
        peer.broke = None;
        peer.refusals = 0;
        peer.health_fault = match health_fault {
            HealthFault::None => None,
            health_fault => Some(match peer.health_fault {
                Some((known, since)) if known == health_fault => (known, since),
                _ => (health_fault, now),
            }),
        };
    }

    /// Whether the clients that this node has asked to resume elsewhere may still be on their way.
    #[must_use]
    pub fn redirects(&self, now: Instant) -> bool {
        self.redirected_at.is_some_and(|at| now < at + MOVE_TIMEOUT)
    }

    /// Records the pressure in a node's ping reply, and whether that node [redirects](Self::redirects) its clients.
    pub fn record_pressure(&mut self, node: NodeId, pressure: Option<Pressure>, redirects: bool) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.pressure = pressure;
            peer.redirects = redirects;
        }
    }

    /// Records that `node` received this node's reply to a ping. `sent` is the reply's send time,
    /// and `interval` is the ping interval.
    ///
    /// This helps renew the lease only if `node` also answered a ping from this node in the last
    /// two intervals. A node with broken outbound connections thus still loses its lease.
    pub fn record_confirmation(
        &mut self,
        node: NodeId,
        boot: BootId,
        sent: Instant,
        interval: Duration,
        now: Instant,
    ) {
        self.record_ping(node, boot, now);
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.boot == Some(boot)
            && peer.answered.is_some_and(|own| sent < own + interval * 2)
            && sent <= now
        {
            peer.confirmed = peer.confirmed.max(Some(sent));
        }
    }

    /// Returns the result of an indirect ping, or `None` while it is undecided and has not timed
    /// out.
    #[must_use]
    pub fn find(&self, request: &IndirectPing, now: Instant) -> Option<Finding> {
        let Some(peer) = self.of(request.node) else {
            return Some(Finding::Unknown);
        };
        if peer.is_gone(now) || peer.boot.is_some_and(|other| other != request.boot) {
            return Some(Finding::Gone);
        }
        // Only a message that arrives after the request proves liveness.
        if peer
            .last_seen
            .is_some_and(|last_seen| last_seen >= request.received_at)
        {
            return Some(Finding::Heard);
        }
        if self.silence(peer, now) >= request.failure_timeout {
            return Some(Finding::Silent);
        }
        (now.saturating_duration_since(request.received_at) >= request.within)
            .then_some(Finding::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_counts_as_crashed_only_if_its_connection_broke_and_it_refuses_reconnects() {
        let now = Instant::now();
        let mut peer = Liveness::new(now);
        peer.refusals = 5;
        peer.refused_at = Some(now);
        assert!(!peer.is_gone(now), "it was never connected");
        peer.broke = Some(now);
        assert!(peer.is_gone(now));
        assert!(!peer.is_gone(now + REFUSAL_AGE), "that was long ago");
        peer.refusals = 1;
        assert!(!peer.is_gone(now), "once may be chance");
    }

    #[test]
    fn cluster_counts_as_stable_only_if_all_nodes_answer_pings_and_this_node_has_not_stalled() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let node = NodeId(2);
        let is_steady = |table: &LivenessTable, at| table.is_steady(start + ms(at), ms(150));
        let answer = |table: &mut LivenessTable, at| {
            let at = start + ms(at);
            table.record_reply(node, BootId(7), at, HealthFault::None, at);
        };
        let mut table = LivenessTable::default();
        table.insert(node, start);
        assert!(!is_steady(&table, 0), "it has never answered");
        answer(&mut table, 0);
        assert!(is_steady(&table, 100));
        table.record_ping(node, BootId(7), start + ms(190));
        assert!(!is_steady(&table, 200), "its own pings are no answers");
        answer(&mut table, 200);
        table.record_broken_stream(node, start + ms(210));
        assert!(!is_steady(&table, 210));
        table.tick(start + ms(300), ms(100));
        table.tick(start + ms(430), ms(100));
        answer(&mut table, 3_400);
        assert!(!is_steady(&table, 3_400), "this process was late");
        table.cpu_limit = CpuLimit::Reached;
        assert!(is_steady(&table, 3_400), "delays are usual at the limit");
        assert!(is_steady(&table, 3_690));
        assert!(!is_steady(&table, 3_700), "the peer is late even so");
        table.cpu_limit = CpuLimit::Below;
        assert!(is_steady(&table, 3_500));
        assert!(!is_steady(&table, 4_850));
        assert!(is_steady(&table, 4_900), "the node is down");
        assert!(!table.all_answer(start + ms(4_900), ms(150)));
        table.record_link_message(node, BootId(7), None, start + ms(5_000));
        assert!(!is_steady(&table, 5_000), "a detour reaches it");
    }

    const INTERVAL: Duration = Duration::from_millis(100);

    /// Builds a liveness table in which node 2 answered pings at 0 and 200 ms, and acknowledged a
    /// ping reply at `confirmed` ms.
    fn taking_turns(start: Instant, confirmed: u64) -> LivenessTable {
        let node = NodeId(2);
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = LivenessTable::default();
        table.insert(node, start);
        table.record_reply(node, BootId(7), at(0), HealthFault::None, at(0));
        table.record_confirmation(node, BootId(7), at(confirmed), INTERVAL, at(confirmed));
        table.record_reply(node, BootId(7), at(200), HealthFault::None, at(200));
        table
    }

    #[test]
    fn each_of_two_nodes_may_skip_a_liveness_ping_after_being_pinged_by_the_other() {
        let turns = |own, other| {
            [7_000, 7_099, 7_230, 7_301].map(|wall| {
                let wall = Duration::from_millis(wall);
                has_turn(NodeId(own), NodeId(other), INTERVAL, wall)
            })
        };
        assert_eq!(turns(1, 5), [true, false, true, false]);
        assert_eq!(turns(5, 1), [false, true, false, true]);
    }

    #[test]
    fn node_skips_a_ping_only_while_it_and_the_other_node_ping_each_other_alternately() {
        let start = Instant::now();
        let node = NodeId(2);
        let at = |ms| start + Duration::from_millis(ms);
        let skips = |table: &LivenessTable, ms| table.peers[&node].may_skip_ping(INTERVAL, at(ms));
        assert!(skips(&taking_turns(start, 100), 300));
        assert!(!skips(&taking_turns(start, 150), 300), "its clock differs");
        assert!(
            !skips(&taking_turns(start, 0), 300),
            "both ping in the same round"
        );

        let mut table = taking_turns(start, 100);
        table.record_confirmation(node, BootId(7), at(295), INTERVAL, at(295));
        assert!(skips(&table, 300), "its ping came a little early");
        assert!(!skips(&table, 500), "the own ping at 400 ms has no answer");
        table.record_reply(node, BootId(7), at(600), HealthFault::None, at(600));
        assert!(!skips(&table, 700), "it missed its turn at 500 ms");

        let mut table = taking_turns(start, 100);
        table.record_broken_stream(node, at(250));
        assert!(!skips(&table, 300));
    }

    #[test]
    fn peer_ack_counts_toward_the_node_lease_only_if_the_peer_recently_answered_a_ping() {
        let start = Instant::now();
        let node = NodeId(2);
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = taking_turns(start, 100);
        table.record_broken_stream(node, at(250));
        let mut contact_after = |boot, sent, now| {
            table.record_confirmation(node, BootId(boot), at(sent), INTERVAL, at(now));
            table.peers[&node].contact()
        };
        assert_eq!(contact_after(8, 300, 301), Some(at(200)), "another boot id");
        assert_eq!(contact_after(7, 310, 302), Some(at(200)), "from the future");
        assert_eq!(contact_after(7, 300, 340), Some(at(300)));
        assert_eq!(
            contact_after(7, 500, 501),
            Some(at(300)),
            "no answer between"
        );
        assert_eq!(table.peers[&node].last_seen, Some(at(501)));
        assert!(
            table.peers[&node].broke.is_some(),
            "the outbound stream stays broken"
        );
    }

    /// Builds a liveness table for an idle region. Node 2 allows this node to skip pings, beginning
    /// at `start`.
    fn in_grace_period(start: Instant) -> LivenessTable {
        let mut table = LivenessTable::default();
        table.set_idle(true);
        table.insert(NodeId(2), start);
        table.record_reply(NodeId(2), BootId(7), start, HealthFault::None, start);
        table.begin_grace(NodeId(2), start, GRACE);
        table
    }

    #[test]
    fn idle_node_resumes_pings_shortly_before_the_pause_allowed_by_its_peer_ends() {
        let start = Instant::now();
        let node = NodeId(2);
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = in_grace_period(start);
        table.begin_grace(node, start, GRACE * 100);
        table.begin_grace(node, at(5_000), GRACE);
        assert!(table.use_grace(node, at(900)));
        assert!(!table.use_grace(node, at(1_000)));
        assert_eq!(table.peers[&node].contact(), Some(at(900)));
    }

    #[test]
    fn node_at_its_cpu_limit_asks_for_grace_only_during_a_takeover() {
        let start = Instant::now();
        for (limit, crashed_ago, asks) in [
            (CpuLimit::Below, Some(INTERVAL), false),
            (CpuLimit::Reached, None, false),
            (CpuLimit::Reached, Some(INTERVAL), true),
            (CpuLimit::Reached, Some(TAKEOVER_NOTICE), false),
            (CpuLimit::Takeover, None, true),
        ] {
            let mut table = in_grace_period(start);
            table.set_idle(false);
            table.cpu_limit = limit;
            if crashed_ago.is_some() {
                table.record_broken_stream(NodeId(2), start);
            }
            let expected = asks.then_some(GraceRequest::Throttled);
            let now = start + crashed_ago.unwrap_or_default();
            assert_eq!(table.wants_grace(INTERVAL, now), expected, "{limit:?}");
        }
    }

    #[test]
    fn throttled_node_has_contact_while_its_peer_counts_no_silence_and_renews_that_early() {
        let start = Instant::now();
        let node = NodeId(2);
        let boot = BootId(7);
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = in_grace_period(start);
        table.set_idle(false);
        let granted = table.grant_grace(node, boot, GraceRequest::Throttled, start);
        table.cpu_limit = CpuLimit::Takeover;
        table.begin_grace(node, start, granted.expect("a busy peer grants it too"));
        let peer = table.peers[&node];
        assert_eq!(peer.contact(), Some(at(990)));
        assert_eq!(peer.silent_from(), at(1_100));
        let pings = (1..=11).filter(|tick| !table.use_grace(node, at(tick * 100)));
        assert_eq!(Vec::from_iter(pings), [1, 5, 9, 10, 11]);
        assert_eq!(table.peers[&node].contact(), Some(at(990)), "no reply came");
    }

    #[test]
    fn paused_liveness_pings_restart_on_client_join_indirect_ping_or_node_connection_failure() {
        let start = Instant::now();
        let node = NodeId(2);
        let mut tables = [
            in_grace_period(start),
            in_grace_period(start),
            in_grace_period(start),
        ];
        tables[0].set_idle(false);
        tables[1].end_grace(node);
        tables[2].record_broken_stream(node, start);
        for mut table in tables {
            assert!(!table.use_grace(node, start + INTERVAL));
            assert_eq!(table.peers[&node].contact(), Some(start));
        }
    }

    #[test]
    fn node_keeps_pinging_an_unhealthy_node_even_when_the_region_has_no_participants() {
        let start = Instant::now();
        let node = NodeId(2);
        let mut table = in_grace_period(start);
        assert_eq!(table.wants_grace(INTERVAL, start), Some(GraceRequest::Idle));
        assert_eq!(table.wants_grace(INTERVAL * 10, start), None);
        let next = start + GRACE;
        table.record_reply(node, BootId(7), next, HealthFault::Disk, next);
        table.begin_grace(node, next, GRACE);
        assert!(!table.use_grace(node, next + INTERVAL));
    }

    #[test]
    fn agreed_pause_in_pings_between_idle_nodes_does_not_count_toward_the_failure_timeout() {
        let start = Instant::now();
        let node = NodeId(2);
        let silence =
            |table: &LivenessTable| table.silence(&table.peers[&node], start + GRACE + INTERVAL);
        let mut table = in_grace_period(start);
        assert_eq!(
            table.grant_grace(node, BootId(8), GraceRequest::Idle, start),
            None,
            "another boot id"
        );
        assert_eq!(silence(&table), GRACE + INTERVAL);
        assert_eq!(
            table.grant_grace(node, BootId(7), GraceRequest::Idle, start),
            Some(GRACE)
        );
        table.set_idle(false);
        assert_eq!(
            table.grant_grace(node, BootId(7), GraceRequest::Idle, start + INTERVAL),
            None
        );
        assert_eq!(
            silence(&table),
            INTERVAL,
            "the first grace period still runs"
        );

        let mut next_start = LivenessTable::default();
        next_start.insert(node, start);
        next_start.honor_previous_grace();
        assert_eq!(silence(&next_start), INTERVAL);
    }

    #[test]
    fn region_is_reported_idle_when_none_of_its_nodes_serves_a_participant() {
        let mut state = crate::fixture::World::new().state;
        assert!(!is_idle(&state));
        state.nodes.remove(&NodeId(1));
        assert!(is_idle(&state));
    }

    #[test]
    fn pings_from_another_process_incarnation_are_ignored() {
        let now = Instant::now();
        let mut table = LivenessTable::default();
        table.insert(NodeId(2), now);
        table.record_reply(NodeId(2), BootId(7), now, HealthFault::None, now);
        let later = now + Duration::from_secs(1);
        let last_seen = |table: &LivenessTable| table.of(NodeId(2)).and_then(|peer| peer.last_seen);
        table.record_ping(NodeId(2), BootId(8), later);
        assert_eq!(last_seen(&table), Some(now));
        table.record_ping(NodeId(2), BootId(7), later);
        assert_eq!(last_seen(&table), Some(later));
        table.record_ping(NodeId(3), BootId(1), later);
        assert!(table.of(NodeId(3)).is_none(), "no such node");
    }

    #[test]
    fn request_to_probe_another_node_is_answered_once_its_liveness_is_known_or_on_timeout() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let request = |boot| IndirectPing {
            node: NodeId(2),
            boot: BootId(boot),
            failure_timeout: ms(500),
            within: ms(200),
            received_at: start + ms(100),
        };
        let mut table = LivenessTable::default();
        table.insert(NodeId(2), start);
        table.record_reply(NodeId(2), BootId(7), start, HealthFault::None, start);
        assert_eq!(table.find(&request(7), start + ms(150)), None);
        assert_eq!(
            table.find(&request(8), start + ms(150)),
            Some(Finding::Gone)
        );
        let late = table.find(&request(7), start + ms(300));
        assert_eq!(late, Some(Finding::Unknown));
        let silent = table.find(&request(7), start + ms(500));
        assert_eq!(silent, Some(Finding::Silent));
        table.record_ping(NodeId(2), BootId(7), start + ms(110));
        let last_seen = table.find(&request(7), start + ms(150));
        assert_eq!(last_seen, Some(Finding::Heard));
    }
}
