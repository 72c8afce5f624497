//! Takeover handling in the session task. Finds the existing participant when a client resumes or
//! rejoins, and calls into [`crate::takeover`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::webhooks::RESUME_WINDOW;
use flotilla_control::takeover::claim::Move;
use flotilla_media::command::Command;
use flotilla_media::event::Urgency;
use flotilla_media::peer::credit::SendCredit;
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::{Epoch, Identity, NodeId, RoomName, UnixMillis};
use flotilla_model::participant::Participant;

use flotilla_signal::connect::{Connect, JoinParameters};
use flotilla_signal::media::{self, Target};
use flotilla_signal::session::{Adopting, Resuming, Session, may_adopt, may_rejoin};
use flotilla_signal::token::Claims;
use tokio::sync::oneshot;
use tracing::info;

use super::task::{PendingClaim, Task};
use super::{Link, Sessions};
use crate::clock::wall_clock_ms;
use crate::inbox::Inbox;
use crate::takeover::checkpoint::standbys_of;
use crate::takeover::claim::Claim;
use crate::takeover::{SessionRef, proxy};

/// Timeout for a local session to end after its participant's move to another node has committed.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);

impl Sessions {
    /// Returns the home of a resuming client, if that node serves and responds.
    pub fn serving_home(&self, connect: &Connect) -> Option<NodeId> {
        let home = self.find_here(connect)?.home;
        let is_serving = self.group.state().nodes.get(&home)?.state == NodeState::Serving;
        let pressure = self.pressures()(home)?;
        (is_serving && !pressure.drains_all()).then_some(home)
    }

    fn has_lost_its_home(&self, participant: &Participant) -> bool {
        participant.presence.awaits_client || self.hub.mesh().is_unreachable(participant.home)
    }

    /// Handles a full reconnect of a participant whose home has failed. Registers the new session
    /// under the participant's existing sid, and returns its record.
    pub(super) async fn register_rejoin(
        &self,
        connect: &Connect,
        inbox: &Inbox,
    ) -> Option<Arc<Participant>> {
        let state = self.group.state();
        let (room, former) = participant_of(&state, connect)?;
        if !self.has_lost_its_home(former)
            || !may_rejoin(&connect.claims, former)
            || connect.claims.check_revocation(&state).is_err()
        {
            return None;
        }
        // The standby's session for the previous client has the sid, and must end first.
        let (done, released) = oneshot::channel();
        if former.home == self.config.node
            && self
                .hub
                .release(
                    room,
                    &former.sid,
                    Epoch(former.epoch.0.saturating_add(1)),
                    done,
                )
                .is_some()
        {
            let _ = tokio::time::timeout(HANDOVER_TIMEOUT, released).await;
        }
        let is_taken = self
            .hub
            .register_adopting(room, &former.sid, &former.identity, inbox);
        is_taken.then(|| {
            info!(%room, identity = former.identity.as_str(), participant = %former.sid, "a client that joins again keeps its sid");
            former.clone() })
    }

    /// Looks up a resuming client's participant in this node's copy of the state. Returns `None` if it does not
    /// exist or the token does not match.
    pub fn find_here(&self, connect: &Connect) -> Option<Arc<Participant>> {
        let state = self.group.state();
        let (room, participant) = participant_of(&state, connect)?;
        let reconnect = connect.parameters.reconnect.as_ref()?;
        may_adopt(&connect.claims, reconnect, room, participant).then(|| participant.clone())
    }

    /// Takes over a session from another node. Returns its inbox, or `None` if the participant
    /// already has a local session, or if the client may no longer resume.
    pub fn adopt(
        self: &Arc<Self>,
        connect: Connect,
        participant: Arc<Participant>,
    ) -> Option<Inbox> {
        let (inbox, receiver) = Inbox::new();
        let room = connect.claims.room_name();
        let sid = participant.sid.clone();
        if !self
            .hub
            .register_adopting(&room, &sid, &participant.identity, &inbox)
        {
            return None;
        }
        // The inbox gets only later events, and the log may have moved the participant since the lookup.
        let Some(participant) = self.find_here(&connect).filter(|one| one.sid == sid) else {
            self.hub.unregister(&room, &sid, &inbox);
            return None;
        };
        let client = participant.client.clone();
        let former = participant.home;
        let former_epoch = participant.epoch;
        let shards = self.shards.handles().len();
        let shard = if former == self.config.node && !participant.presence.awaits_client {
            participant.shard(&room, shards)
        } else {
            participant.next_shard(&room, shards)
        };
        let now = Instant::now();

        let session = Session::adopt(now, self.adopting(connect, participant));
        info!(%room, identity = session.identity().as_str(), participant = %sid, %former, "taking over a session from its previous node");
        let mut task = Task::new(self, session, &client, inbox.clone(), Link::upgrading(now));
        task.shard = self.shards.assign(shard);

        task.former = (former, former_epoch);
        task.spawn(receiver);
        Some(inbox)
    }

