//! Tests the server API, from Twirp request to response.

use super::*;
use crate::data::inspect;
use crate::media::Channel;
use crate::session::CommitError;
use crate::session::testing::{WALL, World, claims, config, microphone};
use flotilla_model::command::{LoggedCommand, Rejection};
use flotilla_model::id::RequestId;
use livekit_protocol as proto;
use proptest::prelude::*;
use prost::Message as _;

mod recordings;
mod workers;

fn admin() -> Claims {
    let mut claims = claims("admin");
    let video = claims.video.get_or_insert_default();
    video.room_admin = true;
    video.room_create = true;
    video.room_list = true;
    video.ingress_admin = true;
    video.room_record = true;
    claims.sip = Some(crate::token::SipGrant {
        admin: true,
        call: true,
    });
    claims
}

fn request<'a>(config: &'a SessionConfig, claims: &'a Claims, body: &'a [u8]) -> ApiRequest<'a> {
    static NO_VIEWERS: BTreeMap<RoomName, u32> = BTreeMap::new();
    ApiRequest {
        viewers: &NO_VIEWERS,
        public_url: "https://example.com",
        format: Format::Json,
        body,
        claims,
        config,
        request_id: None,
        now: WALL,
    }
}

/// Parses a call of `RoomService`, or of the service that `method` names before a slash.
fn parse(method: &str, request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let (service, name) = method.split_once('/').unwrap_or(("RoomService", method));
    Method::find(&format!("livekit.{service}"), name)?.parse(request, &mut IdSource::new([9; 32]))
}

fn call_with(
    config: &SessionConfig,
    claims: &Claims,
    method: &str,
    body: &serde_json::Value,
) -> Result<Call, ApiError> {
    parse(
        method,
        &request(config, claims, body.to_string().as_bytes()),
    )
}

fn call(method: &str, body: &serde_json::Value) -> Result<Call, ApiError> {
    call_with(&config(), &admin(), method, body)
}

fn apply(
    world: &mut World,
    command: Command,
) -> Result<flotilla_model::command::Reply, CommitError> {
    let entry = LoggedCommand {
        at: world.wall(),
        request: RequestId(1 << 64 | world.state.revision.0 as u128),
        command,
        origin: None,
    };
    world
        .state
        .apply(&entry)
        .result
        .map_err(CommitError::Rejected)
}

/// Executes steps, with `worker` in place of the bus.
fn drive<T: 'static>(
    world: &mut World,
    first: impl FnOnce(Context<'_>) -> Steps<T>,
    mut worker: impl FnMut(worker::WorkerCall) -> worker::CallResult,
) -> Result<T, ApiError> {
    let config = &config();
    let mut now = world.wall();
    let mut step = first(Context {
        state: &world.state,
        config,
        now,
    })?;
    loop {
        step = match step {
            Step::Done(result) => return Ok(result),
            Step::Propose(command, next) => {
                let result = apply(world, *command).map(drop);
                next.resume(
                    Context {
                        state: &world.state,
                        config,
                        now,
                    },
                    result,
                )?
            }
            Step::Call(call, next) => next.resume(
                Context {
                    state: &world.state,
                    config,
                    now,
                },
                worker(call),
            )?,
            Step::Wait(time, next) => {
                now = now.after(time.as_millis() as u64);
                next.resume(
                    Context {
                        state: &world.state,
                        config,
                        now,
                    },
                    (),
                )?
            }
        };
    }
}

/// Executes a request against the test state, as a node does, and returns the JSON response.
fn run(
    world: &mut World,
    method: &str,
    body: serde_json::Value,
) -> Result<serde_json::Value, ApiError> {
    let request_id = Some(RequestId(world.state.revision.0.into()));
    let call = parse(
        method,
        &ApiRequest {
            request_id,
            ..request(&config(), &admin(), body.to_string().as_bytes())
        },
    )?;
    let bytes = match call {
        Call::Propose { command, answer } => {
            let result = apply(world, command);
            answer.finish(result.as_ref())?
        }
        Call::Read(query) => query.run(&world.state)?,
        Call::Send(send) => send.finish(),
        Call::Steps { first, .. } => drive(
            world,
            |context| first.resume(context, ()),
            |_| Err(worker::CallError::NoBus),
        )?,
        other => panic!("{other:?} needs a node"),
    };
    Ok(serde_json::from_slice(&bytes).expect("JSON"))
}

