//! The operations on viewers that wait for the Raft log or for other nodes.
//!
//! Sessions call [`Audience`] to join, resume and change their viewer. The server API calls it to
//! reach the viewers of all nodes, through [`service`]. The hub owns the viewers' records. See
//! `docs/audience.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::liveness::lease::Lease;
use flotilla_model::command::{Command, Join, Rejection, Reply};
use flotilla_model::id::{NodeId, ParticipantSid, RequestId, RoomName, UnixMillis};
use flotilla_model::participant::Participant;
use flotilla_model::{Promotion, limit};
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use flotilla_rooms::{Refusal, Released, Seat};
use flotilla_signal::connect::Connect;
use flotilla_signal::session::{CommitError, viewer_of_token};
use flotilla_signal::token::ViewerClaim;
use tokio::sync::{Mutex, Semaphore};
use tracing::{debug, info};

use crate::clock::{wait_until, wall_clock_ms};
use crate::hub::Hub;
use crate::proposal::{commit_error, new_request};
use crate::telemetry::Metrics;

pub mod service;

/// Timeout for a change of the audience nodes, or a promotion, to reach the hub.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the node checks for rooms without local viewers.
const LEAVE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of logged participants from which a viewer's own request does not promote it.
const PROMOTED_MAX: u32 = 1000;
/// Number of logged participants from which only a grant, a move or a forward promotes a viewer.
const PROMOTED_BY_API_MAX: u32 = 2000;
/// Timeout for confirming a majority. It is longer than an election, and shorter than the native SDKs'
/// 5 s resume timeout.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of joins to full rooms for which other nodes are asked at once. Further ones are
/// refused.
const SEARCHES_MAX: usize = 64;

/// A node's access to viewers. Cheap to clone.
#[derive(Clone)]
pub struct Audience {
    node: NodeId,
    group: Group,
    hub: Hub,
    metrics: Arc<Metrics>,
    /// Held while this node enters or leaves a room's audience nodes, so that a flash crowd causes
    /// one proposal.
    membership: Arc<Mutex<()>>,
    searches: Arc<Semaphore>,
}

