//! Restores peer connections from takeover checkpoints when a lost node's floating IP moves to this
//! node.
//!
//! Media flows again before the client resumes, so no session exists yet. Until the resume, a
//! separate task sends the connections' checkpoints. If the client resumes here, its session adopts
//! the connections. Otherwise this node forwards the client's packets to the new home.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::takeover::{CheckpointInfo, Mode, Trigger, choose_mode};
use flotilla_media::path::Local;
use flotilla_media::peer::snapshot::{ConnectionSnapshot, ParsedSnapshot};
use flotilla_model::State;
use flotilla_model::id::{Epoch, NodeId, ParticipantSid};
use flotilla_model::participant::Participant;
use flotilla_signal::media::{Event, Target};
use tokio::sync::{Mutex, oneshot};
use tracing::{debug, info};

use super::checkpoint::CheckpointSender;
use super::store::StoredCheckpoint;
use super::{SessionRef, TARGETS, Takeover, proxy};
use crate::inbox::{Inbox, InboxReceiver, Message};
use crate::peers::SessionKey;
use crate::shard::{ShardCommand, Shards};

/// Assumed network delay of a takeover checkpoint, used to estimate the checkpoint's age.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(20);
/// How long the shard may take to close connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A participant's peer connections that were restored on a floating IP and have no session yet.
pub(super) struct Restored {
    pub(super) session: SessionRef,
    address: IpAddr,
    /// Locked while the restore commands are sent, so that a close cannot overtake them.
    restoring: Mutex<()>,
}

impl Takeover {
    /// Restores the connections on a floating IP that has just moved here. `local` identifies that
    /// address's socket. Returns the number of restored participants.
    pub async fn restore_on(
        self: &Arc<Self>,
        shards: &Shards,
        address: IpAddr,
        local: Local,
    ) -> usize {
        let state = self.group.state();
        let mut count = 0;
        for room in state
            .rooms
            .values()
            .filter(|room| room.homes.contains_key(&self.node))
        {
            for participant in room.participants.at(self.node) {
                if self.hub.has_session(&room.name, &participant.sid) {
                    continue;
                }
                let snapshots = self.open_checkpoint(&state, participant, address, local);
                if snapshots.is_empty() {
                    continue;
                }
                let session = SessionRef {
                    room: room.name.clone(),
                    identity: participant.identity.clone(),
                    sid: participant.sid.clone(),
                    epoch: participant.epoch,
                    key: shards.new_session_key(),
                    shard: shards.of_room(&room.name).clone(),
                };
                self.restore_session(session, participant, address, snapshots)
                    .await;
                count += 1;
            }
        }
        count
    }

    /// Decrypts the participant's takeover checkpoint, and returns the connections on floating IP
    /// `address` that are safe to restore.
    fn open_checkpoint(
        &self,
        state: &State,
        participant: &Participant,
        address: IpAddr,
        local: Local,
    ) -> Vec<(Target, ParsedSnapshot)> {
        let sid = &participant.sid;
        let successor = state
            .node(self.node)
            .map(|node| (node.id, node.liveness_epoch()));
        let stored = self.store.checkpoint(sid).unwrap_or_default();
        let sealed = [
            (
                &stored.parts.publisher,
                &stored.parts.publisher_descriptions,
            ),
            (
                &stored.parts.subscriber,
                &stored.parts.subscriber_descriptions,
            ),
        ];
        let connections = TARGETS.into_iter().zip(sealed).zip(stored.received_at);
        let opened = connections.filter_map(|((target, (snapshot, descriptions)), received_at)| {
            let age = received_at?.elapsed();
            if !may_restore(&stored, participant.epoch, age) {
                return None;
            }
            let mut snapshot: ConnectionSnapshot = self.cipher.open(sid, snapshot)?;
            let path = snapshot
                .path
                .filter(|path| path.floating_ip == Some(address) && path.successor == successor)?;
            snapshot.path = Some(path.aged(age + CHECKPOINT_DELAY).with_local(local));
            snapshot.descriptions = self.cipher.open(sid, descriptions);
            Some((target, snapshot.parse()?))
        });
        opened.collect()
    }

