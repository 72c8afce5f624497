//! Converts data messages to and from the protobuf form that is sent between nodes.

use std::time::Instant;

use flotilla_model::id::{Identity, ParticipantSid, Revision, RoomName};
use flotilla_signal::data::{CachedMessage, DataOut};
use flotilla_signal::media::Channel;

use crate::mesh::proto;

pub(in crate::hub) fn to_proto(
    now: Instant,
    room: &RoomName,
    sent: &CachedMessage,
    only: Option<&ParticipantSid>,
    revision: Revision,
) -> proto::Data {
    let message = &sent.message;
    let age = now.saturating_duration_since(sent.at);
    proto::Data {
        room: room.0.clone(),
        channel: match message.channel {
            Channel::Reliable | Channel::Custom => 0,
            Channel::Lossy => 1,
            Channel::DataTrack => 2,
        },
        from: message.from.0.clone(),
        from_identity: message.from_identity.0.clone(),
        destinations: message
            .destinations
            .iter()
            .map(|identity| identity.0.clone())
            .collect(),
        sequence: message.sequence,
        content: message.content,
        payload: message.payload.clone(),
        only: only.map(|sid| sid.0.clone()).unwrap_or_default(),
        revision: revision.0,
        awaited_revision: None,
        age_ms: u32::try_from(age.as_millis()).unwrap_or(u32::MAX),
        log_time: sent.log_time.0,
        sender: message.sender.clone(),
        ..proto::Data::default()
    }
}

pub(super) fn from_proto(data: proto::Data) -> Option<DataOut> {
    Some(DataOut {
        from: ParticipantSid(data.from),
        from_identity: Identity(data.from_identity),
        channel: match data.channel {
            0 => Channel::Reliable,
            1 => Channel::Lossy,
            2 => Channel::DataTrack,
            _ => return None,
        },
        destinations: data.destinations.into_iter().map(Identity).collect(),
        sequence: data.sequence,
        content: data.content,
        payload: data.payload,
        // Sessions keep this for long, so it must not pin the frame's buffer.
        sender: data.sender.to_vec().into(),
    })
}
