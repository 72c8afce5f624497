//! Takeover checkpoints: encrypts session and connection snapshots, stores them locally, and sends
//! them to the standbys.
//!
//! A checkpoint has only the snapshots that changed. A new or restarted standby receives all of
//! them.
//!
//! On a floating IP, a checkpoint also reserves further SRTP indexes, called send credit. The
//! connection may use them only after the node that would inherit the IP acknowledges the
//! checkpoint.

use std::sync::Arc;
use std::time::Instant;

use flotilla_control::takeover::credit::CreditTracker;
use flotilla_media::command::{Command, PeerId};
use flotilla_media::peer::credit::SendCredit;
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::State;
use flotilla_model::id::{BootId, Epoch, Identity, NodeId, ParticipantSid, RoomName};
use flotilla_signal::media::Target;
use flotilla_signal::session::SessionSnapshot;
use tracing::debug;

use super::{SessionRef, TARGETS, Takeover};
use crate::clock::wall_clock_ms;
use crate::mesh::{Body, proto};
use crate::shard::{ShardCommand, ShardHandle};

/// Sends one session's takeover checkpoints to its standbys.
pub(crate) struct CheckpointSender {
    takeover: Arc<Takeover>,
    /// The standbys that were already sent a full checkpoint. They now get only incremental
    /// checkpoints.
    synced: Vec<(NodeId, Option<BootId>)>,
}

/// Identifies a standby's process. A standby that restarts has lost its checkpoints.
fn process(state: &State, standby: NodeId) -> (NodeId, Option<BootId>) {
    (standby, state.node(standby).map(|node| node.boot))
}

impl CheckpointSender {
    pub(crate) const fn new(takeover: Arc<Takeover>) -> Self {
        Self {
            takeover,
            synced: Vec::new(),
        }
    }

    /// Whether each of the participant's present standbys was sent its last checkpoint.
    pub(crate) fn is_synced(&self, session: &SessionRef) -> bool {
        let state = self.takeover.group.state();
        session.participant(&state).is_some_and(|participant| {
            (state.standbys(participant))
                .all(|standby| self.synced.contains(&process(&state, standby)))
        })
    }

    pub(crate) fn send_connection(
        &mut self,
        session: &SessionRef,
        target: Target,
        mut snapshot: ConnectionSnapshot,
        credit: SendCredit,
    ) {
        let state = self.takeover.group.state();
        // Keep the client's network path in the snapshot only if the path uses a floating IP. A new
        // home cannot send from this node's fixed addresses.
        snapshot.path = snapshot.path.and_then(|mut path| {
            path.floating_ip = Some(self.takeover.floating_ips.address(path.local()?)?);
            let successor = state.node(state.successor(session.participant(&state)?)?)?;
            path.successor = Some((successor.id, successor.liveness_epoch()));
            Some(path)
        });
        let successor = snapshot.path.as_ref().and_then(|path| path.successor);
        let (cipher, sid, wall) = (&self.takeover.cipher, &session.sid, wall_clock_ms());
        // SDP descriptions are large and rarely change. Encrypt them separately, so that later
        // snapshots can omit them.
        let descriptions = snapshot.descriptions.take();
        let descriptions = descriptions.map(|changed| cipher.seal(sid, &changed, wall));
        let sealed = (
            cipher.seal(sid, &snapshot, wall),
            descriptions.unwrap_or_default(),
        );
        let mut parts = proto::Checkpoint::default();
        match target {
            Target::Publisher => (parts.publisher, parts.publisher_descriptions) = sealed,
            Target::Subscriber => (parts.subscriber, parts.subscriber_descriptions) = sealed,
        }
        let mut checkpoint = self.store(session, parts);
        let mut successors = Vec::new();
        if !credit.is_empty() {
            self.takeover.store.with_credits(sid, target, |credits| {
                let tracker = credits
                    .take()
                    .map(|credits| credits.tracker)
                    .unwrap_or_default();
                let session = session.clone();
                let id = (session.epoch, checkpoint.number);
                let credits = credits.insert(Box::new(Credits { session, tracker }));
                credits.tracker.push(id, successor, credit);
                if credits
                    .session
                    .participant(&state)
                    .is_some_and(|one| one.epoch <= id.0)
                {
                    credits.tracker.retain_live(&state);
                }
                credits.grant(target);
                successors.extend(credits.tracker.successors());
            });
        }
        checkpoint.ack = (!successors.is_empty()).then(|| proto::CheckpointAck {
            room: session.room.0.clone(),
            identity: session.identity.0.clone(),
            sid: sid.0.clone(),
            epoch: checkpoint.epoch,
            number: checkpoint.number,
            is_subscriber: target == Target::Subscriber,
        });
        self.send(&state, session, &checkpoint, &successors);
    }

