//! Tests the JSON codec against the generated serde code and the output of LiveKit's clients.

use livekit_protocol as proto;
use proptest::prelude::*;
use prost::Message as _;
use serde::de::{self, DeserializeOwned, Visitor};
use serde_json::json;

use super::*;

fn written<T: Described>(message: &T) -> Value {
    serde_json::from_slice(&write(message)).expect("JSON")
}

fn parsed<T: Described>(value: &Value) -> Result<T, JsonError> {
    read(value.to_string().as_bytes())
}

#[test]
fn json_output_includes_default_values_under_snake_case_names() {
    assert_eq!(
        written(&proto::Room::default()),
        json!({
            "sid": "", "name": "", "empty_timeout": 0, "departure_timeout": 0,
            "max_participants": 0, "creation_time": "0", "creation_time_ms": "0",
            "turn_password": "", "enabled_codecs": [], "metadata": "", "num_participants": 0,
            "num_publishers": 0, "active_recording": false, "version": null,
        })
    );
    let participant = written(&proto::ParticipantInfo::default());
    assert_eq!(participant["state"], json!("JOINING"));
    assert_eq!(participant["attributes"], json!({}));
    assert_eq!(participant["permission"], Value::Null);
    assert_eq!(written(&proto::DeleteRoomResponse {}), json!({}));
    let topic = written(&proto::SendDataRequest::default());
    assert_eq!(topic.get("topic"), None, "optional fields are left out");
}

#[test]
fn unknown_enum_number_round_trips_as_a_number() {
    let info = proto::ParticipantInfo {
        kind: 99,
        capabilities: vec![1, 99],
        ..proto::ParticipantInfo::default()
    };
    let value = written(&info);
    assert_eq!(value["kind"], json!(99));
    assert_eq!(value["capabilities"], json!(["CAP_PACKET_TRAILER", 99]));
    assert_eq!(parsed(&value), Ok(info));
}

/// Returns a participant with a non-default value in every field.
#[expect(deprecated, reason = "older clients read the deprecated fields")]
fn participant() -> proto::ParticipantInfo {
    let version = proto::TimedVersion {
        unix_micro: 1 << 60,
        ticks: -3,
    };
    let layer = proto::VideoLayer {
        quality: 2,
        width: 3,
        height: 4,
        bitrate: u32::MAX,
        ssrc: 6,
        spatial_layer: 7,
        rid: "f".into(),
        repair_ssrc: 8,
    };
    let codec = proto::SimulcastCodecInfo {
        mime_type: "video/VP8".into(),
        mid: "1".into(),
        cid: "c".into(),
        layers: vec![layer.clone()],
        video_layer_mode: 1,
        sdp_cid: "s".into(),
    };
    let track = proto::TrackInfo {
        sid: "TR_1".into(),
        r#type: 1,
        name: "t".into(),
        muted: true,
        width: 1,
        height: 2,
        simulcast: true,
        disable_dtx: true,
        source: 3,
        layers: vec![layer.clone(), layer],
        mime_type: "video/VP8".into(),
        mid: "2".into(),
        codecs: vec![codec],
        stereo: true,
        disable_red: true,
        encryption: 1,
        stream: "camera".into(),
        version: Some(version),
        audio_features: vec![1, 2],
        backup_codec_policy: 1,
        packet_trailer_features: vec![1],
    };
    let data_track = proto::DataTrackInfo {
        pub_handle: 1,
        sid: "DTR_1".into(),
        name: "d".into(),
        encryption: 2,
        frame_encoding: Some(proto::DataTrackFrameEncoding {
            value: Some(proto::data_track_frame_encoding::Value::WellKnown(7)),
        }),
        schema: Some(proto::DataTrackSchemaId {
            name: "s".into(),
            encoding: Some(proto::DataTrackSchemaEncoding {
                value: Some(proto::data_track_schema_encoding::Value::Custom("x".into())),
            }),
        }),
    };
    proto::ParticipantInfo {
        sid: "PA_1".into(),
        identity: "alice".into(),
        state: 2,
        tracks: vec![track],
        metadata: "\"quoted\" \u{1f6a2}".into(),
        joined_at: 1_700_000_000,
        joined_at_ms: 1_700_000_000_123,
        name: "Alice".into(),
        version: 5,
        permission: Some(permission()),
        region: "r".into(),
        is_publisher: true,
        kind: 4,
        attributes: [("k".into(), "v".into()), (String::new(), String::new())].into(),
        disconnect_reason: 3,
        kind_details: vec![1],
        data_tracks: vec![data_track],
        client_protocol: 2,
        capabilities: vec![1, 2],
    }
}

