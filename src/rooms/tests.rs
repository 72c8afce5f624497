//! Tests of message routing, with one room and an in-memory replicated state.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_model::cluster::{self, LossCause};
use flotilla_model::command::{Command, LoggedCommand, Rehome};
use flotilla_model::fixture;
use flotilla_model::id::{BootId, RequestId};
use flotilla_model::participant::LeaveReason;
use flotilla_signal::media::Channel;

use super::link::to_proto;
use super::receipt::Pending;
use super::*;
use node::{Node, TestInbox};

mod api;
mod audience;
mod backpressure;
mod joins;
mod node;
mod replay_requests;
mod standby;

/// Timestamp of every log entry.
const WALL: UnixMillis = UnixMillis(1000);

struct World {
    hub: Node,
    state: State,
    requests: u128,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            hub: Node::new(NodeId(1)),
            state: State::default(),
            requests: 0,
        };
        for id in [1, 2, 3] {
            world.start(id, id);
        }
        world
    }

    /// Registers node `id` in the replicated state, with process incarnation `boot`.
    fn start(&mut self, id: u64, boot: u64) -> Arc<Change> {
        self.apply(Command::PutNode(cluster::Node {
            boot: BootId(boot),
            ..fixture::node(id)
        }))
    }

    fn apply(&mut self, command: Command) -> Arc<Change> {
        self.requests += 1;
        let entry = LoggedCommand {
            at: WALL,
            request: RequestId(self.requests),
            command,
            origin: None,
        };
        let before = Arc::new(self.state.clone());
        let applied = self.state.apply(&entry);
        applied.result.expect("the command is accepted");
        let change = Arc::new(Change {
            revision: self.state.revision,
            log_index: self.state.revision.0,
            at: WALL,
            events: applied.events,
            before,
            state: Arc::new(self.state.clone()),
        });
        self.hub
            .dispatch_change(test_epoch(), WALL.after(60_000), &change);
        change
    }

    /// Returns the routing state that `node` would have at the current revision.
    fn rooms_at(&self, node: NodeId) -> Node {
        let mut rooms = Node::new(node);
        rooms.restart(test_epoch(), WALL, Arc::new(self.state.clone()));
        rooms.take_outgoing();
        rooms
    }

    fn participant(&self, identity: &str) -> &flotilla_model::participant::Participant {
        &self.state.rooms[&RoomName::from("r")].participants[&Identity::from(identity)]
    }

    fn join(&mut self, identity: &str) {
        self.hub.connect(identity, false);
        self.apply(fixture::join("r", identity, 1));
    }

    fn to(&self, identity: &str, home: u64) -> Rehome {
        let participant = self.participant(identity);
        Rehome {
            room: "r".into(),
            identity: identity.into(),
            sid: participant.sid.clone(),
            epoch: participant.epoch,
            home: NodeId(home),
        }
    }

    /// Simulates a request from the participant's new home to replay all messages. `rooms` receives
    /// the request.
    fn request_replay(&self, rooms: &mut Node, now: Instant, identity: &str, previous_home: u64) {
        let participant = self.participant(identity);
        let request = proto::ReplayRequest {
            room: "r".into(),
            sid: participant.sid.to_string(),
            identity: identity.into(),
            former: previous_home,
            revision: self.state.revision.0,
            ..Default::default()
        };
        let from = participant.home;
        let body = Body::ReplayRequest(request);
        let boot = self.state.nodes[&from].boot;
        rooms.receive(now, Inbound { from, boot, body });
    }

    fn send(&mut self, from: &str, sequence: u32, to: &[&str]) {
        send_data(&mut self.hub, test_epoch(), message(from, sequence, to));
    }
}

fn message(from: &str, sequence: u32, to: &[&str]) -> Arc<DataOut> {
    Arc::new(DataOut {
        from: ParticipantSid(format!("PA_{from}")),
        from_identity: from.into(),
        destinations: to.iter().map(|to| Identity::from(*to)).collect(),
        sequence,
        ..DataOut::new(Channel::Reliable, 0, Bytes::new())
    })
}

