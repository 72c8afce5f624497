//! Decides when a home may send beyond a checkpoint of a connection on a floating IP.
//!
//! The successor restores the checkpoint's SSRCs at a fixed distance beyond its SRTP indices. The
//! home must stay below that point for every checkpoint that a node can still restore. See
//! `docs/adr/2026-12-28-srtp-send-credit.md`.

use std::collections::VecDeque;

use flotilla_model::State;
use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{Epoch, NodeId};

/// Maximum number of unacknowledged credits. A newer credit covers a dropped one.
const PENDING_MAX: usize = 16;

/// Orders a session's checkpoints: the home's epoch, and the number within that epoch.
pub type CheckpointId = (Epoch, u64);

/// Withholds the send credit `C` of each checkpoint until no node can restore an older checkpoint.
#[derive(Default, Debug)]
pub struct CreditTracker<C> {
    successors: Vec<Successor>,
    pending: VecDeque<(CheckpointId, C)>,
}

/// A node that may store a checkpoint that names it as the successor.
#[derive(Debug)]
struct Successor {
    node: NodeId,
    liveness: LivenessEpoch,
    /// The oldest checkpoint that the node may restore.
    oldest: CheckpointId,
    /// The last checkpoint that names the node.
    newest: CheckpointId,
}

impl<C> CreditTracker<C> {
    /// Records a checkpoint, and the one node that may restore its path.
    pub fn push(
        &mut self,
        id: CheckpointId,
        successor: Option<(NodeId, LivenessEpoch)>,
        credit: C,
    ) {
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back((id, credit));
        let Some((node, liveness)) = successor else {
            return;
        };
        let mut known = self.successors.iter_mut();
        match known.find(|known| (known.node, known.liveness) == (node, liveness)) {
            Some(known) => known.newest = id,
            None => self.successors.push(Successor {
                node,
                liveness,
                oldest: id,
                newest: id,
            }),
        }
    }

    /// Returns the nodes that must acknowledge the next checkpoint, including former successors.
    pub fn successors(&self) -> impl Iterator<Item = NodeId> {
        self.successors.iter().map(|successor| successor.node)
    }

    /// Records that `node` has replaced its older checkpoints with checkpoint `id`.
    pub fn handle_ack(&mut self, node: NodeId, id: CheckpointId) {
        self.successors.retain_mut(|successor| {
            if successor.node == node {
                successor.oldest = successor.oldest.max(id);
            }
            successor.oldest <= successor.newest
        });
    }

    /// Stops waiting for nodes that were lost, restarted or removed.
    ///
    /// `state` must show the participant at this home. Otherwise such a node may have restored it already.
    pub fn retain_live(&mut self, state: &State) {
        self.successors.retain(|successor| {
            state.nodes.get(&successor.node).is_some_and(|node| {
                !node.state.is_lost() && node.liveness_epoch() == successor.liveness
            })
        });
    }

    /// Removes and returns the newest credit that is safe to grant.
    pub fn poll(&mut self) -> Option<C> {
        let is_safe = |id| {
            self.successors
                .iter()
                .all(|successor| id <= successor.oldest)
        };
        let count = self.pending.partition_point(|(id, _)| is_safe(*id));
        self.pending
            .drain(..count)
            .next_back()
            .map(|(_, credit)| credit)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::BootId;

    use super::*;

    const LIVENESS: LivenessEpoch = LivenessEpoch {
        boot: BootId(1),
        returns: 0,
    };

    fn push(tracker: &mut CreditTracker<u64>, number: u64, successor: Option<u64>) -> Option<u64> {
        let successor = successor.map(|node| (NodeId(node), LIVENESS));
        tracker.push((Epoch(1), number), successor, number);
        tracker.poll()
    }

    fn ack(tracker: &mut CreditTracker<u64>, number: u64, node: u64) -> Option<u64> {
        tracker.handle_ack(NodeId(node), (Epoch(1), number));
        tracker.poll()
    }

    #[test]
    fn unacknowledged_checkpoints_grant_no_credit() {
        let tracker = &mut CreditTracker::default();
        assert_eq!(
            push(tracker, 1, Some(2)),
            Some(1),
            "no older checkpoint exists"
        );
        for number in 2..100 {
            assert_eq!(push(tracker, number, Some(2)), None);
        }
        assert_eq!(ack(tracker, 99, 3), None, "node 3 is not the successor");
        assert_eq!(ack(tracker, 97, 2), Some(97));
    }

    #[test]
    fn former_successor_blocks_credit_until_it_replaces_its_checkpoint() {
        for next in [Some(3), None] {
            let tracker = &mut CreditTracker::default();
            push(tracker, 1, Some(2));
            assert_eq!(push(tracker, 2, next), None);
            assert_eq!(ack(tracker, 2, 3), None);
            assert_eq!(ack(tracker, 2, 2), Some(2));
            assert!(tracker.successors().eq(next.map(NodeId)));
        }
    }

    #[test]
    fn removed_successor_does_not_block_credit() {
        let tracker = &mut CreditTracker::default();
        push(tracker, 1, Some(2));
        assert_eq!(push(tracker, 2, None), None);
        tracker.retain_live(&State::default());
        assert_eq!(tracker.poll(), Some(2));
    }
}
