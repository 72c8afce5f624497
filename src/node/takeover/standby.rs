//! The standby's part of a takeover: it keeps each client's path open, and restores the connections
//! when the log makes this node the home.
//!
//! Media flows again before the client resumes, so no session exists yet. Until the resume, a
//! separate task sends the connections' checkpoints. If the client resumes here, its session adopts
//! the connections. Otherwise this node forwards the client's packets to the new home.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_control::stats::Subject;
use flotilla_control::takeover::{CheckpointInfo, Mode, Trigger, choose_mode};
use flotilla_media::command::Command;
use flotilla_media::peer::snapshot::{ConnectionSnapshot, ParsedSnapshot, PathSnapshot};
use flotilla_model::State;
use flotilla_model::command::{self, Rehome};
use flotilla_model::event::{self, RoomEvent};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::Participant;
use flotilla_signal::data::Cache;
use flotilla_signal::media::{Event, Target};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tracing::info;

use super::checkpoint::CheckpointSender;
use super::store::StoredCheckpoint;
use super::{SessionRef, TARGETS, Takeover, proxy};
use crate::inbox::{Inbox, InboxReceiver, Message};
use crate::mesh::proto;
use crate::peers::SessionKey;
use crate::proposal::new_request;
use crate::shard::{ShardCommand, ShardHandle};

