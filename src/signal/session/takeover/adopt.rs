//! Takes over a session from another node and makes this node the participant's home.
//!
//! When the client resumes here, the session commits a `Rehome` command through Raft. If the epoch
//! was stale, it retries with the current epoch. The session then claims its state from the other
//! nodes and sends the client the full room state.
//!
//! A standby starts the session as soon as the log has moved the participant to it. That session
//! needs no commit, and has no signal connection until the client resumes.
//!
//! The client keeps its peer connections. See [`super::sync`]. Other participants do not see the takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use flotilla_model::command::{Command, Rehome, Rejection, Reply};
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Epoch, RoomName, TrackSid, UnixMillis};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::room::Room;
use livekit_protocol as proto;
use minicbor::{Decode, Encode};

use super::rejoin;
use super::socketless::Loss;
use crate::config::SessionConfig;
use crate::connect::Reconnect;
use crate::data;
use crate::id_source::IdSource;
use crate::media;
use crate::session::core::{Core, Flow};
use crate::session::live::Live;
use crate::session::proposals::Purpose;
use crate::session::publish::Published;
use crate::session::subscribe::TrackSettings;
use crate::session::{
    Claimed, CommitError, Input, Output, Phase, RestoredTracks, Resuming, Session, SessionKind,
    leave,
};
use crate::token::Claims;

/// Arguments for taking over a session.
#[derive(Clone, Debug)]
pub struct Adopting {
    /// The node's configuration.
    pub config: Arc<SessionConfig>,
    /// The client's verified request. The caller has checked [`may_adopt`].
    pub resuming: Resuming,
    /// The participant as last read from the replicated state.
    pub participant: Arc<Participant>,
    /// Random seed for the sids and request ids that the session generates.
    pub seed: [u8; 32],
    /// The wall clock time at which the takeover starts.
    pub wall: UnixMillis,
}

impl Adopting {
    /// Returns the shared state of a session whose peer connections do not exist yet.
    pub(in crate::session) fn core(&self, now: Instant) -> Core {
        let participant = &self.participant;
        let claims = &self.resuming.claims;
        let mut core = Core::new(
            Arc::clone(&self.config),
            IdSource::new(self.seed),
            claims.room_name(),
            (participant.identity.clone(), participant.sid.clone()),
            claims.clone(),
            (now, self.wall),
        );
        core.set_client(&participant.client, "");
        core.kind = SessionKind::of(&participant.client, &participant.permission);
        core.peers_pending = true;
        core
    }
}

/// The unreplicated session state that a new home needs after a takeover.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct SessionSnapshot {
    /// The client's requested settings per subscribed track.
    #[n(0)]
    track_settings: BTreeMap<TrackSid, TrackSettings>,
    /// The forwarded tracks, if a subscription limit keeps others pending.
    #[n(1)]
    admitted: Option<BTreeSet<TrackSid>>,
    /// The published tracks that the client knows to be muted.
    #[n(2)]
    muted_by_client: Option<BTreeSet<TrackSid>>,
    /// Those of them whose mute the log has had.
    #[n(3)]
    muted_in_log: Option<BTreeSet<TrackSid>>,
}

/// Returns whether a client with this token may resume this participant's session on a new home.
#[must_use]
pub fn may_adopt(
    claims: &Claims,
    reconnect: &Reconnect,
    room: &RoomName,
    participant: &Participant,
) -> bool {
    claims.identity() == participant.identity.as_str()
        && !participant.is_forwarded()
        && participant.has_signalling()
        && !participant
            .presence
            .is_stale_import(claims.rejoins.unwrap_or(0))
        && !rejoin::is_replaced(claims, participant)
        && claims.joinable_room(Some(room)).is_ok()
        && reconnect
            .sid
            .as_ref()
            .is_none_or(|sid| *sid == participant.sid)
}

