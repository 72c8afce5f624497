//! Tests that every node of a mixed-version cluster can read all log entries and snapshots.

use proptest::prelude::*;

use super::property::commands;
use super::*;
use crate::cluster::Formats;
use crate::encoding::{VERSION, VERSION_MIN, encode_proposal, encode_snapshot};

fn reading(id: u64, log: u8) -> Node {
    let formats = Formats { log, mesh: 1 };
    Node {
        formats,
        ..node(id, 1)
    }
}

#[test]
fn node_that_cannot_read_the_log_format_is_refused() {
    let mut replica = Replica {
        state: State::default(),
        now: 0,
        request: 0,
    };
    assert_eq!(replica.state.log_version(), VERSION_MIN);
    replica.done(Command::PutNode(reading(1, 104)));
    assert_eq!(replica.state.log_version(), 104);
    let refused = replica.refused(Command::PutNode(reading(2, 103)));
    let text = "this cluster's log has version 104, node 2 reads up to 103";
    assert_eq!(refused, Rejection::NotPermitted(text.to_owned()));
    // Check that a node downgrade is refused too, because the Raft log may already contain entries
    // in the newer format.
    let refused = replica.refused(Command::PutNode(reading(1, 103)));
    assert!(matches!(refused, Rejection::NotPermitted(_)));
}

#[test]
fn downgrade_is_allowed_until_all_nodes_are_upgraded() {
    let mut replica = Replica::new();
    assert_eq!(replica.state.log_version(), VERSION);
    for id in [1, 2] {
        replica.done(Command::PutNode(reading(id, VERSION + 1)));
        assert_eq!(replica.state.log_version(), VERSION);
    }
    replica.done(Command::PutNode(node(2, 1)));
    replica.done(Command::PutNode(reading(2, VERSION + 1)));
    replica.done(Command::PutNode(reading(3, VERSION + 1)));
    assert_eq!(replica.state.log_version(), VERSION + 1);
    let refused = replica.refused(Command::PutNode(node(2, 1)));
    assert!(matches!(refused, Rejection::NotPermitted(_)));
}

/// Generates a random mix of commands. It includes node restarts with the old or new software, and
/// joins that only the new software can decode.
fn steps() -> impl Strategy<Value = Vec<Command>> {
    let starts = (1u64..=4, prop::sample::select(&[VERSION, u8::MAX]))
        .prop_map(|(id, log)| Command::PutNode(reading(id, log)));
    let mut join = join_of("r", "new", 1);
    join.client.future_field = Some(1);
    let new = Just(Command::Join(Box::new(join)));
    prop::collection::vec(prop_oneof![1 => starts, 1 => new, 4 => commands()], 1..80)
}

proptest! {
    #[test]
    fn raft_entries_and_snapshots_are_readable_by_nodes_of_mixed_versions(steps in steps()) {
        let mut replica = Replica { state: State::default(), now: 0, request: 0 };
        replica.done(Command::PutNode(reading(1, VERSION)));
        for command in steps {
            let before = replica.state.log_version();
            let entry = replica.entry(command);
            let Ok(frame) = encode_proposal(&replica.state, &entry) else {
                continue;
            };
            let readers = replica.state.nodes.values().map(|node| node.formats.log);
            let first_node = match &entry.command {
                Command::PutNode(node) => node.formats.log,
                _ => VERSION_MIN,
            };
            let lowest = readers.min().unwrap_or(first_node);
            prop_assert!(frame[0] <= lowest);
            replica.state.apply(&entry);
            let after = replica.state.log_version();
            prop_assert!(after >= before || replica.state.nodes.is_empty());
            prop_assert!(encode_snapshot(&replica.state)[0] <= after);
        }
    }
}
