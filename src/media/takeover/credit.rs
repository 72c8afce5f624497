//! Keeps a home's SRTP indices below those that a new home would use on the same SSRCs.
//!
//! The first checkpoint of a stream limits its indices. The limit advances only when the shell
//! returns a later checkpoint's [`SendCredit`]. A stream pauses at its limit, so that the receiver
//! keeps the right rollover counter (RFC 3711 §3.3.1).

use crate::command::PeerId;
use crate::engine::Engine;
use crate::peer::srtp::{IndexLimit, SrtpSender};
use crate::takeover::snapshot::{JUMP, RTCP_JUMP, SentStream};

/// The index limit of each SSRC that is safe once no node can restore an older checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SendCredit(Vec<(u32, IndexLimit)>);

impl SendCredit {
    /// Computes the credit of a checkpoint with these streams, and restricts `sender` to it.
    pub(super) fn reserve(sender: &mut SrtpSender, streams: &[SentStream]) -> Self {
        let rtcp = sender.rtcp_index().saturating_add(RTCP_JUMP);
        let mut limits = Vec::with_capacity(2 * streams.len());
        for stream in streams {
            for (ssrc, index) in [
                (stream.ssrc, stream.index),
                (stream.repair_ssrc, stream.repair_index),
            ] {
                let limit = IndexLimit {
                    rtp: index + JUMP,
                    rtcp,
                };
                sender.lower_limit(ssrc, limit);
                limits.push((ssrc, limit));
            }
        }
        Self(limits)
    }

    /// Returns true if the checkpoint limits no stream.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Engine {
    /// Raises a peer's index limits, and resumes the streams that had reached them.
    pub(crate) fn grant_credit(&mut self, id: PeerId, credit: SendCredit) {
        let peer = self.peers.get_mut(&id);
        if let Some(sender) = peer.and_then(|peer| peer.transport.sender()) {
            for (ssrc, limit) in credit.0 {
                sender.set_limit(ssrc, limit);
            }
            self.router
                .block_streams(id, |ssrc| sender.is_blocked(ssrc));
        }
    }
}