    /// Starts a session without a signal connection, for a participant whose connections this node can restore.
    /// `former` is its previous home and epoch. Does nothing if its client is already resuming here.
    pub fn adopt_as_standby(
        self: &Arc<Self>,
        room: &RoomName,
        participant: &Arc<Participant>,
        former: (NodeId, Epoch),
    ) {
        let (inbox, receiver) = Inbox::new();
        if !self
            .hub
            .register_adopting(room, &participant.sid, &participant.identity, &inbox)
        {
            return;
        }
        let mut claims = Claims {
            project: room.project(),
            ..Claims::default()
        };
        claims.video.get_or_insert_default().room = room.name().to_owned();
        let connect = Connect {
            claims,
            parameters: JoinParameters::default(),
        };
        let session = Session::adopt_as_standby(
            Instant::now(),
            self.adopting(connect, participant.clone()),
            former.1,
        );
        let link = if participant.has_signalling() {
            Link::Closed { last: 0 }
        } else {
            Link::Http(Default::default())
        };
        let mut task = Task::new(self, session, &participant.client, inbox, link);
        task.former = former;
        let shard = participant.next_shard(room, self.shards.handles().len());
        task.shard = self.shards.assign(shard);
        let is_speaker = (self.hub).with_rooms(|rooms, _| rooms.is_speaker(room, participant));
        task.restore = Some(self.restores.begin(is_speaker));
        // The caller follows the log, and may run on another runtime. The session's task belongs on the runtime for
        // clients.
        let _context = self.runtime.get().map(tokio::runtime::Handle::enter);
        task.spawn(receiver);
    }

    /// Continues the session of a viewer that has no session on this node. Returns its inbox, or
    /// `None` if the token is not that of a present viewer.
    pub async fn resume_viewer(self: &Arc<Self>, connect: &Connect) -> Option<Inbox> {
        let claim = connect.claims.viewer.as_ref()?;
        let name = connect.claims.room_name();
        let age_max = self.config.refresh_interval + RESUME_WINDOW;
        let mut viewer = self
            .audience
            .take_over(&name, connect, claim, age_max, self.shards.lease())
            .await?;
        let shard = self.shards.assign_viewer(&name);
        viewer.presence.shard = Some(shard.handle.index as u16);
        viewer.presence.moves = viewer.presence.moves.saturating_add(1);
        let (inbox, receiver) = Inbox::new();
        let participant = Arc::new(viewer);
        let ((room, last_sequence), viewers) = self.hub.with_rooms(|rooms, now| {
            let resumed = rooms
                .resume_viewer(now, &name, (&participant, claim), inbox.clone())
                .ok()?;
            Some((resumed, rooms.roster(&name).1))
        })?;
        let client = participant.client.clone();
        let now = Instant::now();
        let departures = self.hub.departures(&name);
        let adopting = self.adopting(connect.clone(), participant);
        let session =
            Session::resume_viewer(now, adopting, room, viewers, departures, last_sequence);
        let mut task = Task::new(self, session, &client, inbox.clone(), Link::upgrading(now));
        task.shard = shard;
        task.spawn(receiver);
        Some(inbox)
    }

    fn adopting(&self, connect: Connect, participant: Arc<Participant>) -> Adopting {
        let Connect { claims, parameters } = connect;
        Adopting {
            config: self.config.shared_for(&claims.project),
            resuming: Resuming { claims, parameters },
            participant,
            seed: rand::random(),
            wall: UnixMillis(wall_clock_ms()),
        }
    }
}

/// Looks up the participant by the room and identity in the client's token.
fn participant_of<'a>(
    state: &'a State,
    connect: &Connect,
) -> Option<(&'a RoomName, &'a Arc<Participant>)> {
    let room = state.rooms.get(&connect.claims.room_name())?;
    let identity = Identity(connect.claims.identity().to_owned());
    Some((&room.name, room.participants.get(&identity)?))
}

impl Task {
    fn session_ref(&self, epoch: Epoch) -> SessionRef {
        SessionRef {
            room: self.session.room().clone(),
            identity: self.session.identity().clone(),
            sid: self.session.sid().clone(),
            epoch,
            is_spread: (self.session.movable()).is_some_and(|one| one.presence.is_spread.is_some()),
            key: self.key,
            shard: self.shard.handle.clone(),
        }
    }

