//! Keeps a session running while its client's signal connection leads to a failed node.
//!
//! Media and data continue, and the session ends when ICE fails. A client without pings would never
//! notice the failure. The session therefore prompts a resume: it makes one peer connection appear broken.

use std::time::{Duration, Instant};

use flotilla_model::event::RoomEvent;
use flotilla_model::participant::LeaveReason;
use livekit_protocol::client_info::Sdk;

use crate::media::{self, Target, Withheld};
use crate::quirks::has_rust_core;
use crate::session::core::Core;
use crate::session::live::Live;

/// Earliest prompt. The client first has to select the new candidate pair, and the load balancer to notice the failure.
const PROMPT_DELAY_MIN: Duration = Duration::from_secs(3);
/// Earliest prompt for SDKs with a working ping timeout, which resume by themselves before that.
const PROMPT_DELAY_WITH_PINGS: Duration = Duration::from_secs(90);
/// Latest prompt. It is late, because a prompt can pause the connection of an SDK that waits for ICE to fail.
const PROMPT_DELAY_MAX: Duration = Duration::from_secs(150);
/// Longest time that a client's ICE agent needs to report a failure.
const ICE_FAILURE_DELAY: Duration = Duration::from_secs(20);

/// A signal message of this age may have stopped in a frozen forwarder. A home notices that after about 3 s.
const FORWARDER_LOSS_DELAY: Duration = Duration::from_secs(5);

/// Time for a client to resume or to join again, once its URL leads to a working region.
const RETURN_TIME: Duration = Duration::from_secs(30);
/// The least time that a participant stays after the loss of its region, as it does without a standby.
const STAY_MIN: Duration = Duration::from_secs(60);
/// Linux gives up an unanswered TCP connection after about 15 minutes. Older SDKs on the Rust core resume only then.
const TCP_TIMEOUT: Duration = Duration::from_secs(17 * 60);

/// What a client's signal connection has led to.
#[derive(Clone, Copy, Debug)]
pub(in crate::session) enum Loss {
    /// A failed node. The client's URL leads to another one at once.
    Node,
    /// A silent region. The client's URL leads there until its failover.
    Region,
}

/// The state of a session whose client may not know that its signal connection is gone.
#[derive(Clone, Copy, Debug)]
pub(in crate::session) struct Socketless {
    /// From when a resume can succeed.
    since: Instant,
    /// The participant stays at least until then, also without media.
    pub(in crate::session) stays_until: Instant,
    /// When to prompt the resume. `None` once that has happened.
    pub(in crate::session) prompt_at: Option<Instant>,
}

impl Live {
    /// Returns the ping timeout for the join response.
    pub(in crate::session) fn ping_timeout(&self, core: &Core) -> Duration {
        let config = &core.config;
        let can_wait =
            core.has_backup_region && core.takes_remote_standby() && core.kind.is_logged();
        if can_wait {
            config.ping_timeout_with_backup(&self.me.client)
        } else {
            config.ping_timeout
        }
    }

    /// Continues without a signal connection, for as long as ICE works.
    pub(in crate::session) fn run_socketless(&mut self, core: &mut Core, loss: Loss) {
        core.connected = false;
        core.media(media::Command::PauseNegotiation);
        // The node's failure has caused this outage, so it must not make the client fall back to another transport.
        self.fallback.handle_node_failure();
        let failover = core.config.url_failover;
        let (delay, stay) = match loss {
            Loss::Node => (Duration::ZERO, Duration::ZERO),
            // SDKs on the Rust core try only one resume, and older ones start it only when their TCP connection ends.
            Loss::Region if has_rust_core(&self.me.client) => {
                (TCP_TIMEOUT, STAY_MIN.max(failover + RETURN_TIME))
            }
            Loss::Region => (failover, STAY_MIN.max(failover + RETURN_TIME)),
        };
        // The resume may take 15 minutes. A few repeated messages are the smaller fault.
        if matches!(loss, Loss::Region) {
            self.continue_unsynced(core);
        }
        let since = core.now + delay;
        self.socketless = Some(Socketless {
            since,
            stays_until: core.now + stay,
            prompt_at: Some(since + PROMPT_DELAY_MAX),
        });
        // These SDKs resume when ICE is merely disconnected, so the prompt costs them no media.
        let keeps_media = matches!(Sdk::try_from(core.sdk), Ok(Sdk::Swift | Sdk::Flutter));
        if keeps_media || self.me.moves_to.is_some() {
            self.prompt_resume_soon(core);
        }
        if !self.is_media_connected {
            self.wait_for_resume(core.now + core.config.resume_timeout);
        }
    }

