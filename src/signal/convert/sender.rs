//! What clients learn of a sender of data messages that they do not otherwise see.

use flotilla_model::id::{Identity, ParticipantSid};
use flotilla_model::participant::{LeaveReason, Participant};
use livekit_protocol::ParticipantInfo;
use livekit_protocol::participant_info::State;
use prost::Message as _;

/// Size above which an introduction omits the sender's metadata and attributes, in bytes.
const INTRODUCTION_BYTES_MAX: usize = 4096;

/// Returns what clients learn of a sender. A hidden one appears to have left.
#[must_use]
pub fn introduction(sender: &Participant, region: &str) -> ParticipantInfo {
    if sender.permission.hidden {
        return departure(sender, LeaveReason::Unknown);
    }
    let mut info = super::participant_info(sender, region);
    if info.encoded_len() > INTRODUCTION_BYTES_MAX {
        info.metadata.clear();
        info.attributes.clear();
    }
    info
}

/// Returns the update that removes a sender from a client's list.
#[must_use]
pub fn departure(sender: &Participant, reason: LeaveReason) -> ParticipantInfo {
    ParticipantInfo {
        disconnect_reason: reason as i32,
        ..disconnected(&sender.sid, &sender.identity, sender.version)
    }
}

pub(crate) fn disconnected(
    sid: &ParticipantSid,
    identity: &Identity,
    version: u32,
) -> ParticipantInfo {
    ParticipantInfo {
        sid: sid.to_string(),
        identity: identity.to_string(),
        state: State::Disconnected as i32,
        version: version.saturating_add(1),
        ..ParticipantInfo::default()
    }
}
