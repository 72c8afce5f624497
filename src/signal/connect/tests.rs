//! Tests of valid and invalid upgrade requests.

use super::*;
use crate::fixture::{WALL, claims, config};
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};
use flate2::Compression;
use flate2::write::GzEncoder;
use livekit_protocol::ConnectionSettings;
use proptest::prelude::*;
use std::io::Write as _;

fn token() -> String {
    token::create(claims("alice"), "devkey", "secret").expect("signed")
}

fn request() -> JoinRequest {
    JoinRequest {
        client_info: Some(ClientInfo {
            sdk: client_info::Sdk::Js as i32,
            protocol: 17,
            client_protocol: 2,
            capabilities: vec![2],
            ..ClientInfo::default()
        }),
        connection_settings: Some(ConnectionSettings {
            auto_subscribe: true,
            adaptive_stream: true,
            ..ConnectionSettings::default()
        }),
        publisher_offer: Some(SessionDescription {
            r#type: "offer".into(),
            // These bytes encode differently in standard and URL-safe base64.
            sdp: "v=0 ~~~???>>> ÿÿÿ".repeat(20),
            id: 1,
            ..SessionDescription::default()
        }),
        ..JoinRequest::default()
    }
}

fn wrapped(request: &JoinRequest, gzip: bool) -> Vec<u8> {
    let bytes = request.encode_to_vec();
    let (compression, join_request) = if gzip {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&bytes).expect("in memory");
        (
            wrapped_join_request::Compression::Gzip,
            encoder.finish().expect("in memory"),
        )
    } else {
        (wrapped_join_request::Compression::None, bytes)
    };
    WrappedJoinRequest {
        compression: compression as i32,
        join_request,
    }
    .encode_to_vec()
}

#[test]
fn join_request_decodes_from_every_base64_variant() {
    for gzip in [false, true] {
        let bytes = wrapped(&request(), gzip);
        for text in [
            STANDARD.encode(&bytes),
            STANDARD_NO_PAD.encode(&bytes),
            URL_SAFE.encode(&bytes),
            URL_SAFE_NO_PAD.encode(&bytes),
            STANDARD.encode(&bytes).replace('+', " "),
        ] {
            assert_eq!(decode_join_request(text.as_bytes(), 1 << 20), Ok(request()));
        }
    }
}

#[test]
fn rtc_v1_endpoint_reads_join_parameters_from_the_join_request() {
    let text = URL_SAFE
        .encode(wrapped(&request(), true))
        .replace('=', "%3D");
    let query = format!("access_token={}&join_request={text}", token());
    let connect = connect(Endpoint::V1, &query, None, &config(), WALL).expect("accepted");
    let parameters = connect.parameters;
    assert!(parameters.single_peer_connection && parameters.auto_subscribe);
    assert!(parameters.adaptive_stream && parameters.reconnect.is_none());
    assert_eq!(parameters.client.client_protocol, 2);
    assert_eq!(parameters.publisher_offer.map(|offer| offer.id), Some(1));
    assert_eq!(connect.claims.identity(), "alice");
}

#[test]
fn resume_request_carries_the_sid_and_reason() {
    let resume = JoinRequest {
        reconnect: true,
        participant_sid: "PA_1".into(),
        reconnect_reason: 1,
        ..request()
    };
    let text = URL_SAFE.encode(wrapped(&resume, false));
    let query = format!("join_request={text}");
    let header = format!("Bearer {}", token());
    let connect = connect(Endpoint::V0, &query, Some(&header), &config(), WALL).expect("accepted");
    assert!(
        connect.parameters.single_peer_connection,
        "a join request means one connection"
    );
    let reconnect = connect.parameters.reconnect.expect("a resume");
    assert_eq!((reconnect.sid, reconnect.reason), (Some("PA_1".into()), 1));
}

