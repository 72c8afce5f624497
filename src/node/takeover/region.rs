//! The standby's part in the loss of a region: it probes that region's clients, and takes over those that
//! have lost their home too.
//!
//! Silence alone moves no client, because the region may only be cut off from this one.
//! See `docs/adr/remote-standby.md`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_control::takeover::silent_regions;
use flotilla_model::State;
use flotilla_model::command::{Command, Rehome};
use flotilla_model::id::Region;
use flotilla_raft::interval::aligned_interval;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::Takeover;
use crate::proposal::new_request;
use crate::shard::ShardCommand;

/// Interval between two probes. It adds half of itself to the gap.
const INTERVAL: Duration = Duration::from_millis(100);
/// A node is silent after this long without a response. Heartbeats can be 1.15 s apart, and a client shows
/// nothing before 2.5 s.
const SILENCE: Duration = Duration::from_millis(1400);

impl Takeover {
    /// Takes over the clients of silent regions, until the task is dropped.
    pub async fn watch_regions(self: Arc<Self>) {
        let mut interval = aligned_interval(INTERVAL);
        loop {
            // Wait until some region could be silent.
            self.group
                .watch_until(|state| silent_regions(state, |_| false).next().is_some())
                .await;
            interval.tick().await;
            let state = self.group.state();
            let silent: Vec<_> =
                silent_regions(&state, |node| self.hub.mesh().is_alive(node, SILENCE)).collect();
            for region in silent {
                let moves = self.probe_clients(&state, region).await;
                let participants = moves.len();
                if participants == 0 {
                    continue;
                }
                info!(%region, participants, "clients have lost their silent region, and move to their standby here");
                if let Err(error) = self
                    .group
                    .propose(new_request(), Command::MoveToStandby { moves })
                    .await
                {
                    warn!(%error, "cannot take over the clients of a silent region");
                }
            }
        }
    }

    /// Returns the moves of those participants of `region` whose clients have lost their home.
    async fn probe_clients(&self, state: &State, region: &Region) -> Vec<Rehome> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (room, participant) in state.imported_from(region) {
            let reserved = self
                .store
                .with_reservation(&participant.sid, |reservation| {
                    reservation.as_ref().map(|one| (one.shard.index, one.key))
                });
            if let Some((shard, key)) = reserved.flatten() {
                by_shard
                    .entry(shard)
                    .or_default()
                    .push((key, room, participant));
            }
        }
        let mut moves = Vec::new();
        for (index, sessions) in by_shard {
            let Some(shard) = self
                .shards
                .get()
                .and_then(Weak::upgrade)
                .map(|shards| shards.handles()[index].clone())
            else {
                break;
            };
            let (answer, results) = oneshot::channel();
            let keys = sessions.iter().map(|(key, ..)| *key).collect();
            shard.send(ShardCommand::ProbeClients(keys, answer)).await;
            for ((_, room, participant), has_lost_home) in
                sessions.into_iter().zip(results.await.unwrap_or_default())
            {
                if has_lost_home
                    && let Some(liveness) = self.liveness_epoch()
                    && self
                        .restorable(participant, participant.epoch, liveness)
                        .is_some()
                {
                    moves.push(Rehome {
                        room: room.clone(),
                        identity: participant.identity.clone(),
                        sid: participant.sid.clone(),
                        epoch: participant.epoch,
                        home: self.node,
                    });
                }
            }
        }
        moves
    }
}