fn sent_now(message: &Arc<DataOut>) -> CachedMessage {
    CachedMessage {
        at: test_epoch(),
        log_time: UnixMillis(0),
        message: Arc::clone(message),
    }
}

/// The test's Raft log timestamps are far in the past, so every join triggers a replay of cached
/// messages.
#[test]
fn data_messages_reach_existing_and_joining_participants_exactly_once() {
    let mut world = World::new();
    world.join("anna");
    world.join("ben");
    world.send("anna", 1, &[]);
    world.send("anna", 2, &["cleo"]);
    world.join("cleo");
    world.send("anna", 3, &["ben"]);
    world.send("anna", 4, &[]);
    assert_eq!(world.hub.data("anna"), [0; 0], "not the sender");
    assert_eq!(world.hub.data("ben"), [1, 3, 4]);
    assert_eq!(
        world.hub.data("cleo"),
        [1, 2, 4],
        "from the cache, then directly"
    );
}

#[test]
fn joining_client_gets_no_cached_messages_from_senders_that_left() {
    let mut world = World::new();
    world.join("anna");
    world.join("ben");
    world.send("anna", 1, &[]);
    world.send("ben", 1, &[]);
    world.apply(Command::Leave {
        room: "r".into(),
        identity: "anna".into(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before: None,
        epoch: None,
    });
    // Anna's session still runs briefly after her removal, and sends one more message.
    world.send("anna", 2, &[]);
    world.join("cleo");
    assert_eq!(world.hub.data("cleo"), [1], "only ben's message");
    assert_eq!(world.hub.data("ben"), [1, 2], "ben was already present");
}

#[test]
fn claim_reply_counts_a_just_moved_client_as_a_data_recipient_only_once_a_message_arrives() {
    let mut world = World::new();
    let sender = ParticipantSid("PA_x".into());
    let last_sequence = |world: &World| {
        let reply = world.hub.claim_reply(test_epoch(), &"r".into(), &sender);
        reply.in_room.then_some(reply.last_sequence)
    };
    assert_eq!(last_sequence(&world), None, "no local sessions");
    world.hub.connect("y", true);
    assert_eq!(
        last_sequence(&world),
        None,
        "a moved session relies on replay"
    );
    world.send("x", 3, &[]);
    assert_eq!(last_sequence(&world), Some(3));
    let mut world = World::new();
    world.join("anna");
    assert_eq!(last_sequence(&world), Some(0), "anna has received nothing");
}

/// One log entry contains two changes. A data message is sent after the first is dispatched, but
/// before the second.
#[test]
fn data_message_sent_between_two_changes_of_one_raft_entry_has_the_earlier_state_revision() {
    let mut rooms = Node::new(NodeId(1));
    let mut world = World::new();
    world.join("anna");
    world.join("bert");
    let moves = vec![world.to("bert", 2)];
    world.apply(Command::Rehome { moves });
    let now = test_epoch();
    rooms.restart(now, WALL, Arc::new(world.state.clone()));
    rooms.take_outgoing();
    let before = Arc::new(world.state.clone());
    let first = world.state.apply(&LoggedCommand {
        at: WALL,
        request: RequestId(1000),
        command: Command::Rehome {
            moves: vec![world.to("anna", 1)],
        },
        origin: None,
    });
    let revision = world.state.revision;
    let second = world.state.apply(&LoggedCommand {
        at: WALL,
        request: RequestId(1001),
        command: Command::Rehome {
            moves: vec![world.to("bert", 3)],
        },
        origin: None,
    });
    let change = |revision, events| {
        Arc::new(Change {
            revision,
            log_index: 77,
            at: WALL,
            events,
            before: Arc::clone(&before),
            state: Arc::new(world.state.clone()),
        })
    };
    let sent = |rooms: &mut Node| -> Vec<(NodeId, u32, u64, String)> {
        let outgoing = rooms.take_outgoing().into_iter();
        let data = outgoing.filter_map(|out| match out.body {
            Body::Data(data) => Some((out.to, data.sequence, data.revision, data.only)),
            _ => None,
        });
        data.collect()
    };
    rooms.dispatch_change(now, WALL, &change(revision, first.events));
    send_data(&mut rooms, now, message("anna", 5, &[]));
    // The message must carry the revision from before bert's move. This older revision tells bert's
    // new home to expect a replay of his messages.
    assert_eq!(
        sent(&mut rooms),
        [(NodeId(3), 5, revision.0, String::new())]
    );
    let last = world.state.revision;
    rooms.dispatch_change(now, WALL, &change(last, second.events));
    world.request_replay(&mut rooms, now, "bert", 2);
    assert_eq!(
        sent(&mut rooms),
        [(NodeId(3), 5, last.0, "PA_bert".to_owned())]
    );
}

/// All participants move to another node, then one moves back.
#[test]
fn claim_reply_omits_the_last_data_message_number_if_the_node_stopped_hosting_the_room() {
    let mut world = World::new();
    world.join("anna");
    world.join("bert");
    world.send("anna", 3, &[]);
    let last_sequence = |world: &World| {
        let reply =
            world
                .hub
                .claim_reply(test_epoch(), &"r".into(), &ParticipantSid("PA_anna".into()));
        reply.in_room.then_some(reply.last_sequence)
    };
    assert_eq!(last_sequence(&world), Some(3));
    let moves = vec![world.to("anna", 2), world.to("bert", 2)];
    world.apply(Command::Rehome { moves });
    for gone in ["PA_anna", "PA_bert"] {
        world.hub.end(&gone.into());
    }
    world.hub.connect("bert", true);
    let moves = vec![world.to("bert", 1)];
    world.apply(Command::Rehome { moves });
    assert_eq!(
        last_sequence(&world),
        None,
        "this node missed anna's later messages"
    );
    // Check that sequence numbers are tracked as long as one participant remains on this node.
    world.send("anna", 9, &[]);
    world.join("carl");
    assert_eq!(last_sequence(&world), Some(9));
}

/// Ben moves to this node. Node 3 applies the move first, so its message for Ben arrives too early.
#[test]
fn data_message_waits_until_the_receiving_nodes_raft_state_is_as_new_as_the_senders() {
    let mut world = World::new();
    world.join("ben");
    world.join("x");
    world.apply(Command::Rehome {
        moves: vec![world.to("ben", 2), world.to("x", 3)],
    });
    world.hub.end(&"PA_x".into());
    let sid = ParticipantSid("PA_ben".into());
    world.hub.end(&sid);
    world.hub.connect("ben", true);
    let name = "r".into();
    let receive = |world: &mut World, sequence: u32, revision: u64| {
        let message = message("x", sequence, &[]);
        let revision = flotilla_model::id::Revision(revision);
        let body = Body::Data(to_proto(
            test_epoch(),
            &name,
            &sent_now(&message),
            None,
            revision,
        ));
        world.hub.receive(test_epoch(), inbound(3, body));
    };
    let now = world.state.revision.0;
    receive(&mut world, 1, now);
    receive(&mut world, 2, now + 1);
    assert_eq!(world.hub.data("ben"), [0; 0]);
    world.apply(Command::Rehome {
        moves: vec![world.to("ben", 1)],
    });
    let after = world.hub.data("ben");
    assert_eq!(after, [1, 2], "cached, then deferred");
    receive(&mut world, 3, now + 1);
    assert_eq!(world.hub.data("ben"), [3]);
    // Node 3 sent this message before it learned of ben's move. Ben must not receive the message
    // yet, because node 3 will replay it in order.
    receive(&mut world, 6, now);
    world.hub.tick(test_epoch() + Duration::from_secs(10));
    assert_eq!(world.hub.data("ben"), [0; 0]);
}

/// The sender's home restarts and loses its caches, but this node still has the message.
#[test]
fn new_home_delivers_cached_data_messages_even_if_the_senders_node_restarts() {
    for (before, after) in [(false, false), (true, false), (false, true)] {
        let mut world = World::new();
        world.join("anna");
        world.join("ben");
        world.join("x");
        world.apply(Command::Rehome {
            moves: vec![world.to("ben", 2), world.to("x", 3)],
        });
        for gone in ["PA_ben", "PA_x"] {
            world.hub.end(&gone.into());
        }
        let name = "r".into();
        let message = message("x", 1, &[]);
        let body = Body::Data(to_proto(
            test_epoch(),
            &name,
            &sent_now(&message),
            None,
            world.state.revision,
        ));
        world.hub.receive(test_epoch(), inbound(3, body));
        if before {
            world.start(3, 33);
        }
        world.hub.connect("ben", true);
        world.apply(Command::Rehome {
            moves: vec![world.to("ben", 1)],
        });
        if after {
            // Commit node 3's restart only after the participant's move.
            world.start(3, 33);
        }
        let what = format!("restarts before: {before}, after: {after}");
        assert_eq!(world.hub.data("ben"), [1], "{what}");
    }
}

#[test]
fn session_receives_no_data_messages_before_its_participant_has_joined_the_room() {
    let mut world = World::new();
    world.join("anna");
    let sid = ParticipantSid("PA_x".into());
    world.hub.connect("x", false);
    world.send("anna", 1, &[]);
    assert_eq!(world.hub.data("x"), [0; 0]);
    assert!(
        world
            .hub
            .find(&"r".into(), &"x".into(), Some(&sid))
            .is_none()
    );
}

#[test]
fn session_lookup_requires_a_matching_identity_and_sid() {
    let mut world = World::new();
    world.join("anna");
    let find = |identity: &str, sid: Option<&str>| {
        let sid = sid.map(ParticipantSid::from);
        world
            .hub
            .find(&"r".into(), &identity.into(), sid.as_ref())
            .is_some()
    };
    assert!(find("anna", Some("PA_anna")));
    assert!(find("anna", None));
    assert!(!find("ben", Some("PA_anna")), "another identity's session");
    assert!(!find("anna", Some("PA_old")));
}

#[test]
fn routing_state_of_a_deleted_room_is_freed_when_its_last_session_ends() {
    let mut world = World::new();
    world.join("anna");
    world.apply(Command::Leave {
        room: "r".into(),
        identity: "anna".into(),
        sid: None,
        reason: LeaveReason::ClientInitiated,
        revoke_before: None,
        epoch: None,
    });
    world.apply(Command::DeleteRoom { room: "r".into() });
    assert_eq!(
        world.hub.session_count(),
        1,
        "the session has not ended yet"
    );
    world.hub.end(&"PA_anna".into());
    assert_eq!(world.hub.count(), 0);
}

#[test]
fn local_session_is_reported_stale_while_raft_state_assigns_its_participant_to_another_node() {
    let mut world = World::new();
    world.join("alice");
    let away = world.to("alice", 2);
    world.apply(Command::Rehome { moves: vec![away] });
    let older = world.state.clone();
    assert!(world.hub.has_stale_sessions(&older));
    let back = world.to("alice", 1);
    world.apply(Command::Rehome { moves: vec![back] });
    assert!(!world.hub.has_stale_sessions(&world.state));
    assert!(world.hub.has_stale_sessions(&older));
}

#[test]
fn session_still_registered_after_its_participant_left_is_reported_as_stale() {
    let mut world = World::new();
    world.join("alice");
    let present = world.state.clone();
    assert!(!world.hub.has_stale_sessions(&present));
    world.apply(Command::Leave {
        room: "r".into(),
        identity: "alice".into(),
        sid: None,
        reason: LeaveReason::ClientInitiated,
        revoke_before: None,
        epoch: None,
    });
    assert!(world.hub.has_stale_sessions(&world.state));
    world.hub.end(&"PA_alice".into());
    assert!(!world.hub.has_stale_sessions(&world.state));
    world.hub.connect("bob", false);
    assert!(
        !world.hub.has_stale_sessions(&world.state),
        "the join is not committed yet"
    );
}

/// Distributes a data message from a local participant through `rooms`.
fn send_data(rooms: &mut Node, now: Instant, message: Arc<DataOut>) {
    rooms.distribute(now, &"r".into(), message, Pending::default());
}

/// Takes the outgoing data messages. Returns each message's destination node, sequence number and
/// recipient. The recipient is empty unless delivery is restricted to one participant.
fn data_sent(rooms: &mut Node) -> Vec<(NodeId, u32, String)> {
    let outgoing = rooms.take_outgoing().into_iter();
    let data = outgoing.filter_map(|out| match out.body {
        Body::Data(data) => Some((out.to, data.sequence, data.only)),
        _ => None,
    });
    data.collect()
}

/// Wraps `body` as a message from the first process incarnation of node `from`.
fn inbound(from: u64, body: Body) -> Inbound {
    let boot = BootId(from);
    let from = NodeId(from);
    Inbound { from, boot, body }
}

/// Delivers the outgoing messages of `sender` to `others`, filtered by `is_wanted`. Returns the
/// destination of each matching message, even if that node is not in `others`.
fn deliver_outgoing(
    from: u64,
    sender: &mut Node,
    others: &mut [(u64, &mut Node)],
    is_wanted: impl Fn(&Body) -> bool,
) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for out in sender.take_outgoing() {
        if !is_wanted(&out.body) {
            continue;
        }
        nodes.push(out.to);
        if let Some((_, rooms)) = others.iter_mut().find(|(id, _)| NodeId(*id) == out.to) {
            rooms.receive(test_epoch(), inbound(from, out.body));
        }
    }
    nodes
}

