//! Records pings and connection events to track the liveness of other nodes.
//!
//! `node/mesh/ping.rs` updates the [`LivenessTable`], and [`super::detector`] reads it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, NodeId};

use super::delay::Delays;
use crate::pressure::Pressure;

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
/// For how long a node of 0.2.0 lets its peers skip their pings. A starting node counts no silence in that time,
/// because its previous process may have allowed it.
const PREVIOUS_GRACE: Duration = Duration::from_millis(1100);

/// Results of the pings and connection attempts between this node and one other node.
#[derive(Clone, Copy, Debug)]
pub struct Liveness {
    /// When monitoring of the node started.
    pub since: Instant,
    /// The process incarnation (boot id) that the node reported in its last ping reply.
    pub boot: Option<BootId>,
    /// When the node's last ping or ping reply arrived.
    pub last_seen: Option<Instant>,
    /// Send time of this node's newest ping that the peer answered. The peer certainly considered this node alive then.
    pub answered: Option<Instant>,
    /// The end of [`PREVIOUS_GRACE`].
    granted_until: Option<Instant>,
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
    /// The pressure in the node's last ping reply.
    pub pressure: Option<Pressure>,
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
            granted_until: None,
            reached: None,
            echoed: None,
            broke: None,
            refusals: 0,
            refused_at: None,
            health_fault: None,
            pressure: None,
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

    /// Returns whether the ping stream is open, and [`Self::answered`] is less than `within` ago.
    #[must_use]
    pub fn answers(&self, now: Instant, within: Duration) -> bool {
        let is_recent = |sent| now.saturating_duration_since(sent) < within;
        self.broke.is_none() && self.answered.is_some_and(is_recent)
    }

    /// Returns when the node's last message arrived, or when monitoring started if that is later.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.last_seen
            .map_or(self.since, |last_seen| last_seen.max(self.since))
    }

    /// Returns the start of the node's failure timeout.
    #[must_use]
    pub fn silent_from(&self) -> Instant {
        self.last().max(self.granted_until.unwrap_or(self.since))
    }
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
    own_fault: HealthFault,
    /// The pressure that this node reports.
    pub own_pressure: Pressure,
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
    #[must_use]
    pub fn is_steady(&self, now: Instant, within: Duration) -> bool {
        let is_down = |peer: &Liveness| {
            let heard = peer.silent_from().max(peer.reached.unwrap_or(peer.since));
            now.saturating_duration_since(heard) >= within * 10
        };
        (self.peers.values()).all(|peer| peer.answers(now, within) || is_down(peer))
            && self.delays.recent(now).next().is_none()
    }

    /// Returns whether every peer [answers](Liveness::answers).
    #[must_use]
    pub fn all_answer(&self, now: Instant, within: Duration) -> bool {
        self.peers.values().all(|peer| peer.answers(now, within))
    }

    /// Whether this node has no other node to watch.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.peers.is_empty()
    }

    /// Delays the failure timeout of each newly monitored node, which may still skip its pings by the leave of version 0.2.0.
    pub fn honor_previous_grace(&mut self) {
        for peer in self.peers.values_mut() {
            peer.granted_until = Some(peer.since + PREVIOUS_GRACE);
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

    /// Records the pressure in a node's ping reply.
    pub fn record_pressure(&mut self, node: NodeId, pressure: Pressure) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.pressure = Some(pressure);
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
        assert!(is_steady(&table, 3_500));
        assert!(!is_steady(&table, 4_850));
        assert!(is_steady(&table, 4_900), "the node is down");
        assert!(!table.all_answer(start + ms(4_900), ms(150)));
        table.record_link_message(node, BootId(7), None, start + ms(5_000));
        assert!(!is_steady(&table, 5_000), "a detour reaches it");
    }

    #[test]
    fn starting_node_counts_no_silence_while_its_peer_may_skip_pings() {
        let start = Instant::now();
        let late = Duration::from_millis(100);
        let mut table = LivenessTable::default();
        table.insert(NodeId(2), start);
        table.honor_previous_grace();
        let silence = table.silence(&table.peers[&NodeId(2)], start + PREVIOUS_GRACE + late);
        assert_eq!(silence, late);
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
