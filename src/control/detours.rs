//! Routes traffic through a third node when the direct link between two nodes fails.
//!
//! An indirect ping finds a third node that reaches the target. Each end of the link reroutes its
//! own outbound traffic.
//!
//! Media packets take the detour after a few missed pings, because rerouting them is cheap.
//! Connections must be reopened, so they take it only once the target is unreachable. All traffic
//! returns to the direct link when that link is stable again.

use flotilla_model::id::NodeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Interval for rechecking that a detour's intermediate node still reaches the destination. Detours
/// are also resent to the media shards at this interval, in case a shard's engine has restarted.
pub const CONFIRM_INTERVAL: Duration = Duration::from_millis(1000);
/// How long the direct link to a node must be healthy before its detour is removed.
const HEALTHY_FOR: Duration = Duration::from_millis(1000);
/// Maximum number of indirect pings (pings through a third node) per target within one failure
/// timeout.
const PROBES_PER_TIMEOUT: u32 = 5;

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

/// An action that [`Detours`] asks its caller to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Ping the node indirectly through these candidates, listed by increasing RTT.
    IndirectPing(NodeId, Vec<NodeId>),
    /// Send relayed media packets for the node through this next hop, or directly if `None`.
    Packets(NodeId, Option<NodeId>),
    /// Route inter-node connections to the node through this next hop, or directly if `None`.
    Connections(NodeId, Option<NodeId>),
}

#[derive(Debug)]
struct Route {
    via: Option<NodeId>,
    /// Whether inter-node connections use the detour too, rather than only relayed media packets.
    includes_connections: bool,
    /// Whether an indirect ping is in flight.
    is_probing: bool,
    /// Earliest time of the next indirect ping.
    probe_at: Instant,
    /// When the direct link became healthy again.
    healthy_since: Option<Instant>,
}

/// Chooses a next hop for each node whose direct link has failed.
#[derive(Debug)]
pub struct Detours {
    failure_timeout: Duration,
    routes: BTreeMap<NodeId, Route>,
}

impl Detours {
    /// Creates a table without detours. A node that is silent for `failure_timeout` is unreachable.
    #[must_use]
    pub fn new(failure_timeout: Duration) -> Self {
        Self {
            failure_timeout,
            routes: BTreeMap::new(),
        }
    }

    /// Returns how long a link must be silent before its media takes a detour. This equals two or
    /// three missed pings.
    fn detour_after(&self) -> Duration {
        self.failure_timeout * 3 / 5
    }

    /// Returns the active detours as (destination, next hop).
    pub fn routes(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let routes = self.routes.iter();
        routes.filter_map(|(node, route)| Some((*node, route.via?)))
    }

    /// Returns whether every direct link was healthy at the last tick.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.routes.is_empty()
    }

    /// Checks all links and returns the resulting indirect pings and route changes.
    pub fn tick(&mut self, now: Instant, peers: &BTreeMap<NodeId, Peer>) -> Vec<Step> {
        let mut steps = Vec::new();
        self.routes.retain(|node, route| {
            let is_known = peers.contains_key(node);
            if !is_known && route.via.is_some() {
                steps.push(Step::Packets(*node, None));
            }
            is_known
        });
        let detour_after = self.detour_after();
        for (node, peer) in peers {
            if peer.silence < detour_after && !self.routes.contains_key(node) {
                continue;
            }
            let route = self.routes.entry(*node).or_insert(Route {
                via: None,
                includes_connections: false,
                is_probing: false,
                probe_at: now,
                healthy_since: None,
            });
            if peer.silence < self.failure_timeout / 2 {
                let since = *route.healthy_since.get_or_insert(now);
                if route.via.is_none() && !route.is_probing {
                    self.routes.remove(node);
                } else if now.saturating_duration_since(since) >= HEALTHY_FOR && !route.is_probing {
                    steps.push(Step::Packets(*node, None));
                    if route.includes_connections {
                        steps.push(Step::Connections(*node, None));
                    }
                    self.routes.remove(node);
                }
                continue;
            }
            route.healthy_since = None;
            if let Some(via) = route.via
                && !route.includes_connections
                && peer.silence >= self.failure_timeout
            {
                route.includes_connections = true;
                steps.push(Step::Connections(*node, Some(via)));
            }
            let others = next_hops(peers, *node, detour_after);
            let has_lost_next_hop = route.via.is_some_and(|via| !others.contains(&via));
            if route.is_probing || (now < route.probe_at && !has_lost_next_hop) {
                continue;
            }
            if !peer.is_gone && !others.is_empty() {
                route.is_probing = true;
                steps.push(Step::IndirectPing(*node, others));
            } else {
                steps.extend(route.clear(*node));
            }
        }
        steps
    }

    /// Handles the result of an indirect ping. `reachable_via` lists the candidates that reach `node`.
    pub fn handle_ping_result(
        &mut self,
        now: Instant,
        node: NodeId,
        reachable_via: &[NodeId],
    ) -> Vec<Step> {
        let Some(route) = self.routes.get_mut(&node) else {
            return Vec::new();
        };
        route.is_probing = false;
        route.probe_at = now + self.failure_timeout / PROBES_PER_TIMEOUT;
        let Some(best) = reachable_via.first() else {
            return route.clear(node);
        };
        route.probe_at = now + CONFIRM_INTERVAL;
        if route.via.is_some_and(|via| reachable_via.contains(&via))
            || route.healthy_since.is_some()
        {
            return Vec::new();
        }
        route.via = Some(*best);
        let mut steps = vec![Step::Packets(node, Some(*best))];
        if route.includes_connections {
            steps.push(Step::Connections(node, Some(*best)));
        }
        steps
    }
}

impl Route {
    /// Removes the detour and restores the direct routes.
    fn clear(&mut self, node: NodeId) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.via.take().is_some() {
            steps.push(Step::Packets(node, None));
        }
        if std::mem::take(&mut self.includes_connections) {
            steps.push(Step::Connections(node, None));
        }
        steps
    }
}

/// Returns the candidate next hops for `node`, by increasing RTT.
fn next_hops(peers: &BTreeMap<NodeId, Peer>, node: NodeId, detour_after: Duration) -> Vec<NodeId> {
    let mut next_hops: Vec<_> = peers
        .iter()
        .filter(|(id, peer)| **id != node && peer.silence < detour_after)
        .map(|(id, peer)| (peer.round_trip, *id))
        .collect();
    next_hops.sort_unstable();
    next_hops.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests;