#[expect(deprecated, reason = "older clients read the deprecated fields")]
fn permission() -> proto::ParticipantPermission {
    proto::ParticipantPermission {
        can_receive_sensitive_data: Vec::new(),
        can_subscribe: true,
        can_publish: true,
        can_publish_data: true,
        can_publish_sources: vec![1, 4],
        hidden: true,
        recorder: true,
        can_update_metadata: true,
        agent: true,
        can_subscribe_metrics: true,
        can_manage_agent_session: true,
    }
}

fn room() -> proto::Room {
    proto::Room {
        sid: "RM_1".into(),
        name: "room".into(),
        empty_timeout: 1,
        departure_timeout: 2,
        max_participants: 3,
        creation_time: 4,
        creation_time_ms: 5,
        turn_password: "p".into(),
        enabled_codecs: vec![proto::Codec {
            mime: "audio/opus".into(),
            fmtp_line: "f".into(),
        }],
        metadata: "m".into(),
        num_participants: 6,
        num_publishers: 7,
        active_recording: true,
        version: Some(proto::TimedVersion {
            unix_micro: 8,
            ticks: 9,
        }),
    }
}

/// Asserts that this codec and the generated serde code read each other's output.
fn assert_compatible<T>(message: T)
where
    T: Described + Clone + PartialEq + std::fmt::Debug + serde::Serialize + DeserializeOwned,
{
    assert_eq!(
        serde_json::from_slice::<T>(&write(&message)).expect("it reads ours"),
        message
    );
    let theirs = serde_json::to_vec(&message).expect("it writes");
    assert_eq!(read(&theirs), Ok(message));
}

#[test]
fn api_json_codec_and_livekit_protocol_serde_impls_parse_each_others_output() {
    assert_compatible(room());
    assert_compatible(participant());
    assert_compatible(proto::CreateRoomRequest {
        name: "n".into(),
        room_preset: "p".into(),
        empty_timeout: 1,
        departure_timeout: 2,
        max_participants: 3,
        node_id: "ND".into(),
        metadata: "m".into(),
        tags: [("a".into(), "b".into())].into(),
        min_playout_delay: 4,
        max_playout_delay: 5,
        sync_streams: true,
        ..proto::CreateRoomRequest::default()
    });
    assert_compatible(proto::RoomConfiguration {
        name: "n".into(),
        empty_timeout: 1,
        departure_timeout: 2,
        max_participants: 3,
        metadata: "m".into(),
        min_playout_delay: 4,
        max_playout_delay: 5,
        sync_streams: true,
        tags: [("a".into(), "b".into())].into(),
        ..proto::RoomConfiguration::default()
    });
    assert_compatible(proto::RoomParticipantIdentity {
        room: "r".into(),
        identity: "i".into(),
        revoke_token_ts: 1 << 60,
    });
    assert_compatible(proto::MuteRoomTrackRequest {
        room: "r".into(),
        identity: "i".into(),
        track_sid: "TR".into(),
        muted: true,
    });
    assert_compatible(proto::UpdateParticipantRequest {
        room: "r".into(),
        identity: "i".into(),
        metadata: "m".into(),
        permission: Some(permission()),
        name: "n".into(),
        attributes: [("a".into(), "b".into())].into(),
    });
    assert_compatible(proto::UpdateSubscriptionsRequest {
        room: "r".into(),
        identity: "i".into(),
        track_sids: vec!["TR".into()],
        subscribe: true,
        participant_tracks: vec![proto::ParticipantTracks {
            participant_sid: "PA".into(),
            track_sids: vec!["TR".into(), "TR2".into()],
        }],
    });
    #[expect(deprecated, reason = "older clients name sids")]
    assert_compatible(proto::SendDataRequest {
        room: "r".into(),
        data: vec![0xff, 0xfe, 0xfd, 0xfc],
        kind: 1,
        destination_sids: vec!["PA".into()],
        destination_identities: vec!["a".into()],
        topic: Some(String::new()),
        nonce: vec![7; 16],
    });
    assert_compatible(proto::UpdateRoomMetadataRequest {
        room: "r".into(),
        metadata: "m".into(),
    });
    assert_compatible(proto::ListRoomsRequest {
        names: vec!["a".into(), "b".into()],
    });
    assert_compatible(proto::DeleteRoomRequest { room: "r".into() });
    assert_compatible(proto::ListParticipantsRequest { room: "r".into() });
}