/// A takeover in progress.
#[derive(Debug)]
pub(in crate::session) struct Adoption {
    resuming: Resuming,
    /// The participant's record when the takeover started.
    initial: Arc<Participant>,
    /// The participant's epoch when this session last proposed `Rehome`. The proposal fails if the
    /// epoch has changed since then.
    proposed_epoch: Epoch,
    /// The newest room state received with an event.
    newest: Option<Arc<Room>>,
    /// The epoch with which the session has requested its state from the other nodes, in [`Output::Claim`].
    claimed: Option<Epoch>,
    /// Whether the log moves the participant here without this session's `Rehome`.
    is_standby: bool,
    /// Deadline for the takeover.
    until: Instant,
}

impl Session {
    /// Creates a session that takes over a participant from another node. [`Self::poll`] then
    /// returns the `Rehome` command to propose.
    #[must_use]
    pub fn adopt(now: Instant, adopting: Adopting) -> Self {
        Self::begin_adoption(now, adopting, None)
    }

    /// Creates the session of a participant that the log has moved to its standby from the epoch `replaced`.
    /// The session must still get that `ParticipantMoved` event. The claims in `adopting` name only the room.
    #[must_use]
    pub fn adopt_as_standby(now: Instant, mut adopting: Adopting, replaced: Epoch) -> Self {
        let claims = &mut adopting.resuming.claims;
        claims.set_permission(&adopting.participant.permission);
        // The standby has no token that says since when the client may subscribe. The current time keeps older cached
        // video from the client.
        claims.permitted_at_ms = Some(adopting.wall.0);
        Self::begin_adoption(now, adopting, Some(replaced))
    }

    fn begin_adoption(now: Instant, adopting: Adopting, replaced: Option<Epoch>) -> Self {
        let mut core = adopting.core(now);
        core.connected = replaced.is_none();
        core.allows_pause = core.config.allow_pause;
        let Adopting {
            resuming,
            participant,
            ..
        } = adopting;
        let until = now + core.config.resume_timeout;
        let mut adoption = Adoption {
            resuming,
            initial: Arc::clone(&participant),
            proposed_epoch: replaced.unwrap_or(participant.epoch),
            is_standby: replaced.is_some(),
            newest: None,
            claimed: None,
            until,
        };
        if replaced.is_none() {
            adoption.propose_rehome(&mut core, participant.epoch);
        }
        Self {
            core,
            phase: Phase::Adopting(Box::new(adoption)),
        }
    }

    /// Returns the unreplicated state for a new home, or `None` if the participant is not in the
    /// room.
    #[must_use]
    pub fn snapshot(&self) -> Option<SessionSnapshot> {
        let Phase::Live(live) = &self.phase else {
            return None;
        };
        Some(SessionSnapshot {
            track_settings: live.subscribed.track_settings().clone(),
            admitted: live.subscribed.admitted(),
            muted_by_client: Some(live.published.muted_by_client()),
            muted_in_log: Some(live.published.muted_in_log()),
        })
    }

    /// Returns the participant's record, if it is in the log and standbys need its checkpoints.
    #[must_use]
    pub fn movable(&self) -> Option<&Participant> {
        let (Phase::Live(live) | Phase::Ended(Some(live))) = &self.phase else {
            return None;
        };
        (self.core.kind.is_logged() && live.me.client.can_be_taken_over()).then_some(&live.me)
    }

    /// Whether a standby continues the client's streams if this node is lost.
    #[must_use]
    pub const fn is_restored_by_standby(&self) -> bool {
        self.core.quirks.standby_candidate.is_some()
    }

    /// Whether a standby in the backup region does so too, if this node's region is lost.
    #[must_use]
    pub fn takes_remote_standby(&self) -> bool {
        self.core.takes_remote_standby()
    }

    /// Tells a joining session whether this node's region has a backup region.
    pub const fn set_has_backup_region(&mut self, has_backup_region: bool) {
        self.core.has_backup_region = has_backup_region;
    }

    /// Returns whether [`Self::snapshot`] changed since the last call.
    pub fn take_snapshot_changed(&mut self) -> bool {
        match &mut self.phase {
            // `|` does not short-circuit, so both flags are cleared.
            Phase::Live(live) => live.subscribed.take_changed() | live.published.take_changed(),
            _ => false,
        }
    }

