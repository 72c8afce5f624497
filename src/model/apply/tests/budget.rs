//! Tests of the state's size, and of what its budget refuses.

use super::*;
use crate::agent::AgentRequest;
use crate::catalog::{CatalogCommand, EntryKind, Value};
use crate::command::Join;
use crate::fixture::services::{configure, dispatch, forward, publish_data_track, remove};
use crate::room::RoomSetup;
use crate::sealed::Sealed;
use crate::size;

const LARGE: usize = 64_000;

fn bytes(replica: &Replica) -> usize {
    let mut sizes = size::Sizes::default();
    sizes.update(&State::default(), &replica.state);
    sizes.total
}

fn trunk(size: usize) -> Value {
    record(EntryKind::InboundTrunk, size)
}

fn record(kind: EntryKind, size: usize) -> Value {
    Value::Opaque {
        project: None,
        key: kind.key("ST_1".into()),
        name: String::new(),
        sealed: Sealed(vec![0; size]),
        index: Vec::new(),
    }
}

fn update(update: ParticipantUpdate) -> Command {
    Command::UpdateParticipant {
        room: "r".into(),
        identity: "a".into(),
        update,
    }
}

fn room_metadata(size: usize) -> Command {
    Command::SetRoomMetadata {
        room: "r".into(),
        metadata: "m".repeat(size),
    }
}

/// Returns commands that each add [`LARGE`] bytes or more to a state with participant `a` in room `r`.
fn large_changes() -> Vec<Command> {
    let text = || "x".repeat(LARGE);
    vec![
        Command::CreateRoom(CreateRoom {
            metadata: text(),
            ..create("new")
        }),
        room_metadata(LARGE),
        Command::Join(Box::new(Join {
            metadata: text(),
            ..join_of("r", "b", 1)
        })),
        update(ParticipantUpdate {
            metadata: Some(text()),
            ..ParticipantUpdate::default()
        }),
        update(ParticipantUpdate {
            attributes: [("key".to_owned(), text())].into(),
            ..ParticipantUpdate::default()
        }),
        Command::UpdateSubscriptions {
            room: "r".into(),
            identity: "a".into(),
            tracks: (0..64)
                .map(|number| (format!("{number:01000}").into(), false))
                .collect(),
        },
        Command::Join(Box::new(Join {
            metadata: text(),
            sid: "PA_again".into(),
            setup: Some(Box::new(RoomSetup {
                agents: vec![Arc::new(AgentRequest {
                    metadata: text(),
                    ..AgentRequest::default()
                })],
                ..RoomSetup::default()
            })),
            ..join_of("r", "b", 1)
        })),
        forward("r", "a", "new"),
        // Half of the growth is in the forwarded copy.
        update(ParticipantUpdate {
            metadata: Some("x".repeat(LARGE + LARGE / 2)),
            ..ParticipantUpdate::default()
        }),
        Command::Catalog(Box::new(CatalogCommand::Create(trunk(LARGE)))),
    ]
}

#[test]
fn every_large_change_is_counted_and_refused_beyond_the_budget() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    for (number, command) in large_changes().into_iter().enumerate() {
        let before = bytes(&replica);
        let check =
            |free: usize| size::check(&replica.state, &command, before, (before + free) as u64);
        assert!(matches!(check(LARGE - 1), Err(Rejection::StateFull(_))));
        assert_eq!(check(4 * LARGE), Ok(()));
        replica.done(command);
        assert!(
            bytes(&replica) >= before + LARGE,
            "change {number} adds {}",
            bytes(&replica) - before
        );
    }
    for room in ["r", "new"] {
        replica.done(Command::DeleteRoom { room: room.into() });
    }
    replica.done(Command::Catalog(Box::new(CatalogCommand::Delete(
        trunk(0).key(),
    ))));
    assert!(bytes(&replica) < 1000);
}

#[test]
fn full_state_lets_calls_continue_and_never_refuses_a_removal_or_a_takeover() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(room_metadata(LARGE));
    let budget = bytes(&replica);
    let passes = |command: &Command, bytes| {
        size::check(&replica.state, command, bytes, budget as u64).is_ok()
    };
    for command in [join("r", "b", 1), dispatch("r")] {
        assert!(
            passes(&command, budget) && !passes(&command, 2 * budget),
            "{command:?}"
        );
    }
    for command in [
        publish("r", "a", "TR_1", Source::Camera),
        publish_data_track("r", "a"),
    ] {
        assert!(
            passes(&command, budget + budget / 4) && !passes(&command, 2 * budget),
            "{command:?}"
        );
    }
    assert!(!passes(&join("new", "b", 1), budget));
    let a = replica.participant("r", "a");
    let moves = vec![Rehome {
        room: "r".into(),
        identity: a.identity.clone(),
        sid: a.sid.clone(),
        epoch: a.epoch,
        home: NodeId(2),
    }];
    for command in [
        join("r", "a", 2),
        room_metadata(LARGE),
        room_metadata(0),
        leave("r", "a"),
        remove("r", "a"),
        Command::DeleteRoom { room: "r".into() },
        Command::MoveToStandby { moves },
        Command::PutNode(node(4, 1)),
        Command::Expire,
        CatalogCommand::Create(record(EntryKind::Acme, 4_000)).into(),
    ] {
        assert!(passes(&command, 100 * budget), "{command:?}");
    }
}

#[test]
fn smallest_budget_of_the_nodes_applies_and_bounds_undelivered_webhooks() {
    let mut replica = Replica::new();
    for (node, bytes) in [(1, 9_000_000), (2, 1_000_000), (3, 5_000_000)] {
        replica.done(Command::SetStateBudget {
            node: NodeId(node),
            bytes,
        });
    }
    assert_eq!(replica.state.budget(), Some(1_000_000));
    replica.done(configure(NodeId(1), &["http://silent"]));
    for number in 0..30 {
        replica.done(Command::CreateRoom(CreateRoom {
            metadata: "x".repeat(LARGE),
            ..create(&number.to_string())
        }));
    }
    assert!(
        (400_000..=500_000).contains(&replica.state.outbox.bytes),
        "{}",
        replica.state.outbox.bytes
    );
}

#[test]
fn attribute_limits_apply_to_the_result_of_an_update_that_adds_bytes() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    let set = |key: &str, bytes: usize, max| {
        update(ParticipantUpdate {
            attributes: [(key.to_owned(), "x".repeat(bytes))].into(),
            attribute_bytes_max: Some([max, 100]),
            ..ParticipantUpdate::default()
        })
    };
    replica.done(set("a", 60, 100));
    replica.done(set("lk.a", 60, 100));
    for key in ["b", "lk.b"] {
        assert!(matches!(
            replica.refused(set(key, 60, 100)),
            Rejection::LimitExceeded(_)
        ));
    }
    replica.done(set("a", 50, 10));
}