/// Delivers the messages between three nodes, and their answers.
fn exchange(now: Instant, nodes: &mut [Node; 3]) {
    for from in [1, 2, 3].repeat(3) {
        for out in nodes[from - 1].take_outgoing() {
            nodes[out.to.0 as usize - 1].receive(now, inbound(from as u64, out.body));
        }
    }
}

/// Delivers a node's replay requests and returns their destinations.
fn deliver_requests(
    from: u64,
    requester: &mut Node,
    destinations: &mut [(u64, &mut Node)],
) -> Vec<NodeId> {
    deliver_outgoing(from, requester, destinations, |body| {
        matches!(body, Body::ReplayRequest(_))
    })
}

/// Joins anna, ben and cleo on node 1, then moves the participants in `moved` to the given nodes.
/// Returns each node's routing state.
fn three_nodes(moved: &[(&str, u64)]) -> (World, [Node; 3]) {
    let mut world = World::new();
    for name in ["anna", "ben", "cleo"] {
        world.join(name);
    }
    let moves = moved.iter().map(|(name, home)| world.to(name, *home));
    let moves = moves.collect();
    world.apply(Command::Rehome { moves });
    let rooms = [1, 2, 3].map(|id| world.rooms_at(NodeId(id)));
    (world, rooms)
}

