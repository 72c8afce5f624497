//! Tests that joining clients receive recent data messages. The sender is the participant `anna` on
//! node 1.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Sends messages 1 to 3 from anna, one per second. Returns her node's state and the time one
/// second after the last message.
fn after_three_messages(world: &World) -> (Node, Instant) {
    let mut rooms = world.rooms_at(NodeId(1));
    let mut now = test_epoch();
    for sequence in 1..=3 {
        send_data(&mut rooms, now, message("anna", sequence, &[]));
        now += SECOND;
    }
    rooms.take_outgoing();
    (rooms, now)
}

fn numbers(rooms: &mut Node) -> Vec<u32> {
    let sent = data_sent(rooms).into_iter();
    sent.map(|(_, sequence, _)| sequence).collect()
}

#[test]
fn node_that_learns_of_a_join_late_forwards_only_the_data_messages_sent_since_the_join() {
    for (late_ms, expected) in [(0, &[][..]), (1500, &[3]), (2500, &[2, 3])] {
        let mut world = World::new();
        world.join("anna");
        let (mut rooms, now) = after_three_messages(&world);
        let joined = world.apply(fixture::join("r", "ben", 2));
        rooms.dispatch_change(now, WALL.after(late_ms), &joined);
        assert_eq!(numbers(&mut rooms), expected, "{late_ms} ms late");
    }
}

#[test]
fn rejoining_client_receives_no_messages_from_before_its_rejoin() {
    let mut world = World::new();
    world.join("anna");
    world.apply(fixture::join("r", "ben", 2));
    let (mut rooms, now) = after_three_messages(&world);
    let rejoin = Command::Rejoin(Box::new(fixture::join_of("r", "ben", 3)));
    rooms.dispatch_change(now, WALL.after(1500), &world.apply(rejoin));
    assert_eq!(numbers(&mut rooms), [3]);

    let moves = vec![world.to("ben", 2)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    world.request_replay(&mut rooms, now, "ben", 3);
    assert_eq!(numbers(&mut rooms), [3], "also when it moves");
}

#[test]
fn data_messages_sent_before_a_participant_joined_are_not_replayed_to_its_new_home() {
    let mut world = World::new();
    world.join("anna");
    world.apply(fixture::join("r", "ben", 2));
    let mut rooms = world.rooms_at(NodeId(1));
    let now = test_epoch();
    let state = Arc::new(world.state.clone());
    for (sequence, at) in [(1, UnixMillis(WALL.0 - 1)), (2, WALL)] {
        let change = Change {
            revision: state.revision,
            log_index: state.revision.0,
            at,
            events: Vec::new(),
            before: state.clone(),
            state: state.clone(),
        };
        rooms.dispatch_change(now, WALL, &Arc::new(change));
        send_data(&mut rooms, now, message("anna", sequence, &[]));
    }
    rooms.take_outgoing();
    let moves = vec![world.to("ben", 3)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    world.request_replay(&mut rooms, now, "ben", 2);
    assert_eq!(numbers(&mut rooms), [2]);
}
