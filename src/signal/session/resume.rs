//! Resumes a session after the client lost its signal connection.
//!
//! On the same node, the client receives the updates it missed and restarts its media with a new
//! SDP offer. After a takeover ([`super::adopt`]), the new home builds the same responses from the
//! replicated state.

use std::time::Instant;

use flotilla_model::id::{NodeId, TrackSid};
use flotilla_model::participant::{LeaveReason, ParticipantState};
use livekit_protocol as proto;
use proto::SignalResponse;
use proto::leave_request::Action;
use proto::signal_response::Message;

use super::core::{Core, Flow};
use super::live::Live;
use super::negotiate::REJOIN_GRACE;
use super::{Phase, Resuming, Session, leave};
use crate::convert;
use crate::media;

/// When to close the signal connection during the next resume. Clients request this fault with
/// `SimulateScenario`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Disconnect {
    AfterMessages,
    AtOnce,
}

/// Returns the response to a resume of an unknown session. It asks for a full reconnect.
#[must_use]
pub fn refusal() -> SignalResponse {
    SignalResponse {
        message: Some(Message::Leave(proto::LeaveRequest {
            can_reconnect: true,
            reason: LeaveReason::StateMismatch as i32,
            action: Action::Reconnect as i32,
            regions: None,
        })),
    }
}

/// Returns the responses to a resume of a participant that was removed for `reason`.
///
/// The first accepts the resume, because the JavaScript SDK joins again after any refusal.
#[must_use]
pub fn removal(reason: LeaveReason) -> [SignalResponse; 2] {
    let leave = proto::LeaveRequest {
        reason: reason as i32,
        action: Action::Disconnect as i32,
        ..Default::default()
    };
    [
        Message::Reconnect(Default::default()),
        Message::Leave(leave),
    ]
    .map(|message| SignalResponse {
        message: Some(message),
    })
}

impl Session {
    /// Returns the node through which the signal connection passes, if any.
    #[must_use]
    pub const fn forwarder(&self) -> Option<NodeId> {
        self.core.forwarder
    }

    /// Returns the forwarder of the last signal connection, if only the lack of a resume would end the session now.
    ///
    /// A crashed forwarder closes its connections before it counts as failed. If it has failed by now, the
    /// caller passes [`super::Input::ForwarderLost`], because overloaded survivors may be slow to take the resume.
    #[must_use]
    pub fn former_forwarder(&self, now: Instant) -> Option<NodeId> {
        match &self.phase {
            Phase::Live(live) if !self.core.connected && live.lacks_only_a_resume(now) => {
                self.core.forwarder
            }
            _ => None,
        }
    }

    /// Starts the resume timeout. An incomplete join cannot be resumed.
    pub(super) fn handle_signal_closed(&mut self, now: Instant) -> Flow {
        self.core.connected = false;
        if let Phase::Adopting(adoption) = &self.phase
            && !adoption.may_be_restored()
        {
            // Abort the takeover. The next node that the client contacts can restore the session
            // from the participant's replicated record.
            return Flow::End(LeaveReason::Unknown);
        }
        if let Phase::Live(live) = &mut self.phase {
            let config = &self.core.config;
            // A participant whose media never connected gets a shorter timeout.
            let wait = match live.me.state {
                _ if live.media_closed => REJOIN_GRACE,
                // Agents get the shorter `media_failed_timeout`, because an agent's job can restart
                // only after the agent has left the room.
                ParticipantState::Active if live.me.job.is_none() => config.resume_timeout,
                _ => config.media_failed_timeout,
            };
            live.wait_for_resume(now + wait);
        }
        Flow::Stay
    }

    pub(super) fn handle_resume(&mut self, now: Instant, resuming: Resuming) -> Flow {
        // No authorization is needed here, because the caller has checked the token with
        // `is_resumable_by`.
        if let Phase::Adopting(adoption) = &mut self.phase {
            self.core.connected = true;
            adoption.replace(resuming);
            return Flow::Stay;
        }
        let Phase::Live(live) = &mut self.phase else {
            return Flow::Stay;
        };
        live.resume(&mut self.core, now, resuming)
    }
}

impl Live {
    pub(super) fn wait_for_resume(&mut self, by: Instant) {
        let by = self
            .socketless
            .map_or(by, |socketless| by.max(socketless.stays_until));
        self.resume_by = Some(self.resume_by.map_or(by, |earlier| earlier.min(by)));
    }