/// Moves ben to `home` and dispatches the change on the nodes in `seen_by`.
fn ben_moves(world: &mut World, now: Instant, home: u64, seen_by: [&mut Node; 2]) {
    let moves = vec![world.to("ben", home)];
    let moved = world.apply(Command::Rehome { moves });
    for rooms in seen_by {
        rooms.dispatch_change(now, WALL, &moved);
    }
}

/// Anna (node 1) sends four broadcasts and one direct message to Ben. Ben then moves to node 2,
/// which already serves Cleo.
#[test]
fn new_home_asks_other_nodes_to_resend_only_the_data_messages_it_has_not_received() {
    let now = test_epoch();
    for (is_ahead, moves_again) in [(false, false), (true, false), (false, true)] {
        let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("ben", 3), ("cleo", 2)]);
        for number in 1..=5 {
            let to: &[&str] = if number == 3 { &["ben"] } else { &[] };
            send_data(&mut one, now, message("anna", number, to));
        }
        // Deliver all but the last message, which stays in flight.
        deliver_outgoing(
            1,
            &mut one,
            &mut [(2, &mut two), (3, &mut three)],
            |body| matches!(body, Body::Data(data) if data.sequence < 5),
        );
        let moves = vec![world.to("ben", 2)];
        let moved = world.apply(Command::Rehome { moves });
        two.dispatch_change(now, WALL, &moved);
        three.dispatch_change(now, WALL, &moved);
        if !is_ahead {
            one.dispatch_change(now, WALL, &moved);
            assert_eq!(data_sent(&mut one), [], "no replay request yet");
        }
        if moves_again {
            let moves = vec![world.to("ben", 3)];
            one.dispatch_change(now, WALL, &world.apply(Command::Rehome { moves }));
        }
        let destinations = deliver_requests(2, &mut two, &mut [(1, &mut one), (3, &mut three)]);
        assert_eq!(destinations, [NodeId(1), NodeId(3)]);
        if is_ahead {
            assert_eq!(data_sent(&mut one), [], "node 1 has not applied the move");
            one.dispatch_change(now, WALL, &moved);
        }
        let to_ben = |number| (NodeId(2), number, "PA_ben".to_owned());
        let expected = if moves_again {
            vec![]
        } else {
            vec![to_ben(3), to_ben(5)]
        };
        assert_eq!(data_sent(&mut one), expected, "{is_ahead} {moves_again}");
        // Check that ben's previous home replays the message too, in case anna's home has failed.
        assert_eq!(data_sent(&mut three), [to_ben(3)]);
    }
}

