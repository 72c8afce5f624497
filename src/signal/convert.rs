//! Conversions between model types and LiveKit's protobuf messages, for sessions and the server
//! API.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::data_track::DataTrack;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomSid, TrackSid, UnixMillis, fnv1a};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::permission::{Permission, SubscriptionPermission};
use flotilla_model::room::{Room, RoomOptions, RoomSummary};
use flotilla_model::track::{Encryption, Kind, Layer, Quality, Source, Track, TrackCodec};
use flotilla_model::unit::Size;
use livekit_protocol as proto;

use crate::config::{EnabledCodec, PROTOCOL, SessionConfig};

mod job;
mod sender;
mod track;

pub(crate) use sender::disconnected;
pub use sender::{departure, introduction};

pub(crate) use job::{job_in_room, job_info};
pub use track::{codecs, features, track_info, track_of};

/// Converts a room to protobuf. `viewers` is added to its number of participants.
#[must_use]
pub fn room(room: &Room, viewers: u32, enabled_codecs: &[EnabledCodec]) -> proto::Room {
    room_summary(&room.summary(viewers), enabled_codecs)
}

/// Converts a room summary to protobuf.
#[must_use]
pub fn room_summary(summary: &RoomSummary, enabled_codecs: &[EnabledCodec]) -> proto::Room {
    let named = proto::Room {
        sid: summary.sid.to_string(),
        name: summary.name.name().to_owned(),
        ..proto::Room::default()
    };
    let Some(room) = &summary.details else {
        return named;
    };
    proto::Room {
        empty_timeout: seconds(room.options.empty_timeout_ms),
        departure_timeout: seconds(room.options.departure_timeout_ms),
        max_participants: room.options.max_participants,
        creation_time: (room.created_at.0 / 1000) as i64,
        creation_time_ms: room.created_at.0 as i64,
        enabled_codecs: enabled_codecs.iter().map(codec).collect(),
        metadata: room.metadata.clone(),
        num_participants: room.participants,
        num_publishers: room.publishers,
        active_recording: room.is_recorded.unwrap_or(false),
        version: Some(proto::TimedVersion {
            unix_micro: room.created_at.0.saturating_mul(1000) as i64,
            ticks: room.version.0 as i32,
        }),
        ..named
    }
}

fn seconds(milliseconds: u64) -> u32 {
    u32::try_from(milliseconds / 1000).unwrap_or(u32::MAX)
}

/// Converts an enabled codec to protobuf.
#[must_use]
pub fn codec(codec: &EnabledCodec) -> proto::Codec {
    proto::Codec {
        mime: codec.mime.clone(),
        fmtp_line: codec.fmtp.clone(),
    }
}

/// Converts a participant to protobuf. Omits tracks that are not yet visible to other participants.
/// `own_region` is the region of this node.
#[must_use]
pub fn participant_info(participant: &Participant, own_region: &str) -> proto::ParticipantInfo {
    let remote_region = participant.presence.imported_from.as_ref();
    let data_tracks = &participant.data_tracks;
    let announced = participant.tracks.values().filter(|track| track.announced);
    proto::ParticipantInfo {
        sid: participant.sid.to_string(),
        identity: participant.identity.to_string(),
        state: participant.state as i32,
        tracks: announced.map(|track| track_info(track)).collect(),
        metadata: participant.metadata.clone(),
        joined_at: (participant.joined_at.0 / 1000) as i64,
        joined_at_ms: participant.joined_at.0 as i64,
        name: participant.name.clone(),
        version: participant.version,
        permission: Some(permission_info(&participant.permission)),
        region: remote_region.map_or_else(|| own_region.to_owned(), ToString::to_string),
        is_publisher: participant.is_publisher(),
        data_tracks: data_tracks
            .values()
            .filter_map(|track| data_track_info(track))
            .collect(),
        kind: participant.kind,
        attributes: participant.attributes.clone().into_iter().collect(),
        kind_details: participant.kind_details.clone(),
        client_protocol: participant.client.client_protocol,
        capabilities: participant.client.capabilities.clone(),
        ..proto::ParticipantInfo::default()
    }
}

