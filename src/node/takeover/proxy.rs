//! Forwards a client's packets from its previous home to its new home. This requires that the
//! previous home is still running.
//!
//! The previous home closes the peer connections and stores their snapshots in a `ProxyOffer`. It
//! sends the offer in its reply to the claim. The new home can then restore the connections without
//! waiting for the ICE restart.

use std::time::Instant;

use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::id::{NodeId, ParticipantSid};
use flotilla_model::routing::shard_for;
use flotilla_signal::media::Target;
use tokio::sync::oneshot;
use tracing::info;

use super::{SessionRef, TARGETS, Takeover};
use crate::clock::wall_clock_ms;
use crate::mesh::proto;
use crate::shard::ShardCommand;

/// Makes the shard close a session's peer connections and forward the client's packets to the new
/// home. Returns the connection snapshots. Their receive logs have the messages that the session has not forwarded.
pub(crate) async fn start(
    session: &SessionRef,
    new_home: NodeId,
) -> Vec<(Target, ConnectionSnapshot)> {
    let (reply, snapshots) = oneshot::channel();
    session
        .shard
        .send(ShardCommand::StartProxy(session.key, new_home, reply))
        .await;
    // No timeout: dropping the session's inbox earlier would release its messages from the logs.
    snapshots.await.unwrap_or_default()
}

impl Takeover {
    /// Returns the session's new home, if any. That node has either claimed the session or is
    /// recorded as its home in the replicated state.
    pub(crate) fn new_home(&self, session: &SessionRef) -> Option<NodeId> {
        self.store
            .proxy_target(Instant::now(), &session.sid)
            .or_else(|| {
                let home = session.participant(&self.group.state())?.home;
                (home != self.node).then_some(home)
            })
    }

    /// Encrypts the connection snapshots from [`start`], and stores them until `new_home` claims
    /// the session.
    pub(crate) fn offer_proxy(
        &self,
        session: &SessionRef,
        new_home: NodeId,
        snapshots: &[(Target, ConnectionSnapshot)],
    ) {
        // Relay links connect shards of the same index.
        let shards = self
            .group
            .state()
            .node(new_home)
            .map(|node| node.relay_addresses.len());
        let spread = session.is_spread.then_some(&session.sid);
        if snapshots.is_empty()
            || shards.is_some_and(|shards| {
                shard_for(&session.room, spread, shards) != session.shard.index
            })
        {
            return;
        }
        let sid = &session.sid;
        let mut offer = proto::ProxyOffer {
            epoch: session.epoch.0,
            ..Default::default()
        };
        for (target, snapshot) in snapshots {
            let sealed = self.cipher.seal(sid, snapshot, wall_clock_ms());
            match target {
                Target::Publisher => offer.publisher = sealed,
                Target::Subscriber => offer.subscriber = sealed,
            }
        }
        info!(participant = %sid, %new_home, "proxying a session's paths");
        self.store.put_offer(Instant::now(), sid, new_home, offer);
    }

    /// Decrypts the connection snapshots that the previous home sent in its
    /// `ProxyOffer`.
    pub(super) fn open_offer(
        &self,
        sid: &ParticipantSid,
        offer: &proto::ProxyOffer,
    ) -> Vec<(Target, ConnectionSnapshot)> {
        let sealed = TARGETS
            .into_iter()
            .zip([&offer.publisher, &offer.subscriber]);
        sealed
            .filter_map(|(target, sealed)| Some((target, self.cipher.open(sid, sealed)?)))
            .collect()
    }
}
