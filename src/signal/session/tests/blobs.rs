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

fn store(id: u32, key: Option<proto::DataBlobKey>, contents: &[u8]) -> Asked {
    Asked::StoreDataBlobRequest(proto::StoreDataBlobRequest {
        request_id: id,
        blob: Some(proto::DataBlob {
            key,
            contents: contents.to_vec(),
        }),
    })
}

fn get(id: u32, identity: &str, key: proto::DataBlobKey) -> Asked {
    Asked::GetDataBlobRequest(proto::GetDataBlobRequest {
        request_id: id,
        participant_identity: identity.to_owned(),
        key: Some(key),
    })
}

/// Sends a request and returns the reason in its error response.
fn refusal(world: &mut World, seat: usize, asked: Asked) -> Reason {
    world.seats[seat].take();
    world.ask(seat, asked);
    let replies = world.seats[seat].take();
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
    let (alice, bob) = (world.enter("alice"), world.enter("bob"));
    world.seats[alice].take();
    world.seats[bob].take();
    world.ask(alice, store(7, Some(key("a")), b"contents"));
    let stored = proto::StoreDataBlobResponse {
        request_id: 7,
        key: Some(key("a")),
    };
    let replies = world.seats[alice].take();
    assert_eq!(replies, [Message::StoreDataBlobResponse(stored)]);
    assert_eq!(world.seats[bob].take(), [], "blobs are not broadcast");

    world.ask(bob, get(8, "alice", key("a")));
    let answer = proto::GetDataBlobResponse {
        request_id: 8,
        blob: Some(proto::DataBlob {
            key: Some(key("a")),
            contents: b"contents".to_vec(),
        }),
    };
    let replies = world.seats[bob].take();
    assert_eq!(replies, [Message::GetDataBlobResponse(answer)]);
    for asked in [get(9, "alice", key("b")), get(9, "carol", key("a"))] {
        assert_eq!(refusal(&mut world, bob, asked), Reason::NotFound);
    }
}

#[test]
fn invalid_or_oversized_blobs_are_refused() {
    let mut world = enabled();
    let alice = world.enter("alice");
    let long = "k".repeat(257);
    for asked in [
        store(1, None, b"x"),
        store(1, Some(proto::DataBlobKey::default()), b"x"),
        store(1, Some(key(&long)), b"x"),
        store(1, Some(key("a")), b""),
    ] {
        assert_eq!(refusal(&mut world, alice, asked), Reason::InvalidRequest);
    }
    world.ask(alice, store(1, Some(key("a")), &[7; 40_000]));
    let more = store(2, Some(key("b")), &[7; 40_000]);
    assert_eq!(refusal(&mut world, alice, more), Reason::LimitExceeded);
    world.ask(alice, store(3, Some(key("a")), &[8; 50_000]));
    let replies = world.seats[alice].take();
    assert!(matches!(replies[..], [Message::StoreDataBlobResponse(_)]));
}

#[test]
fn store_is_refused_when_blobs_are_disabled() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let asked = store(0, Some(key("a")), b"x");
    assert_eq!(refusal(&mut world, alice, asked), Reason::NotAllowed);
}

#[test]
fn get_writes_nothing_to_the_log() {
    let mut world = enabled();
    let (alice, bob) = (world.enter("alice"), world.enter("bob"));
    world.ask(alice, store(1, Some(key("a")), b"x"));
    world.seats[bob].take();
    world.busy = true;
    world.ask(bob, get(2, "alice", key("a")));
    assert!(matches!(
        world.seats[bob].take()[..],
        [Message::GetDataBlobResponse(_)]
    ));
}

#[test]
fn get_waits_for_the_clients_own_pending_store() {
    let mut world = enabled();
    let alice = world.enter("alice");
    world.seats[alice].take();
    world.busy = true;
    world.ask(alice, store(1, Some(key("a")), b"x"));
    world.ask(alice, get(2, "alice", key("a")));
    world.busy = false;
    world.run();
    assert!(matches!(
        world.seats[alice].take()[..],
        [
            Message::StoreDataBlobResponse(_),
            Message::GetDataBlobResponse(_)
        ]
    ));
}

#[test]
fn get_fails_without_a_quorum() {
    let mut world = enabled();
    let alice = world.enter("alice");
    world.minority = true;
    let reason = refusal(&mut world, alice, get(1, "alice", key("a")));
    assert_eq!(reason, Reason::UnclassifiedError);
}