/// The sender's home is lost before it responds to the replay request.
#[test]
fn new_home_requests_missed_data_messages_again_when_the_senders_home_is_lost() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("cleo", 2)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    deliver_outgoing(1, &mut one, &mut [(2, &mut two)], |_| true);
    ben_moves(&mut world, now, 3, [&mut two, &mut three]);
    // Node 1 is both anna's home and ben's previous home, and it does not respond. Node 2 must
    // therefore replay anna's message.
    let destinations = deliver_requests(3, &mut three, &mut [(2, &mut two)]);
    assert_eq!(destinations, [NodeId(1), NodeId(2)]);
    assert_eq!(data_sent(&mut two), [(NodeId(3), 1, "PA_ben".to_owned())]);
    let lost = world.apply(Command::node_lost(
        NodeId(1),
        BootId(1),
        LossCause::Unreachable,
    ));
    for rooms in [&mut two, &mut three] {
        rooms.dispatch_change(now, WALL, &lost);
    }
    assert_eq!(data_sent(&mut two), []);
    let destinations = deliver_requests(3, &mut three, &mut [(2, &mut two)]);
    let destinations = BTreeSet::from_iter(destinations);
    assert_eq!(
        destinations,
        BTreeSet::from([NodeId(2)]),
        "a lost node is not asked"
    );
    let to_ben = (NodeId(3), 1, "PA_ben".to_owned());
    assert!(data_sent(&mut two).contains(&to_ben));
}

/// Ben moves to node 3 before he receives anna's last message. Anna's home is unreachable, but has
/// not been declared lost yet.
#[test]
fn recipients_previous_home_resends_missed_data_when_the_senders_home_is_unreachable() {
    let now = test_epoch();
    let (mut world, [mut one, mut two, mut three]) = three_nodes(&[("ben", 2), ("cleo", 3)]);
    send_data(&mut one, now, message("anna", 1, &[]));
    deliver_outgoing(1, &mut one, &mut [(2, &mut two), (3, &mut three)], |_| true);
    send_data(&mut one, now, message("anna", 2, &[]));
    deliver_outgoing(1, &mut one, &mut [(2, &mut two)], |_| true);
    ben_moves(&mut world, now, 3, [&mut two, &mut three]);
    let destinations = deliver_requests(3, &mut three, &mut [(2, &mut two)]);
    assert_eq!(destinations, [NodeId(1), NodeId(2)]);
    assert_eq!(data_sent(&mut two), [(NodeId(3), 2, "PA_ben".to_owned())]);
}

#[expect(
    clippy::disallowed_methods,
    reason = "tests need an instant to count from"
)]
fn test_epoch() -> Instant {
    Instant::now()
}
