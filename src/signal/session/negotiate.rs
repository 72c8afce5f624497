//! Passes offers, answers and ICE candidates between the client and the media engine, and handles
//! transport state changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::id::TrackSid;
use flotilla_model::participant::{LeaveReason, ParticipantState};
use livekit_protocol as proto;
use proto::signal_response::Message;
use serde::Deserialize;
use serde_json::json;

use super::core::{Core, Flow};
use super::leave;
use super::live::Live;
use super::proposals::Purpose;
use crate::media::{self, Target};

/// After a takeover, how long an SDP offer waits for the client's `SyncState`. LiveKit's Go SDK
/// sends the offer first; other SDKs send `SyncState` first. A higher value delays clients that
/// never send `SyncState`.
const SYNC_STATE_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a participant stays in the room after its client closes both the peer connection and
/// the signal connection. A new join within this time keeps the participant's sid.
pub(super) const REJOIN_GRACE: Duration = Duration::from_secs(1);

/// The fields of the client's `RTCIceCandidateInit` JSON that the server reads.
#[derive(Deserialize)]
struct CandidateInit {
    #[serde(default)]
    candidate: String,
}

impl Live {
    /// Queues an offer from the client. Clients offer only on the publisher connection.
    pub(super) fn handle_offer(&mut self, core: &mut Core, offer: proto::SessionDescription) {
        if offer.r#type != "offer" {
            core.discards.malformed_descriptions += 1;
            return;
        }
        if core.peers_pending {
            self.offers.hold(core.now, SYNC_STATE_TIMEOUT);
        }
        core.discards.replaced_offers += u64::from(self.offers.put(offer));
        self.send_offer_if_due(core);
    }

    /// Passes the client's newest offer to the media engine unless it is delayed or rate limited.
    pub(super) fn send_offer_if_due(&mut self, core: &mut Core) {
        if let Some(offer) = self.offers.take(core.now) {
            // If no `SyncState` has arrived since the takeover, create the peer connections without
            // it. LiveKit's Go SDK may send `SyncState` only after the connections are established.

            self.create_peers(core, None);
            self.exchanges.offer(Target::Publisher, &offer.sdp);
            core.media(media::Command::Offer {
                target: Target::Publisher,
                id: offer.id,
                sdp: offer.sdp,
            });
        }
    }

    pub(super) fn send_answer(
        &mut self,
        core: &mut Core,
        id: u32,
        mut sdp: String,
        mid_to_track: BTreeMap<String, TrackSid>,
    ) {
        let trickles = std::mem::take(&mut self.trickles).then(|| take_candidates(&mut sdp));
        core.reply(Message::Answer(description(
            "answer",
            id,
            sdp,
            mid_to_track,
        )));
        for trickle in trickles.unwrap_or_default() {
            core.reply(Message::Trickle(trickle));
        }
    }

    /// Handles the client's SDP answer. Only clients with two peer connections send answers, for
    /// the subscriber connection.
    pub(super) fn handle_answer(&mut self, core: &mut Core, answer: proto::SessionDescription) {
        if core.single || answer.r#type != "answer" {
            core.discards.malformed_descriptions += 1;
            return;
        }
        self.exchanges.answer(Target::Subscriber, &answer.sdp);
        core.media(media::Command::Answer {
            target: Target::Subscriber,
            id: answer.id,
            sdp: answer.sdp,
        });
    }

    pub(super) fn handle_trickle(&mut self, core: &mut Core, trickle: &proto::TrickleRequest) {
        let target = match trickle.target() {
            proto::SignalTarget::Subscriber if !core.single => Target::Subscriber,
            _ => Target::Publisher,
        };
        // Ignore an empty candidate, which marks the end of trickle ICE.
        if trickle.candidate_init.is_empty() {
            return;
        }
        match serde_json::from_str::<CandidateInit>(&trickle.candidate_init) {
            Ok(init) if init.candidate.is_empty() => {}
            Ok(init) => core.media(media::Command::Candidate {
                target,
                candidate: init.candidate,
            }),
            Err(_) => core.discards.malformed_descriptions += 1,
        }
    }

    pub(super) fn handle_connected(&mut self, core: &mut Core, target: Target) {
        self.fallback.handle_connected(target);
        self.is_publisher_connected |= target == Target::Publisher;
        self.qualities
            .handle_connected(core, self.me.presence.moves > 0);
        self.media_closed &= target != core.primary();
        if target != core.primary() {
            return;
        }
        self.is_media_connected = true;
        if self.socketless.is_some_and(|one| one.prompt_at.is_some()) {
            self.resume_by = None;
        }
        // The flag `awaits_client` stays until the resume, so that the client can still rejoin or learn of its removal.
        if self.socketless.is_none() || self.me.activate_by.is_some() {
            self.activate(core);
        }
    }

    /// Proposes `Activate` again, to record in the replicated state that the client is connected.
    /// This clears the `awaits_client` flag, which is set when the participant's home is declared
    /// lost.
    pub(super) fn confirm_presence(&mut self, core: &mut Core) {
        if core.connected && self.me.state == ParticipantState::Active {
            self.activate(core);
        }
    }

    fn activate(&mut self, core: &mut Core) {
        if !self.me.needs_activation() || self.activating {
            return;
        }
        self.activating = true;
        let command = Command::Activate {
            room: core.room.clone(),
            identity: core.identity.clone(),
            sid: core.sid.clone(),
        };
        core.propose(command, Purpose::Activate);
    }

    /// Shortens the resume timeout when the client closes its primary peer connection. The client
    /// is probably leaving, and a TCP reset may have discarded its leave request.
    pub(super) fn handle_closed(&mut self, core: &Core, now: Instant, target: Target) {
        if target == core.primary() {
            self.media_closed = true;
            self.is_media_connected = false;
            if !core.connected {
                self.wait_for_resume(now + REJOIN_GRACE);
            }
        }
    }

    /// Handles a transport failure: asks a connected client to resume, and starts a short resume
    /// timeout.
    pub(super) fn handle_failed(&mut self, core: &mut Core, now: Instant) -> Flow {
        let wait_until = now + core.config.media_failed_timeout;
        if core.connected {
            let reason = LeaveReason::MediaFailure as i32;
            leave::ask_to_resume(core, reason);
        }
        self.wait_for_resume(wait_until);
        self.leave_reason = LeaveReason::MediaFailure;
        Flow::Stay
    }

    /// Forces a full reconnect after SDP negotiation failed.
    pub(super) fn handle_description_refused(&mut self, core: &mut Core, reason: &str) -> Flow {
        core.discards.malformed_descriptions += 1;
        tracing::warn!(room = %core.room, participant = %core.sid, reason, "refused the client's SDP");
        leave::force_reconnect(core, LeaveReason::StateMismatch)
    }
}