pub(crate) fn data_track_info(track: &DataTrack) -> Option<proto::DataTrackInfo> {
    prost::Message::decode(&*track.info).ok()
}

/// Returns a `ParticipantInfo` with only the identity and sid.
pub(crate) fn named_info(identity: &Identity, sid: &ParticipantSid) -> proto::ParticipantInfo {
    proto::ParticipantInfo {
        sid: sid.to_string(),
        identity: identity.to_string(),
        ..proto::ParticipantInfo::default()
    }
}

/// Returns the `ParticipantInfo` of a participant that has left.
#[must_use]
pub fn departed_info(
    participant: &Participant,
    reason: LeaveReason,
    own_region: &str,
) -> proto::ParticipantInfo {
    proto::ParticipantInfo {
        state: proto::participant_info::State::Disconnected as i32,
        disconnect_reason: reason as i32,
        tracks: Vec::new(),
        data_tracks: Vec::new(),
        ..participant_info(participant, own_region)
    }
}

/// Converts a permission to protobuf.
#[must_use]
#[expect(deprecated, reason = "older clients read `recorder` and `agent`")]
pub fn permission_info(permission: &Permission) -> proto::ParticipantPermission {
    proto::ParticipantPermission {
        can_subscribe: permission.can_subscribe,
        can_publish: permission.can_publish,
        can_publish_data: permission.can_publish_data,
        can_publish_sources: permission
            .can_publish_sources
            .iter()
            .map(|source| *source as i32)
            .collect(),
        hidden: permission.hidden,
        recorder: permission.recorder,
        can_update_metadata: permission.can_update_metadata,
        agent: permission.agent,
        can_subscribe_metrics: permission.can_subscribe_metrics,
        can_manage_agent_session: permission.can_manage_agent_session.unwrap_or(false),
        can_receive_sensitive_data: Vec::new(),
    }
}

/// Converts a permission from protobuf.
#[must_use]
#[expect(deprecated, reason = "older API clients set `recorder` and `agent`")]
pub fn permission(info: &proto::ParticipantPermission) -> Permission {
    Permission {
        can_subscribe: info.can_subscribe,
        can_publish: info.can_publish,
        can_publish_data: info.can_publish_data,
        can_publish_sources: info
            .can_publish_sources
            .iter()
            .map(|number| source(*number))
            .collect(),
        hidden: info.hidden,
        recorder: info.recorder,
        can_update_metadata: info.can_update_metadata,
        agent: info.agent,
        can_subscribe_metrics: info.can_subscribe_metrics,
        can_manage_agent_session: info.can_manage_agent_session.then_some(true),
    }
}

/// Maximum size of a publisher's subscription permission, in bytes. Every node stores it in memory.
/// The limit fits a few thousand subscribers.
pub const SUBSCRIPTION_PERMISSION_BYTES_MAX: usize = 256 << 10;

/// Converts a subscription permission from protobuf. Resolves sids in `room`, or else with
/// `identity_of`, and ignores unknown ones.
#[must_use]
pub fn subscription_permission(
    info: &proto::SubscriptionPermission,
    room: &Room,
    identity_of: impl Fn(&str) -> Option<Identity>,
) -> SubscriptionPermission {
    if info.all_participants {
        // All participants may subscribe, so per-participant entries are redundant.
        return SubscriptionPermission::default();
    }
    let mut allowed: BTreeMap<Identity, Option<BTreeSet<TrackSid>>> = BTreeMap::new();
    for entry in &info.track_permissions {
        let identity = if entry.participant_identity.is_empty() {
            let named = room
                .participants
                .with_sid(&entry.participant_sid.as_str().into());
            let logged = named.map(|one| one.identity.clone());
            logged.or_else(|| identity_of(&entry.participant_sid))
        } else {
            Some(Identity(entry.participant_identity.clone()))
        };
        let Some(identity) = identity else { continue };
        let tracks = (!entry.all_tracks).then(|| {
            let sids = entry.track_sids.iter().map(|sid| TrackSid(sid.clone()));
            sids.filter(|sid| room.publishers.contains_key(sid) || sid.0.starts_with("DTR_"))
                .collect()
        });
        allowed.insert(identity, tracks);
    }
    SubscriptionPermission {
        all_participants: false,
        allowed,
    }
}

