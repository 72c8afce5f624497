//! Takeover checkpoints: encrypts session and connection snapshots, stores them locally, and sends
//! them to the standbys.
//!
//! A checkpoint has only the snapshots that changed. A new or restarted standby receives all of
//! them.
//!
//! With a standby candidate, a checkpoint also reserves further SRTP indexes, called send credit.
//! The connection may use them only after the standby acknowledges the checkpoint.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use flotilla_control::takeover::credit::{CheckpointId, CreditTracker};
use flotilla_media::command::{Command, Standby, Standbys};
use flotilla_media::peer::credit::SendCredit;
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::State;
use flotilla_model::id::{BootId, Epoch, Identity, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::Participant;
use flotilla_signal::media::Target;
use flotilla_signal::session::SessionSnapshot;
use tracing::debug;

use super::{SessionRef, TARGETS, Takeover};
use crate::clock::wall_clock_ms;
use crate::mesh::{Body, proto};
use crate::shard::ShardCommand;

/// Number of checkpoints whose acknowledgement by another region counts. A later one covers each older one.
const UNCONFIRMED_MAX: usize = 4;

/// Sends one session's takeover checkpoints to its standbys.
pub(crate) struct CheckpointSender {
    takeover: Arc<Takeover>,
    /// The standbys that were already sent a full checkpoint. They now get only incremental
    /// checkpoints.
    synced: Vec<(NodeId, Option<BootId>)>,
    /// The standbys that the engine knows, if it was told.
    standbys: Option<Box<Standbys>>,
}

/// Identifies a standby's process. A standby that restarts has lost its checkpoints.
fn process(state: &State, standby: NodeId) -> (NodeId, Option<BootId>) {
    (standby, state.node(standby).map(|node| node.boot))
}

/// Returns those of the participant's standbys that offer candidates, if its home does too.
/// `takes_remote` tells whether its client gets a candidate in the backup region.
pub(crate) fn standbys_of(
    state: &State,
    room: &RoomName,
    participant: &Participant,
    takes_remote: bool,
) -> Standbys {
    let describe = |id: Option<NodeId>| {
        state
            .nodes
            .get(&participant.home)?
            .standby_addresses
            .first()?;
        let node = state.node(id?)?;
        let shard = node
            .standby_addresses
            .get(participant.next_shard(room, node.standby_addresses.len()))?;
        Some(Standby {
            id: (node.id, node.liveness_epoch()),
            addresses: shard.0.clone(),
        })
    };
    let remote = if takes_remote {
        describe(state.remote_standby(&participant.sid, participant.home))
    } else {
        None
    };
    Standbys {
        local: describe(state.standby(participant)),
        remote,
    }
}

impl CheckpointSender {
    pub(crate) const fn new(takeover: Arc<Takeover>) -> Self {
        Self {
            takeover,
            synced: Vec::new(),
            standbys: None,
        }
    }

    /// Tells the engine the standbys of a client that takes their candidates, if they have changed
    /// or the peer connections are new.
    pub(crate) async fn update_standbys(
        &mut self,
        session: &SessionRef,
        (moves, standbys): (u32, Standbys),
        has_new_peers: bool,
    ) {
        let is_known = match &self.standbys {
            Some(known) => !has_new_peers && **known == standbys,
            // After a move, the engine needs `moves` even without a standby, because its candidates must rank above
            // those of earlier homes.
            None => standbys == Standbys::default() && moves == 0,
        };
        if is_known {
            return;
        }
        let standbys = Box::new(standbys);
        for peer in session.key.peers() {
            let standbys = standbys.clone();
            session
                .shard
                .command(Command::SetStandby {
                    peer,
                    moves,
                    standbys,
                })
                .await;
        }
        self.standbys = Some(standbys);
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
        is_periodic: bool,
    ) {
        let state = self.takeover.group.state();
        let successor = snapshot.path.as_ref().and_then(|path| path.successor);
        let cipher = &self.takeover.cipher;
        let sid = &session.sid;
        let wall = wall_clock_ms();
        // SDP descriptions are large and rarely change. Encrypt them separately, so that later
        // snapshots can omit them.
        let descriptions = snapshot.descriptions.take();
        let descriptions = descriptions.map(|changed| cipher.seal(sid, &changed, wall));
        let sealed = (
            cipher.seal(sid, &snapshot, wall),
            descriptions.unwrap_or_default(),
        );
        let mut parts = proto::Checkpoint {
            is_periodic,
            ..Default::default()
        };
        match target {
            Target::Publisher => (parts.publisher, parts.publisher_descriptions) = sealed,
            Target::Subscriber => (parts.subscriber, parts.subscriber_descriptions) = sealed,
        }
        let mut checkpoint = self.store(session, parts);
        let mut successors = Vec::from_iter(credit.remote_standby());
        if self.standbys.is_some() || !credit.is_empty() {
            self.takeover.store.with_credits(sid, target, |credits| {
                let (tracker, mut unconfirmed) = credits
                    .take()
                    .map(|credits| (credits.tracker, credits.unconfirmed))
                    .unwrap_or_default();
                let session = session.clone();
                let id = (session.epoch, checkpoint.number);
                // The acknowledgement of another connection's checkpoint must not reach this one.
                unconfirmed.retain(|((epoch, _), _)| *epoch == id.0);
                if credit.remote_standby().is_some() {
                    if unconfirmed.len() == UNCONFIRMED_MAX {
                        unconfirmed.pop_front();
                    }
                    unconfirmed.push_back((id, credit.clone()));
                }
                let credits = credits.insert(Box::new(Credits {
                    session,
                    tracker,
                    unconfirmed,
                }));
                credits.tracker.push(id, successor, credit);
                // After a move, a lost standby may already have restored the connection. The tracker then keeps
                // waiting for its acknowledgement.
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
        // A remote standby of a previous home can be a local one of this node.
        successors.sort_unstable();
        successors.dedup();
        checkpoint.ack = (!successors.is_empty()).then(|| proto::CheckpointAck {
            room: session.room.key().to_owned(),
            identity: session.identity.0.clone(),
            sid: sid.0.clone(),
            epoch: checkpoint.epoch,
            number: checkpoint.number,
            is_subscriber: target == Target::Subscriber,
        });
        self.send(&state, session, &checkpoint, &successors);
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
            room: session.room.key().to_owned(),
            sid: session.sid.0.clone(),
            epoch: session.epoch.0,
            is_spread: session.is_spread,
            ..parts
        };
        self.takeover.store.put_local(Instant::now(), checkpoint)
    }

    /// Sends a takeover checkpoint to the participant's standbys and to `successors`. Successors
    /// are the nodes that may continue the streams, and must acknowledge the checkpoint.
    fn send(
        &mut self,
        state: &State,
        session: &SessionRef,
        checkpoint: &proto::Checkpoint,
        successors: &[NodeId],
    ) {
        let Takeover { hub, store, .. } = &*self.takeover;
        // A standby stays synced only if this checkpoint is queued for it. Otherwise it lacks an update, and next
        // gets a full checkpoint.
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
            parts.ack = if successors.contains(&standby) {
                checkpoint.ack.clone()
            } else {
                None
            };
            if hub.mesh().send(standby, Body::Checkpoint(parts), true) {
                self.synced.push(process);
            } else {
                debug!(%standby, "cannot queue a checkpoint for a standby");
            }
        }
    }
}

/// Grants a connection new ranges of SRTP indices. Each range belongs to a takeover checkpoint. The
/// standby must acknowledge that checkpoint first.
pub(super) struct Credits {
    session: SessionRef,
    tracker: CreditTracker<SendCredit>,
    /// The last checkpoints that a standby in another region should acknowledge.
    unconfirmed: VecDeque<(CheckpointId, SendCredit)>,
}

impl Credits {
    pub(super) fn successors(&self) -> impl Iterator<Item = NodeId> {
        self.tracker.successors()
    }

    fn handle_ack(&mut self, from: NodeId, id: CheckpointId, target: Target) {
        self.tracker.handle_ack(from, id);
        self.grant(target);
        let mut all = self.unconfirmed.iter();
        if let Some((_, credit)) =
            all.find(|(known, credit)| *known == id && credit.remote_standby() == Some(from))
        {
            let command = Command::RaiseCeiling {
                peer: self.session.key.peer(target),
                standby: from,
                credit: credit.clone(),
            };
            // A full queue may drop it, because the next acknowledgement covers this one.
            let _ = self.session.shard.offer(ShardCommand::Engine(command));
        }
    }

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
        if !self.store.put(Instant::now(), checkpoint.clone()) {
            return;
        }
        if ack.is_some() {
            self.keep_alive(&checkpoint);
        }
        if let Some(ack) = ack.filter(|ack| is_from_current_home(&self.group.state(), ack)) {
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
                    credits.handle_ack(from, (Epoch(ack.epoch), ack.number), target);
                }
            });
    }
}

/// Returns false if the participant has left or moved since the checkpoint's epoch.
fn is_from_current_home(state: &State, ack: &proto::CheckpointAck) -> bool {
    let room = state.rooms.get(&RoomName::from_key(ack.room.clone()));
    room.and_then(|room| room.participants.get(&Identity(ack.identity.clone())))
        .is_some_and(|one| one.sid.0 == ack.sid && one.epoch.0 <= ack.epoch)
}