    async fn restore_session(
        self: &Arc<Self>,
        session: SessionRef,
        participant: &Participant,
        address: IpAddr,
        snapshots: Vec<(Target, ParsedSnapshot)>,
    ) {
        let restored = Arc::new(Restored {
            session: session.clone(),
            address,
            restoring: Mutex::new(()),
        });
        let _restoring = restored.restoring.lock().await;
        if !self.store.put_restored(restored.clone()) {
            return;
        }
        let (inbox, receiver) = Inbox::new();
        let attach = ShardCommand::Attach(session.key, session.sid.clone(), inbox);
        session.shard.send(attach).await;
        let media = session.restore(participant, None, snapshots).await;
        self.start_enforcing(session.clone(), media);
        info!(room = %session.room, participant = %session.sid, epoch = session.epoch.0, "session restored on a floating IP");
        tokio::spawn(self.clone().checkpoint_until_resume(session, receiver));
    }

    /// Sends checkpoints of restored peer connections. Stops when the client resumes its session or
    /// the connections close.
    async fn checkpoint_until_resume(
        self: Arc<Self>,
        session: SessionRef,
        mut receiver: InboxReceiver,
    ) {
        let started = Instant::now();
        let mut checkpoints = CheckpointSender::new(self.clone());
        while let Some(message) = receiver.receive().await {
            match message {
                Message::Media(Event::TrackStarted { .. } | Event::SubscriptionStarted { .. }) => {
                    self.history
                        .adopted(&session.sid, session.epoch, Mode::FloatingIp);
                    self.history.first_packet(&session.sid, session.epoch);
                }
                Message::Checkpoint {
                    target,
                    snapshot,
                    credit,
                    ..
                } => {
                    checkpoints.send_connection(&session, target, *snapshot, credit);
                }
                _ => {}
            }
        }
        let after_ms = started.elapsed().as_millis();
        debug!(participant = %session.sid, after_ms, "restored session resumed or closed");
    }

    /// Passes a participant's restored connections to its new session. Returns their
    /// [`SessionKey`], or `None` if none were restored.
    pub(crate) fn adopt_restored(&self, sid: &ParticipantSid) -> Option<SessionKey> {
        Some(self.store.take_restored(sid)?.session.key)
    }

    /// Whether a client on this floating IP has not resumed yet.
    #[must_use]
    pub fn is_awaiting_resume_on(&self, address: IpAddr) -> bool {
        self.store
            .awaiting_resume()
            .iter()
            .any(|restored| restored.address == address)
    }

    /// Closes the restored connections of participants that have left or moved to another node.
    pub async fn close_departed(&self, state: &State) {
        for restored in self.store.awaiting_resume() {
            let home = restored.session.participant(state).map(|one| one.home);
            if home != Some(self.node) {
                self.close_restored(&restored.session.sid, home).await;
            }
        }
    }

    /// Closes a participant's restored connections. If `new_home` is given, forwards the client's
    /// packets to that node.
    pub(super) async fn close_restored(&self, sid: &ParticipantSid, new_home: Option<NodeId>) {
        let Some(restored) = self.store.take_restored(sid) else {
            return;
        };
        drop(restored.restoring.lock().await);
        let session = &restored.session;
        if let Some(new_home) = new_home {
            let snapshots = proxy::start(session, new_home).await;
            self.offer_proxy(session, new_home, &snapshots);
        }
        session.shard.send(ShardCommand::Detach(session.key)).await;
        // Wait for the reply to one more command. The shard runs commands in order, so the reply
        // proves that `Detach` has completed.
        let (reply, done) = oneshot::channel();
        session.shard.send(ShardCommand::Inspect(reply)).await;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, done).await;
    }
}

/// Returns whether the checkpoint is recent enough, by epoch and by age, to restore the connection
/// with its existing SSRCs.
pub(super) fn may_restore(stored: &StoredCheckpoint, epoch: Epoch, age: Duration) -> bool {
    let trigger = Trigger::FloatingIp {
        moved_elsewhere: stored.moved_elsewhere,
        age,
    };
    let checkpoint = CheckpointInfo {
        epoch: Epoch(stored.parts.epoch),
        number: stored.parts.number,
        has_keys: true,
    };
    choose_mode(epoch, trigger, &[checkpoint]).mode == Mode::FloatingIp
}
