//! Routes traffic through a third node when the direct link between two nodes fails.
//!
//! ```text
//! missed pings ─ indirect ping ─ a node reaches the target ─┬─ shards: relay packets
//!                                                           └─ mesh: connections
//! ```
//!
//! Each end of a link routes its own outbound traffic. Packets are detoured after a few missed
//! pings, which is cheap even if the pings were only late. Connections must be reopened, so they
//! move only once the node is unreachable. Both return when the direct link is stable again.

use flotilla_model::id::NodeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Interval for rechecking that a detour's next hop reaches the target. Routes are also resent to
/// the shards, whose engines may have restarted.
pub const CONFIRM_INTERVAL: Duration = Duration::from_millis(1000);
/// How long the direct link must be healthy before it is used again.
const WELL_FOR: Duration = Duration::from_millis(1000);
/// Maximum number of indirect pings for one node per failure timeout.
const ASKS_PER_BOUND: u32 = 5;

/// The state of the direct link to another node.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Time since the last message on the direct link.
    pub silence: Duration,
    /// Whether the node's process has exited.
    pub is_gone: bool,
    /// The link's RTT.
    pub round_trip: Duration,
}

/// An action for the detour driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Ping the node indirectly through these candidates, listed by increasing RTT.
    Ask(NodeId, Vec<NodeId>),
    /// Route packets for the node through this next hop, or directly if `None`.
    Packets(NodeId, Option<NodeId>),
    /// Route connections to the node through this next hop, or directly if `None`.
    Connections(NodeId, Option<NodeId>),
}

#[derive(Debug)]
struct Way {
    via: Option<NodeId>,
    /// Whether connections are detoured in addition to packets.
    is_whole: bool,
    /// Whether an indirect ping is in flight.
    is_asked: bool,
    /// Earliest time of the next indirect ping.
    ask_at: Instant,
    /// When the direct link became healthy again.
    well_since: Option<Instant>,
}

/// Chooses a next hop for each node whose direct link has failed.
#[derive(Debug)]
pub struct Detours {
    bound: Duration,
    ways: BTreeMap<NodeId, Way>,
}

impl Detours {
    /// Starts with direct routes only. A node that is silent for `bound` is unreachable.
    #[must_use]
    pub fn new(bound: Duration) -> Self {
        Self {
            bound,
            ways: BTreeMap::new(),
        }
    }

    /// Returns the silence after which packets are detoured: two or three missed pings.
    fn suspicious(&self) -> Duration {
        self.bound * 3 / 5
    }

    /// Returns the active detours as (destination, next hop).
    pub fn ways(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let ways = self.ways.iter();
        ways.filter_map(|(node, way)| Some((*node, way.via?)))
    }

    /// Returns whether every direct link was healthy at the last tick.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.ways.is_empty()
    }

    /// Checks all links and returns the resulting indirect pings and route changes.
    pub fn look(&mut self, now: Instant, peers: &BTreeMap<NodeId, Peer>) -> Vec<Step> {
        let mut steps = Vec::new();
        self.ways.retain(|node, way| {
            let is_known = peers.contains_key(node);
            if !is_known && way.via.is_some() {
                steps.push(Step::Packets(*node, None));
            }
            is_known
        });
        let suspicious = self.suspicious();
        for (node, peer) in peers {
            if peer.silence < suspicious && !self.ways.contains_key(node) {
                continue;
            }
            let way = self.ways.entry(*node).or_insert(Way {
                via: None,
                is_whole: false,
                is_asked: false,
                ask_at: now,
                well_since: None,
            });
            if peer.silence < self.bound / 2 {
                let since = *way.well_since.get_or_insert(now);
                if way.via.is_none() && !way.is_asked {
                    self.ways.remove(node);
                } else if now.saturating_duration_since(since) >= WELL_FOR && !way.is_asked {
                    steps.push(Step::Packets(*node, None));
                    if way.is_whole {
                        steps.push(Step::Connections(*node, None));
                    }
                    self.ways.remove(node);
                }
                continue;
            }
            way.well_since = None;
            if let Some(via) = way.via
                && !way.is_whole
                && peer.silence >= self.bound
            {
                way.is_whole = true;
                steps.push(Step::Connections(*node, Some(via)));
            }
            let others = carriers(peers, *node, suspicious);
            let has_lost_carrier = way.via.is_some_and(|via| !others.contains(&via));
            if way.is_asked || (now < way.ask_at && !has_lost_carrier) {
                continue;
            }
            if !peer.is_gone && !others.is_empty() {
                way.is_asked = true;
                steps.push(Step::Ask(*node, others));
            } else {
                steps.extend(way.leave(*node));
            }
        }
        steps
    }

    /// Handles the result of an indirect ping. `hearing` lists the candidates that reach `node`.
    pub fn heard(&mut self, now: Instant, node: NodeId, hearing: &[NodeId]) -> Vec<Step> {
        let Some(way) = self.ways.get_mut(&node) else {
            return Vec::new();
        };
        way.is_asked = false;
        way.ask_at = now + self.bound / ASKS_PER_BOUND;
        let Some(best) = hearing.first() else {
            return way.leave(node);
        };
        way.ask_at = now + CONFIRM_INTERVAL;
        if way.via.is_some_and(|via| hearing.contains(&via)) || way.well_since.is_some() {
            return Vec::new();
        }
        way.via = Some(*best);
        let mut steps = vec![Step::Packets(node, Some(*best))];
        if way.is_whole {
            steps.push(Step::Connections(node, Some(*best)));
        }
        steps
    }
}

impl Way {
    /// Removes the detour and restores the direct routes.
    fn leave(&mut self, node: NodeId) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.via.take().is_some() {
            steps.push(Step::Packets(node, None));
        }
        if std::mem::take(&mut self.is_whole) {
            steps.push(Step::Connections(node, None));
        }
        steps
    }
}

/// Returns the candidate next hops for `node`, by increasing RTT.
fn carriers(peers: &BTreeMap<NodeId, Peer>, node: NodeId, suspicious: Duration) -> Vec<NodeId> {
    let mut carriers: Vec<_> = peers
        .iter()
        .filter(|(id, peer)| **id != node && peer.silence < suspicious)
        .map(|(id, peer)| (peer.round_trip, *id))
        .collect();
    carriers.sort_unstable();
    carriers.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests;
