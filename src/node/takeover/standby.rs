//! The standby's part of a takeover: it keeps each client's path open, and restores the connections
//! when the log makes this node the home.
//!
//! An ordinary session restores them before its claim. It needs no signal connection for that.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_control::takeover::{CheckpointInfo, Mode, Trigger, choose_mode};
use flotilla_media::command::Command;
use flotilla_media::peer::snapshot::{ConnectionSnapshot, PathSnapshot};
use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::command::{self, Rehome};
use flotilla_model::event::{self, RoomEvent};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::Participant;
use flotilla_model::routing::shard_for;
use flotilla_signal::media::Target;
use flotilla_signal::session::RestoredTracks;
use tokio::sync::oneshot;
use tracing::info;

use super::{SessionRef, TARGETS, Takeover};
use crate::mesh::proto;
use crate::peers::SessionKey;
use crate::proposal::new_request;
use crate::shard::{ShardCommand, ShardHandle};

/// Assumed network delay of a takeover checkpoint, used to estimate the checkpoint's age.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(20);

/// A connection's snapshot, and its sealed descriptions. Only the restore itself takes the time to open those.
type Opened = (Target, ConnectionSnapshot, Bytes);

/// The shard and the key under which this node would restore a participant's connections. Dropping
/// it stops the keepalives.
pub(crate) struct Reservation {
    pub(crate) key: SessionKey,
    pub(super) shard: ShardHandle,
    /// The participant's epoch and this node's liveness epoch when the log moved it here. A restore may wait
    /// for seconds, and a lease that is renewed meanwhile must not void its checkpoint.
    moved_in: Option<(Epoch, LivenessEpoch)>,
}

impl Reservation {
    fn keep_alive(&self, target: Target, path: Option<PathSnapshot>) {
        let command = Command::KeepAlive {
            peer: self.key.peer(target),
            path: path.map(Box::new),
        };
        // A full queue may drop it. The next checkpoint repeats a start, and silence also stops keepalives.
        self.shard.offer(ShardCommand::Engine(command));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for target in TARGETS {
            self.keep_alive(target, None);
        }
    }
}

impl Takeover {
    /// Starts or stops the keepalives for the connections of another node's checkpoint.
    pub(super) fn keep_alive(&self, checkpoint: &proto::Checkpoint) {
        let Some(shards) = self.shards.get().and_then(Weak::upgrade) else {
            return;
        };
        let sid = ParticipantSid(checkpoint.sid.clone());
        let spread = checkpoint.is_spread.then_some(&sid);
        let shard = shard_for(
            &RoomName::from_key(&checkpoint.room),
            spread,
            shards.handles().len(),
        );
        let reserve = || Reservation {
            key: shards.new_session_key(),
            shard: shards.handles()[shard].clone(),
            moved_in: None,
        };
        let is_ours = |path: &PathSnapshot| {
            let mut successors = path.successor.iter().chain(&path.remote_successor);
            successors.any(|(node, _)| *node == self.node)
        };
        for (target, sealed) in TARGETS
            .into_iter()
            .zip([&checkpoint.publisher, &checkpoint.subscriber])
        {
            if let Some(ConnectionSnapshot { path, .. }) = self.cipher.open(&sid, sealed) {
                self.store.with_reservation(&sid, |reservation| {
                    reservation
                        .get_or_insert_with(reserve)
                        .keep_alive(target, path.filter(is_ours))
                });
            }
        }
    }