use serde_json::json;

#[test]
fn rooms_can_be_created_listed_updated_and_deleted() {
    let mut world = World::new();
    let room = run(
        &mut world,
        "CreateRoom",
        json!({"name": "room", "emptyTimeout": 60, "max_participants": 4}),
    );
    let room = room.expect("created");
    assert_eq!(
        (&room["name"], &room["empty_timeout"]),
        (&json!("room"), &json!(60))
    );
    assert_eq!(
        (&room["departure_timeout"], &room["max_participants"]),
        (&json!(20), &json!(4))
    );
    assert!(
        room["sid"]
            .as_str()
            .is_some_and(|sid| sid.starts_with("RM_"))
    );
    let rooms = run(&mut world, "ListRooms", json!({"names": ["room", "none"]})).expect("listed");
    assert_eq!(rooms["rooms"].as_array().map(Vec::len), Some(1));
    let room = run(
        &mut world,
        "UpdateRoomMetadata",
        json!({"room": "room", "metadata": "m"}),
    );
    assert_eq!(room.expect("updated")["metadata"], json!("m"));
    run(&mut world, "DeleteRoom", json!({"room": "room"})).expect("deleted");
    let gone = run(&mut world, "DeleteRoom", json!({"room": "room"})).expect_err("gone");
    assert_eq!((gone.code, gone.status()), (Code::NotFound, 404));
    assert_eq!(
        gone.body(),
        br#"{"code":"not_found","msg":"requested room does not exist"}"#
    );
}

#[test]
fn room_service_lists_updates_mutes_and_removes_participants() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, microphone());
    let target = json!({"room": "room", "identity": "alice"});
    let listed = run(&mut world, "ListParticipants", json!({"room": "room"})).expect("listed");
    assert_eq!(listed["participants"][0]["identity"], json!("alice"));
    let found = run(&mut world, "GetParticipant", target.clone()).expect("found");
    assert_eq!(found["tracks"][0]["sid"], json!(track.as_str()));
    let unknown = json!({"room": "room", "identity": "unknown"});
    let missing = run(&mut world, "GetParticipant", unknown).expect_err("missing");
    assert_eq!(missing.code, Code::NotFound);
    let changed = run(
        &mut world,
        "UpdateParticipant",
        json!({"room": "room", "identity": "alice", "name": "A", "attributes": {"k": "v"},
               "permission": {"canPublish": true, "canPublishSources": ["MICROPHONE"]}}),
    );
    let changed = changed.expect("changed");
    assert_eq!(
        (&changed["name"], &changed["attributes"]["k"]),
        (&json!("A"), &json!("v"))
    );
    let muted =
        json!({"room": "room", "identity": "alice", "trackSid": track.as_str(), "muted": true});
    let muted = run(&mut world, "MutePublishedTrack", muted).expect("muted");
    assert_eq!(muted["track"]["muted"], json!(true));
    let subscriptions = json!({"room": "room", "identity": "alice", "trackSids": ["TR_1"]});
    run(&mut world, "UpdateSubscriptions", subscriptions).expect("updated");
    let removed = run(&mut world, "RemoveParticipant", target.clone()).expect("removed");
    assert_eq!(removed, json!({}));
    assert!(world.room().participants.is_empty());
    assert!(world.state.revocations.is_empty());
    let revoke = json!({"room": "room", "identity": "alice", "revokeTokenTs": WALL.0 / 1000});
    run(&mut world, "RemoveParticipant", revoke).expect("the log revokes for an absent identity");
    let room = RoomName::from("room");
    let alice = Identity::from("alice");
    assert!(
        world
            .state
            .is_revoked(&room, [&alice], UnixMillis(WALL.0 - 1000))
    );
    let in_millis = json!({"room": "room", "identity": "alice", "revokeTokenTs": WALL.0});
    run(&mut world, "RemoveParticipant", in_millis)
        .expect("the log revokes for an absent identity");
    assert!(!world.state.is_revoked(&room, [&alice], WALL));
    let gone = run(&mut world, "RemoveParticipant", target).expect_err("gone");
    assert_eq!(
        (gone.status(), gone.msg.as_str()),
        (404, "participant does not exist")
    );
    let mut empty = World::new();
    for method in ["GetParticipant", "UpdateParticipant", "RemoveParticipant"] {
        let nowhere = json!({"room": "room", "identity": "alice"});
        let refused = run(&mut empty, method, nowhere).expect_err(method);
        assert_eq!(refused.msg, "participant does not exist", "{method}");
    }
}

