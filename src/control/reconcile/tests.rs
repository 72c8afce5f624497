//! Tests of the reconciler, against a state with three nodes.

use flotilla_model::cluster::Node;
use flotilla_model::command::{Command as Change, LoggedCommand};
use flotilla_model::fixture;
use flotilla_model::id::{Identity, RequestId, UnixMillis};
use flotilla_model::participant::LeaveReason;

use super::*;

struct Log {
    state: State,
    request: u128,
    reconciler: Reconciler,
}

/// Formats actions as short strings.
fn describe(actions: &[ReconcileAction]) -> Vec<String> {
    actions
        .iter()
        .map(|action| match &action.command {
            Command::SetLink { node, boot, .. } => format!("link {node}/{boot}"),
            Command::RemoveLink { node } => format!("unlink {node}"),
            Command::RelayTo { track, node } => format!("{track} to {node}"),
            Command::StopRelayTo { track, node } => format!("stop {track} to {node}"),
            Command::RelayFrom { track, node, .. } => format!("{} from {node}", track.sid),
            Command::Unpublish { track } => format!("end {track}"),
            Command::SetMuted { track, muted } => format!("{track} muted: {muted}"),
            other => format!("{other:?}"),
        })
        .collect()
}

impl Log {
    fn new(node: u64) -> Self {
        let mut log = Self {
            state: State::default(),
            request: 0,
            reconciler: Reconciler::new(NodeId(node), 1),
        };
        for id in 1..=3 {
            log.put_node(id, 1);
        }
        log
    }

    fn apply(&mut self, command: Change) -> Vec<String> {
        self.request += 1;
        let entry = LoggedCommand {
            at: UnixMillis(1_000_000),
            request: RequestId(self.request),
            command,
            origin: None,
        };
        let applied = self.state.apply(&entry);
        applied.result.expect("is carried out");
        describe(&self.reconciler.change(&applied.events, &self.state))
    }

    fn put_node(&mut self, id: u64, boot: u64) -> Vec<String> {
        self.apply(Change::PutNode(Node {
            boot: BootId(boot),
            ..fixture::node(id)
        }))
    }

    fn join(&mut self, identity: &str, home: u64) -> Vec<String> {
        self.apply(fixture::join("r", identity, home))
    }

    fn publish(&mut self, identity: &str) -> Vec<String> {
        let track = fixture::track(&format!("TR_{identity}"));
        self.apply(fixture::publish("r", identity, track))
    }

    fn mute(&mut self, identity: &str, muted: bool) -> Vec<String> {
        self.apply(Change::SetTrackMuted {
            room: "r".into(),
            identity: identity.into(),
            track: format!("TR_{identity}").into(),
            muted,
        })
    }

