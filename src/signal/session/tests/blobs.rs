//! Tests of storing and reading data blobs.

use proto::data_blob_key::Key;
use proto::request_response::Reason;

use super::*;
use crate::config::SessionConfig;

fn key(text: &str) -> proto::DataBlobKey {
    proto::DataBlobKey {
        key: Some(Key::Generic(text.to_owned())),
    }
}

fn store(id: u32, key: Option<proto::DataBlobKey>, contents: &[u8]) -> ClientMessage {
    ClientMessage::StoreDataBlobRequest(proto::StoreDataBlobRequest {
        request_id: id,
        blob: Some(proto::DataBlob {
            key,
            contents: contents.to_vec(),
        }),
    })
}

fn get(id: u32, identity: &str, key: proto::DataBlobKey) -> ClientMessage {
    ClientMessage::GetDataBlobRequest(proto::GetDataBlobRequest {
        request_id: id,
        participant_identity: identity.to_owned(),
        key: Some(key),
    })
}

/// Sends a request and returns the reason in its error response.
fn refusal(world: &mut World, client_id: usize, request: ClientMessage) -> Reason {
    world.clients[client_id].take();
    world.send_request(client_id, request);
    let replies = world.clients[client_id].take();
    let [Message::RequestResponse(response)] = &replies[..] else {
        panic!("one refusal, not {replies:?}");
    };
    response.reason()
}

fn enabled() -> World {
    World::with(SessionConfig {
        data_blobs: true,
        ..config()
    })
}

#[test]
fn stored_blob_is_readable_by_other_participants() {
    let mut world = enabled();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.clients[alice].take();
    world.clients[bob].take();
    world.send_request(alice, store(7, Some(key("a")), b"contents"));
    let stored = proto::StoreDataBlobResponse {
        request_id: 7,
        key: Some(key("a")),
    };
    let replies = world.clients[alice].take();
    assert_eq!(replies, [Message::StoreDataBlobResponse(stored)]);
    assert_eq!(world.clients[bob].take(), [], "blobs are not broadcast");

    world.send_request(bob, get(8, "alice", key("a")));
    let answer = proto::GetDataBlobResponse {
        request_id: 8,
        blob: Some(proto::DataBlob {
            key: Some(key("a")),
            contents: b"contents".to_vec(),
        }),
    };
    let replies = world.clients[bob].take();
    assert_eq!(replies, [Message::GetDataBlobResponse(answer)]);
    for request in [get(9, "alice", key("b")), get(9, "carol", key("a"))] {
        assert_eq!(refusal(&mut world, bob, request), Reason::NotFound);
    }
}

#[test]
fn invalid_or_oversized_blobs_are_refused() {
    let mut world = enabled();
    let alice = world.join_default("alice");
    let long = "k".repeat(257);
    for request in [
        store(1, None, b"x"),
        store(1, Some(proto::DataBlobKey::default()), b"x"),
        store(1, Some(key(&long)), b"x"),
        store(1, Some(key("a")), b""),
    ] {
        assert_eq!(refusal(&mut world, alice, request), Reason::InvalidRequest);
    }
    world.send_request(alice, store(1, Some(key("a")), &[7; 40_000]));
    let more = store(2, Some(key("b")), &[7; 40_000]);
    assert_eq!(refusal(&mut world, alice, more), Reason::LimitExceeded);
    world.send_request(alice, store(3, Some(key("a")), &[8; 50_000]));
    let replies = world.clients[alice].take();
    assert!(matches!(replies[..], [Message::StoreDataBlobResponse(_)]));
}

#[test]
fn store_data_blob_request_is_refused_when_data_blobs_are_disabled() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let request = store(0, Some(key("a")), b"x");
    assert_eq!(refusal(&mut world, alice, request), Reason::NotAllowed);
}

#[test]
fn reading_a_blob_writes_nothing_to_the_raft_log() {
    let mut world = enabled();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.send_request(alice, store(1, Some(key("a")), b"x"));
    world.clients[bob].take();
    world.commits_paused = true;
    world.send_request(bob, get(2, "alice", key("a")));
    assert!(matches!(
        world.clients[bob].take()[..],
        [Message::GetDataBlobResponse(_)]
    ));
}

#[test]
fn get_data_blob_request_is_answered_after_the_same_clients_earlier_store_request() {
    let mut world = enabled();
    let alice = world.join_default("alice");
    world.clients[alice].take();
    world.commits_paused = true;
    world.send_request(alice, store(1, Some(key("a")), b"x"));
    world.send_request(alice, get(2, "alice", key("a")));
    world.commits_paused = false;
    world.run();
    assert!(matches!(
        world.clients[alice].take()[..],
        [
            Message::StoreDataBlobResponse(_),
            Message::GetDataBlobResponse(_)
        ]
    ));
}

#[test]
fn reading_a_blob_fails_without_a_quorum() {
    let mut world = enabled();
    let alice = world.join_default("alice");
    world.no_quorum = true;
    let reason = refusal(&mut world, alice, get(1, "alice", key("a")));
    assert_eq!(reason, Reason::UnclassifiedError);
}
