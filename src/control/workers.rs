//! Decisions about LiveKit's workers: which node answers a request, and when a worker's operation is given up.
//!
//! Every node gets each request from the bus. `flotilla-node` bids as [`Bidder`] says, and passes the workers'
//! lists to [`Absences`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{EntryId, NodeId};
use flotilla_model::routing::weight;

/// Number of nodes that bid one after the other, and that replace a failed one. The rest bid together.
const RANKS: usize = 3;
const RANK_DELAY: Duration = Duration::from_millis(100);
/// Delay of a node that stops or has no quorum. The longest total stays well below the 1 s that a worker waits.
const UNFIT_DELAY: Duration = Duration::from_millis(400);
/// Interval at which the workers are asked what they run.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long no worker must list an operation. A worker repeats an unanswered result after 30 s.
const ABSENCE_MAX: Duration = Duration::from_secs(40);

/// Returns the region's running nodes in the order in which they are responsible for `key`.
pub fn ranking(state: &State, key: &str, is_reachable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let running = state.nodes.values().filter(|node| !node.state.is_lost());
    let mut nodes: Vec<_> = running
        .map(|node| node.id)
        .filter(|node| is_reachable(*node))
        .collect();
    nodes.sort_by_key(|node| Reverse(weight(key, *node)));
    nodes
}

/// One node's part in answering one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bidder {
    /// The node bids after this time, unless another has got the grant. Usually only one bids.
    pub delay: Duration,
    /// Whether it handles the request if the node with the grant fails.
    pub is_standby: bool,
}

impl Bidder {
    /// Returns the part of `node`. `is_fit` says that it serves and can commit.
    #[must_use]
    pub fn new(ranking: &[NodeId], node: NodeId, is_fit: bool) -> Self {
        let rank = ranking.iter().take(RANKS).position(|one| *one == node);
        let penalty = if is_fit { Duration::ZERO } else { UNFIT_DELAY };
        Self {
            delay: RANK_DELAY * rank.unwrap_or(RANKS) as u32 + penalty,
            is_standby: rank.is_some(),
        }
    }
}

/// Since when no worker has listed each open operation. Each voter has one, so an election restarts no timer.
#[derive(Debug, Default)]
pub struct Absences(BTreeMap<EntryId, Instant>);

impl Absences {
    /// Takes the operations that a poll has not found, and returns those to give up. After a poll that has
    /// failed, pass none: an outage of the bus says nothing about the workers.
    pub fn handle_poll(
        &mut self,
        now: Instant,
        absent: impl IntoIterator<Item = EntryId>,
    ) -> Vec<EntryId> {
        let earlier = std::mem::take(&mut self.0);
        self.0.extend(
            absent
                .into_iter()
                .map(|id| (id.clone(), earlier.get(&id).copied().unwrap_or(now))),
        );
        self.0
            .iter()
            .filter(|(_, since)| **since + ABSENCE_MAX <= now)
            .map(|(id, _)| id.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fit_node_bids_before_any_unfit_one_and_all_within_the_workers_timeout() {
        let nodes: Vec<_> = (1..=9).map(NodeId).collect();
        let [fit, unfit] = [true, false].map(|is_fit| {
            Vec::from_iter(
                nodes
                    .iter()
                    .map(|node| Bidder::new(&nodes, *node, is_fit).delay),
            )
        });
        assert_eq!(fit.iter().filter(|delay| delay.is_zero()).count(), 1);
        assert!(fit.iter().max() < unfit.iter().min());
        assert!(
            unfit
                .iter()
                .all(|delay| *delay < Duration::from_millis(800))
        );
    }

    #[test]
    fn operation_is_given_up_only_after_an_uninterrupted_absence() {
        let start = Instant::now();
        let [gone, seen] = ["EG_1", "EG_2"].map(EntryId::from);
        let mut absences = Absences::default();
        assert_eq!(
            absences.handle_poll(start, [gone.clone(), seen.clone()]),
            []
        );
        assert_eq!(
            absences.handle_poll(start + Duration::from_secs(35), [gone.clone()]),
            []
        );
        let latest = start + Duration::from_secs(60) - 3 * POLL_INTERVAL;
        assert_eq!(absences.handle_poll(latest, [gone.clone(), seen]), [gone]);
    }
}
