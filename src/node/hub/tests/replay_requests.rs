//! Tests that a moved session is notified when its replay requests start and complete.

use super::*;

/// A message that the session received.
#[derive(PartialEq, Eq, Debug)]
enum Got {
    Data(u32),
    Pending(bool),
}

fn got(outlet: &mut Outlet) -> Vec<Got> {
    let messages = std::iter::from_fn(|| outlet.try_receive());
    let known = messages.filter_map(|message| match message {
        Message::Data(data, _) => Some(Got::Data(data.sequence)),
        Message::RepeatsPending(is_pending) => Some(Got::Pending(is_pending)),
        _ => None,
    });
    known.collect()
}

/// Registers a session that takes ben over on this node.
fn adopt_ben(rooms: &mut Rooms) -> Outlet {
    let (inbox, outlet) = Inbox::new();
    let (room, sid, identity) = ("r".into(), "PA_ben".into(), "ben".into());
    assert!(rooms.register_adopting(Instant::now(), &room, &sid, &identity, &inbox));
    outlet
}

/// Delivers the outgoing messages of node `from` to node 2.
fn answer(from: u64, sender: &mut Rooms, two: &mut Rooms) {
    hand_over(from, sender, &mut [(2, two)], |_| true);
}

/// Delivers node 1's outgoing messages to node 2 with the given boot id.
fn answer_of_start(boot: u64, one: &mut Rooms, two: &mut Rooms) {
    for out in one.take_outgoing() {
        let mut inbound = inbound(1, out.body);
        inbound.boot = BootId(boot);
        two.receive(Instant::now(), inbound);
    }
}

#[tokio::test]
async fn replay_end_from_a_later_boot_is_ignored() {
    for (boot, waits) in [(1, false), (9, true)] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        let mut ben = adopt_ben(&mut two);
        ben_moves(&mut world, Instant::now(), 2, [&mut two, &mut three]);
        let mut one = world.rooms_at(NodeId(1));
        ask(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        answer(3, &mut three, &mut two);
        answer_of_start(boot, &mut one, &mut two);
        assert_eq!(got(&mut ben).last(), Some(&Got::Pending(waits)), "{boot}");
    }
}

#[tokio::test]
async fn replay_end_does_not_overtake_deferred_messages() {
    let now = Instant::now();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("ben", 3)]);
    say(&mut one, now, message("anna", 1, &[]));
    one.take_outgoing();
    let mut ben = adopt_ben(&mut two);
    let moves = vec![world.to("ben", 2)];
    let moved = world.apply(Command::Rehome { moves });
    for rooms in [&mut one, &mut two, &mut three] {
        rooms.pass_on(now, WALL, &moved);
    }
    let later = world.apply(fixture::join("r", "dora", 1));
    one.pass_on(now, WALL, &later);
    ask(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
    answer(3, &mut three, &mut two);
    answer(1, &mut one, &mut two);
    assert_eq!(got(&mut ben), [Got::Pending(true)]);
    two.pass_on(now, WALL, &later);
    assert_eq!(got(&mut ben), [Got::Data(1), Got::Pending(false)]);
}

#[tokio::test]
async fn replay_requests_are_reissued_when_a_node_is_lost_or_restarts() {
    let now = Instant::now();
    for restarts in [false, true] {
        let (mut world, [_, mut two, mut three]) = three_nodes(&[("ben", 3)]);
        let mut ben = adopt_ben(&mut two);
        ben_moves(&mut world, now, 2, [&mut two, &mut three]);
        ask(2, &mut two, &mut [(3, &mut three)]);
        let gone = if restarts {
            world.start(1, 9)
        } else {
            world.apply(Command::node_lost(
                NodeId(1),
                BootId(1),
                LossCause::Unreachable,
            ))
        };
        two.pass_on(now, WALL, &gone);
        three.pass_on(now, WALL, &gone);
        let mut one = world.rooms_at(NodeId(1));
        answer(3, &mut three, &mut two);
        assert_eq!(got(&mut ben), [Got::Pending(true)], "an older answer");
        ask(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        answer_of_start(9, &mut one, &mut two);
        answer(3, &mut three, &mut two);
        assert_eq!(got(&mut ben), [Got::Pending(false)], "{restarts}");
    }
}

#[tokio::test]
async fn late_message_from_a_lost_node_reaches_a_moved_session() {
    let now = Instant::now();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("cleo", 2)]);
    say(&mut one, now, message("anna", 1, &[]));
    let lost = world.apply(Command::node_lost(
        NodeId(1),
        BootId(1),
        LossCause::Unreachable,
    ));
    two.pass_on(now, WALL, &lost);
    let mut ben = adopt_ben(&mut two);
    ben_moves(&mut world, now, 2, [&mut two, &mut three]);
    answer(1, &mut one, &mut two);
    assert_eq!(got(&mut ben), [Got::Pending(true), Got::Data(1)]);
}