impl Audience {
    /// Creates the node's access to viewers.
    #[must_use]
    pub fn new(node: NodeId, group: Group, hub: Hub, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            group,
            hub,
            metrics,
            membership: Arc::default(),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
        }
    }

    /// Finds the seat for a join, counting the viewers of all nodes.
    ///
    /// # Errors
    /// The room is full, and no node has a viewer that the join would replace.
    pub async fn find_seat(&self, join: &Join) -> Result<Seat, Rejection> {
        if !self.hub.with_rooms(|rooms, _| rooms.is_full_for(join)) {
            return Ok(Seat::Free);
        }
        if let Ok(_permit) = self.searches.try_acquire()
            && let Some(room) = self.group.state().rooms.get(&join.room)
            && let Ok(found) = self
                .find(room, std::slice::from_ref(&join.identity), Vec::new())
                .await
            && !found.is_empty()
        {
            return Ok(Seat::Replaced);
        }
        Err(Rejection::RoomFull)
    }

    /// Frees the seat of a lost node's viewer that joins again, because its SDK cannot resume.
    pub fn handle_rejoin(&self, connect: &Connect) {
        let claims = &connect.claims;
        let Some(claim) = &claims.viewer else {
            return;
        };
        let former = NodeId(claim.node);
        let is_silent = self.hub.mesh().is_unreachable(former);
        self.hub.with_rooms(|rooms, now| {
            if is_silent || rooms.was_reset(former, UnixMillis(claim.issued_at_ms)) {
                // The join itself finds out whether the room has a seat.
                let _ = rooms.claim_seat(
                    now.instant,
                    &claims.room_name(),
                    &claim.sid.as_str().into(),
                    former,
                );
            }
        });
    }

    /// Waits until the hub knows every acknowledged removal and revocation, and this node holds its
    /// `lease`. A viewer writes nothing to the log, so call this before its join or resume.
    ///
    /// # Errors
    /// This node reaches no majority.
    pub async fn confirm_majority(&self, lease: &Lease) -> Result<(), CommitError> {
        let confirm = async {
            self.hub.reach(self.group.read().await.ok()?.revision).await;
            let is_current = || lease.holds(Instant::now());
            wait_until(MAJORITY_TIMEOUT, is_current).await.then_some(())
        };
        let confirmed = tokio::time::timeout(MAJORITY_TIMEOUT, confirm).await;
        let text = "this node reaches no majority of its region; try another node";
        confirmed
            .ok()
            .flatten()
            .ok_or_else(|| CommitError::Unavailable(text.to_owned()))
    }

    /// Admits a registered session as a viewer on `shard`. Returns `None` if the join belongs in the
    /// log after all, because the room has closed or the log has its identity.
    pub async fn admit(
        &self,
        join: &Join,
        shard: u16,
        seat: Seat,
    ) -> Option<Result<Reply, CommitError>> {
        match self.enter(&join.room).await {
            Err(CommitError::Rejected(Rejection::RoomNotFound)) => return None,
            Err(error) => return Some(Err(error)),
            Ok(()) => {}
        }
        match self
            .hub
            .with_rooms(|rooms, now| rooms.admit_viewer(now, join, shard, seat))
        {
            Ok(reply) => Some(Ok(reply)),
            Err(Refusal::Rejected(rejection)) => Some(Err(rejection.into())),
            Err(Refusal::Logged | Refusal::NotAudienceNode) => None,
        }
    }

    /// Adds this node to a room's audience nodes, unless it is one.
    async fn enter(&self, room: &RoomName) -> Result<(), CommitError> {
        let has_entered = || {
            self.hub
                .with_rooms(|rooms, _| rooms.served_room(room).is_ok())
        };
        if has_entered() {
            return Ok(());
        }
        let entering = async {
            let _turn = self.membership.lock().await;
            if !has_entered() {
                self.set_audience_node(room, true).await?;
                wait_until(COMMIT_TIMEOUT, has_entered).await;
                info!(%room, "this node now serves viewers of the room");
            }
            Ok(())
        };
        let entered = tokio::time::timeout(COMMIT_TIMEOUT, entering).await;
        let text = "this node could not record in the log that it serves viewers; try again";
        entered.unwrap_or_else(|_| Err(CommitError::Unavailable(text.to_owned())))
    }

    async fn set_audience_node(
        &self,
        room: &RoomName,
        has_viewers: bool,
    ) -> Result<Reply, CommitError> {
        let command = Command::SetAudienceNode {
            room: room.clone(),
            node: self.node,
            has_viewers,
        };
        let proposed = self.group.propose(new_request(), command).await;
        proposed.map_err(commit_error)
    }

    /// Removes this node from the audience nodes of the rooms that it no longer has viewers of. Runs
    /// until the task is dropped.
    pub async fn leave_vacant_rooms(self) {
        let mut interval = aligned_interval(LEAVE_INTERVAL);
        loop {
            interval.tick().await;
            let _turn = self.membership.lock().await;
            for room in self
                .hub
                .with_rooms(|rooms, now| rooms.begin_leaving(now.instant))
            {
                match self.set_audience_node(&room, false).await {
                    Ok(_) => {
                        let has_left = || {
                            self.hub
                                .with_rooms(|rooms, _| !rooms.is_audience_node(&room))
                        };
                        wait_until(COMMIT_TIMEOUT, has_left).await;
                        info!(%room, "this node no longer serves viewers of the room");
                    }
                    Err(error) => debug!(%room, %error, "cannot leave the audience nodes"),
                }
                self.hub
                    .with_rooms(|rooms, now| rooms.end_leaving(now.instant, &room));
            }
        }
    }

    /// Applies a command to the local viewer that it names, after a promotion if it needs one. With
    /// `sid`, only that viewer qualifies. Returns `None` if this node has no such viewer.
    pub async fn change(
        &self,
        request: RequestId,
        command: &Command,
        sid: Option<&ParticipantSid>,
    ) -> Option<Result<Reply, CommitError>> {
        let (room, identity) = command.participant()?;
        let (viewer, lock) = self
            .hub
            .with_rooms(|rooms, _| rooms.viewer(room, identity))?;
        let sid = Some(&viewer.sid).filter(|own| sid.is_none_or(|sid| sid == *own))?;
        let _turn = lock.lock().await;
        if let Some(viewer) = self.local(room, sid) {
            let is_promoted = match command.promotion(&viewer) {
                Promotion::None => Ok(false),
                Promotion::IfSpace => self.promote(room, &viewer, Some(PROMOTED_MAX)).await,
                Promotion::Featured => self.promote(room, &viewer, Some(PROMOTED_BY_API_MAX)).await,
                Promotion::Requested => match self.promote(room, &viewer, Some(PROMOTED_MAX)).await
                {
                    Ok(false) => {
                        let text =
                            "this room is too large for a viewer's data tracks and data blobs";
                        Err(Rejection::LimitExceeded(text.to_owned()).into())
                    }
                    result => result,
                },
                Promotion::Required => self.promote(room, &viewer, None).await,
            };
            match is_promoted {
                Err(error) => return Some(Err(error)),
                Ok(true) => {}
                Ok(false) => {
                    let result = self
                        .hub
                        .with_rooms(|rooms, now| rooms.change_viewer(now, room, sid, command));
                    return result.map(|result| Ok(result?));
                }
            }
        }
        let state = self.group.state();
        state.rooms.get(room)?.participants.with_sid(sid)?;
        let proposed = self.group.propose(request, command.clone()).await;
        Some(proposed.map_err(commit_error))
    }

    fn local(&self, room: &RoomName, sid: &ParticipantSid) -> Option<Arc<Participant>> {
        self.hub
            .with_rooms(|rooms, _| rooms.viewer_with_sid(room, sid))
    }

    /// Adds a local viewer to the log. Returns false if the log has `logged_max` participants.
    async fn promote(
        &self,
        room: &RoomName,
        viewer: &Participant,
        logged_max: Option<u32>,
    ) -> Result<bool, CommitError> {
        let logged = self
            .group
            .state()
            .rooms
            .get(room)
            .map_or(0, |room| room.participants.len());
        let result = if logged < limit::configured(logged_max, limit::PARTICIPANTS_MAX) {
            let command = Command::Promote {
                room: room.clone(),
                viewer: Box::new(viewer.clone()),
                logged_max,
            };
            let proposed = self.group.propose(new_request(), command).await;
            proposed.map_err(commit_error)
        } else {
            Err(Rejection::AudienceOnly.into())
        };
        match result {
            Ok(_) => {
                wait_until(COMMIT_TIMEOUT, || self.local(room, &viewer.sid).is_none()).await;
                info!(%room, participant = %viewer.sid, "a viewer was promoted");
                Ok(true)
            }
            Err(CommitError::Rejected(Rejection::AudienceOnly)) if logged_max.is_some() => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Finds the record of a viewer that resumes here with the token's `claim`, and ends its session
    /// on the previous home. Returns `None` if the viewer may not resume.
    ///
    /// A previous home that responds knows whether the viewer has left. Otherwise the token must be
    /// younger than `age_max`, and that node's loss must be recent.
    pub async fn take_over(
        &self,
        room: &RoomName,
        connect: &Connect,
        claim: &ViewerClaim,
        age_max: Duration,
        lease: &Lease,
    ) -> Option<Participant> {
        let found = match self.confirm_majority(lease).await {
            Ok(()) => self.find_resuming(room, connect, claim, age_max).await,
            Err(_) => Err("unavailable"),
        };
        let outcome = found
            .as_ref()
            .map_or_else(|cause| *cause, |(_, source)| source);
        self.metrics
            .audience
            .resumes
            .with_label_values(&[outcome])
            .inc();
        found.ok().map(|(viewer, _)| viewer)
    }

    /// Returns the viewer with the source of its record, or the cause of the refusal.
    async fn find_resuming(
        &self,
        room: &RoomName,
        connect: &Connect,
        claim: &ViewerClaim,
        age_max: Duration,
    ) -> Result<(Participant, &'static str), &'static str> {
        let sid = ParticipantSid(claim.sid.clone());
        let asked = connect
            .parameters
            .reconnect
            .as_ref()
            .and_then(|one| one.sid.as_ref());
        if asked.is_some_and(|asked| *asked != sid) {
            return Err("wrong_sid");
        }
        if !connect.parameters.can_repeat_handshake() {
            return Err("needs_rejoin");
        }
        let of_token = viewer_of_token(connect, claim, self.node, &self.group.state());
        let of_token = of_token.map_err(|_| "stale_token")?;
        self.enter(room).await.map_err(|_| "unavailable")?;
        let former = NodeId(claim.node);
        let issued_at = UnixMillis(claim.issued_at_ms);
        let released = if former == self.node || self.local(room, &sid).is_some() {
            Some(
                self.hub
                    .with_rooms(|rooms, now| rooms.release_viewer(now, room, &sid, issued_at)),
            )
        } else {
            self.release_at(former, room, &sid, issued_at).await
        };
        let age = Duration::from_millis(wall_clock_ms().saturating_sub(issued_at.0));
        let is_stale = || {
            self.hub
                .with_rooms(|rooms, now| rooms.is_token_stale(now, former, issued_at))
        };
        let claim_seat = || {
            self.hub
                .with_rooms(|rooms, now| rooms.claim_seat(now.instant, room, &sid, former))
        };
        match released {
            Some(Released::Viewer(viewer)) if viewer.identity == of_token.identity => {
                let home = self.node;
                Ok((
                    Participant {
                        home,
                        ..Arc::unwrap_or_clone(viewer)
                    },
                    "from_node",
                ))
            }
            Some(Released::Viewer(_) | Released::Left) => Err("has_left"),
            _ if age > age_max || is_stale() => Err("stale_token"),
            Some(Released::Forgotten) | None => match claim_seat() {
                Ok(()) => Ok((of_token, "from_token")),
                Err(Rejection::RoomFull) => Err("room_full"),
                Err(_) => Err("has_left"),
            },
        }
    }
}