    pub(super) fn resume(&mut self, core: &mut Core, now: Instant, resuming: Resuming) -> Flow {
        core.connected = true;
        self.path_by = None;
        let reattaches = resuming.parameters.reattaches;
        if reattaches.is_some_and(|digest| !self.reattach(core, digest)) {
            core.close_signal();
            return Flow::Stay;
        }
        self.resume_by = None;
        self.socketless = None;
        core.forwarder = resuming.parameters.forwarder;
        self.resumed_at = Some(now);
        self.set_suspended(core, false);
        self.drain_at = self.drain_at.map(|_| now + leave::RESUME_SETTLE);
        self.leave_reason = LeaveReason::SignalClose;
        let disconnect = self.disconnect_on_resume.take();
        if disconnect == Some(Disconnect::AtOnce) {
            core.close_signal();
            self.wait_for_resume(now + core.config.resume_timeout);
            return Flow::Stay;
        }
        // A standby starts the session without a token.
        if core.claims.identity().is_empty() {
            core.claims = resuming.claims.clone();
            self.update_claims(core);
        }
        // The resume request may carry a newer token. Keep the later of the two expiry times.
        core.claims.exp = core.claims.exp.max(resuming.claims.exp);
        core.allows_pause = resuming
            .parameters
            .allow_pause
            .unwrap_or(core.config.allow_pause);
        let reconnect = resuming.parameters.reconnect.as_ref();
        self.fallback
            .handle_resume(core, reconnect.map_or(0, |reconnect| reconnect.reason));
        // Send `ReconnectResponse` first, because clients ignore all messages that precede it.
        if reattaches.is_none() {
            core.reply(Message::Reconnect(proto::ReconnectResponse {
                ice_servers: self.fallback.ice_servers(core),
                client_configuration: Some(self.fallback.client_configuration()),
                server_info: Some(convert::server_info(&core.config)),
                last_message_seq: self.channels.last_sequence,
            }));
        }
        self.published.resend_changes(core);
        self.send_all_participants(core);
        self.send_room_update(core, now);
        self.refresh_token(core, now);
        self.resend_published(core);
        self.resend_stream_states(core);
        self.qualities.repeat(core);
        self.confirm_presence(core);
        if !core.peers_pending {
            self.subscribe_to_all(core);
        }
        if reattaches.is_none() {
            self.expect_sync_state(core, now);
            core.media(media::Command::RestartIce);
        }
        if disconnect == Some(Disconnect::AfterMessages) {
            core.close_signal();
            self.wait_for_resume(now + core.config.resume_timeout);
            return Flow::Stay;
        }
        match resuming.parameters.sync_state {
            Some(state) => self.handle_sync_state(core, &state),
            None => Flow::Stay,
        }
    }

    /// Reconciles the session with the client's `SyncState`. An unknown published track forces a
    /// full reconnect.
    pub(super) fn handle_sync_state(&mut self, core: &mut Core, state: &proto::SyncState) -> Flow {
        let unknown = state
            .publish_tracks
            .iter()
            .filter_map(|published| published.track.as_ref())
            .find(|track| !self.published.knows(&TrackSid(track.sid.clone())));
        if let Some(track) = unknown {
            tracing::info!(room = %core.room, participant = %core.sid, track = track.sid, "client publishes an unknown track");
            return leave::force_reconnect(core, LeaveReason::StateMismatch);
        }
        if let Some(subscription) = &state.subscription {
            self.handle_synced_subscription(core, subscription);
        }
        self.sync_data_tracks(core, state);
        self.disable_tracks(core, &state.track_sids_disabled);
        self.sync_connections(core, state);
        Flow::Stay
    }

    /// Compares the subscriptions in a client's `SyncState` with the replicated state, and proposes
    /// the differences.
    fn handle_synced_subscription(
        &mut self,
        core: &mut Core,
        reported: &proto::UpdateSubscription,
    ) {
        let desired = &self.me.subscriptions;
        // A client may report a pending subscription as unsubscribed, because it has no such track.
        let admitted = if reported.subscribe {
            None
        } else {
            self.subscribed.admitted()
        };
        let changed = reported
            .track_sids
            .iter()
            .chain(
                reported
                    .participant_tracks
                    .iter()
                    .flat_map(|p| &p.track_sids),
            )
            .take(core.config.limits.tracks_per_request_max)
            .map(|sid| TrackSid(sid.clone()))
            .filter(|sid| self.room.track(sid).is_some())
            .filter(|sid| admitted.as_ref().is_none_or(|all| all.contains(sid)))
            .filter(|sid| {
                let known = desired.explicit.get(sid).copied().unwrap_or(desired.auto);
                known != reported.subscribe
            })
            .map(|sid| (sid, reported.subscribe))
            .collect();
        self.propose_subscriptions(core, changed);
    }
}
