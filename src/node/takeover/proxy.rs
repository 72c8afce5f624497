//! Proxies a client's paths when its session leaves a node that still runs.
//!
//! The previous home closes the connections and stores their snapshots as an offer. The new home
//! receives the offer in the reply to its claim, and restores the connections before the ICE restart.

use std::time::{Duration, Instant};

use flotilla_media::takeover::snapshot::{ConnectionSnapshot, ParsedSnapshot};
use flotilla_model::id::{NodeId, ParticipantSid};
use flotilla_signal::media::Target;
use tokio::sync::oneshot;
use tracing::info;

use super::{SessionRef, TARGETS, Takeover};
use crate::clock::wall_clock_ms;
use crate::mesh::proto;
use crate::shard::ShardCommand;

/// How long the shard may take to start the proxy.
const START_TIMEOUT: Duration = Duration::from_millis(100);

/// Makes the shard proxy a session's paths. Returns the snapshots of the connections that it closed.
/// The session's inbox then has every message that arrived on them.
pub(crate) async fn start(
    session: &SessionRef,
    new_home: NodeId,
) -> Vec<(Target, ConnectionSnapshot)> {
    let (reply, snapshots) = oneshot::channel();
    session
        .shard
        .send(ShardCommand::StartProxy(session.key, new_home, reply))
        .await;
    let snapshots = tokio::time::timeout(START_TIMEOUT, snapshots).await;
    snapshots.ok().and_then(Result::ok).unwrap_or_default()
}

impl Takeover {
    /// The other node that has claimed the session, or that is its home in the log.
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
        if snapshots.is_empty() {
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

    /// Decrypts and parses the connection snapshots in a previous home's proxy offer.
    pub(super) fn open_offer(
        &self,
        sid: &ParticipantSid,
        offer: &proto::ProxyOffer,
    ) -> Vec<(Target, ParsedSnapshot)> {
        let sealed = TARGETS
            .into_iter()
            .zip([&offer.publisher, &offer.subscriber]);
        sealed
            .filter_map(|(target, sealed)| {
                let snapshot: ConnectionSnapshot = self.cipher.open(sid, sealed)?;
                Some((target, snapshot.parse()?))
            })
            .collect()
    }
}