#[test]
fn rtc_endpoint_reads_join_parameters_from_the_query_string() {
    let attributes = URL_SAFE.encode(r#"{"mood":"good"}"#);
    let query = format!(
        "access_token={}&sdk=js&version=2.0.0&protocol=15&os=mac%20OS&browser=Safari&auto_subscribe=0\
         &adaptive_stream=1&capabilities=CAP_PACKET_TRAILER,2,CAP_NEW&reconnect=1&sid=PA_2&attributes={attributes}",
        token()
    );
    let connect = connect(Endpoint::V0, &query, None, &config(), WALL).expect("accepted");
    let parameters = connect.parameters;
    assert!(!parameters.single_peer_connection && !parameters.auto_subscribe);
    assert!(parameters.adaptive_stream);
    assert_eq!((parameters.client.sdk, parameters.client.protocol), (1, 15));
    assert_eq!(parameters.client.os, "mac OS");
    assert_eq!(parameters.client.capabilities, [1, 2]);
    assert_eq!(parameters.attributes["mood"], "good");
    assert_eq!(
        parameters.reconnect.and_then(|r| r.sid),
        Some("PA_2".into())
    );
}

#[test]
fn publish_query_parameter_is_refused() {
    let open = |query: &str| {
        let query = format!("access_token={}&{query}", token());
        connect(Endpoint::V0, &query, None, &config(), WALL)
    };
    assert_eq!(open("publish=camera").expect_err("refused").status, 400);
    assert_eq!(
        open("publish=").expect("accepted").claims.identity(),
        "alice"
    );
}

#[test]
fn token_of_a_removed_key_resumes_its_own_session_and_nothing_else() {
    let config = config();
    let sealed = |sid: &str| {
        token::create_for_session(&claims("alice"), &sid.into(), &config.keys, &config.cipher)
            .expect("signed")
    };
    let open = |token: &str, query: &str, at| {
        connect(
            Endpoint::V0,
            &format!("access_token={token}&{query}"),
            None,
            &config,
            at,
        )
    };
    let status = |token: &str, query: &str| {
        open(token, query, WALL).map_or_else(|error| error.status, |_| 101)
    };
    let before = sealed("PA_1");
    assert_eq!(status(&before, ""), 101);

    for pair in [("other", "secret"), ("devkey", "another secret")] {
        config.keys.replace(vec![(pair.0.into(), pair.1.into())]);
        // A refresh after the removal must not borrow the remaining key.
        for refreshed in [before.clone(), sealed("PA_1")] {
            assert_eq!(status(&refreshed, ""), 401);
            assert_eq!(status(&refreshed, "reconnect=1&sid=PA_2"), 401);
            assert_eq!(status(&refreshed, "reconnect=1&sid=PA_1"), 101);
            assert!(token::verify(&refreshed, &config.keys, WALL).is_err());
            let unnamed = open(&refreshed, "reconnect=1", WALL).expect("accepted");
            assert_eq!(
                unnamed.parameters.reconnect.and_then(|resume| resume.sid),
                Some("PA_1".into())
            );
            assert!(config.keys.secret_of(&unnamed.claims).is_none());
            assert!(open(&refreshed, "reconnect=1&sid=PA_1", WALL.after(7_200_000)).is_err());
        }
        assert_eq!(status(&token(), "reconnect=1&sid=PA_1"), 401);
    }

    let unsigned = sealed("PA_1");
    let others = token::create(claims("bob"), "devkey", "secret").expect("signed");
    let mut parts: Vec<_> = before.split('.').collect();
    parts[1] = others.split('.').nth(1).expect("has a payload");
    assert_eq!(status(&parts.join("."), "reconnect=1&sid=PA_1"), 401);
    // During a rotation, another node may still have the key.
    config
        .keys
        .replace(vec![("devkey".into(), "secret".into())]);
    assert_eq!(status(&unsigned, "reconnect=1&sid=PA_1"), 101);
    assert_eq!(status(&format!("{before}x"), "reconnect=1&sid=PA_1"), 401);
}

#[test]
fn invalid_websocket_upgrade_requests_return_400_or_401() {
    let token = token();
    let status = |endpoint, query: &str| {
        connect(endpoint, query, None, &config(), WALL)
            .expect_err("refused")
            .status
    };
    assert_eq!(status(Endpoint::V0, ""), 401);
    assert_eq!(status(Endpoint::V0, "access_token=x"), 401);
    let good = format!("access_token={token}");
    assert_eq!(status(Endpoint::V1, &good), 400);
    for join_request in ["%2", "****", "AAAA", "CAUQ"] {
        assert_eq!(
            status(Endpoint::V1, &format!("{good}&join_request={join_request}")),
            400
        );
    }
    assert_eq!(
        status(Endpoint::V0, &format!("{good}&attributes=e30x")),
        400
    );
}

#[test]
fn setting_participant_attributes_on_join_requires_a_token_grant() {
    let mut claims = claims("alice");
    claims.video.get_or_insert_default().can_update_own_metadata = None;
    let token = token::create(claims, "devkey", "secret").expect("signed");
    let attributes = URL_SAFE.encode(r#"{"mood":"good"}"#);
    let query = format!("access_token={token}&attributes={attributes}");
    let refused = connect(Endpoint::V0, &query, None, &config(), WALL).expect_err("refused");
    assert_eq!(refused.status, 401);
}

#[test]
fn overlong_identity_or_room_name_is_rejected() {
    let mut long = claims(&"x".repeat(257));
    let token =
        |claims: &Claims| token::create(claims.clone(), "devkey", "secret").expect("signed");
    let status = |claims: &Claims| {
        let query = format!("access_token={}", token(claims));
        connect(Endpoint::V0, &query, None, &config(), WALL).map_err(|error| error.status)
    };
    assert_eq!(status(&long).err(), Some(400));
    long.sub.truncate(256);
    assert!(status(&long).is_ok());
    long.video.get_or_insert_default().room = "r".repeat(257);
    assert_eq!(status(&long).err(), Some(400));
}

#[test]
fn oversized_compressed_join_request_is_rejected() {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&vec![0; 8 << 20]).expect("in memory");
    let wrapped = WrappedJoinRequest {
        compression: wrapped_join_request::Compression::Gzip as i32,
        join_request: encoder.finish().expect("in memory"),
    };
    let text = URL_SAFE.encode(wrapped.encode_to_vec());
    let refused = decode_join_request(text.as_bytes(), 1 << 20).expect_err("refused");
    assert_eq!(
        (refused.status, refused.text.as_str()),
        (400, "join_request: too long when inflated")
    );
}

#[test]
fn state_machine_rejections_map_to_http_statuses() {
    let status = |rejection: Rejection| HttpError::from(&rejection).status;
    assert_eq!(status(Rejection::RoomNotFound), 404);
    assert_eq!(status(Rejection::TokenRevoked), 401);
    assert_eq!(status(Rejection::RoomFull), 503);
    assert_eq!(status(Rejection::LimitExceeded("x".into())), 400);
}

proptest! {
    #[test]
    fn parsing_arbitrary_queries_never_panics(query in "\\PC{0,200}", v1 in any::<bool>()) {
        let endpoint = if v1 { Endpoint::V1 } else { Endpoint::V0 };
        let _ = parameters(endpoint, &query, &config());
        let _ = parameters(endpoint, &format!("join_request={query}"), &config());
        let _ = parameters(endpoint, &format!("attributes={query}"), &config());
    }

    #[test]
    fn decoding_arbitrary_join_requests_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200), gzip in 0..3i32) {
        let _ = decode_join_request(&bytes, 1000);
        let wrapped = WrappedJoinRequest { compression: gzip, join_request: bytes };
        let _ = decode_join_request(URL_SAFE.encode(wrapped.encode_to_vec()).as_bytes(), 1000);
    }
}
