//! Applies the SRTP send credit that the node grants once a checkpoint is stored.

use crate::engine::Engine;
use crate::id::PeerId;
use crate::peer::credit::SendCredit;

impl Engine {
    /// Raises a peer's SRTP packet index limits, and resumes the streams that were blocked at their
    /// limit.
    pub(crate) fn grant_credit(&mut self, id: PeerId, credit: SendCredit) {
        let peer = self.peers.get_mut(&id);
        if let Some(sender) = peer.and_then(|peer| peer.transport.sender()) {
            credit.grant(sender);
            self.router
                .block_streams(id, |ssrc| sender.is_blocked(ssrc));
        }
    }
}