/// A serde deserializer that only collects the field names of a protobuf message type.
struct Names;

#[derive(Debug)]
struct Listed(Vec<&'static str>);

impl std::fmt::Display for Listed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl std::error::Error for Listed {}

impl de::Error for Listed {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self(Vec::new())
    }
}

impl<'de> de::Deserializer<'de> for Names {
    type Error = Listed;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Listed> {
        Err(Listed(Vec::new()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Listed> {
        Err(Listed(fields.to_vec()))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

fn missing_fields<T: DeserializeOwned>() -> Vec<&'static str> {
    let Err(Listed(names)) = T::deserialize(Names) else {
        panic!("a message is a struct");
    };
    let name = std::any::type_name::<T>()
        .rsplit("::")
        .next()
        .expect("a type name");
    let message = POOL
        .get_message_by_name(&format!("livekit.{name}"))
        .expect("a descriptor");
    let is_missing = |name: &&str| {
        !message
            .fields()
            .any(|field| [field.name(), field.json_name()].contains(name))
    };
    names.into_iter().filter(is_missing).collect()
}

/// Fails if a generated response type has a field that its descriptor lacks.
#[test]
fn protobuf_descriptors_include_every_api_response_field() {
    let none: [&str; 0] = [];
    assert_eq!(missing_fields::<proto::Room>(), none);
    assert_eq!(missing_fields::<proto::Codec>(), none);
    assert_eq!(missing_fields::<proto::TimedVersion>(), none);
    assert_eq!(missing_fields::<proto::ListRoomsResponse>(), none);
    assert_eq!(missing_fields::<proto::ListParticipantsResponse>(), none);
    assert_eq!(missing_fields::<proto::MuteRoomTrackResponse>(), none);
    assert_eq!(missing_fields::<proto::ParticipantInfo>(), none);
    assert_eq!(missing_fields::<proto::ParticipantPermission>(), none);
    assert_eq!(missing_fields::<proto::TrackInfo>(), none);
    assert_eq!(missing_fields::<proto::SimulcastCodecInfo>(), none);
    assert_eq!(missing_fields::<proto::VideoLayer>(), none);
    assert_eq!(missing_fields::<proto::DataTrackInfo>(), none);
}

#[test]
fn json_decoder_accepts_snake_case_camel_case_and_alternative_value_encodings() {
    let create = |body| parsed::<proto::CreateRoomRequest>(&body);
    let named = |empty_timeout| {
        Ok(proto::CreateRoomRequest {
            name: "r".into(),
            empty_timeout,
            ..proto::CreateRoomRequest::default()
        })
    };
    for (body, seconds) in [
        (json!({"name": "r", "emptyTimeout": 5}), 5),
        (json!({"name": "r", "empty_timeout": 5}), 5),
        (json!({"name": "r", "emptyTimeout": "5"}), 5),
        (json!({"name": "r", "emptyTimeout": 5.0}), 5),
        (json!({"name": "r", "emptyTimeout": "5e1"}), 50),
        (
            json!({"name": "r", "emptyTimeout": 4_294_967_295u32}),
            u32::MAX,
        ),
        (
            json!({"name": "r", "emptyTimeout": null, "tags": null, "agents": null}),
            0,
        ),
        (
            json!({"name": "r", "novelty": {"a": [null]}, "replay_enabled": {"novelty": {}}}),
            0,
        ),
    ] {
        assert_eq!(create(body.clone()), named(seconds), "{body}");
    }
    let send = parsed::<proto::SendDataRequest>(
        &json!({"kind": "NOVEL", "data": "_-8", "destinationIdentities": null}),
    )
    .expect("read");
    assert_eq!((send.kind, send.data), (0, vec![0xff, 0xef]));
    let lossy = parsed::<proto::SendDataRequest>(&json!({"kind": 1})).expect("read");
    assert_eq!(lossy.kind, 1);
    let sources = json!({"canPublishSources": ["CAMERA", "NOVEL", 2]});
    let permission = parsed::<proto::ParticipantPermission>(&sources).expect("read");
    assert_eq!(permission.can_publish_sources, [1, 2]);
    let first = read::<proto::ListRoomsRequest>(b" {\"names\":[\"a\"]} and more").expect("read");
    assert_eq!(first.names, ["a"]);
}

#[test]
fn json_type_error_contains_the_field_name() {
    for (body, field) in [
        (json!({"name": 5}), "name"),
        (json!({"name": ["r"]}), "name"),
        (json!({"syncStreams": "true"}), "sync_streams"),
        (json!({"emptyTimeout": -1}), "empty_timeout"),
        (json!({"emptyTimeout": 4_294_967_296u64}), "empty_timeout"),
        (json!({"emptyTimeout": 1.5}), "empty_timeout"),
        (json!({"emptyTimeout": " 5"}), "empty_timeout"),
        (json!({"emptyTimeout": true}), "empty_timeout"),
        (json!({"tags": {"a": 1}}), "tags"),
        (json!({"tags": []}), "tags"),
    ] {
        let refused = parsed::<proto::CreateRoomRequest>(&body);
        assert_eq!(refused, Err(JsonError::Value(field.into())), "{body}");
    }
    let twice = json!({"emptyTimeout": 1, "empty_timeout": 2});
    assert_eq!(
        parsed::<proto::CreateRoomRequest>(&twice),
        Err(JsonError::Duplicate("empty_timeout".into()))
    );
    let names = parsed::<proto::ListRoomsRequest>(&json!({"names": [null]}));
    assert_eq!(names, Err(JsonError::Value("names".into())));
    let not_a_list = parsed::<proto::ListRoomsRequest>(&json!({"names": "a"}));
    assert_eq!(not_a_list, Err(JsonError::Value("names".into())));
    assert_eq!(
        parsed::<proto::ListRoomsRequest>(&json!(null)),
        Err(JsonError::NotAnObject)
    );
    for text in ["", " ", "{", "nonsense"] {
        let refused = read::<proto::ListRoomsRequest>(text.as_bytes());
        assert!(matches!(refused, Err(JsonError::Syntax(_))), "{text:?}");
    }
}

#[test]
fn json_error_in_a_nested_message_contains_the_innermost_field_name() {
    let body = json!({"agents": [{"agentName": 5}]});
    let refused = parsed::<proto::CreateRoomRequest>(&body);
    assert_eq!(refused, Err(JsonError::Value("agent_name".into())));
}

#[test]
fn unknown_fields_in_list_elements_are_ignored() {
    let body = json!({"metadata": null, "agents": [{"agentName": "a", "novelty": {}}]});
    let request = parsed::<proto::CreateRoomRequest>(&body).expect("a valid request");
    assert_eq!(request.agents[0].agent_name, "a");
}

#[test]
fn unset_protobuf_submessage_is_null_in_json_but_omitted_if_declared_optional() {
    let mut dispatch = proto::AgentDispatch::default();
    dispatch.state.get_or_insert_default().jobs = vec![proto::Job::default()];
    let job = &written(&dispatch)["state"]["jobs"][0];
    assert_eq!(job.get("room"), Some(&Value::Null));
    assert_eq!(job.get("participant"), None);
}

#[test]
fn protobuf_descriptors_match_the_pinned_livekit_protocol_version() {
    let pin = format!(
        "livekit-protocol = \"={}\"",
        env!("LIVEKIT_PROTOCOL_VERSION")
    );
    let manifest = include_str!("../../../Cargo.toml");
    assert!(manifest.contains(&pin), "update VERSION in build.rs");
}

proptest! {
    #[test]
    fn json_decoder_never_panics_on_arbitrary_text(text in "\\PC{0,200}", field in "[a-z_]{0,12}") {
        let _ = read::<proto::UpdateParticipantRequest>(text.as_bytes());
        let body = json!({ field: text });
        let _ = parsed::<proto::SendDataRequest>(&body);
        let _ = parsed::<proto::CreateRoomRequest>(&body);
    }

    #[test]
    fn arbitrary_messages_encode_as_valid_json(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(message) = proto::ParticipantInfo::decode(bytes.as_slice()) {
            let text = write(&message);
            prop_assert!(serde_json::from_slice::<Value>(&text).is_ok());
        }
    }
}
