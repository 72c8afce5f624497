//! Prevents SRTP nonce reuse in a takeover.
//!
//! A new home starts a fixed distance above the packet indices in the checkpoint that it restores.
//! This node must stay below that point, so a stream's first checkpoint sets a limit. The node
//! raises the limit by passing a later checkpoint's [`SendCredit`] to the engine. A stream pauses
//! at its limit, so that the receiver keeps the right rollover counter (RFC 3711 §3.3.1).

use flotilla_model::id::NodeId;

pub(crate) mod ceiling;

use crate::peer::snapshot::{SRTCP_INDEX_SKIP, SRTP_INDEX_SKIP, SentStream};
use crate::peer::srtp::{IndexLimit, SrtpSender};

/// The highest SRTP packet index that this node may send on each SSRC.
///
/// Each checkpoint has its own limits. A new home that restores the checkpoint starts above them,
/// so no index is used twice. They may be applied once no node can restore an older checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SendCredit {
    limits: Vec<(u32, IndexLimit)>,
    /// Counts the connection's checkpoints on this node.
    serial: u64,
    remote_standby: Option<NodeId>,
}

impl SendCredit {
    /// Computes the highest SRTP indices that this node may use while a checkpoint of `streams` can
    /// be restored. Sets them as the limits of `sender`, but never raises an existing limit.
    pub(crate) fn reserve(sender: &mut SrtpSender, streams: &[SentStream]) -> Self {
        sender.enable_limits();
        let rtcp = sender.rtcp_index().saturating_add(SRTCP_INDEX_SKIP);
        let mut limits = Vec::with_capacity(2 * streams.len());
        for stream in streams {
            for (ssrc, index) in [
                (stream.ssrc, stream.index),
                (stream.repair_ssrc, stream.repair_index),
            ] {
                let limit = IndexLimit {
                    rtp: index + SRTP_INDEX_SKIP,
                    rtcp,
                };
                sender.lower_limit(ssrc, limit);
                limits.push((ssrc, limit));
            }
        }
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Raises the limits of `sender`.
    pub(crate) fn grant(&self, sender: &mut SrtpSender) {
        for (ssrc, limit) in &self.limits {
            sender.set_limit(*ssrc, *limit);
        }
    }

    /// Returns the standby in another region that must acknowledge this checkpoint with
    /// [`Command::RaiseCeiling`](crate::command::Command::RaiseCeiling).
    #[must_use]
    pub const fn remote_standby(&self) -> Option<NodeId> {
        self.remote_standby
    }

    /// Returns true if no SRTP packet indices are reserved for any SSRC.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.limits.is_empty()
    }
}
