//! Ends a session: on the client's request, on removal, on timeout, or on drain and shutdown.

use std::time::{Duration, Instant};

use flotilla_model::agent::JOB_ATTRIBUTE;
use flotilla_model::command::Command;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::Epoch;
use flotilla_model::participant::LeaveReason;
use livekit_protocol as proto;
use proto::leave_request::Action;
use proto::signal_response::Message;

use super::core::{Core, Flow};
use super::kind::DrainAction;
use super::live::Live;
use super::proposals::Purpose;
use super::{Input, Output, Phase, Session};
use crate::connect::HttpError;
use crate::convert;
use crate::token::{self, Claims};

/// Minimum time after a resume before the client is asked to resume again. SDKs consider a resume
/// complete after two to four seconds of media. If the signal connection closes before that, they
/// do a full reconnect.
pub const RESUME_SETTLE: Duration = Duration::from_secs(5);

/// The state of a session that has proposed its participant's removal through Raft. The session
/// retries the proposal until it learns the outcome.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaving {
    pub(super) reason: LeaveReason,
    /// Whether the session has seen its participant in the replicated room state. If not, the join
    /// proposal may still commit.
    seen_in_room: bool,
}

impl Leaving {
    /// Proposes the participant's removal from the room. If a takeover has replaced `epoch`, the
    /// removal has no effect. This check is skipped if the client asked to leave.
    pub(super) fn propose(core: &mut Core, reason: LeaveReason, epoch: Option<Epoch>) -> Self {
        core.close_signal();
        core.proposals.clear();
        let room = core.room.clone();
        let identity = core.identity.clone();
        let sid = core.sid.clone();
        let command = Command::Leave {
            room,
            identity,
            sid: Some(sid),
            reason,
            revoke_before: None,
            epoch: if reason.is_client_initiated() {
                None
            } else {
                epoch
            },
        };
        core.propose(command, Purpose::Leave);
        let seen_in_room = epoch.is_some();
        Self {
            reason,
            seen_in_room,
        }
    }

    pub(super) fn handle_event(self, core: &Core, change: &RoomEvent) -> Flow {
        match change {
            RoomEvent::ParticipantLeft { participant, .. } if participant.sid == core.sid => {
                Flow::End(self.reason)
            }
            _ => Flow::Stay,
        }
    }

    /// Ends the session if the full room state in `Input::Snapshot` shows that the participant has
    /// left or been replaced.
    pub(super) fn handle(self, core: &Core, input: &Input<'_>) -> Flow {
        let Input::Snapshot { room } = input else {
            return Flow::Stay;
        };
        let present = room.and_then(|room| room.participants.get(&core.identity));
        let is_in = present.is_some_and(|present| present.sid == core.sid);
        if self.seen_in_room && !is_in {
            Flow::End(self.reason)
        } else {
            Flow::Stay
        }
    }
}

/// Tells the client that it was removed from the room, and whether it should reconnect.
pub(super) fn handle_removed(core: &mut Core, reason: LeaveReason) -> Flow {
    let action = match reason {
        LeaveReason::ClientInitiated
        | LeaveReason::UserUnavailable
        | LeaveReason::UserRejected
        | LeaveReason::SipTrunkFailure
        | LeaveReason::AgentError
        | LeaveReason::DuplicateIdentity
        | LeaveReason::ParticipantRemoved
        | LeaveReason::RoomDeleted
        | LeaveReason::RoomClosed
        | LeaveReason::JoinFailure => Action::Disconnect,
        // Request a full reconnect, because these reasons indicate a failure or a migration and not
        // a deliberate removal.
        LeaveReason::Unknown
        | LeaveReason::ServerShutdown
        | LeaveReason::StateMismatch
        | LeaveReason::SignalClose
        | LeaveReason::ConnectionTimeout
        | LeaveReason::Migration
        | LeaveReason::MediaFailure => Action::Reconnect,
    };
    send_leave(core, reason as i32, action);
    Flow::End(reason)
}

/// Makes the client resume its session, with a `LeaveRequest` or by closing the signal connection.
pub(super) fn ask_to_resume(core: &mut Core, reason: i32) {
    if core.resumes_on_close {
        core.close_signal();
    } else {
        send_leave(core, reason, Action::Resume);
        core.close_signal_gracefully();
    }
}

/// Sends a `LeaveRequest`. Older clients read `can_reconnect` instead of `action`.
pub(super) fn send_leave(core: &mut Core, reason: i32, action: Action) {
    core.reply(Message::Leave(proto::LeaveRequest {
        can_reconnect: action == Action::Reconnect,
        reason,
        action: action as i32,
        regions: None,
    }));
}

/// Asks the client to resume on its new home, and ends the local session without leaving the room.
pub(super) fn hand_over(core: &mut Core) -> Flow {
    let reason = proto::DisconnectReason::Migration as i32;
    ask_to_resume(core, reason);
    Flow::End(LeaveReason::Unknown)
}

/// Requests a full reconnect from the client, and removes its participant from the room.
pub(super) fn force_reconnect(core: &mut Core, reason: LeaveReason) -> Flow {
    send_leave(core, reason as i32, Action::Reconnect);
    Flow::Leave(reason)
}