/// Removes the candidates from an SDP and returns them as trickle messages (RFC 8838).
fn take_candidates(sdp: &mut String) -> Vec<proto::TrickleRequest> {
    let mut rest = String::new();
    let mut trickles = Vec::new();
    // Track the current media section and its MID. The media engine writes all ICE candidates into
    // one section, after the `a=mid` line.
    let mut sections = 0_u32;
    let mut mid = "";
    for line in sdp.split_inclusive('\n') {
        let attribute = line.trim_end().strip_prefix("a=").unwrap_or_default();
        sections += u32::from(line.starts_with("m="));
        mid = attribute.strip_prefix("mid:").unwrap_or(mid);
        if attribute.starts_with("candidate:") {
            let index = sections.saturating_sub(1);
            trickles.push(trickle(Target::Publisher, (index, mid), attribute));
        } else if attribute != "end-of-candidates" {
            rest.push_str(line);
        }
    }
    *sdp = rest;
    trickles
}

fn trickle(target: Target, (index, mid): (u32, &str), candidate: &str) -> proto::TrickleRequest {
    let init = json!({ "candidate": candidate, "sdpMid": mid, "sdpMLineIndex": index });
    let target = match target {
        Target::Publisher => proto::SignalTarget::Publisher,
        Target::Subscriber => proto::SignalTarget::Subscriber,
    };
    proto::TrickleRequest {
        candidate_init: init.to_string(),
        target: target as i32,
        ..proto::TrickleRequest::default()
    }
}

pub(super) fn send_candidate(
    core: &mut Core,
    target: Target,
    section: (u32, &str),
    candidate: &str,
) {
    core.reply(Message::Trickle(trickle(target, section, candidate)));
}

pub(super) fn send_offer(
    core: &mut Core,
    id: u32,
    sdp: String,
    mid_to_track: BTreeMap<String, TrackSid>,
) {
    core.reply(Message::Offer(description("offer", id, sdp, mid_to_track)));
}

fn description(
    kind: &str,
    id: u32,
    sdp: String,
    mid_to_track: BTreeMap<String, TrackSid>,
) -> proto::SessionDescription {
    proto::SessionDescription {
        r#type: kind.to_owned(),
        sdp,
        id,
        mid_to_track_id: mid_to_track
            .into_iter()
            .map(|(mid, track)| (mid, track.0))
            .collect(),
    }
}
