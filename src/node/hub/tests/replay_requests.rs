//! Tests that a moved session is notified when its replay requests start and complete.

use super::*;

/// A message that the session received.
#[derive(PartialEq, Eq, Debug)]
enum Received {
    Data(u32),
    Pending(bool),
}

fn received(receiver: &mut InboxReceiver) -> Vec<Received> {
    let messages = std::iter::from_fn(|| receiver.try_receive());
    let known = messages.filter_map(|message| match message {
        Message::Data(data, _) => Some(Received::Data(data.sequence)),
        Message::ReplaysPending(is_pending) => Some(Received::Pending(is_pending)),
        _ => None,
    });
    known.collect()
}

/// Registers a session that takes ben over on this node.
fn adopt_ben(rooms: &mut Rooms) -> InboxReceiver {
    let (inbox, receiver) = Inbox::new();
    let room = "r".into();
    let sid = "PA_ben".into();
    let identity = "ben".into();
    assert!(rooms.register_adopting(Instant::now(), &room, &sid, &identity, &inbox));
    receiver
}

/// Delivers the outgoing messages of node `from` to node 2.
fn respond(from: u64, sender: &mut Rooms, two: &mut Rooms) {
    deliver_outgoing(from, sender, &mut [(2, two)], |_| true);
}

/// Delivers the messages between three nodes, and their answers.
fn exchange(now: Instant, nodes: &mut [Rooms; 3]) {
    for from in [1, 2, 3].repeat(3) {
        for out in nodes[from - 1].take_outgoing() {
            nodes[out.to.0 as usize - 1].receive(now, inbound(from as u64, out.body));
        }
    }
}

/// Delivers node 1's outgoing messages to node 2, as if process incarnation `boot` had sent them.
fn respond_as_boot(boot: u64, one: &mut Rooms, two: &mut Rooms) {
    for out in one.take_outgoing() {
        let mut inbound = inbound(1, out.body);
        inbound.boot = BootId(boot);
        two.receive(Instant::now(), inbound);
    }
}

#[tokio::test]
async fn request_for_missed_data_messages_stays_pending_if_the_responder_has_restarted() {
    for (boot, waits) in [(1, false), (9, true)] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        let mut ben = adopt_ben(&mut two);
        ben_moves(&mut world, Instant::now(), 2, [&mut two, &mut three]);
        let mut one = world.rooms_at(NodeId(1));
        deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        respond(3, &mut three, &mut two);
        respond_as_boot(boot, &mut one, &mut two);
        assert_eq!(
            received(&mut ben).last(),
            Some(&Received::Pending(waits)),
            "{boot}"
        );
    }
}

#[tokio::test]
async fn lagging_new_home_delivers_resent_data_before_reporting_that_resending_is_complete() {
    let now = Instant::now();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("ben", 3)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    one.take_outgoing();
    let mut ben = adopt_ben(&mut two);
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
    assert_eq!(received(&mut ben), [Received::Pending(true)]);
    two.dispatch_change(now, WALL, &later);
    assert_eq!(
        received(&mut ben),
        [Received::Data(1), Received::Pending(false)]
    );
}

#[tokio::test]
async fn new_home_asks_again_for_missed_data_messages_when_another_node_is_lost_or_restarts() {
    let now = Instant::now();
    for restarts in [false, true] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        let mut ben = adopt_ben(&mut two);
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
        assert_eq!(
            received(&mut ben),
            [Received::Pending(true)],
            "an older answer"
        );
        deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        respond_as_boot(9, &mut one, &mut two);
        respond(3, &mut three, &mut two);
        assert_eq!(received(&mut ben), [Received::Pending(false)], "{restarts}");
    }
}

#[tokio::test]
async fn data_message_in_flight_from_a_lost_node_reaches_its_recipient_after_a_takeover() {
    let now = Instant::now();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("cleo", 2)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    let lost = world.apply(Command::node_lost(
        NodeId(1),
        BootId(1),
        LossCause::Unreachable,
    ));
    two.dispatch_change(now, WALL, &lost);
    let mut ben = adopt_ben(&mut two);
    ben_moves(&mut world, now, 2, [&mut two, &mut three]);
    respond(1, &mut one, &mut two);
    assert_eq!(
        received(&mut ben),
        [Received::Pending(true), Received::Data(1)]
    );
}

#[tokio::test]
async fn receiver_waits_for_a_senders_previous_home_if_its_new_home_overtakes_it() {
    use Received::{Data, Pending};
    let now = Instant::now();
    let (mut world, [mut one, mut two, _]) = three_nodes(&[]);
    let mut ben = adopt_ben(&mut two);
    ben_moves(&mut world, now, 2, [&mut one, &mut two]);
    let mut three = world.rooms_at(NodeId(3));
    deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
    respond(1, &mut one, &mut two);
    respond(3, &mut three, &mut two);
    received(&mut ben);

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
        received(&mut ben),
        [Pending(true), Data(2), Data(1), Pending(false)]
    );
}

#[tokio::test]
async fn receivers_wait_until_a_moved_senders_previous_session_has_emptied_its_inbox() {
    use Received::{Data, Pending};
    // Anna moves from node 1 to node 3. Ben is on her previous home, or on another node.
    for home in [1, 2] {
        let now = Instant::now();
        let (mut world, mut nodes) = three_nodes(&[("anna", 2), ("ben", 3)]);
        let room = "r".into();
        let sid = "PA_anna".into();
        let mut ben = adopt_ben(&mut nodes[home - 1]);
        assert!(nodes[0].register_adopting(now, &room, &sid, &"anna".into(), &Inbox::new().0));
        for (identity, to) in [("anna", 1), ("ben", home as u64), ("anna", 3)] {
            let moves = vec![world.to(identity, to)];
            let moved = world.apply(Command::Rehome { moves });
            for rooms in &mut nodes {
                rooms.dispatch_change(now, WALL, &moved);
            }
            exchange(now, &mut nodes);
        }
        received(&mut ben);

        send_data(&mut nodes[2], now, message("anna", 2, &[]));
        exchange(now, &mut nodes);
        assert_eq!(received(&mut ben), [Pending(true), Data(2)], "node {home}");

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
        nodes[0].unregister(&room, &sid);
        exchange(now, &mut nodes);
        assert_eq!(received(&mut ben), [Data(1), Pending(false)], "node {home}");
    }
}