    /// Returns the epoch under which this node serves the participant, or `None` if the participant
    /// is not in the room.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        match &self.phase {
            Phase::Live(live) => Some(live.epoch),
            _ => None,
        }
    }

    /// Returns the participant's record, from the join's commit or the takeover's start until the leave.
    #[must_use]
    pub fn participant(&self) -> Option<&Arc<Participant>> {
        match &self.phase {
            Phase::Live(live) => Some(&live.me),
            Phase::Adopting(adoption) => Some(&adoption.initial),
            _ => None,
        }
    }

    /// Whether another node's claim with this epoch ends the session.
    ///
    /// A standby's claim can arrive while the client already resumes here. That resume moves the participant again, so it stays.
    #[must_use]
    pub fn yields_to(&self, claimed: Epoch) -> bool {
        match &self.phase {
            Phase::Live(live) => live.epoch < claimed,
            Phase::Adopting(adoption) => match adoption.claimed {
                Some(own) => own < claimed,
                None => !adoption.is_resumed(&self.core),
            },
            _ => true,
        }
    }

    /// Like [`Self::epoch`], but still returns the epoch after a takeover by another node has ended
    /// this session.
    #[must_use]
    pub fn last_epoch(&self) -> Option<Epoch> {
        match &self.phase {
            Phase::Live(live) | Phase::Ended(Some(live)) => Some(live.epoch),
            _ => None,
        }
    }
}

impl Adoption {
    /// Replaces the resume request when the client retries before it gets a response.
    pub(in crate::session) fn replace(&mut self, resuming: Resuming) {
        self.resuming = resuming;
    }

    /// Whether the client itself waits for a response to its resume.
    const fn is_resumed(&self, core: &Core) -> bool {
        core.connected && self.resuming.parameters.reattaches.is_none()
    }

    /// Whether the client's media may already depend on this session.
    pub(in crate::session) const fn may_be_restored(&self) -> bool {
        self.is_standby || self.claimed.is_some()
    }

    /// Returns the participant's newest known record.
    pub(in crate::session) fn record(&self, core: &Core) -> &Participant {
        self.present(core).unwrap_or(&self.initial)
    }

    /// Returns whether a newer client has rejoined. A lagging node learns that after [`may_adopt`].
    fn is_replaced(&self, core: &Core) -> bool {
        let record = self.record(core);
        // A standby's session has no token, so it checks whether the participant has rejoined since the takeover
        // began.
        if self.resuming.claims.identity().is_empty() {
            record.presence.rejoins > self.initial.presence.rejoins
        } else {
            rejoin::is_replaced(&self.resuming.claims, record)
        }
    }

    pub(in crate::session) const fn deadline(&self) -> Instant {
        self.until
    }

    pub(in crate::session) fn handle_timeout(&mut self, core: &mut Core, now: Instant) -> Flow {
        if self.until > now {
            return Flow::Stay;
        }
        // Abort the takeover but keep the participant in the room, so that its client can resume on
        // any node.
        core.close_signal();
        Flow::End(LeaveReason::SignalClose)
    }

    fn propose_rehome(&mut self, core: &mut Core, epoch: Epoch) {
        self.proposed_epoch = epoch;
        let rehome = Rehome {
            room: core.room.clone(),
            identity: core.identity.clone(),
            sid: core.sid.clone(),
            epoch,
            home: core.config.node,
        };
        let command = Command::Rehome {
            moves: vec![rehome],
        };
        core.propose(command, Purpose::Adopt);
    }

    pub(in crate::session) fn handle_decided(
        &mut self,
        core: &mut Core,
        result: Result<Reply, CommitError>,
    ) -> Flow {
        match result {
            // Wait for the `ParticipantMoved` event before continuing the takeover. Unlike this
            // result, the event arrives in order with the other room events.
            Ok(_) => Flow::Stay,
            Err(CommitError::Rejected(Rejection::StaleEpoch)) if !self.is_replaced(core) => {
                // Retry with the participant's current epoch. If this node does not know it yet,
                // the room event with that epoch triggers the retry.
                self.retry_rehome(core);
                Flow::Stay
            }
            // This node was declared lost and cannot accept participants. The client tries another
            // node.
            Err(CommitError::Rejected(Rejection::NodeNotFound)) => {
                core.close_signal();
                Flow::End(LeaveReason::Unknown)
            }
            Err(error) => {
                tracing::info!(room = %core.room, participant = %core.sid, %error, "takeover failed");
                leave::send_leave(
                    core,
                    LeaveReason::StateMismatch as i32,
                    proto::leave_request::Action::Reconnect,
                );
                Flow::End(LeaveReason::StateMismatch)
            }
        }
    }

