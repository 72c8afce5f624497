//! Takeover handling in the session task. Finds the existing participant when a client resumes or
//! rejoins, and calls into [`crate::takeover`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::webhooks::RESUME_WINDOW;
use flotilla_control::rebalance::has_spare_peer;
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
use flotilla_signal::quirks::quirks;
use flotilla_signal::session::{Adopting, Resuming, Session, may_adopt, may_rejoin};
use flotilla_signal::token::Claims;
use tokio::sync::oneshot;
use tracing::info;

use super::task::{PendingClaim, Task};
use super::{Link, Sessions};
use crate::clock::{wait_until, wall_clock_ms};
use crate::inbox::Inbox;
use crate::takeover::checkpoint::standbys_of;
use crate::takeover::claim::Claim;
use crate::takeover::{SessionRef, proxy};

/// Timeout for the linearizable read that looks up a resuming participant. It is longer than a Raft
/// election, and shorter than the native SDKs' 5 s resume timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a local session to end after its participant's move to another node has committed.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest wait of a restore for its turn. It leaves the session half of its resume timeout.
const RESTORE_TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same from the resume of its client. Native SDKs give up after 5 s, and the resume has had its own wait.
const RESUMED_TURN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a random part of `limit`, so that waits with the same limit do not end together.
fn spread(limit: Duration) -> Duration {
    limit.mul_f64(rand::random_range(0.1..1.0))
}

impl Sessions {
    /// Near the CPU quota, lets restores and resumes begin one by one, while the media threads keep up.
    /// Waits at most for `limit`.
    pub async fn await_turn(&self, limit: Duration) {
        let interval = || self.gauge().turn_interval();
        let turn = async {
            interval()?;
            let mut next_turn = self.next_turn.lock().await;
            tokio::time::sleep_until((*next_turn).into()).await;
            while self.is_media_late() {
                tokio::time::sleep(interval()?).await;
            }
            *next_turn = Instant::now() + interval()?;
            Some(())
        };
        let _ = tokio::time::timeout(spread(limit), turn).await;
    }

    /// Whether a restore or a resume waits for the media threads.
    pub fn blocks_turns(&self) -> bool {
        self.next_turn.try_lock().is_err() && self.is_media_late()
    }

    /// Whether another node of the region could take rooms from an overloaded one.
    pub fn has_spare_peer(&self) -> bool {
        has_spare_peer(&self.group.state(), self.config.node, self.pressures())
    }

    fn is_media_late(&self) -> bool {
        self.shards
            .handles()
            .iter()
            .any(|shard| shard.load().is_late())
    }

    /// Looks up a resuming client's participant in the replicated state. Returns `None` if it does
    /// not exist or the token does not match.
    pub async fn find_elsewhere(&self, connect: &Connect) -> Option<Arc<Participant>> {
        let known = self.find_here(connect);
        if known.is_some() {
            return known;
        }
        // Retry with a linearizable read, because this node may not have applied the join yet.
        // Without a quorum, the lookup fails.
        let room = RoomName(connect.claims.video.as_ref()?.room.clone());
        let read = tokio::time::timeout(READ_TIMEOUT, self.remote.read_room(&room)).await;
        self.hub.reach(read.ok()?.ok()?.revision).await;
        self.find_here(connect)
    }

    /// Delays a resume if this region is isolated or was declared lost. The client may have moved
    /// to another region meanwhile. The delay lets replication catch up, so that the client does
    /// not resume a stale session.
    pub async fn await_other_regions(&self, connect: &Connect) {
        let state = self.group.state();
        let was_lost = state.is_own_region_lost();
        // A client has no media while its home is down. In that case, isolation of this region is
        // not enough reason to delay the resume.
        let has_no_node =
            participant_of(&state, connect).is_some_and(|(_, me)| self.has_lost_its_home(me));
        let may_be_behind = was_lost || self.remote.is_isolated(&state) && !has_no_node;
        if !may_be_behind {
            return;
        }
        self.remote.regain_contact().await;
        let state = self.group.state();
        if let Some((room, me)) = participant_of(&state, connect)
            && !state.nodes.contains_key(&me.home)
        {
            let has_ended = || self.hub.find(room, &me.identity, Some(&me.sid)).is_none();
            wait_until(HANDOVER_TIMEOUT, has_ended).await;
        }
    }