    /// Whether the session would end now only because its client has not resumed.
    pub(in crate::session) fn lacks_only_a_resume(&self, now: Instant) -> bool {
        self.resume_by.is_some_and(|by| by <= now)
            && self.socketless.is_none()
            && self.is_media_connected
            && self.leave_reason == LeaveReason::SignalClose
    }

    /// As [`Self::run_socketless`], but the failed node may have the last messages to the client.
    pub(in crate::session) fn handle_forwarder_lost(&mut self, core: &mut Core) {
        self.resume_by.take_if(|by| *by <= core.now);
        self.run_socketless(core, Loss::Node);
        let is_recent = |at| core.now < at + FORWARDER_LOSS_DELAY;
        if self.unconfirmed_change_at.is_some_and(is_recent) {
            self.prompt_resume_soon(core);
        }
    }

    /// Returns whether `change` is important enough to interrupt the client for a resume.
    pub(in crate::session) fn needs_signalling(&self, core: &Core, change: &RoomEvent) -> bool {
        let can_subscribe = self.me.permission.can_subscribe;
        match change {
            RoomEvent::ParticipantJoined(participant) => !participant.permission.hidden,
            RoomEvent::ParticipantUpdated {
                participant,
                before,
            } if participant.sid == core.sid => {
                participant.permission != before.permission || participant.moves_to.is_some()
            }
            RoomEvent::ParticipantUpdated {
                participant,
                before,
            } => can_subscribe && participant.data_tracks.len() > before.data_tracks.len(),
            RoomEvent::TrackUpdated { before, .. } if before.announced => false,
            RoomEvent::TrackPublished { publisher, track }
            | RoomEvent::TrackUpdated {
                publisher, track, ..
            } => can_subscribe && track.announced && publisher.sid != core.sid,
            _ => false,
        }
    }

    /// Brings the prompt forward, because something needs signalling. With a signal connection, it only notes the time.
    pub(in crate::session) fn prompt_resume_soon(&mut self, core: &Core) {
        let Some(socketless) = &mut self.socketless else {
            self.unconfirmed_change_at = Some(core.now);
            return;
        };
        // These SDKs have no reliable ping timeout. The others normally resume without a prompt.
        let delay = match Sdk::try_from(core.sdk) {
            // These join again if a prompted resume reaches the failed node. So the load balancer gets as long as
            // their ping timeout would give it.
            Ok(Sdk::Swift | Sdk::Flutter) => core.config.ping_timeout + core.config.ping_interval,
            Ok(Sdk::Android | Sdk::Go) => PROMPT_DELAY_MIN,
            _ => PROMPT_DELAY_WITH_PINGS,
        };
        socketless.prompt_at = socketless
            .prompt_at
            .and(Some(core.now.max(socketless.since + delay)));
    }

    pub(in crate::session) fn prompt_resume_if_due(&mut self, core: &mut Core) {
        if self
            .socketless
            .as_mut()
            .and_then(|one| one.prompt_at.take_if(|at| *at <= core.now))
            .is_none()
        {
            return;
        }
        tracing::info!(room = %core.room, participant = %core.sid, "prompting a client without signalling to resume");
        // The client receives no media on a separate publisher connection, and keeps sending on it.
        let target = if self.me.tracks.is_empty() {
            core.primary()
        } else {
            Target::Publisher
        };
        // Any packet resets Pion's ICE timeout, so the Go SDK must get none.
        let what = if core.sdk == Sdk::Go as i32 {
            Withheld::AllPackets
        } else {
            Withheld::CheckResponses
        };
        core.media(media::Command::Withhold(target, what));
        self.wait_for_resume(core.now + ICE_FAILURE_DELAY + core.config.resume_timeout);
    }
}