#[test]
fn api_unmute_is_refused_unless_remote_unmute_is_enabled() {
    let body = json!({"room": "room", "identity": "alice", "trackSid": "TR_1"});
    let refused = call("MutePublishedTrack", &body).expect_err("refused");
    assert_eq!(
        (refused.code, refused.status()),
        (Code::FailedPrecondition, 412)
    );
    let allowed = SessionConfig {
        remote_unmute: true,
        ..config()
    };
    assert!(call_with(&allowed, &admin(), "MutePublishedTrack", &body).is_ok());
}

#[test]
fn api_methods_reject_tokens_without_the_required_grant() {
    let body = json!({"room": "room", "name": "room", "identity": "alice", "trackSid": "TR_1", "muted": true});
    for method in [
        "CreateRoom",
        "ListRooms",
        "DeleteRoom",
        "ListParticipants",
        "GetParticipant",
        "RemoveParticipant",
        "MutePublishedTrack",
        "UpdateParticipant",
        "UpdateSubscriptions",
        "SendData",
        "UpdateRoomMetadata",
    ] {
        let refused = call_with(&config(), &claims("guest"), method, &body).expect_err(method);
        assert_eq!(
            (refused.code, refused.status()),
            (Code::Unauthenticated, 401),
            "{method}"
        );
        assert!(call(method, &body).is_ok(), "{method}");
        let mut elsewhere = admin();
        elsewhere.video.get_or_insert_default().room = "elsewhere".into();
        let by_room = !matches!(method, "CreateRoom" | "ListRooms" | "DeleteRoom");
        assert_eq!(
            call_with(&config(), &elsewhere, method, &body).is_err(),
            by_room,
            "{method}"
        );
    }
}

#[test]
fn every_declared_twirp_method_has_a_handler_that_needs_a_grant() {
    for Method { service, name, .. } in Method::all() {
        let path = format!("{service}/{name}");
        let refused = call_with(&config(), &claims("guest"), &path, &json!({}));
        assert_eq!(
            refused.expect_err(name).code,
            Code::Unauthenticated,
            "{name}"
        );
    }
}

#[test]
fn ingress_can_be_created_updated_listed_and_deleted() {
    let mut world = World::new();
    let mut run = |method, body| run(&mut world, &format!("Ingress/{method}Ingress"), body);
    let body = json!({"input_type": "WHIP_INPUT", "participant_identity": "obs"});
    let created = run("Create", body).expect("created");
    assert_eq!(created["url"], "https://example.com/w");
    let named = json!({"ingress_id": created["ingress_id"], "room_name": "show"});
    let updated = run("Update", named.clone()).expect("updated");
    assert_eq!(updated["stream_key"], created["stream_key"]);
    for (room, items) in [("show", json!([updated])), ("other", json!([]))] {
        assert_eq!(
            run("List", json!({"room_name": room})).expect("listed")["items"],
            items
        );
    }
    assert_eq!(
        run("Delete", named.clone()).expect("deleted")["room_name"],
        "show"
    );
    assert_eq!(run("List", json!({})).expect("listed")["items"], json!([]));
    for method in ["List", "Update", "Delete"] {
        let gone = ApiError::new(Code::NotFound, "ingress does not exist");
        assert_eq!(run(method, named.clone()), Err(gone));
    }
}

#[test]
fn deleted_dispatch_is_returned_as_it_was() {
    let mut world = World::new();
    let mut run = |method, body| {
        run(&mut world, &format!("AgentDispatchService/{method}"), body).expect(method)
    };
    let created = run(
        "CreateDispatch",
        json!({"room": "room", "agent_name": "bot"}),
    );
    let named = json!({"room": "room", "dispatch_id": created["id"]});
    assert_eq!(run("DeleteDispatch", named.clone()), created);
    assert_eq!(run("ListDispatch", named)["agent_dispatches"], json!([]));
}

