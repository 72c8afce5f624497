//! Tests that a publish-only participant ends with the participant whose token opened it.

use super::*;
use crate::command::Join;

fn publisher(identity: &str, owner: &str) -> Command {
    Command::Join(Box::new(Join {
        owner: Some(owner.into()),
        ..join_of("room", identity, 1)
    }))
}

fn removal(identity: &str, revoke_before: Option<UnixMillis>) -> Command {
    Command::Leave {
        room: "room".into(),
        identity: identity.into(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before,
        epoch: None,
    }
}

fn identities(replica: &Replica) -> Vec<&str> {
    let room = &replica.state.rooms[&RoomName::from("room")];
    room.participants.keys().map(Identity::as_str).collect()
}

#[test]
fn removal_ends_the_publish_only_participants_of_a_present_or_absent_owner() {
    for has_left in [false, true] {
        let mut replica = Replica::new();
        for identity in ["alice", "alice#1234"] {
            replica.done(join("room", identity, 1));
        }
        replica.done(publisher("alice#camera", "alice"));
        replica.done(publisher("alice#1234#camera", "alice#1234"));
        if has_left {
            replica.done(leave("room", "alice"));
            assert_eq!(identities(&replica).len(), 3);
        }
        replica.done(removal("alice", None));
        assert_eq!(identities(&replica), ["alice#1234", "alice#1234#camera"]);
    }
}

#[test]
fn revocation_of_the_owner_refuses_its_publish_only_participants() {
    let mut replica = Replica::new();
    replica.done(removal("alice", Some(UnixMillis(600_000))));
    assert_eq!(
        replica.refused(publisher("alice#camera", "alice")),
        Rejection::TokenRevoked
    );
    replica.done(join("room", "alice#camera", 1));
}

#[test]
fn publish_only_participant_replaces_no_stranger_and_stays_in_no_room_without_its_owner() {
    let mut replica = Replica::new();
    for identity in ["alice", "alice#1234"] {
        replica.done(join("room", identity, 1));
    }
    replica.refused(publisher("alice#1234", "alice"));
    replica.done(publisher("alice#camera", "alice"));
    let moved = |identity: &str| Command::MoveParticipant {
        room: "room".into(),
        identity: identity.into(),
        destination: create("other").into(),
    };
    replica.refused(moved("alice#camera"));
    replica.done(moved("alice"));
    assert_eq!(identities(&replica), ["alice", "alice#1234"]);
}
