//! Tests that a moved client waits for its replay requests, and only as long as needed.

use super::*;

/// Delivers the outgoing messages of node `from` to node 2.
fn respond(from: u64, sender: &mut Node, two: &mut Node) {
    deliver_outgoing(from, sender, &mut [(2, two)], |_| true);
}

/// Delivers node 1's outgoing messages to node 2, as if process incarnation `boot` had sent them.
fn respond_as_boot(boot: u64, one: &mut Node, two: &mut Node) {
    for out in one.take_outgoing() {
        let mut inbound = inbound(1, out.body);
        inbound.boot = BootId(boot);
        two.receive(test_epoch(), inbound);
    }
}

#[test]
fn request_for_missed_data_messages_stays_pending_if_the_responder_has_restarted() {
    for (boot, waits) in [(1, false), (9, true)] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        two.connect("ben", true);
        ben_moves(&mut world, test_epoch(), 2, [&mut two, &mut three]);
        let mut one = world.rooms_at(NodeId(1));
        deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        respond(3, &mut three, &mut two);
        respond_as_boot(boot, &mut one, &mut two);
        assert_eq!(two.awaits_replay("ben"), waits, "{boot}");
    }
}

#[test]
fn lagging_new_home_delivers_resent_data_before_reporting_that_resending_is_complete() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("ben", 3)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    one.take_outgoing();
    two.connect("ben", true);
    let moves = vec![world.to("ben", 2)];
    let moved = world.apply(Command::Rehome { moves });
    for rooms in [&mut one, &mut two, &mut three] {
        rooms.dispatch_change(now, WALL, &moved);
    }
    let later = world.apply(fixture::join("r", "dora", 1));
    one.dispatch_change(now, WALL, &later);
    deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
    respond(3, &mut three, &mut two);
    respond(1, &mut one, &mut two);
    assert_eq!((two.data("ben"), two.awaits_replay("ben")), (vec![], true));
    two.dispatch_change(now, WALL, &later);
    assert_eq!(
        (two.data("ben"), two.awaits_replay("ben")),
        (vec![1], false)
    );
}

#[test]
fn new_home_asks_again_for_missed_data_messages_when_another_node_is_lost_or_restarts() {
    let now = test_epoch();
    for restarts in [false, true] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        two.connect("ben", true);
        ben_moves(&mut world, now, 2, [&mut two, &mut three]);
        deliver_requests(2, &mut two, &mut [(3, &mut three)]);
        let gone = if restarts {
            world.start(1, 9)
        } else {
            world.apply(Command::node_lost(
                NodeId(1),
                BootId(1),
                LossCause::Unreachable,
            ))
        };
        two.dispatch_change(now, WALL, &gone);
        three.dispatch_change(now, WALL, &gone);
        let mut one = world.rooms_at(NodeId(1));
        respond(3, &mut three, &mut two);
        assert!(two.awaits_replay("ben"), "an older answer");
        deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        respond_as_boot(9, &mut one, &mut two);
        respond(3, &mut three, &mut two);
        assert!(!two.awaits_replay("ben"), "{restarts}");
    }
}

#[test]
fn data_message_in_flight_from_a_lost_node_reaches_its_recipient_after_a_takeover() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("cleo", 2)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    let lost = world.apply(Command::node_lost(
        NodeId(1),
        BootId(1),
        LossCause::Unreachable,
    ));
    two.dispatch_change(now, WALL, &lost);
    two.connect("ben", true);
    ben_moves(&mut world, now, 2, [&mut two, &mut three]);
    respond(1, &mut one, &mut two);
    assert_eq!(two.data("ben"), [1]);
}

#[test]
fn receiver_waits_for_a_senders_previous_home_if_its_new_home_overtakes_it() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, _]) = three_nodes(&[]);
    two.connect("ben", true);
    ben_moves(&mut world, now, 2, [&mut one, &mut two]);
    let mut three = world.rooms_at(NodeId(3));
    deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
    respond(1, &mut one, &mut two);
    respond(3, &mut three, &mut two);
    let now = now + Duration::from_secs(10);
    two.tick(now);

    send_data(&mut one, now, message("anna", 1, &[]));
    let moves = vec![world.to("anna", 3)];
    let moved = world.apply(Command::Rehome { moves });
    for rooms in [&mut one, &mut two, &mut three] {
        rooms.dispatch_change(now, WALL, &moved);
    }
    send_data(&mut three, now, message("anna", 2, &[]));
    respond(3, &mut three, &mut two);
    deliver_requests(2, &mut two, &mut [(1, &mut one)]);
    respond(1, &mut one, &mut two);
    assert_eq!(
        (two.data("ben"), two.awaits_replay("ben")),
        (vec![1, 2], false)
    );
}

#[test]
fn receivers_wait_until_a_moved_senders_previous_session_has_ended() {
    // Anna moves from node 1 to node 3. Ben is on her previous home, or on another node.
    for home in [1, 2] {
        let now = test_epoch();
        let (mut world, mut nodes) = three_nodes(&[("anna", 2), ("ben", 3)]);
        let room = "r".into();
        let sid = "PA_anna".into();
        nodes[home - 1].connect("ben", true);
        assert!(nodes[0].register_adopting(
            now,
            &room,
            &sid,
            &"anna".into(),
            &TestInbox::default()
        ));
        for (identity, to) in [("anna", 1), ("ben", home as u64), ("anna", 3)] {
            let moves = vec![world.to(identity, to)];
            let moved = world.apply(Command::Rehome { moves });
            for rooms in &mut nodes {
                rooms.dispatch_change(now, WALL, &moved);
            }
            exchange(now, &mut nodes);
        }
        let now = now + Duration::from_secs(10);
        nodes[home - 1].tick(now);

        send_data(&mut nodes[2], now, message("anna", 2, &[]));
        exchange(now, &mut nodes);
        nodes[home - 1].tick(now + Duration::from_secs(2));
        assert_eq!(nodes[home - 1].data("ben"), [0; 0], "node {home}");

        let later = proto::ReplayRequest {
            room: "r".into(),
            sid: "PA_ben".into(),
            identity: "ben".into(),
            ..Default::default()
        };
        nodes[0].receive(now, inbound(3, Body::ReplayRequest(later)));
        assert!(
            nodes[0].take_outgoing().is_empty(),
            "a later marker waits too"
        );

        send_data(&mut nodes[0], now, message("anna", 1, &[]));
        nodes[0].unregister(now, &room, &sid);
        exchange(now, &mut nodes);
        assert_eq!(nodes[home - 1].data("ben"), [1, 2], "node {home}");
        assert!(!nodes[home - 1].awaits_replay("ben"));
    }
}

#[test]
fn senders_new_home_passes_on_the_late_messages_of_its_lost_home() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, _]) = three_nodes(&[("ben", 3), ("cleo", 2)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    let lost = Command::node_lost(NodeId(1), BootId(1), LossCause::Unreachable);
    let lost = world.apply(lost);
    let moves = vec![world.to("anna", 2)];
    for change in [lost, world.apply(Command::Rehome { moves })] {
        two.dispatch_change(now, WALL, &change);
    }
    two.take_outgoing();
    // The link from node 1 to node 3 stays down.
    respond(1, &mut one, &mut two);
    send_data(&mut two, now, message("anna", 2, &[]));
    let to_all_at_three = |number| (NodeId(3), number, String::new());
    assert_eq!(data_sent(&mut two), [1, 2].map(to_all_at_three));
}