#[test]
fn invalid_requests_return_the_matching_twirp_code() {
    for (method, body, code) in [
        ("Nothing", json!({}), Code::BadRoute),
        ("Ingress/CreateRoom", json!({}), Code::BadRoute),
        ("SIP/DeleteSIPTrunk", json!({}), Code::InvalidArgument),
        ("MoveParticipant", json!({}), Code::Unauthenticated),
        ("CreateRoom", json!([]), Code::Malformed),
        ("CreateRoom", json!({}), Code::InvalidArgument),
        ("CreateRoom", json!({"name": null}), Code::InvalidArgument),
        ("DeleteRoom", json!({}), Code::NotFound),
        ("GetParticipant", json!({}), Code::Unauthenticated),
        (
            "CreateRoom",
            json!({"name": "x".repeat(257)}),
            Code::InvalidArgument,
        ),
        ("GetParticipant", json!({"room": "room"}), Code::NotFound),
        (
            "SendData",
            json!({"room": "room", "nonce": "AAAA"}),
            Code::InvalidArgument,
        ),
        (
            "UpdateParticipant",
            json!({"room": "room", "identity": "a", "metadata": "x".repeat(600 << 10)}),
            Code::InvalidArgument,
        ),
    ] {
        assert_eq!(
            call(method, &body).expect_err(method).code,
            code,
            "{method}"
        );
    }
    let unavailable = ApiError::from(&CommitError::Unavailable("no leader".into()));
    assert_eq!(
        (unavailable.code, unavailable.status()),
        (Code::Unavailable, 503)
    );
    let full = ApiError::from(&CommitError::Rejected(Rejection::RoomFull));
    assert_eq!(full.status(), 429);
}

#[test]
fn content_type_selects_json_or_protobuf() {
    assert_eq!(
        Format::of("application/json; charset=utf-8"),
        Ok(Format::Json)
    );
    assert_eq!(Format::of("application/protobuf"), Ok(Format::Protobuf));
    assert_eq!(Format::of("text/plain").expect_err("refused").status(), 404);
    let body = proto::CreateRoomRequest {
        name: "room".into(),
        ..proto::CreateRoomRequest::default()
    };
    let request = ApiRequest {
        viewers: &Default::default(),
        public_url: "",
        format: Format::Protobuf,
        body: &body.encode_to_vec(),
        claims: &admin(),
        config: &config(),
        request_id: None,
        now: WALL,
    };
    let call = parse("CreateRoom", &request).expect("understood");
    let Call::Propose {
        command, answer, ..
    } = call
    else {
        panic!("a creation");
    };
    let mut world = World::new();
    let applied = world.state.apply(&LoggedCommand {
        at: WALL,
        request: RequestId(99),
        command,
        origin: None,
    });
    let result = applied.result.map_err(CommitError::Rejected);
    let bytes = answer.finish(result.as_ref()).expect("created");
    let room = proto::Room::decode(bytes.as_slice()).expect("a room");
    assert_eq!(room.name, "room");
}

#[test]
fn api_data_message_reaches_only_its_destinations() {
    let mut world = World::new();
    let bob = world.join_default("bob");
    let bob = world.clients[bob].session.sid().to_string();
    let send = |body: serde_json::Value| match call("SendData", &body) {
        Ok(Call::Send(send)) => send,
        other => panic!("unexpected: {other:?}"),
    };
    let broadcast = send(
        json!({"room": "room", "data": "aGk=", "kind": "LOSSY", "topic": "t", "nonce": "AAAAAAAAAAAAAAAAAAAAAA=="}),
    );
    assert_eq!(broadcast.nonce, Some([0; 16]));
    let message = broadcast.message(world.room(), Vec::new()).expect("short");
    assert_eq!(
        (message.channel, message.destinations.len()),
        (Channel::Lossy, 0)
    );
    assert!(message.is_for(&"bob".into()));
    let packet = proto::DataPacket::decode(message.payload).expect("a packet");
    let Some(proto::data_packet::Value::User(user)) = packet.value else {
        panic!("a user packet");
    };
    assert_eq!(
        (user.payload, user.topic),
        (b"hi".to_vec(), Some("t".into()))
    );

    let by_sid = send(json!({"room": "room", "destinationSids": [bob]}));
    let by_sid = by_sid.message(world.room(), Vec::new()).expect("short");
    assert_eq!(by_sid.destinations, [Identity::from("bob")]);
    assert_eq!(
        inspect(&by_sid.payload).map(|seen| seen.destinations.len()),
        Ok(1)
    );
    let gone = send(json!({"room": "room", "destinationSids": ["PA_gone"]}));
    let gone = gone.message(world.room(), Vec::new()).expect("short");
    assert!(!gone.is_for(&"bob".into()));
}