/// Assumed network delay of a takeover checkpoint, used to estimate the checkpoint's age.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(20);
/// How long the shard may take to close connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The shard and the key under which this node would restore a participant's connections. Dropping
/// it stops the keepalives.
pub(super) struct Reservation {
    key: SessionKey,
    shard: ShardHandle,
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

/// A participant's restored peer connections, which have no session yet.
pub(super) struct Restored {
    pub(super) session: SessionRef,
    since: Instant,
    is_connected: AtomicBool,
    /// Whether the connections exist and have no other owner. Locked during the restore and the close.
    is_open: Arc<Mutex<bool>>,
}

impl Takeover {
    /// Starts or stops the keepalives for the connections of another node's checkpoint.
    pub(super) fn keep_alive(&self, checkpoint: &proto::Checkpoint) {
        let Some(shards) = self.shards.get().and_then(Weak::upgrade) else {
            return;
        };
        let sid = ParticipantSid(checkpoint.sid.clone());
        let reserve = || Reservation {
            key: shards.new_session_key(),
            shard: shards.of_room(&checkpoint.room.as_str().into()).clone(),
        };
        let is_ours =
            |path: &PathSnapshot| path.successor.is_some_and(|(node, _)| node == self.node);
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

    /// Handles committed events, in log order. Starts to restore the participants that a node's loss
    /// has moved here, and returns them.
    pub fn handle_events<'a>(
        self: &Arc<Self>,
        events: &'a [event::Event],
    ) -> Vec<(&'a RoomName, &'a Arc<Participant>)> {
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
                && (participant.presence.awaits_client || !participant.has_signalling())
                && self.start_restore(room, participant, *replaced).is_some()
            {
                restored.push((room, participant));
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

    fn start_restore(
        self: &Arc<Self>,
        room: &RoomName,
        participant: &Arc<Participant>,
        replaced: Epoch,
    ) -> Option<()> {
        let reservation = self
            .store
            .with_reservation(&participant.sid, Option::take)??;
        let stored = self.store.checkpoint(&participant.sid)?;
        let checkpoint = CheckpointInfo {
            epoch: Epoch(stored.parts.epoch),
            number: stored.parts.number,
            has_keys: true,
        };
        if choose_mode(
            participant.epoch,
            Trigger::HomeLost { replaced },
            &[checkpoint],
        )
        .mode
            != Mode::Standby
        {
            return None;
        }
        let restored = Arc::new(Restored {
            session: SessionRef {
                room: room.clone(),
                identity: participant.identity.clone(),
                sid: participant.sid.clone(),
                epoch: participant.epoch,
                key: reservation.key,
                shard: reservation.shard.clone(),
            },
            since: Instant::now(),
            is_connected: AtomicBool::new(false),
            is_open: Arc::default(),
        });
        let is_open = restored.is_open.clone().try_lock_owned().ok()?;
        if !self.store.put_restored(restored.clone()) {
            return None;
        }
        let takeover = self.clone();
        let participant = participant.clone();
        tokio::spawn(async move {
            let receiver = takeover
                .restore(&restored.session, &participant, stored, is_open)
                .await;
            drop(reservation);
            if let Some(receiver) = receiver {
                takeover
                    .await_resume(&restored, &participant, receiver)
                    .await;
            }
            takeover.store.remove_restored(&restored);
        });
        Some(())
    }

    async fn restore(
        &self,
        session: &SessionRef,
        participant: &Participant,
        stored: StoredCheckpoint,
        mut is_open: OwnedMutexGuard<bool>,
    ) -> Option<InboxReceiver> {
        let snapshots = self.open_checkpoint(&session.sid, &stored)?;
        let (inbox, receiver) = Inbox::new();
        let subject = Subject {
            room: session.room.clone(),
            identity: session.identity.clone(),
            sid: session.sid.clone(),
        };
        session
            .shard
            .send(ShardCommand::Attach(session.key, Box::new(subject), inbox))
            .await;
        let media = session.restore(participant, None, snapshots).await;
        self.start_enforcing(session.clone(), media);
        *is_open = true;
        info!(room = %session.room, participant = %session.sid, epoch = session.epoch.0, "session restored on its standby");
        Some(receiver)
    }

    /// Decrypts a checkpoint. Returns its connections if this node may restore all of them.
    fn open_checkpoint(
        &self,
        sid: &ParticipantSid,
        stored: &StoredCheckpoint,
    ) -> Option<Vec<(Target, ParsedSnapshot)>> {
        let successor = (
            self.node,
            self.group.state().node(self.node)?.liveness_epoch(),
        );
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
            let path = snapshot
                .path
                .filter(|path| path.successor == Some(successor))?;
            snapshot.path = Some(path.aged(received_at.elapsed() + CHECKPOINT_DELAY));
            snapshot.descriptions = self.cipher.open(sid, descriptions);
            opened.push((target, snapshot.parse()?));
        }
        (!opened.is_empty()).then_some(opened)
    }

    /// Sends checkpoints of restored connections until a session adopts them. Closes them if the
    /// participant leaves, moves on or joins again.
    async fn await_resume(
        self: &Arc<Self>,
        restored: &Arc<Restored>,
        participant: &Participant,
        mut receiver: InboxReceiver,
    ) {
        let session = &restored.session;
        let home = |state: &State| {
            let present = session.participant(state)?;
            (present.presence.rejoins == participant.presence.rejoins).then_some(present.home)
        };
        let mut checkpoints = CheckpointSender::new(self.clone());
        loop {
            let message = tokio::select! {
                message = receiver.receive() => message,
                () = self.group.watch_until(|state| home(state) != Some(self.node)) => None,
            };
            match message {
                Some(Message::Media(Event::Connected { .. })) => {
                    restored.is_connected.store(true, Ordering::Relaxed);
                    self.history
                        .adopted(&session.sid, session.epoch, Mode::Standby);
                }
                Some(Message::Media(Event::Closed { .. } | Event::Failed { .. })) => {
                    restored.is_connected.store(false, Ordering::Relaxed)
                }
                Some(Message::Media(
                    Event::TrackStarted { .. } | Event::SubscriptionStarted { .. },
                )) => self.history.first_packet(&session.sid, session.epoch),
                Some(Message::Checkpoint {
                    target,
                    snapshot,
                    credit,
                    ..
                }) => checkpoints.send_connection(session, target, *snapshot, credit),
                Some(_) => {}
                None => break,
            }
        }
        let new_home = home(&self.group.state()).filter(|home| *home != self.node);
        self.close_restored(restored, new_home).await;
    }

    /// Passes a participant's restored connections to its new session. Returns their
    /// [`SessionKey`], or `None` if none were restored.
    pub(crate) async fn adopt_restored(&self, sid: &ParticipantSid) -> Option<SessionKey> {
        let restored = self.store.restored(sid)?;
        let was_open = std::mem::take(&mut *restored.is_open.lock().await);
        self.store.remove_restored(&restored);
        was_open.then_some(restored.session.key)
    }

    /// Whether a client without a session has media here, and may still resume without losing a message.
    #[must_use]
    pub fn expects_resume(&self, sid: &ParticipantSid) -> bool {
        self.store.restored(sid).is_some_and(|restored| {
            restored.is_connected.load(Ordering::Relaxed)
                && restored.since.elapsed() < Cache::TAKEOVER_AGE_MAX
        })
    }

    /// Closes restored connections, unless a session has adopted them. If `new_home` is given,
    /// forwards the client's packets to that node.
    pub(super) async fn close_restored(&self, restored: &Restored, new_home: Option<NodeId>) {
        let mut is_open = restored.is_open.lock().await;
        if !std::mem::take(&mut *is_open) {
            return;
        }
        let session = &restored.session;
        if let Some(new_home) = new_home {
            let snapshots = proxy::start(session, new_home).await;
            self.offer_proxy(session, new_home, &snapshots);
        }
        session
            .shard
            .send(ShardCommand::Detach(session.key, None))
            .await;
        // The shard runs commands in order, so the reply to any query proves that `Detach` has completed.
        let (reply, done) = oneshot::channel();
        session
            .shard
            .send(ShardCommand::HasUfrag(String::new(), reply))
            .await;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, done).await;
    }
}