    /// Lets a viewer's connection use the SRTP indexes in `credit` at once. No other node ever gets
    /// its keys.
    pub(crate) fn grant_to_viewer(shard: &ShardHandle, peer: PeerId, credit: SendCredit) {
        if !credit.is_empty() {
            shard.offer(ShardCommand::Engine(Command::GrantCredit { peer, credit }));
        }
    }

    pub(crate) fn send_session(&mut self, session: &SessionRef, snapshot: &SessionSnapshot) {
        let cipher = &self.takeover.cipher;
        let parts = proto::Checkpoint {
            session: cipher.seal(&session.sid, snapshot, wall_clock_ms()),
            ..proto::Checkpoint::default()
        };
        let checkpoint = self.store(session, parts);
        self.send(&self.takeover.group.state(), session, &checkpoint, &[]);
    }

    /// Assigns the session's next checkpoint number to `parts`, and stores the checkpoint on this
    /// node.
    fn store(&self, session: &SessionRef, parts: proto::Checkpoint) -> proto::Checkpoint {
        let checkpoint = proto::Checkpoint {
            room: session.room.0.clone(),
            sid: session.sid.0.clone(),
            epoch: session.epoch.0,
            ..parts
        };
        self.takeover.store.put_local(Instant::now(), checkpoint)
    }

    /// Sends a takeover checkpoint to the participant's standbys and to `successors`. Successors
    /// are the nodes that may inherit the floating IP, and must acknowledge the checkpoint.
    fn send(
        &mut self,
        state: &State,
        session: &SessionRef,
        checkpoint: &proto::Checkpoint,
        successors: &[NodeId],
    ) {
        let Takeover { hub, store, .. } = &*self.takeover;
        let synced = std::mem::take(&mut self.synced);
        let Some(participant) = session.participant(state) else {
            return;
        };
        let others = state
            .standbys(participant)
            .filter(|node| !successors.contains(node));
        for standby in successors.iter().copied().chain(others) {
            let process = process(state, standby);
            let full = (!synced.contains(&process)).then(|| store.checkpoint(&session.sid));
            let mut parts = full
                .flatten()
                .map_or_else(|| checkpoint.clone(), |full| full.parts);
            parts.ack = checkpoint
                .ack
                .clone()
                .filter(|_| successors.contains(&standby));
            if hub.mesh().send(standby, Body::Checkpoint(parts), true) {
                self.synced.push(process);
            } else {
                debug!(%standby, "cannot queue a checkpoint for a standby");
            }
        }
    }
}

/// Grants a connection new ranges of SRTP indices. Each range belongs to a takeover checkpoint. The
/// node that would inherit the floating IP must acknowledge that checkpoint first.
pub(super) struct Credits {
    session: SessionRef,
    tracker: CreditTracker<SendCredit>,
}

impl Credits {
    fn grant(&mut self, target: Target) {
        if let Some(credit) = self.tracker.poll() {
            let peer = self.session.key.peer(target);
            // The command allows the connection to send more SRTP packets. A full queue may drop
            // it, because the next checkpoint grants a new allowance.
            let _ = self
                .session
                .shard
                .offer(ShardCommand::Engine(Command::GrantCredit { peer, credit }));
        }
    }
}

impl Takeover {
    /// Stores a takeover checkpoint from another node. Sends an acknowledgement if the sender asked
    /// for one.
    pub fn handle_checkpoint(&self, from: NodeId, mut checkpoint: proto::Checkpoint) {
        let ack = checkpoint.ack.take();
        // Store the checkpoint first, and only then check that its sender is still the home. A
        // takeover reads the home first and the store second, so it sees every checkpoint
        // acknowledged here.
        if self.store.put(Instant::now(), checkpoint)
            && let Some(ack) = ack.filter(|ack| is_from_current_home(&self.group.state(), ack))
        {
            let _ = self.hub.mesh().send(from, Body::CheckpointAck(ack), true);
        }
    }

    /// Handles a standby's acknowledgement of a checkpoint. The connection may then send with the
    /// SRTP packet indices that the checkpoint reserved.
    pub fn handle_ack(&self, from: NodeId, ack: proto::CheckpointAck) {
        let target = TARGETS[usize::from(ack.is_subscriber)];
        self.store
            .with_credits(&ParticipantSid(ack.sid), target, |credits| {
                if let Some(credits) = credits {
                    credits
                        .tracker
                        .handle_ack(from, (Epoch(ack.epoch), ack.number));
                    credits.grant(target);
                }
            });
    }
}

/// Returns false if the participant has left or moved since the checkpoint's epoch.
fn is_from_current_home(state: &State, ack: &proto::CheckpointAck) -> bool {
    let room = state.rooms.get(&RoomName(ack.room.clone()));
    room.and_then(|room| room.participants.get(&Identity(ack.identity.clone())))
        .is_some_and(|one| one.sid.0 == ack.sid && one.epoch.0 <= ack.epoch)
}