    fn leave(&mut self, identity: &str) -> Vec<String> {
        self.apply(fixture::leave("r", identity))
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn relay_link_is_replaced_when_the_peer_node_restarts_and_closed_when_it_is_removed() {
    let mut log = Log::new(1);
    let actions = log.reconciler.reconcile_all(&log.state.clone());
    assert_eq!(describe(&actions), NOTHING, "already applied");
    assert_eq!(log.put_node(2, 7), ["link 2/7"]);
    assert_eq!(
        log.apply(Change::RemoveNode { node: NodeId(3) }),
        ["unlink 3"]
    );
}

#[test]
fn subscribers_on_the_same_remote_node_share_one_relay_until_the_last_leaves() {
    let mut origin = Log::new(1);
    let mut receiver = Log::new(2);
    let mut other = Log::new(3);
    for log in [&mut origin, &mut receiver, &mut other] {
        assert_eq!(log.join("a", 1), NOTHING);
        assert_eq!(log.publish("a"), NOTHING, "no remote subscriber");
    }
    assert_eq!(origin.join("b", 2), ["TR_a to 2"]);
    assert_eq!(receiver.join("b", 2), ["TR_a from 1"]);
    assert_eq!(other.join("b", 2), NOTHING);
    for log in [&mut origin, &mut receiver, &mut other] {
        assert_eq!(log.join("b2", 2), NOTHING, "one relay per track and node");
    }
    assert_eq!(receiver.mute("a", true), ["TR_a muted: true"]);
    assert_eq!(
        origin.mute("a", true),
        NOTHING,
        "the publisher's session does it"
    );
    for log in [&mut origin, &mut receiver] {
        assert_eq!(log.leave("b"), NOTHING, "a remote subscriber remains");
    }
    assert_eq!(origin.leave("b2"), ["stop TR_a to 2"]);
    assert_eq!(receiver.leave("b2"), ["end TR_a"]);
}

#[test]
fn relays_stop_when_their_publisher_leaves() {
    let mut origin = Log::new(1);
    let mut receiver = Log::new(2);
    for log in [&mut origin, &mut receiver] {
        log.join("a", 1);
        log.join("b", 2);
        log.publish("a");
    }
    assert_eq!(origin.leave("a"), ["stop TR_a to 2"]);
    assert_eq!(receiver.leave("a"), ["end TR_a"]);
}

#[test]
fn restarted_shard_is_sent_its_whole_relay_configuration_again() {
    let mut log = Log::new(2);
    log.join("a", 1);
    log.join("b", 2);
    log.publish("a");
    log.mute("a", true);
    log.reconciler.forget_shard(0);
    let state = log.state.clone();
    assert_eq!(
        describe(&log.reconciler.reconcile_all(&state)),
        ["link 1/1", "link 3/1", "TR_a from 1", "TR_a muted: true"]
    );
    assert_eq!(describe(&log.reconciler.reconcile_all(&state)), NOTHING);
}

#[test]
fn relay_lingers_after_its_last_subscriber_moves_but_stops_at_once_if_the_track_ends() {
    let mut log = Log::new(1);
    log.join("alice", 2);
    log.publish("alice");
    log.join("bob", 1);
    let moved = |log: &mut Log, epoch: u64, home: u64| {
        log.request += 1;
        let entry = LoggedCommand {
            at: UnixMillis(1_000_000),
            request: RequestId(log.request),
            command: Change::Rehome {
                moves: vec![flotilla_model::command::Rehome {
                    room: "r".into(),
                    identity: "bob".into(),
                    sid: "PA_bob".into(),
                    epoch: Epoch(epoch),
                    home: NodeId(home),
                }],
            },
            origin: None,
        };
        let applied = log.state.apply(&entry);
        applied.result.expect("is carried out");
        log.reconciler.change(&applied.events, &log.state)
    };
    let epoch = |log: &Log| {
        let room = &log.state.rooms[&RoomName::from("r")];
        room.participants[&Identity::from("bob")].epoch.0
    };
    let away = epoch(&log);
    let actions = moved(&mut log, away, 3);
    assert_eq!(describe(&actions), ["end TR_alice"]);
    assert!(Reconciler::may_delay(&actions[0], &log.state));
    assert!(!log.reconciler.is_wanted_again(&actions[0], &log.state));
    let back = epoch(&log);
    let again = moved(&mut log, back, 1);
    assert_eq!(describe(&again), ["TR_alice from 2"]);
    assert!(!Reconciler::may_delay(&again[0], &log.state));
    assert!(log.reconciler.is_wanted_again(&actions[0], &log.state));
    // Check that the relay stops without delay once its track has ended.
    log.request += 1;
    let entry = LoggedCommand {
        at: UnixMillis(1_000_000),
        request: RequestId(log.request),
        command: Change::Leave {
            room: "r".into(),
            identity: "alice".into(),
            sid: None,
            reason: LeaveReason::ClientInitiated,
            revoke_before: None,
            epoch: None,
        },
        origin: None,
    };
    let applied = log.state.apply(&entry);
    let actions = log.reconciler.change(&applied.events, &log.state);
    assert_eq!(describe(&actions), ["end TR_alice"]);
    assert!(!Reconciler::may_delay(&actions[0], &log.state));
}

#[test]
fn restarted_node_links_its_shards_with_its_new_boot_id_before_raft_records_the_restart() {
    let log = Log::new(1);
    let addresses = vec![(Ipv4Addr::LOCALHOST, 0).into(); 2];
    let restarted = Reconciler::with_addresses(NodeId(1), BootId(2), addresses);
    let wanted = ShardRelays {
        outgoing: [("TR_anna".into(), sibling(1))].into(),
        ..ShardRelays::default()
    };
    let mut actions = Vec::new();
    let relays = [&ShardRelays::default(), &wanted];
    restarted.compare((&"r".into(), 0), relays, &log.state, &mut actions);
    assert_eq!(describe(&actions)[0], format!("link {}/2", sibling(1)));
}

#[test]
fn large_meeting_is_relayed_between_the_shards_of_its_publishers_and_listeners() {
    let mut log = Log::new(1);
    log.reconciler = Reconciler::new(NodeId(1), 2);
    let join = |log: &mut Log, identity: &str| {
        let mut join = fixture::join_of("r", identity, 1);
        join.spread_in(&log.state);
        log.apply(Change::Join(Box::new(join)))
    };
    let shard = |log: &Log, identity: &str| {
        let room = &log.state.rooms[&RoomName::from("r")];
        room.participants[&Identity::from(identity)].shard(&room.name, 2)
    };
    let relay = |track: &str, from: usize| {
        let [from, to] = [from, 1 - from].map(|shard| sibling(shard as u16));
        [format!("{track} to {to}"), format!("{track} from {from}")]
    };
    let own = shard_of(&"r".into(), 2);
    for number in 0..16 {
        assert_eq!(join(&mut log, &format!("p{number}")), NOTHING);
        assert_eq!(shard(&log, &format!("p{number}")), own);
    }
    assert_eq!(log.publish("p0"), NOTHING);
    let actions = join(&mut log, "p16");
    assert!(relay("TR_p0", own).iter().all(|one| actions.contains(one)));
    let late = Vec::from_iter((17..117).map(|number| format!("p{number}")));
    late.iter()
        .for_each(|identity| _ = join(&mut log, identity));
    let others = Vec::from_iter(late.iter().filter(|one| shard(&log, one) != own));
    assert!((35..65).contains(&others.len()), "{}", others.len());
    let actions = log.publish(others[0]);
    let expected = relay(&format!("TR_{}", others[0]), 1 - own);
    assert!(expected.iter().all(|one| actions.contains(one)));
}
