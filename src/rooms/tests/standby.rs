//! Tests of rooms with all participants on one node. A standby must cache the data messages of such
//! a room.

use super::*;
use crate::receipt::Receipt;

#[test]
fn data_messages_are_copied_to_the_senders_standby_if_the_whole_room_is_on_one_node() {
    let mut world = World::new();
    world.join("anna");
    let standby = world.state.standby(world.participant("anna"));
    let standby = standby.expect("two others serve");
    let mut rooms = world.rooms_at(NodeId(1));
    let now = test_epoch();
    send_data(&mut rooms, now, message("anna", 1, &[]));
    assert_eq!(data_sent(&mut rooms), [], "no other recipients");

    // Find a participant whose standby differs from anna's.
    let other = ["b", "c", "d", "e", "f", "g"].into_iter().find(|name| {
        world.join(name);
        world.state.standby(world.participant(name)) != Some(standby)
    });
    let other = other.expect("standbys are spread");
    let mut rooms = world.rooms_at(NodeId(1));
    let mut standby_rooms = world.rooms_at(standby);
    let is_safe = Arc::new(AtomicBool::new(false));
    let flag = is_safe.clone();
    let receipt = Receipt::new(move || flag.store(true, Ordering::Relaxed));
    let sent = message("anna", 2, &[]);
    let pending = Pending {
        receipt: Some(receipt),
        share: None,
    };
    rooms.distribute(now, &"r".into(), sent, pending);
    assert!(!is_safe.load(Ordering::Relaxed), "not yet at the standby");
    for outgoing in rooms.take_outgoing() {
        assert_eq!((outgoing.to, outgoing.reliable), (standby, true));
        standby_rooms.receive(now, inbound(1, outgoing.body));
    }
    assert!(is_safe.load(Ordering::Relaxed));
    let reply = standby_rooms.claim_reply(now, &"r".into(), &"PA_anna".into());
    let numbers = (reply.in_room, reply.last_sequence, reply.reached);
    assert_eq!(numbers, (false, 0, 2), "cached but not dispatched");
    let change = world.apply(Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed));
    standby_rooms.dispatch_change(now, WALL, &change);
    let home = world.participant(other).home;
    world.request_replay(&mut standby_rooms, now, other, 1);
    let again = data_sent(&mut standby_rooms);
    assert!(
        again.contains(&(home, 2, format!("PA_{other}"))),
        "{again:?}"
    );
    standby_rooms.evict_expired(now + Cache::TAKEOVER_AGE_MAX + Duration::from_millis(1));
    let moves = vec![world.to(other, standby.0)];
    standby_rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    let moves = vec![world.to(other, home.0)];
    standby_rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    world.request_replay(&mut standby_rooms, now, other, standby.0);
    assert_eq!(data_sent(&mut standby_rooms), [], "the cache has expired");
}

/// Bert moves to node 2, which caches the messages that node 3 replays to him. Node 3 then
/// restarts. When Bert moves again, node 2 replays the messages from its cache.
#[test]
fn data_messages_recovered_in_one_takeover_are_resent_to_the_new_home_in_the_next() {
    let mut world = World::new();
    world.join("anna");
    world.join("bert");
    world.join("cleo");
    let moves = vec![world.to("bert", 2)];
    world.apply(Command::Rehome { moves });
    let mut rooms = world.rooms_at(NodeId(2));
    let now = test_epoch();
    let revision = world.state.revision;
    for sequence in [5, 6, 5] {
        let sent = message("anna", sequence, &[]);
        let data = to_proto(
            now,
            &"r".into(),
            &sent_now(&sent),
            Some(&"PA_bert".into()),
            revision,
        );
        rooms.receive(now, inbound(3, Body::Data(data)));
    }
    let boot = world.state.nodes[&NodeId(3)].boot.0 + 100;
    let moves = vec![world.to("cleo", 3)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    world.request_replay(&mut rooms, now, "cleo", 1);
    assert_eq!(data_sent(&mut rooms), [], "node 3 still has its cache");
    rooms.dispatch_change(now, WALL, &world.start(3, boot));
    data_sent(&mut rooms);
    let moves = vec![world.to("bert", 3)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    world.request_replay(&mut rooms, now, "bert", 2);
    let only = || "PA_bert".to_owned();
    assert_eq!(
        data_sent(&mut rooms),
        [(NodeId(3), 5, only()), (NodeId(3), 6, only())]
    );
}

/// A node may have failed before it received the latest messages, so the standby needs a copy of
/// them.
#[test]
fn data_messages_are_copied_to_the_standby_when_the_only_node_that_received_them_is_lost() {
    let mut world = World::new();
    world.join("anna");
    world.join("bert");
    let standby = world.state.standby(world.participant("anna"));
    let standby = standby.expect("two others serve");
    let other = if standby == NodeId(2) { 3 } else { 2 };
    let moves = vec![world.to("bert", other)];
    world.apply(Command::Rehome { moves });
    let mut rooms = world.rooms_at(NodeId(1));
    let now = test_epoch();
    send_data(&mut rooms, now, message("anna", 1, &[]));
    assert_eq!(data_sent(&mut rooms), [(NodeId(other), 1, String::new())]);
    let moves = vec![world.to("bert", 1)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    assert_eq!(data_sent(&mut rooms), [], "the other node has it");
    let moves = vec![world.to("bert", other)];
    rooms.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
    data_sent(&mut rooms);
    let lost = world.state.standby(world.participant("bert"));
    let change = world.apply(Command::node_lost(
        NodeId(other),
        BootId(other),
        LossCause::Crashed,
    ));
    rooms.dispatch_change(now, WALL, &change);
    if lost != Some(NodeId(1)) {
        world.request_replay(&mut rooms, now, "bert", other);
    }
    let sent = data_sent(&mut rooms);
    if lost == Some(NodeId(1)) {
        assert!(
            sent.contains(&(standby, 1, "PA_anna".to_owned())),
            "{sent:?}"
        );
    } else {
        assert!(
            sent.contains(&(standby, 1, "PA_bert".to_owned())),
            "{sent:?}"
        );
    }
}
