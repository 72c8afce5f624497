//! Detects the serving nodes with which this node exchanges no relay packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_media::stats::LinkStats;
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::NodeId;
use tracing::{info, warn};

/// Time for which a link must be down. A node that has failed is declared lost sooner.
const DOWN_AFTER: Duration = Duration::from_secs(5);

/// The state of the relay links within this node's region. Cheap to clone.
#[derive(Clone, Default)]
pub struct RelayHealth(Arc<Mutex<Links>>);

#[derive(Default)]
struct Links {
    /// Since when a link to each node has had no answer.
    silent_since: BTreeMap<NodeId, Instant>,
    /// The links that have had no answer for [`DOWN_AFTER`].
    down: BTreeMap<NodeId, SocketAddr>,
    /// The number of other serving nodes.
    peers: usize,
}

impl RelayHealth {
    fn lock(&self) -> MutexGuard<'_, Links> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the links of all shards, and logs each change. `is_running` tells the nodes that answer
    /// on their cluster port.
    pub fn sample(
        &self,
        now: Instant,
        state: &State,
        links: &[LinkStats],
        is_running: impl Fn(NodeId) -> bool,
    ) {
        let serves = |id: NodeId| {
            state
                .nodes
                .get(&id)
                .is_some_and(|one| one.state == NodeState::Serving)
        };
        let links = links
            .iter()
            .filter(|link| serves(link.node) && is_running(link.node));
        // The message names a node's lowest silent port.
        let mut silent = BTreeMap::new();
        for link in links.clone().filter(|link| !link.is_up) {
            let lowest = silent.entry(link.node).or_insert(link.address);
            *lowest = link.address.min(*lowest);
        }
        let mut own = self.lock();
        own.peers = links
            .map(|link| link.node)
            .collect::<std::collections::BTreeSet<_>>()
            .len();
        own.silent_since.retain(|node, _| silent.contains_key(node));
        for (peer, _) in own
            .down
            .extract_if(.., |node, _| !silent.contains_key(node))
        {
            info!(%peer, "the relay link is no longer down");
        }
        for (peer, address) in silent {
            let since = *own.silent_since.entry(peer).or_insert(now);
            if since + DOWN_AFTER <= now && own.down.insert(peer, address).is_none() {
                warn!("{}", describe(peer, address));
            }
        }
    }

    /// Describes each link that is down.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.lock()
            .down
            .iter()
            .map(|(peer, address)| describe(*peer, *address))
            .collect()
    }

    /// Whether the links to all other nodes are down. With one other node, either may be at fault.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        let own = self.lock();
        own.peers > 1 && own.down.len() == own.peers
    }
}

fn describe(peer: NodeId, address: SocketAddr) -> String {
    format!(
        "node {peer} does not answer relay packets at UDP {address}, so media does not cross between \
         the two nodes: open the media UDP ports of both for each other, or set cluster.relay_ip"
    )
}

#[cfg(test)]
mod tests {
    use flotilla_model::fixture;

    use super::*;

    #[test]
    fn link_is_down_after_five_silent_seconds_and_a_node_without_links_is_isolated() {
        let mut state = State::default();
        state
            .nodes
            .extend([2, 3].map(|id| (NodeId(id), Arc::new(fixture::node(id)))));
        let health = RelayHealth::default();
        let start = Instant::now();
        let sample = |seconds, is_up: [bool; 2]| {
            let links = [0, 1].map(|at| LinkStats {
                node: NodeId(2 + at as u64),
                address: ([10, 0, 0, 1], 7882).into(),
                is_up: is_up[at],
                has_timed_out: false,
                rtt: None,
                packets_sent: 0,
                packets_received: 0,
                packets_lost: 0,
            });
            health.sample(start + Duration::from_secs(seconds), &state, &links, |_| {
                true
            });
            (health.problems().len(), health.is_isolated())
        };
        assert_eq!(sample(0, [false, true]), (0, false));
        assert_eq!(sample(5, [false, false]), (1, false));
        assert_eq!(sample(10, [false, false]), (2, true));
        assert_eq!(sample(11, [true, true]), (0, false));
    }
}