    /// Handles committed events, in log order. Returns the participants that a node's loss has moved
    /// here and that this node can restore, each with its previous epoch.
    pub fn handle_events<'a>(
        &self,
        events: &'a [event::Event],
    ) -> Vec<(&'a RoomName, &'a Arc<Participant>, Epoch)> {
        let mut restored = Vec::new();
        for event in events {
            if let event::Event::NodeChanged(node) = event {
                self.move_encoders(*node);
            }
            if let event::Event::Room { room, change, .. } = event
                && let RoomEvent::ParticipantMoved {
                    participant,
                    replaced,
                } = change
                && participant.home == self.node
                && let Some(liveness) = self.liveness_epoch()
                && self
                    .open_checkpoint(participant, *replaced, liveness)
                    .is_some()
            {
                self.store
                    .with_reservation(&participant.sid, |reservation| {
                        if let Some(reservation) = reservation {
                            reservation.moved_in = Some((participant.epoch, liveness));
                        }
                    });
                restored.push((room, participant, *replaced));
            }
        }
        self.store.handle_events(events);
        restored
    }

    /// If `home` is silent, proposes to take over those of its encoders that reach this node. The others
    /// wait for their home, because a move would end their streams.
    fn move_encoders(&self, home: NodeId) {
        let state = self.group.state();
        if !state
            .nodes
            .get(&home)
            .is_some_and(|node| node.state.may_return())
        {
            return;
        }
        for room in state.rooms_at(home) {
            for encoder in room
                .participants
                .at(home)
                .filter(|one| state.awaits_home(one))
            {
                let reserved = self.store.with_reservation(&encoder.sid, |reservation| {
                    reservation.as_ref().map(|one| (one.key, one.shard.clone()))
                });
                let Some((key, shard)) = reserved.flatten() else {
                    continue;
                };
                let moves = vec![Rehome {
                    room: room.name.clone(),
                    identity: encoder.identity.clone(),
                    sid: encoder.sid.clone(),
                    epoch: encoder.epoch,
                    home: self.node,
                }];
                let group = self.group.clone();
                tokio::spawn(async move {
                    let (answer, has_path) = oneshot::channel();
                    shard.send(ShardCommand::HasStandbyPath(key, answer)).await;
                    if has_path.await == Ok(true)
                        && let Err(error) = group
                            .propose(new_request(), command::Command::Rehome { moves })
                            .await
                    {
                        info!(%error, "cannot take over an encoder; it waits for its home");
                    }
                });
            }
        }
    }

    /// Restores the connections of a lost home, if this node is their standby. The session must be
    /// attached to its shard under the key of `reservation`.
    pub(crate) async fn restore_as_standby(
        &self,
        session: &SessionRef,
        reservation: Reservation,
        replaced: Epoch,
    ) -> Option<RestoredTracks> {
        let state = self.group.state();
        let liveness = match reservation.moved_in {
            Some((epoch, liveness)) if epoch == session.epoch => liveness,
            _ => self.liveness_epoch()?,
        };
        let mut connections = Vec::new();
        for (target, mut snapshot, descriptions) in
            self.open_checkpoint(session.participant(&state)?, replaced, liveness)?
        {
            snapshot.descriptions = Some(self.cipher.open(&session.sid, &descriptions)?);
            connections.push((target, snapshot));
        }
        let tracks = session.restore(&state, None, connections).await?;
        // The engine has needed the client's address from the keepalives until now.
        drop(reservation);
        info!(epoch = session.epoch.0, "session restored on its standby");
        Some(tracks)
    }

    pub(super) fn liveness_epoch(&self) -> Option<LivenessEpoch> {
        Some(self.group.state().node(self.node)?.liveness_epoch())
    }

    /// Decrypts the checkpoint of a participant that has moved here. Returns its connections if this node may restore all of them.
    fn open_checkpoint(
        &self,
        participant: &Participant,
        replaced: Epoch,
        liveness: LivenessEpoch,
    ) -> Option<Vec<Opened>> {
        if participant.has_signalling() && !participant.presence.awaits_client {
            return None;
        }
        self.restorable(participant, replaced, liveness)
    }

    /// Returns the connections of a participant's checkpoint, if this node may restore all of them after a move from `replaced`.
    pub(super) fn restorable(
        &self,
        participant: &Participant,
        replaced: Epoch,
        liveness: LivenessEpoch,
    ) -> Option<Vec<Opened>> {
        let sid = &participant.sid;
        let stored = self.store.checkpoint(sid)?;
        let checkpoint = CheckpointInfo {
            epoch: Epoch(stored.parts.epoch),
            number: stored.parts.number,
            has_keys: true,
        };
        let mode = choose_mode(
            participant.epoch,
            Trigger::HomeLost { replaced },
            &[checkpoint],
        )
        .mode;
        if mode != Mode::Standby {
            return None;
        }
        let successor = (self.node, liveness);
        let parts = &stored.parts;
        let sealed = [
            (&parts.publisher, &parts.publisher_descriptions),
            (&parts.subscriber, &parts.subscriber_descriptions),
        ];
        let mut opened = Vec::new();
        for ((target, (snapshot, descriptions)), received_at) in
            TARGETS.into_iter().zip(sealed).zip(stored.received_at)
        {
            let Some(received_at) = received_at else {
                continue;
            };
            let mut snapshot: ConnectionSnapshot = self.cipher.open(sid, snapshot)?;
            let path = snapshot.path.as_ref()?;
            // No log orders the restores of two regions. The remote standby therefore skips the indices that the
            // local standby may use.
            if path.remote_successor == Some(successor) {
                snapshot.skip_local_standby();
            } else if path.successor != Some(successor) {
                return None;
            }
            let path = snapshot.path?;
            // RTP timestamps must advance by the checkpoint's whole age. Otherwise they continue in the past, and
            // receivers drop the media.
            snapshot.path = Some(path.aged(received_at.elapsed() + CHECKPOINT_DELAY));
            if descriptions.is_empty() {
                return None;
            }
            opened.push((target, snapshot, descriptions.clone()));
        }
        (!opened.is_empty()).then_some(opened)
    }
}