    /// Delays the resume of a client that needs stable SSRCs, until its home responds or the log has
    /// moved it. Only a move by the log lets the standby continue its streams.
    ///
    /// Returns the home, if that should serve the client. A standby has no path to proxy right after its restore.
    pub async fn await_standby(&self, connect: &Connect) -> Option<NodeId> {
        let me = self
            .find_here(connect)
            .filter(|me| quirks(&me.client, "", me.permission.recorder).needs_stable_ssrcs)?;
        let arrived = Instant::now();
        wait_until(READ_TIMEOUT, || {
            self.hub.mesh().is_alive(me.home, arrived.elapsed())
                || self
                    .find_here(connect)
                    .is_none_or(|current| current.epoch != me.epoch)
        })
        .await;
        self.serving_home(connect)
    }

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

    /// Like [`Self::find_elsewhere`], but reads only this node's copy of the state.
    pub fn find_here(&self, connect: &Connect) -> Option<Arc<Participant>> {
        let state = self.group.state();
        let (room, participant) = participant_of(&state, connect)?;
        let reconnect = connect.parameters.reconnect.as_ref()?;
        may_adopt(&connect.claims, reconnect, room.as_str(), participant)
            .then(|| participant.clone())
    }

    /// Takes over a session from another node. Returns its inbox, or `None` if the participant
    /// already has a local session, or if the client may no longer resume.
    pub fn adopt(
        self: &Arc<Self>,
        connect: Connect,
        participant: Arc<Participant>,
    ) -> Option<Inbox> {
        let (inbox, receiver) = Inbox::new();
        let room = RoomName(connect.claims.video.as_ref()?.room.clone());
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
        let shard = if former == self.config.node && !participant.presence.awaits_client {
            participant.presence.shard
        } else {
            None
        };
        let now = Instant::now();

        let session = Session::adopt(now, self.adopting(connect, participant));
        info!(%room, identity = session.identity().as_str(), participant = %sid, %former, "taking over a session from its previous node");
        let mut task = Task::new(self, session, &client, inbox.clone(), Link::upgrading(now));
        task.shard = self.shards.assign(task.session.room(), shard);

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
        let mut claims = Claims::default();
        claims.video.get_or_insert_default().room = room.to_string();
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
        // The caller follows the log, and may run on another runtime. The session's task belongs on the runtime for
        // clients.
        let _context = self.runtime.get().map(tokio::runtime::Handle::enter);
        task.spawn(receiver);
    }

    /// Continues the session of a viewer that has no session on this node. Returns its inbox, or
    /// `None` if the token is not that of a present viewer.
    pub async fn resume_viewer(self: &Arc<Self>, connect: &Connect) -> Option<Inbox> {
        let claim = connect.claims.viewer.as_ref()?;
        let name = RoomName(connect.claims.video.as_ref()?.room.clone());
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
        let (room, viewers) = self.hub.with_rooms(|rooms, now| {
            let room = rooms
                .add_viewer(now, &name, &participant, inbox.clone())
                .ok()?;
            Some((room, rooms.roster(&name).1))
        })?;
        let client = participant.client.clone();
        let now = Instant::now();
        let departures = self.hub.departures(&name);
        let adopting = self.adopting(connect.clone(), participant);
        let session = Session::resume_viewer(now, adopting, room, viewers, departures);
        let mut task = Task::new(self, session, &client, inbox.clone(), Link::upgrading(now));
        task.shard = shard;
        task.spawn(receiver);
        Some(inbox)
    }

    fn adopting(&self, connect: Connect, participant: Arc<Participant>) -> Adopting {
        let Connect { claims, parameters } = connect;
        Adopting {
            config: self.config.clone(),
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
    let room = state
        .rooms
        .get(&RoomName(connect.claims.video.as_ref()?.room.clone()))?;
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
            key: self.key,
            shard: self.shard.handle.clone(),
        }
    }

    /// Starts the takeover claim, which collects the session's state from the other nodes.
    pub(super) async fn claim(&mut self, epoch: Epoch, replaced: Option<Epoch>) -> PendingClaim {
        self.adopted = Some(epoch);
        let takeover = self.node.takeover.clone();
        if self.session.is_standby() {
            let is_awaited = async {
                self.inbox.resumed().await;
                tokio::time::sleep(spread(RESUMED_TURN_TIMEOUT)).await;
            };
            tokio::select! {
                biased;
                () = self.node.await_turn(RESTORE_TURN_TIMEOUT) => {}
                () = is_awaited => {}
            }
        }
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
        Box::pin(takeover.claim_session(claim))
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
        self.check_replicas(target);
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