#[test]
fn create_room_leaves_an_existing_room_unchanged() {
    let mut world = World::new();
    let first = json!({"name": "r", "emptyTimeout": 60, "metadata": "first"});
    let first = run(&mut world, "CreateRoom", first).expect("created");
    let second =
        json!({"name": "r", "emptyTimeout": 5, "maxParticipants": 3, "metadata": "second"});
    assert_eq!(run(&mut world, "CreateRoom", second), Ok(first));
}

/// Checks JSON request bodies as written by current SDKs, by newer SDKs, and by hand.
#[test]
fn api_requests_with_unknown_or_null_json_fields_are_accepted() {
    for (method, body) in [
        ("CreateRoom", json!({"name": "a", "somethingNew": 1})),
        (
            "CreateRoom",
            json!({"name": "b", "metadata": null, "egress": null}),
        ),
        (
            "CreateRoom",
            json!({"name": "c", "agents": [{"agentName": "a", "somethingNew": {}}]}),
        ),
        ("CreateRoom", json!({"name": "d", "empty_timeout": 5})),
        ("CreateRoom", json!({"name": "e", "emptyTimeout": "5"})),
        ("ListRooms", json!({"names": null})),
        ("ListRooms", json!({})),
        (
            "SendData",
            json!({"room": "room", "kind": "RELIABLE", "topic": null}),
        ),
    ] {
        let mut world = World::new();
        world.join_default("alice");
        assert!(
            run(&mut world, method, body.clone()).is_ok(),
            "{method} {body}"
        );
    }
}

#[test]
fn data_message_size_limit_applies_to_the_whole_encoded_packet() {
    let mut world = World::new();
    world.join_default("bob");
    let limit = config().limits.data_message_bytes_max;
    let message = |bytes: usize| {
        let body = proto::SendDataRequest {
            room: "room".into(),
            data: vec![7; bytes],
            topic: Some("t".into()),
            ..proto::SendDataRequest::default()
        };
        let request = ApiRequest {
            viewers: &Default::default(),
            public_url: "",
            format: Format::Protobuf,
            body: &body.encode_to_vec(),
            claims: &admin(),
            config: &config(),
            request_id: Some(RequestId(5)),
            now: WALL,
        };
        let Ok(Call::Send(send)) = parse("SendData", &request) else {
            panic!("a message");
        };
        send.message(world.room(), Vec::new())
    };
    let envelope = message(limit / 2).expect("short").payload.len() - limit / 2;
    let longest = message(limit - envelope).expect("just short enough");
    assert_eq!(longest.payload.len(), limit);
    assert_eq!(
        crate::data::nonce(&longest.payload),
        Some(5u128.to_be_bytes())
    );
    let refused = message(limit - envelope + 1).expect_err("too long");
    assert_eq!(refused.code, Code::InvalidArgument);
    assert!(
        refused.msg.contains("262145 bytes, at most 262144"),
        "{refused}"
    );
}

#[test]
fn twirp_bad_route_error_contains_the_url_path() {
    let error = ApiError::no_route("POST /twirp/livekit.Nothing/Do");
    let body: serde_json::Value = serde_json::from_slice(&error.body()).expect("JSON");
    assert_eq!(
        body,
        json!({
            "code": "bad_route",
            "msg": "no handler for path \"/twirp/livekit.Nothing/Do\"",
            "meta": {"twirp_invalid_route": "POST /twirp/livekit.Nothing/Do"},
        })
    );
}

proptest! {
    #[test]
    fn api_parser_never_panics_on_arbitrary_request_bodies(
        method in proptest::sample::select(Method::all().collect::<Vec<_>>()),
        body in proptest::collection::vec(any::<u8>(), 0..100),
        json in any::<bool>(),
    ) {
        let request = ApiRequest {
            viewers: &Default::default(),
            public_url: "",
            format: if json { Format::Json } else { Format::Protobuf },
            body: &body,
            claims: &admin(),
            config: &config(),
            request_id: None,
            now: WALL,
        };
        let _ = method.parse(&request, &mut IdSource::new([9; 32]));
    }
}