    /// Proposes `Rehome` again with the participant's newest epoch, unless this node is already the
    /// home. A redundant `Rehome` would increment the epoch and invalidate the relays of the
    /// participant's tracks.
    fn retry_rehome(&mut self, core: &mut Core) {
        let present = self.present(core);
        let elsewhere = present.filter(|me| me.home != core.config.node);
        let epoch = elsewhere.map(|me| me.epoch);
        if let Some(epoch) = epoch.filter(|epoch| *epoch > self.proposed_epoch) {
            self.propose_rehome(core, epoch);
        }
    }

    fn present(&self, core: &Core) -> Option<&Arc<Participant>> {
        let me = self.newest.as_ref()?.participants.get(&core.identity)?;
        (me.sid == core.sid).then_some(me)
    }

    pub(in crate::session) fn handle_event(
        &mut self,
        core: &mut Core,
        change: &RoomEvent,
        room: Option<&Arc<Room>>,
    ) -> Flow {
        if let RoomEvent::ParticipantLeft {
            participant,
            reason,
        } = change
            && participant.sid == core.sid
        {
            return leave::handle_removed(core, *reason);
        }
        if let Some(room) = room {
            self.newest = Some(Arc::clone(room));
        }
        if let RoomEvent::ParticipantMoved {
            participant,
            replaced,
        } = change
            && participant.sid == core.sid
        {
            // The participant may have moved again since this event. In that case, ignore
            // `replaced`, the epoch before the event's move.
            let is_last = self
                .present(core)
                .is_some_and(|me| me.epoch == participant.epoch);
            return self.handle_moved(core, is_last.then_some(*replaced));
        }
        Flow::Stay
    }

    fn handle_moved(&mut self, core: &mut Core, replaced: Option<Epoch>) -> Flow {
        if self.is_replaced(core) {
            return leave::handle_removed(core, LeaveReason::StateMismatch);
        }
        let Some(me) = self.present(core).map(Arc::clone) else {
            return Flow::Stay;
        };
        let is_ours = me.home == core.config.node && me.epoch > self.proposed_epoch;
        if is_ours && self.claimed.is_none() {
            self.claimed = Some(me.epoch);
            core.output(Output::Claim {
                epoch: me.epoch,
                replaced,
            });
        } else if !is_ours && !self.is_resumed(core) {
            // Only a client's own resume justifies a `Rehome`. A standby's session gives the participant up to the
            // other node.
            return Flow::End(LeaveReason::Unknown);
        } else if !is_ours && !core.proposals.has(&Purpose::Adopt) {
            self.retry_rehome(core);
        }
        Flow::Stay
    }

    /// Handles an input during the takeover. Returns the live session as `Err` once the takeover
    /// completes.
    pub(in crate::session) fn handle(
        &mut self,
        core: &mut Core,
        now: Instant,
        input: Input<'_>,
    ) -> Result<Flow, (Box<Live>, Flow)> {
        match input {
            Input::Snapshot { room } => {
                let Some(room) = room.filter(|room| {
                    let me = room.participants.get(&core.identity);
                    me.is_some_and(|me| me.sid == core.sid)
                }) else {
                    return Ok(leave::handle_removed(core, LeaveReason::Unknown));
                };
                self.newest = Some(Arc::clone(room));
                return Ok(self.handle_moved(core, None));
            }
            Input::Batch(batch) => self.newest = Some(Arc::clone(&batch.room)),
            Input::Claimed(claimed)
                if !(self.is_resumed(core)
                    || claimed.has_checkpoint && claimed.restored.is_some()) =>
            {
                return Ok(Flow::End(LeaveReason::Unknown));
            }
            // After a full reconnect, the client subscribes to its tracks again.
            Input::Claimed(claimed)
                if core.quirks.needs_stable_ssrcs && claimed.restored.is_none() =>
            {
                return Ok(leave::force_reconnect(core, LeaveReason::StateMismatch));
            }
            Input::Claimed(claimed) => return self.go_live(core, now, *claimed),
            _ => {}
        }
        Ok(Flow::Stay)
    }

