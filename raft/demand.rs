//! Lets the leader send less often to members that wait for nothing.
//!
//! A voter gets every entry at once. It learns of a commit with the next entry or heartbeat. A learner
//! gets its entries every [`LEARNER_INTERVAL`]. [`Demand`] ends both delays for a member that has
//! proposed, reads, or has an [`Interest`] in a change. Raft allows any delay, so safety does not depend on this module.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_model::id::NodeId;
use flotilla_model::interest::Interest;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::Membership;

/// Minimum time between two appends to a learner without a demand.
const LEARNER_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member gets everything at once after it has asked for that.
pub(crate) const EXPEDITE_FOR: Duration = Duration::from_secs(2);

/// What one member needs from this leader.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Need {
    /// `None` for a former member, and while this node does not lead. Nothing is delayed then.
    is_voter: Option<bool>,
    /// The member must learn at once that this index is committed.
    index: u64,
    expedited_until: Option<Instant>,
}

/// The needs of all members. The state machine and the RPC handlers raise them, and the replication
/// streams watch them.
#[derive(Default)]
pub(crate) struct Demand(Mutex<BTreeMap<NodeId, watch::Sender<Need>>>);

impl Demand {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, watch::Sender<Need>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the roles of the members. `None` means that this node does not lead.
    pub(crate) fn set_members(&self, members: Option<&Membership>) {
        let mut needs = self.lock();
        for (node, _) in members.into_iter().flat_map(Membership::nodes) {
            needs.entry(*node).or_default();
        }
        needs.retain(|node, need| {
            let members = members.filter(|all| all.get_node(node).is_some());
            let is_voter = members.map(|all| all.voter_ids().any(|id| id == *node));
            need.send_modify(|need| need.is_voter = is_voter);
            is_voter.is_some() || !need.is_closed()
        });
    }

    pub(crate) fn watch(&self, node: NodeId) -> watch::Receiver<Need> {
        self.lock().entry(node).or_default().subscribe()
    }

    /// Tells `node` at once that `index` is committed.
    pub(crate) fn raise(&self, node: NodeId, index: u64) {
        if let Some(need) = self.lock().get(&node) {
            raise(need, index);
        }
    }

    /// Like [`Self::raise`], for all interested members. Calls `interest` only on a leader with followers.
    pub(crate) fn raise_interested(&self, index: u64, interest: impl FnOnce() -> Interest) {
        if self.lock().values().all(watch::Sender::is_closed) {
            return;
        }
        let Interest { is_global, nodes } = interest();
        for (node, need) in &*self.lock() {
            if is_global || nodes.contains(node) {
                raise(need, index);
            }
        }
    }

    /// Delays nothing to `node` for [`EXPEDITE_FOR`].
    pub(crate) fn expedite(&self, node: NodeId) {
        if let Some(need) = self.lock().get(&node) {
            need.send_modify(|need| need.expedited_until = Some(Instant::now() + EXPEDITE_FOR));
        }
    }
}

fn raise(need: &watch::Sender<Need>, index: u64) {
    need.send_if_modified(|need| {
        let is_higher = index > need.index;
        need.index = need.index.max(index);
        is_higher
    });
}

/// Decides when one replication stream sends. It does no I/O.
#[derive(Default)]
pub(crate) struct Throttle {
    /// The highest index that the member knows to be committed, once it has all requests.
    committed: u64,
    /// When a request last brought the member up to the leader's commit index.
    current_at: Option<Instant>,
}

impl Throttle {
    /// Records a request that ends at the index `last`, and carries the commit index `committed`.
    pub(crate) fn sent(&mut self, now: Instant, last: u64, committed: u64) {
        if last < committed {
            self.current_at = None;
        } else if committed > self.committed {
            self.current_at = Some(now);
        }
        self.committed = committed.min(last);
    }

    /// Returns until when the stream takes no request from openraft.
    pub(crate) fn paused_until(&self, now: Instant, need: Need) -> Option<Instant> {
        let until = self.current_at? + LEARNER_INTERVAL;
        (now < until && need.is_voter == Some(false) && !self.is_urgent(now, need)).then_some(until)
    }

    /// Returns whether a request without entries waits.
    pub(crate) fn holds_commit(&self, now: Instant, need: Need) -> bool {
        need.is_voter == Some(true) && !self.is_urgent(now, need)
    }

    fn is_urgent(&self, now: Instant, need: Need) -> bool {
        need.index > self.committed || need.expedited_until > Some(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_is_paused_only_after_it_has_learned_the_newest_commit() {
        let now = Instant::now();
        let learner = Need {
            is_voter: Some(false),
            ..Need::default()
        };
        let later = now + LEARNER_INTERVAL;
        let mut throttle = Throttle::default();
        for (at, last, committed, until, why) in [
            (now, 64, 100, None, "it catches up"),
            (now, 100, 100, Some(later), "it is current"),
            (later, 101, 100, None, "the entry's commit follows"),
            (
                later,
                101,
                101,
                Some(later + LEARNER_INTERVAL),
                "it is current again",
            ),
        ] {
            throttle.sent(at, last, committed);
            assert_eq!(throttle.paused_until(at, learner), until, "{why}");
        }
    }

    #[test]
    fn nothing_is_delayed_to_a_member_with_a_demand_and_no_entry_to_a_voter() {
        let now = Instant::now();
        let mut throttle = Throttle::default();
        throttle.sent(now, 8, 7);
        for (index, expedited_until, may_wait) in [
            (7, None, true),
            (8, None, false),
            (7, Some(now), true),
            (7, Some(now + EXPEDITE_FOR), false),
        ] {
            for is_voter in [None, Some(false), Some(true)] {
                let need = Need {
                    is_voter,
                    index,
                    expedited_until,
                };
                assert_eq!(
                    throttle.paused_until(now, need).is_some(),
                    may_wait && is_voter == Some(false)
                );
                assert_eq!(
                    throttle.holds_commit(now, need),
                    may_wait && is_voter == Some(true)
                );
            }
        }
    }
}
