//! The fields of the server API's messages, numbered as LiveKit's `.proto` files number them.
//!
//! Responses name every field; requests name those that this server acts on.

use livekit_protocol as proto;
use prost::Message;
use proto::{data_track_frame_encoding, data_track_schema_encoding};

use super::{Count, Field, Kind, Names};

/// A message that is read and written as JSON.
pub(crate) trait Described: Message + Default {
    /// Its fields.
    const FIELDS: &'static [Field];
}

const fn one(number: u32, name: &'static str, kind: Kind) -> Field {
    let count = Count::One;
    Field {
        number,
        name,
        kind,
        count,
    }
}

const fn optional(number: u32, name: &'static str, kind: Kind) -> Field {
    let count = Count::Optional;
    Field {
        number,
        name,
        kind,
        count,
    }
}

const fn many(number: u32, name: &'static str, kind: Kind) -> Field {
    let count = Count::Many;
    Field {
        number,
        name,
        kind,
        count,
    }
}

macro_rules! names {
    ($enum:ty) => {
        Kind::Enum(Names {
            of_number: |number| <$enum>::try_from(number).ok().map(|it| it.as_str_name()),
            number_of: |name| <$enum>::from_str_name(name).map(|it| it as i32),
        })
    };
}

macro_rules! describe {
    ($($message:ident: [$($field:expr),* $(,)?])*) => {
        $(impl Described for proto::$message {
            const FIELDS: &'static [Field] = &[$($field),*];
        })*
    };
}

const fn message<T: Described>() -> Kind {
    Kind::Message(T::FIELDS)
}

use Kind::{Bool, Bytes, Int32, Int64, Text, Texts, Uint32};