    fn go_live(
        &mut self,
        core: &mut Core,
        now: Instant,
        mut claimed: Claimed,
    ) -> Result<Flow, (Box<Live>, Flow)> {
        let present = self.present(core).map(Arc::clone);
        let (Some(room), Some(me)) = (self.newest.take(), present) else {
            return Ok(leave::handle_removed(core, LeaveReason::Unknown));
        };
        if me.home != core.config.node {
            return Ok(leave::hand_over(core));
        }
        let mut live = Live::new(core, now, room, me);
        live.introduced.is_incomplete = true;
        let restored = claimed.restored.take();
        // A client with one connection makes the offer, so its `SyncState` costs no time.
        let starts_at_once = claimed.has_checkpoint && (restored.is_some() || !core.single);
        live.take_over(core, claimed);
        let restored = restored.unwrap_or_default();
        live.exchanges = restored.exchanges;
        // A forwarder's socket can attach only to a socketless session. The session therefore starts without it, and
        // accepts it below.
        let reattaches = core.connected && !self.is_resumed(core);
        core.connected &= !reattaches;
        let mut flow = match (core.kind.has_signalling(), core.connected) {
            (false, _) => live.continue_resource(core, now),
            (true, true) => live.resume(core, now, self.resuming.clone()),
            (true, false) => Flow::Stay,
        };
        if starts_at_once {
            live.create_peers(core, None);
        }
        if !core.connected {
            let has_lost_region =
                self.is_standby && live.epoch.term() != self.proposed_epoch.term();
            live.run_socketless(
                core,
                if has_lost_region {
                    Loss::Region
                } else {
                    Loss::Node
                },
            );
        }
        live.compare_restored_tracks(core, restored);
        if reattaches {
            flow = live.resume(core, now, self.resuming.clone());
        }
        live.confirm_presence(core);
        Err((Box::new(live), flow))
    }
}

impl Live {
    /// Ends the restored tracks that the room has removed or forbidden during the claim. New tracks need a resume.
    fn compare_restored_tracks(&mut self, core: &mut Core, restored: RestoredTracks) {
        if self
            .subscribed
            .tracks()
            .any(|track| !restored.subscribed.contains(track))
        {
            self.prompt_resume_soon(core);
        }
        for track in restored.published {
            if !self.me.tracks.contains_key(&track) {
                core.output(Output::Media(media::Command::Unpublish { track }));
            }
        }
        for track in restored.subscribed {
            if !self.subscribed.contains(&track) {
                core.media(media::Command::Unsubscribe { track });
            }
        }
    }

    fn take_over(&mut self, core: &mut Core, claimed: Claimed) {
        let snapshot = claimed.snapshot.unwrap_or_default();
        self.published = Published::of(
            &self.me,
            &snapshot.muted_by_client.unwrap_or_default(),
            &snapshot.muted_in_log.unwrap_or_default(),
        );
        self.subscribed.set_track_settings(snapshot.track_settings);
        self.subscribed.inherit(snapshot.admitted);
        self.unsynced = Some(Default::default());
        self.start_data(core, true);
        core.data(data::Command::Received(claimed.delivered));
        // Nodes add an offset to a client's message numbers after each rejoin. The client knows only its own numbers.
        let own = |number: u32| number.saturating_sub(rejoin::sequence_offset(&self.me));
        let acknowledged = own(claimed.acknowledged);
        // Avoid reporting sequence number 0 after a rejoin. The JavaScript SDK treats 0 as unset
        // and would retransmit no messages.
        let first = acknowledged.min(claimed.last_sequence).min(1);
        self.channels.last_sequence = own(claimed.last_sequence).max(first);
        self.channels.acknowledged = acknowledged;
    }
}
