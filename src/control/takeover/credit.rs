//! Limits the SRTP packet indices that a home may use while a standby can continue its streams. The permitted
//! range is called send credit.
//!
//! After a takeover, the new home starts each SSRC a fixed distance above the checkpoint's index.
//! The current home must stay below that start, or both would use the same nonce. This applies to
//! every checkpoint that can still be restored. See `docs/adr/standby-candidate.md`.

use std::collections::VecDeque;

use flotilla_model::State;
use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{Epoch, NodeId};

/// Maximum number of send permissions that wait for a standby's acknowledgement. Dropping an old
/// permission is safe, because newer ones cover its SRTP indices.
const PENDING_MAX: usize = 16;

/// Identifies and orders a session's takeover checkpoints: the home's epoch, and a sequence number
/// within that epoch.
pub type CheckpointId = (Epoch, u64);

/// Prevents SRTP nonce reuse after a takeover.
///
/// Each checkpoint reserves more SRTP packet indices for the connection; `C` is that reservation.
/// The tracker releases a reservation for use only once no node can restore an older checkpoint.
#[derive(Default, Debug)]
pub struct CreditTracker<C> {
    successors: Vec<Successor>,
    pending: VecDeque<(CheckpointId, C)>,
}

/// A current or former standby that may still restore the connection from a takeover checkpoint.
#[derive(Debug)]
struct Successor {
    node: NodeId,
    liveness: LivenessEpoch,
    /// The oldest takeover checkpoint from which the node may restore the connection.
    oldest: CheckpointId,
    /// The newest takeover checkpoint from which the node may restore the connection.
    newest: CheckpointId,
}

impl<C> CreditTracker<C> {
    /// Records a new takeover checkpoint. `successor` is the only node that may restore the
    /// checkpoint. `credit` is the permission to use further SRTP indices, and is withheld for now.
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

    /// Returns the nodes that must acknowledge the next takeover checkpoint. Until they do, they
    /// could restore the connection from an older one.
    pub fn successors(&self) -> impl Iterator<Item = NodeId> {
        self.successors.iter().map(|successor| successor.node)
    }

    /// Records that `node` has replaced its older checkpoints with checkpoint `id`.
    pub fn handle_ack(&mut self, node: NodeId, id: CheckpointId) {
        self.successors.retain_mut(|successor| {
            if successor.node == node {
                successor.oldest = successor.oldest.max(id);
            }
            // A former standby that has stored a checkpoint for another successor can restore nothing, so the tracker
            // forgets it.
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

    /// Takes the newest range of SRTP indices that has become safe to use. A range is safe once no
    /// possible new home would reuse it after a takeover.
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
    fn home_may_use_more_srtp_indices_only_after_its_standby_acks_a_newer_checkpoint() {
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
    fn home_gets_no_more_srtp_indices_until_its_replaced_standby_acks_a_newer_checkpoint() {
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
    fn sending_srtp_stops_waiting_for_a_standbys_checkpoint_ack_once_it_leaves_the_cluster() {
        let tracker = &mut CreditTracker::default();
        push(tracker, 1, Some(2));
        assert_eq!(push(tracker, 2, None), None);
        tracker.retain_live(&State::default());
        assert_eq!(tracker.poll(), Some(2));
    }
}