describe! {
    Room: [
        one(1, "sid", Text),
        one(2, "name", Text),
        one(3, "empty_timeout", Uint32),
        one(14, "departure_timeout", Uint32),
        one(4, "max_participants", Uint32),
        one(5, "creation_time", Int64),
        one(15, "creation_time_ms", Int64),
        one(6, "turn_password", Text),
        many(7, "enabled_codecs", message::<proto::Codec>()),
        one(8, "metadata", Text),
        one(9, "num_participants", Uint32),
        one(11, "num_publishers", Uint32),
        one(10, "active_recording", Bool),
        one(13, "version", message::<proto::TimedVersion>()),
    ]
    Codec: [one(1, "mime", Text), one(2, "fmtp_line", Text)]
    TimedVersion: [one(1, "unix_micro", Int64), one(2, "ticks", Int32)]
    ListRoomsResponse: [many(1, "rooms", message::<proto::Room>())]
    DeleteRoomResponse: []
    ParticipantInfo: [
        one(1, "sid", Text),
        one(2, "identity", Text),
        one(3, "state", names!(proto::participant_info::State)),
        many(4, "tracks", message::<proto::TrackInfo>()),
        one(5, "metadata", Text),
        one(6, "joined_at", Int64),
        one(17, "joined_at_ms", Int64),
        one(9, "name", Text),
        one(10, "version", Uint32),
        one(11, "permission", message::<proto::ParticipantPermission>()),
        one(12, "region", Text),
        one(13, "is_publisher", Bool),
        one(14, "kind", names!(proto::participant_info::Kind)),
        one(15, "attributes", Texts),
        one(16, "disconnect_reason", names!(proto::DisconnectReason)),
        many(18, "kind_details", names!(proto::participant_info::KindDetail)),
        many(19, "data_tracks", message::<proto::DataTrackInfo>()),
        one(20, "client_protocol", Int32),
        many(21, "capabilities", names!(proto::client_info::Capability)),
    ]
    ParticipantPermission: [
        one(1, "can_subscribe", Bool),
        one(2, "can_publish", Bool),
        one(3, "can_publish_data", Bool),
        many(9, "can_publish_sources", names!(proto::TrackSource)),
        one(7, "hidden", Bool),
        one(8, "recorder", Bool),
        one(10, "can_update_metadata", Bool),
        one(11, "agent", Bool),
        one(12, "can_subscribe_metrics", Bool),
        one(13, "can_manage_agent_session", Bool),
    ]
    TrackInfo: [
        one(1, "sid", Text),
        one(2, "type", names!(proto::TrackType)),
        one(3, "name", Text),
        one(4, "muted", Bool),
        one(5, "width", Uint32),
        one(6, "height", Uint32),
        one(7, "simulcast", Bool),
        one(8, "disable_dtx", Bool),
        one(9, "source", names!(proto::TrackSource)),
        many(10, "layers", message::<proto::VideoLayer>()),
        one(11, "mime_type", Text),
        one(12, "mid", Text),
        many(13, "codecs", message::<proto::SimulcastCodecInfo>()),
        one(14, "stereo", Bool),
        one(15, "disable_red", Bool),
        one(16, "encryption", names!(proto::encryption::Type)),
        one(17, "stream", Text),
        one(18, "version", message::<proto::TimedVersion>()),
        many(19, "audio_features", names!(proto::AudioTrackFeature)),
        one(20, "backup_codec_policy", names!(proto::BackupCodecPolicy)),
        many(21, "packet_trailer_features", names!(proto::PacketTrailerFeature)),
    ]
    DataTrackInfo: [
        one(1, "pub_handle", Uint32),
        one(2, "sid", Text),
        one(3, "name", Text),
        one(4, "encryption", names!(proto::encryption::Type)),
        optional(5, "frame_encoding", message::<proto::DataTrackFrameEncoding>()),
        optional(6, "schema", message::<proto::DataTrackSchemaId>()),
    ]
    DataTrackFrameEncoding: [
        optional(1, "well_known", names!(data_track_frame_encoding::WellKnownFrameEncoding)),
        optional(2, "custom", Text),
    ]
    DataTrackSchemaId: [
        one(1, "name", Text),
        one(2, "encoding", message::<proto::DataTrackSchemaEncoding>()),
    ]
    DataTrackSchemaEncoding: [
        optional(1, "well_known", names!(data_track_schema_encoding::WellKnownSchemaEncoding)),
        optional(2, "custom", Text),
    ]
    SimulcastCodecInfo: [
        one(1, "mime_type", Text),
        one(2, "mid", Text),
        one(3, "cid", Text),
        many(4, "layers", message::<proto::VideoLayer>()),
        one(5, "video_layer_mode", names!(proto::video_layer::Mode)),
        one(6, "sdp_cid", Text),
    ]
    VideoLayer: [
        one(1, "quality", names!(proto::VideoQuality)),
        one(2, "width", Uint32),
        one(3, "height", Uint32),
        one(4, "bitrate", Uint32),
        one(5, "ssrc", Uint32),
        one(6, "spatial_layer", Int32),
        one(7, "rid", Text),
        one(8, "repair_ssrc", Uint32),
    ]
    ListParticipantsResponse: [many(1, "participants", message::<proto::ParticipantInfo>())]
    RemoveParticipantResponse: []
    MuteRoomTrackResponse: [one(1, "track", message::<proto::TrackInfo>())]
    UpdateSubscriptionsResponse: []
    SendDataResponse: []
}