impl Session {
    pub(super) fn handle_drain(&mut self, now: Instant) -> Flow {
        if let Phase::Live(live) = &mut self.phase {
            match self.core.kind.drain_action() {
                DrainAction::Resume => live.drain(&mut self.core, now),
                DrainAction::Leave => return Flow::Leave(LeaveReason::Migration),
                DrainAction::Stay => {}
            }
        }
        Flow::Stay
    }

    /// Whether a drain would leave this session running, so that a stopping node must end it.
    #[must_use]
    pub fn outlasts_drain(&self) -> bool {
        matches!(self.phase, Phase::Live(_)) && self.core.kind.drain_action() == DrainAction::Stay
    }

    pub(super) fn handle_lease_renewed(&mut self) -> Flow {
        self.core.lease_expired = false;
        if let Phase::Live(live) = &mut self.phase {
            live.set_suspended(&mut self.core, false);
        }
        Flow::Stay
    }

    /// Suspends media if the node's liveness lease has expired and the client's own signal
    /// connection has closed. That client is resuming, perhaps on another node. Media continues if it
    /// resumes on this node.
    ///
    /// The loss of a forwarder says nothing about its client, which gets media while its packets arrive.
    pub(super) fn suspend_if_fenced(&mut self) {
        if let Phase::Live(live) = &mut self.phase
            && self.core.lease_expired
            && !self.core.connected
            && live.socketless.is_none()
        {
            live.set_suspended(&mut self.core, true);
        }
    }

    /// Disconnects the client on shutdown, so that it reconnects through another node.
    pub(super) fn handle_shutdown(&mut self) -> Flow {
        match &self.phase {
            // The client cannot be told, and resumes on another node when its media fails.
            Phase::Live(live) if live.socketless.is_some() => Flow::End(LeaveReason::Unknown),
            Phase::Live(_) => force_reconnect(&mut self.core, LeaveReason::ServerShutdown),
            Phase::Joining(_) => {
                let refusal = HttpError::unavailable("server is shutting down");
                self.core.output(Output::Refuse(refusal));
                self.core.connected = false;
                Flow::Leave(LeaveReason::ServerShutdown)
            }
            // Abort the takeover but keep the participant in the room, so that its client can
            // resume on another node.
            Phase::Adopting(_) => {
                self.core.close_signal();
                Flow::End(LeaveReason::Unknown)
            }
            Phase::Leaving(_) | Phase::Ended(_) => Flow::Stay,
        }
    }
}

impl Live {
    /// Moves the client to another room after `MoveParticipant`. The client gets a new token and
    /// does a full reconnect, because the new room may be on another shard. SDKs then republish
    /// their tracks.
    pub(super) fn handle_room_move(&self, core: &mut Core) -> Flow {
        let Some((name, sid)) = self.me.moves_to.as_deref() else {
            return Flow::Stay;
        };
        let Claims { nbf, iat, exp, .. } =
            Claims::valid_for(core.wall(core.now), core.config.refresh_lifetime.as_secs());
        // Drop the token claims that apply only to the previous room.
        let mut claims = Claims {
            nbf,
            iat,
            exp,
            room_config: None,
            room_preset: String::new(),
            rejoins: Some(0),
            viewer: None,
            permitted_at_ms: Some(core.wall(core.now).0),
            ..core.claims.clone()
        };
        claims.attributes.remove(JOB_ATTRIBUTE);
        let video = claims.video.get_or_insert_default();
        video.room = name.name().to_owned();
        video.room_admin = false;
        // If the key of the join is gone, the client leaves this room and cannot enter the other.
        let token =
            token::create_for_session(&claims, &core.sid, &core.config.keys, &core.config.cipher)
                .unwrap_or_default();
        // Also send `RefreshToken`, because SDKs built on LiveKit's Rust SDK ignore the token in
        // `RoomMoved` when they reconnect.
        core.reply(Message::RefreshToken(token.clone()));
        core.reply(Message::RoomMoved(proto::RoomMovedResponse {
            room: Some(proto::Room {
                name: name.name().to_owned(),
                sid: sid.to_string(),
                ..proto::Room::default()
            }),
            token,
            participant: Some(convert::participant_info(&self.me, &core.config.region)),
            other_participants: Vec::new(),
        }));
        send_leave(core, LeaveReason::Migration as i32, Action::Reconnect);
        core.close_signal_gracefully();
        Flow::Leave(LeaveReason::Migration)
    }

    /// Asks the client to resume while its media keeps flowing. The resume timeout applies as
    /// usual. The request is delayed if the client has just resumed.
    pub(super) fn drain(&mut self, core: &mut Core, now: Instant) {
        if !core.connected {
            return self.prompt_resume_soon(core);
        }
        let settled = self.resumed_at.map(|at| at + RESUME_SETTLE);
        self.drain_at = settled.filter(|settled| *settled > now);
        if self.drain_at.is_none() {
            let reason = proto::DisconnectReason::Migration as i32;
            ask_to_resume(core, reason);
            self.wait_for_resume(now + core.config.resume_timeout);
        }
    }
}