/// Returns this node's `ServerInfo`.
#[must_use]
pub fn server_info(config: &SessionConfig) -> proto::ServerInfo {
    proto::ServerInfo {
        edition: proto::server_info::Edition::Standard as i32,
        version: config.server_version.clone(),
        protocol: PROTOCOL,
        region: config.region.clone(),
        node_id: NodeId::livekit(config.node),
        debug_info: config.debug_info.clone(),
        agent_protocol: 2,
    }
}

/// Returns the byte suffix that marks media frames injected by the server (SIF), for clients with
/// end-to-end encryption. All nodes derive the same suffix for a room.
#[must_use]
pub fn sif_trailer(room: &RoomSid) -> Vec<u8> {
    let first = fnv1a(room.as_str().as_bytes());
    let second = fnv1a(&first.to_be_bytes());
    [first.to_be_bytes(), second.to_be_bytes()].concat()
}

/// Converts a protobuf `TrackSource` number. Unknown numbers map to `Unknown`.
#[must_use]
pub fn source(number: i32) -> Source {
    match number {
        1 => Source::Camera,
        2 => Source::Microphone,
        3 => Source::ScreenShare,
        4 => Source::ScreenShareAudio,
        _ => Source::Unknown,
    }
}

/// Converts a protobuf `VideoQuality` number. Unknown numbers map to `High`.
#[must_use]
pub fn quality(number: i32) -> Quality {
    match number {
        0 => Quality::Low,
        1 => Quality::Medium,
        3 => Quality::Off,
        _ => Quality::High,
    }
}

/// Converts a token's `roomConfig` into the equivalent `CreateRoomRequest`.
#[must_use]
pub fn create_room_request(config: Option<&proto::RoomConfiguration>) -> proto::CreateRoomRequest {
    let config = config.cloned().unwrap_or_default();
    proto::CreateRoomRequest {
        empty_timeout: config.empty_timeout,
        departure_timeout: config.departure_timeout,
        max_participants: config.max_participants,
        metadata: config.metadata,
        min_playout_delay: config.min_playout_delay,
        max_playout_delay: config.max_playout_delay,
        sync_streams: config.sync_streams,
        tags: config.tags,
        agents: config.agents,
        egress: config.egress,
        ..proto::CreateRoomRequest::default()
    }
}

/// Extracts the room options of a request. Unset options are zero, see [`RoomOptions::or`].
#[must_use]
pub fn room_options(request: &proto::CreateRoomRequest) -> RoomOptions {
    RoomOptions {
        empty_timeout_ms: u64::from(request.empty_timeout) * 1000,
        departure_timeout_ms: u64::from(request.departure_timeout) * 1000,
        max_participants: request.max_participants,
        tags: request.tags.clone().into_iter().collect(),
        min_playout_delay_ms: request.min_playout_delay,
        max_playout_delay_ms: request.max_playout_delay,
        sync_streams: request.sync_streams,
    }
}

/// Converts a time to the signed Unix milliseconds of protobuf messages.
#[must_use]
pub fn millis(at: UnixMillis) -> i64 {
    i64::try_from(at.0).unwrap_or(i64::MAX)
}

/// Converts a time to Unix nanoseconds, the unit of job, dispatch and ingress timestamps.
pub(crate) fn nanos(at: UnixMillis) -> i64 {
    millis(at).saturating_mul(1_000_000)
}