describe! {
    CreateRoomRequest: [
        one(1, "name", Text),
        one(12, "room_preset", Text),
        one(2, "empty_timeout", Uint32),
        one(10, "departure_timeout", Uint32),
        one(3, "max_participants", Uint32),
        one(4, "node_id", Text),
        one(5, "metadata", Text),
        one(15, "tags", Texts),
        many(14, "agents", message::<proto::RoomAgentDispatch>()),
        one(7, "min_playout_delay", Uint32),
        one(8, "max_playout_delay", Uint32),
        one(9, "sync_streams", Bool),
    ]
    ListRoomsRequest: [many(1, "names", Text)]
    DeleteRoomRequest: [one(1, "room", Text)]
    ListParticipantsRequest: [one(1, "room", Text)]
    RoomParticipantIdentity: [
        one(1, "room", Text),
        one(2, "identity", Text),
        one(3, "revoke_token_ts", Int64),
    ]
    MuteRoomTrackRequest: [
        one(1, "room", Text),
        one(2, "identity", Text),
        one(3, "track_sid", Text),
        one(4, "muted", Bool),
    ]
    UpdateParticipantRequest: [
        one(1, "room", Text),
        one(2, "identity", Text),
        one(3, "metadata", Text),
        one(4, "permission", message::<proto::ParticipantPermission>()),
        one(5, "name", Text),
        one(6, "attributes", Texts),
    ]
    UpdateSubscriptionsRequest: [
        one(1, "room", Text),
        one(2, "identity", Text),
        many(3, "track_sids", Text),
        one(4, "subscribe", Bool),
        many(5, "participant_tracks", message::<proto::ParticipantTracks>()),
    ]
    ParticipantTracks: [one(1, "participant_sid", Text), many(2, "track_sids", Text)]
    SendDataRequest: [
        one(1, "room", Text),
        one(2, "data", Bytes),
        one(3, "kind", names!(proto::data_packet::Kind)),
        many(4, "destination_sids", Text),
        many(6, "destination_identities", Text),
        optional(5, "topic", Text),
        one(7, "nonce", Bytes),
    ]
    UpdateRoomMetadataRequest: [one(1, "room", Text), one(2, "metadata", Text)]
    RoomConfiguration: [
        one(1, "name", Text),
        one(2, "empty_timeout", Uint32),
        one(3, "departure_timeout", Uint32),
        one(4, "max_participants", Uint32),
        one(11, "metadata", Text),
        one(7, "min_playout_delay", Uint32),
        one(8, "max_playout_delay", Uint32),
        one(9, "sync_streams", Bool),
        one(12, "tags", Texts),
        many(10, "agents", message::<proto::RoomAgentDispatch>()),
    ]
}

describe! {
    MoveParticipantRequest: [
        one(1, "room", Text),
        one(2, "identity", Text),
        one(3, "destination_room", Text),
    ]
    MoveParticipantResponse: []
    PerformRpcRequest: [
        one(1, "room", Text),
        one(2, "destination_identity", Text),
        one(3, "method", Text),
        one(4, "payload", Text),
        one(5, "response_timeout_ms", Uint32),
    ]
    PerformRpcResponse: [one(1, "payload", Text)]
    RoomAgentDispatch: [
        one(1, "agent_name", Text),
        one(2, "metadata", Text),
        one(3, "restart_policy", names!(proto::JobRestartPolicy)),
        one(4, "deployment", Text),
        one(5, "attributes", Texts),
    ]
    CreateAgentDispatchRequest: [
        one(1, "agent_name", Text),
        one(2, "room", Text),
        one(3, "metadata", Text),
        one(4, "restart_policy", names!(proto::JobRestartPolicy)),
        one(5, "deployment", Text),
        one(6, "attributes", Texts),
    ]
    DeleteAgentDispatchRequest: [one(1, "dispatch_id", Text), one(2, "room", Text)]
    ListAgentDispatchRequest: [one(1, "dispatch_id", Text), one(2, "room", Text)]
    ListAgentDispatchResponse: [many(1, "agent_dispatches", message::<proto::AgentDispatch>())]
    AgentDispatch: [
        one(1, "id", Text),
        one(2, "agent_name", Text),
        one(3, "room", Text),
        one(4, "metadata", Text),
        one(5, "state", message::<proto::AgentDispatchState>()),
        one(6, "restart_policy", names!(proto::JobRestartPolicy)),
        one(7, "deployment", Text),
        one(8, "attributes", Texts),
    ]
    AgentDispatchState: [
        many(1, "jobs", message::<proto::Job>()),
        one(2, "created_at", Int64),
        one(3, "deleted_at", Int64),
    ]
    Job: [
        one(1, "id", Text),
        one(9, "dispatch_id", Text),
        one(2, "type", names!(proto::JobType)),
        one(3, "room", message::<proto::Room>()),
        optional(4, "participant", message::<proto::ParticipantInfo>()),
        one(5, "namespace", Text),
        one(6, "metadata", Text),
        one(7, "agent_name", Text),
        one(8, "state", message::<proto::JobState>()),
        one(10, "enable_recording", Bool),
        one(11, "deployment", Text),
        one(12, "attributes", Texts),
        one(13, "enable_redaction", Bool),
    ]
    JobState: [
        one(1, "status", names!(proto::JobStatus)),
        one(2, "error", Text),
        one(3, "started_at", Int64),
        one(4, "ended_at", Int64),
        one(5, "updated_at", Int64),
        one(6, "participant_identity", Text),
        one(7, "worker_id", Text),
        one(8, "agent_id", Text),
    ]
}
