//! Grants send credit: the range of SRTP indices that a home may use on a floating IP connection.
//!
//! After a takeover, the new home continues each SSRC at a fixed distance beyond the checkpoint's
//! SRTP index. To avoid nonce reuse, the current home must stay below that index for every
//! checkpoint that can still be restored. See `docs/adr/2026-12-28-srtp-send-credit.md`.

use std::collections::VecDeque;

use flotilla_model::State;
use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{Epoch, NodeId};

/// Maximum number of SRTP send credits that wait for a checkpoint acknowledgement. Dropping one is
/// safe, because a newer credit includes its range.
const PENDING_MAX: usize = 16;

/// Identifies and orders a session's checkpoints: the home's epoch, and the checkpoint's sequence
/// number within that epoch.
pub type CheckpointId = (Epoch, u64);

/// Withholds each checkpoint's send credit `C`, the permission to use further SRTP indices, until
/// no node can restore an older checkpoint.
#[derive(Default, Debug)]
pub struct CreditTracker<C> {
    successors: Vec<Successor>,
    pending: VecDeque<(CheckpointId, C)>,
}

/// A node that some checkpoint designates to take over the connection, and that may still store
/// that checkpoint.
#[derive(Debug)]
struct Successor {
    node: NodeId,
    liveness: LivenessEpoch,
    /// The oldest checkpoint that the node may restore.
    oldest: CheckpointId,
    /// The newest checkpoint that designates the node to take over the connection.
    newest: CheckpointId,
}

impl<C> CreditTracker<C> {
    /// Records a checkpoint with its send credit, and the only node that may restore the connection
    /// from it.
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

    /// Returns the nodes that must acknowledge the next checkpoint: every node that may still
    /// restore the connection from an earlier one.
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

    /// Stops waiting for checkpoint acknowledgements from nodes that were lost, restarted or
    /// removed.
    ///
    /// `state` must show this node as the participant's home. Otherwise one of those nodes may
    /// already have restored the connection.
    pub fn retain_live(&mut self, state: &State) {
        self.successors.retain(|successor| {
            state.nodes.get(&successor.node).is_some_and(|node| {
                !node.state.is_lost() && node.liveness_epoch() == successor.liveness
            })
        });
    }

    /// Removes and returns the newest SRTP send credit that is safe to grant.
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
    fn unacknowledged_checkpoints_grant_no_srtp_send_credit() {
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
    fn send_credit_is_withheld_until_a_former_standby_acks_a_newer_checkpoint() {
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
    fn send_credit_does_not_wait_for_a_removed_standby() {
        let tracker = &mut CreditTracker::default();
        push(tracker, 1, Some(2));
        assert_eq!(push(tracker, 2, None), None);
        tracker.retain_live(&State::default());
        assert_eq!(tracker.poll(), Some(2));
    }
}
