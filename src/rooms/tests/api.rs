//! Tests that the messages of the server API survive the loss of their reader's home.

use flotilla_signal::data::nonce;
use flotilla_signal::proto::{DataPacket, UserPacket, data_packet};
use prost::Message as _;

use super::*;

fn call(rooms: &mut Node, nonce: u8) {
    let user = UserPacket {
        nonce: vec![nonce; 16],
        ..UserPacket::default()
    };
    let packet = DataPacket {
        value: Some(data_packet::Value::User(user)),
        ..DataPacket::default()
    };
    let message = DataOut::new(Channel::Reliable, 2, packet.encode_to_vec().into());
    rooms.send_from_api((test_epoch(), nonce.into()), &"r".into(), message, |_| None);
}

fn nonces(rooms: &mut Node, name: &str) -> Vec<u8> {
    rooms.tick(test_epoch() + Duration::from_secs(10));
    rooms.read(name, |fanout| nonce(&fanout.payload).expect("has one")[0])
}

#[test]
fn calls_through_any_node_reach_a_reader_that_has_moved_once_and_in_order() {
    let now = test_epoch();
    // The frames of the last call arrive before the replay, or after it.
    for (home, is_late) in [(2, false), (3, false), (2, true), (3, true)] {
        let (mut world, mut nodes) = three_nodes(&[]);
        for (through, nonce) in [(1, 1), (2, 2), (3, 3), (2, 3), (1, 4)] {
            call(&mut nodes[through - 1], nonce);
            exchange(now, &mut nodes);
        }
        let standby = world
            .state
            .data_standby(&"r".into(), NodeId(1))
            .expect("two serve");
        let other = 5 - standby.0 as usize;
        call(&mut nodes[other - 1], 5);
        let held = if is_late {
            nodes[other - 1].take_outgoing()
        } else {
            Vec::new()
        };
        exchange(now, &mut nodes);
        // Node 1 fails, and the node of the last call has nothing left either.
        nodes[0] = world.rooms_at(NodeId(1));
        nodes[other - 1] = world.rooms_at(NodeId(other as u64));
        nodes[home - 1].connect("ben", true);
        let moves = vec![world.to("ben", home as u64)];
        let moved = world.apply(Command::Rehome { moves });
        nodes
            .iter_mut()
            .for_each(|one| one.dispatch_change(now, WALL, &moved));
        exchange(now, &mut nodes);
        for out in held {
            nodes[out.to.0 as usize - 1].receive(now, inbound(other as u64, out.body));
        }
        exchange(now, &mut nodes);
        assert_eq!(
            nonces(&mut nodes[home - 1], "ben"),
            [1, 2, 3, 4, 5],
            "{home} {is_late}"
        );
    }
}

#[test]
fn calls_get_no_number_while_a_node_of_the_last_release_would_repeat_them() {
    let mut world = World::new();
    world.join("anna");
    call(&mut world.hub, 1);
    let mut old = fixture::node(3);
    old.formats.log = NUMBERS_ALL_FORMAT - 1;
    world.state.nodes.insert(NodeId(3), Arc::new(old));
    world
        .hub
        .restart(test_epoch(), WALL, Arc::new(world.state.clone()));
    call(&mut world.hub, 2);
    assert_eq!(world.hub.data("anna"), [1, 0]);
}

#[test]
fn retry_is_dropped_by_a_new_home_that_has_seen_the_call_only_in_a_replay() {
    let now = test_epoch();
    let (mut world, mut nodes) = three_nodes(&[]);
    let standby = world.state.data_standby(&"r".into(), NodeId(1));
    let home = 5 - standby.expect("two serve").0 as usize;
    call(&mut nodes[0], 1);
    exchange(now, &mut nodes);
    nodes[0] = world.rooms_at(NodeId(1));
    nodes[home - 1].connect("ben", true);
    let moves = vec![world.to("ben", home as u64)];
    let moved = world.apply(Command::Rehome { moves });
    for one in &mut nodes {
        one.dispatch_change(now, WALL, &moved);
    }
    exchange(now, &mut nodes);
    call(&mut nodes[home - 1], 1);
    call(&mut nodes[home - 1], 2);
    assert_eq!(nonces(&mut nodes[home - 1], "ben"), [1, 2]);
}