    /// Starts the takeover claim, which collects the session's state from the other nodes.
    pub(super) async fn claim(&mut self, epoch: Epoch, replaced: Option<Epoch>) -> PendingClaim {
        self.adopted = Some(epoch);
        let restore = self.restore.take();
        if let Some(restore) = &restore {
            self.node.restores.turn_of(restore).await;
        }
        let takeover = self.node.takeover.clone();
        let reservation = takeover.store.take_reservation(self.session.sid(), epoch);
        // The engine knows the client's path under the reservation's key, so the session must attach with that key.
        self.key = reservation.as_ref().map_or(self.key, |one| one.key);
        self.attach().await;
        let session = self.session_ref(epoch);
        let restored = match reservation.zip(replaced) {
            Some((reservation, replaced)) => {
                takeover
                    .restore_as_standby(&session, reservation, replaced)
                    .await
            }
            None => None,
        };
        let (previous_home, previous_epoch) = self.former;
        let claim = Claim {
            session,
            previous_home,
            moved: Move {
                epoch,
                previous: previous_epoch,
                replaced,
            },
            restored,
        };
        let node = self.node.clone();
        Box::pin(async move {
            // Without a restore, the client has no media until the claim ends.
            if claim.restored.is_some() {
                node.restores.finished().await;
            }
            takeover.claim_session(claim).await
        })
    }

    /// Records the first media packet after a takeover, in either direction.
    pub(super) fn record_first_packet(&mut self, event: &media::Event) {
        use media::Event::{SubscriptionStarted, TrackStarted};
        if matches!(event, TrackStarted { .. } | SubscriptionStarted { .. })
            && let Some(epoch) = self.adopted.take()
        {
            let history = &self.node.takeover.history;
            history.first_packet(self.session.sid(), epoch);
        }
    }

    /// Tells the engine which standby candidate the client gets.
    pub(super) async fn update_standby(&mut self, has_new_peers: bool) {
        if let Some(participant) = self.session.movable()
            && self.session.is_restored_by_standby()
        {
            let session = self.session_ref(participant.epoch);
            let standbys = standbys_of(
                &self.node.group.state(),
                &session.room,
                participant,
                self.session.takes_remote_standby(),
            );
            self.checkpoints
                .update_standbys(
                    &session,
                    (participant.presence.moves, standbys),
                    has_new_peers,
                )
                .await;
        }
    }

    pub(super) async fn checkpoint_connection(
        &mut self,
        target: Target,
        snapshot: Box<ConnectionSnapshot>,
        credit: SendCredit,
        urgency: Urgency,
    ) {
        let Some(epoch) = self.session.movable().and(self.session.epoch()) else {
            return;
        };
        let session = self.session_ref(epoch);
        if urgency != Urgency::Routine {
            self.checkpoints.send_connection(
                &session,
                target,
                *snapshot,
                credit,
                urgency == Urgency::Periodic,
            );
        } else if !self.checkpoints.is_synced(&session) {
            // A routine checkpoint lacks the path.
            self.shard
                .handle
                .command(Command::Export {
                    peer: self.key.peer(target),
                })
                .await;
        }
        self.update_standby(false).await;
    }

    /// Sends the first checkpoints of a viewer that has been promoted.
    pub(super) async fn begin_checkpoints(&mut self) {
        self.checkpoint_session();
        for peer in self.key.peers() {
            self.shard.handle.command(Command::Export { peer }).await;
        }
    }

    pub(super) fn checkpoint_session(&mut self) {
        if let Some((epoch, snapshot)) = self.session.epoch().zip(self.session.snapshot()) {
            let session = self.session_ref(epoch);
            self.checkpoints.send_session(&session, &snapshot);
        }
    }

    /// If the participant has a new home, closes the local peer connections and forwards the
    /// client's packets to that home.
    pub(super) async fn start_proxy(&mut self) {
        if !self.session.kind().has_signalling() {
            // An encoder that has followed its standby must get no `close_notify` from this node.
            if self.session.is_restored_by_standby()
                && self
                    .node
                    .takeover
                    .new_home(&self.session_ref(Epoch::default()))
                    .is_some()
            {
                let peer = self.key.peer(Target::Publisher);
                self.shard
                    .handle
                    .command(Command::SetSuspended {
                        peer,
                        suspended: true,
                    })
                    .await;
            }
            return;
        }
        let Some(epoch) = self.session.last_epoch() else {
            return;
        };
        if !self.attached {
            return;
        }
        let session = self.session_ref(epoch);
        let takeover = self.node.takeover.clone();
        if let Some(new_home) = takeover.new_home(&session) {
            let snapshots = proxy::start(&session, new_home).await;
            takeover.offer_proxy(&session, new_home, &snapshots);
        }
    }
}
