//! Tests of participant takeover when nodes are lost, restart, drain or are removed.

use proptest::prelude::*;

use super::*;
use crate::id::Region;

fn lost(node: u64, boot: u64) -> Command {
    Command::node_lost(NodeId(node), BootId(boot), LossCause::Crashed)
}

#[test]
fn participants_of_a_lost_node_move_to_their_standby() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    replica.done(join("r", "b", 2));
    assert_eq!(replica.refused(lost(1, 7)), Rejection::StaleEpoch);
    let before = replica.participant("r", "a").clone();
    let standby = replica.state.standby(&before).expect("two others serve");
    let (_, events) = replica.done(lost(1, 1));
    let mut expected = vec![
        "node 1 changed".to_owned(),
        format!("a moved to {standby}"),
        "routes".to_owned(),
    ];
    assert_eq!(describe(&events), expected);
    let after = replica.participant("r", "a");
    assert_eq!((after.home, &after.sid), (standby, &before.sid));
    assert!(after.epoch > before.epoch);
    assert_eq!(after.tracks, before.tracks);

    // A repeated `NodeLost` changes nothing, and the lost node accepts no joins.
    let (_, events) = replica.done(lost(1, 1));
    assert_eq!(describe(&events), [""; 0]);
    assert_eq!(replica.refused(join("r", "c", 1)), Rejection::NodeNotFound);
    let resume = Command::SetNodeState {
        node: NodeId(1),
        state: NodeState::Serving,
    };
    assert_eq!(replica.refused(resume), Rejection::NodeNotFound);

    // The node serves again after `PutNode`. Moved participants stay at their new home.
    let (_, events) = replica.done(Command::PutNode(node(1, 1)));
    assert_eq!(describe(&events), ["node 1 changed"]);
    replica.done(join("r", "c", 1));
    assert_eq!(replica.participant("r", "a").home, standby);

    // Declare the new home lost too, and check that the participant moves to the next standby.
    let before = replica.participant("r", "a").clone();
    let next = replica.state.standby(&before).expect("two others serve");
    let (_, events) = replica.done(lost(standby.0, 1));
    expected[0] = format!("node {standby} changed");
    expected[1] = format!("a moved to {next}");
    assert_eq!(describe(&events)[..2], expected[..2]);
}

fn epoch(replica: &Replica, id: u64) -> LivenessEpoch {
    replica.state.nodes[&NodeId(id)].liveness_epoch()
}

#[test]
fn node_lost_command_is_refused_if_the_node_has_recovered_since() {
    let mut replica = Replica::new();

    replica.done(join("r", "a", 1));
    let lost = |epoch: LivenessEpoch| Command::NodeLost {
        node: NodeId(1),
        boot: epoch.boot,
        returns: Some(epoch.returns),
        cause: LossCause::Unreachable,
    };
    let returns = |boot| Command::NodeReturns {
        node: NodeId(1),
        boot: BootId(boot),
    };
    let first = epoch(&replica, 1);
    assert_eq!(replica.refused(returns(7)), Rejection::StaleEpoch);
    let (_, events) = replica.done(returns(1));
    assert_eq!(describe(&events), ["node 1 changed"]);
    let second = epoch(&replica, 1);
    assert!(second > first);
    assert_eq!(replica.refused(lost(first)), Rejection::StaleEpoch);
    assert_eq!(replica.participant("r", "a").home, NodeId(1));

    // Check that registering an identical node record does not invalidate a pending `NodeLost`
    // command.
    replica.done(Command::PutNode(node(1, 1)));
    assert_eq!(epoch(&replica, 1), second);
    replica.done(lost(second));
    assert_ne!(replica.participant("r", "a").home, NodeId(1));
    assert_eq!(replica.refused(returns(1)), Rejection::NodeNotFound);

    // Register the lost node again, and check that the earlier `NodeLost` command is now stale.
    replica.done(Command::PutNode(node(1, 1)));
    assert!(epoch(&replica, 1) > second);
    assert_eq!(replica.refused(lost(second)), Rejection::StaleEpoch);
    replica.done(Command::PutNode(node(1, 2)));
    assert_eq!(epoch(&replica, 1).returns, 0, "a new boot resets the count");
}

fn add_standbys(replica: &mut Replica, ids: std::ops::RangeInclusive<u64>) {
    for id in ids {
        replica.done(Command::PutNode(crate::fixture::as_standby(node(id, 1))));
    }
}

fn lose(replica: &mut Replica, id: NodeId) {
    replica.done(Command::node_lost(
        id,
        node(1, 1).boot,
        LossCause::Unreachable,
    ));
}

#[test]
fn small_room_keeps_one_standby_while_nodes_are_added() {
    let mut replica = Replica::new();
    add_standbys(&mut replica, 1..=3);
    replica.done(join("r", "a", 1));
    let standby = replica
        .participant("r", "a")
        .presence
        .standby
        .expect("assigned");
    add_standbys(&mut replica, 4..=40);
    assert_ne!(
        replica.state.data_standby(&"r".into(), NodeId(1)),
        Some(standby)
    );
    replica.done(join("r", "b", 1));
    lose(&mut replica, NodeId(1));
    let [a, b] = ["a", "b"].map(|name| replica.participant("r", name).clone());
    assert_eq!((a.home, b.home), (standby, standby));
    assert_eq!(a.presence.standby, b.presence.standby);
    lose(&mut replica, a.presence.standby.expect("assigned"));
    assert_eq!(replica.state.standby(&a), replica.state.standby(&b));
}

#[test]
fn encoder_waits_for_a_silent_home_and_has_a_standby_only_if_it_can_move() {
    let mut replica = Replica::new();
    add_standbys(&mut replica, 1..=3);
    for (name, browser) in [("obs", "libdatachannel"), ("ffmpeg", "")] {
        let Command::Join(mut join) = join("r", name, 1) else {
            unreachable!()
        };
        join.client.uses_http = Some(true);
        join.client.browser = browser.to_owned();
        replica.done(Command::Join(join));
    }
    lose(&mut replica, NodeId(1));
    for name in ["obs", "ffmpeg"] {
        let encoder = replica.participant("r", name);
        assert_eq!(encoder.home, NodeId(1));
        assert_eq!(encoder.presence.standby.is_some(), name == "obs");
    }
}

#[test]
fn participant_stays_assigned_to_a_lost_node_while_all_other_nodes_are_draining() {
    let mut replica = Replica::new();
    for id in [2, 3] {
        replica.done(Command::SetNodeState {
            node: NodeId(id),
            state: NodeState::Draining,
        });
    }
    replica.done(join("r", "a", 1));
    let (_, events) = replica.done(lost(1, 1));
    assert_eq!(describe(&events), ["node 1 changed"]);
    assert_eq!(replica.participant("r", "a").home, NodeId(1));
    // Once a standby is available, a repeated `NodeLost` moves the participant.
    replica.done(Command::SetNodeState {
        node: NodeId(3),
        state: NodeState::Serving,
    });
    let (_, events) = replica.done(lost(1, 1));
    assert_eq!(describe(&events), ["a moved to 3"]);
}

#[test]
fn restarted_node_keeps_its_participants_under_a_new_epoch() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    replica.done(join("r", "b", 2));
    let before = replica.participant("r", "a").clone();
    let (_, events) = replica.done(Command::PutNode(node(1, 2)));
    let expected = ["node 1 changed", "a moved to 1", "routes"];
    assert_eq!(describe(&events), expected);
    let after = replica.participant("r", "a");
    assert_eq!((after.home, &after.sid), (NodeId(1), &before.sid));
    assert!(after.epoch > before.epoch);
    let (_, events) = replica.done(Command::PutNode(node(1, 2)));
    assert_eq!(describe(&events), [""; 0]);
}

#[test]
fn removing_a_node_moves_its_participants_if_another_node_exists() {
    let mut replica = Replica::new();
    replica.done(join("r", "b", 2));
    let standby = replica.state.standby(replica.participant("r", "b"));
    let standby = standby.expect("two others serve");
    let remove = |id| Command::RemoveNode { node: NodeId(id) };
    let (_, events) = replica.done(remove(2));
    let moved = format!("b moved to {standby}");
    assert_eq!(describe(&events), [moved.as_str(), "node 2 removed"]);
    assert_eq!(replica.refused(remove(2)), Rejection::NodeNotFound);
    let other = if standby == NodeId(1) { 3 } else { 1 };
    replica.done(remove(other));
    let (_, events) = replica.done(remove(standby.0));
    let removed = format!("node {standby} removed");
    assert_eq!(
        describe(&events),
        ["b left: ServerShutdown", removed.as_str()]
    );
}

#[test]
fn draining_nodes_and_nodes_of_other_regions_are_not_chosen_as_standby() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    let mut far = node(2, 1);
    far.region = Region::from("there");
    replica.done(Command::PutNode(far));
    let standby = |replica: &Replica| replica.state.standby(replica.participant("r", "a"));
    assert_eq!(standby(&replica), Some(NodeId(3)));
    let (_, events) = replica.done(Command::SetNodeState {
        node: NodeId(3),
        state: NodeState::Draining,
    });
    assert_eq!(describe(&events), ["node 3 changed"]);
    assert_eq!(standby(&replica), None);
}

#[test]
fn participant_has_two_standbys_with_five_or_more_nodes() {
    let standbys = |nodes: u64| {
        let (state, population) = population(nodes, 1, 7);
        let participant = &population[0];
        let standbys: Vec<NodeId> = state.standbys(participant).collect();
        assert_eq!(standbys.first().copied(), state.standby(participant));
        assert!(!standbys.contains(&participant.home));
        // Find the next standby after the first standby is lost.
        let mut without = state.clone();
        without.apply(&LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(u128::MAX),
            command: lost(standbys[0].0, 1),
            origin: None,
        });
        let next = without.standby(participant);
        (standbys.len(), standbys.get(1).copied() == next)
    };
    assert_eq!(standbys(3), (1, false));
    assert_eq!(standbys(4), (1, false));
    assert_eq!(standbys(5), (2, true));
    assert_eq!(standbys(7), (2, true));
}

/// Returns a state with `nodes` nodes, and participants whose home is node 1.
fn population(nodes: u64, participants: u32, seed: u64) -> (State, Vec<Participant>) {
    let mut replica = Replica::new();
    for id in 4..=nodes {
        replica.done(Command::PutNode(node(id, 1)));
    }
    replica.done(join("r", "a", 1));
    let model = replica.participant("r", "a").clone();
    let population = (0..participants).map(|number| {
        let mut participant = Participant::clone(&model);
        participant.sid = ParticipantSid(format!("PA_{seed:x}{number}"));
        participant
    });
    (replica.state.clone(), population.collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// Each node is the standby of 1000 participants on average. The tolerance of 20% is more than
    /// six standard deviations.
    #[test]
    fn standby_assignments_are_spread_evenly_across_nodes(nodes in 3u64..9, seed in any::<u64>()) {
        let standbys = nodes - 1;
        let (state, population) = population(nodes, 1000 * standbys as u32, seed);
        let mut shares: BTreeMap<NodeId, i32> = BTreeMap::new();
        for participant in &population {
            let standby = state.standby(participant).expect("others serve");
            prop_assert_ne!(standby, participant.home);
            *shares.entry(standby).or_default() += 1;
        }
        prop_assert_eq!(shares.len() as u64, standbys);
        for share in shares.values() {
            prop_assert!((share - 1000).abs() < 200, "{:?}", shares);
        }
    }

    /// Losing a node affects only the participants that had it as standby. When the node returns,
    /// they get it as standby again.
    #[test]
    fn participant_keeps_its_standby_when_an_unrelated_node_is_lost(nodes in 4u64..9, gone in 2u64..9, seed in any::<u64>()) {
        prop_assume!(gone <= nodes);
        let (mut state, population) = population(nodes, 300, seed);
        let standbys = |state: &State| -> Vec<_> {
            population.iter().map(|participant| state.standby(participant)).collect()
        };
        let before = standbys(&state);
        state.apply(&LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(u128::MAX),
            command: lost(gone, 1),
            origin: None,
        });
        let without = standbys(&state);
        for (before, without) in before.iter().zip(&without) {
            prop_assert_ne!(*without, Some(NodeId(gone)));
            prop_assert!(before == without || *before == Some(NodeId(gone)));
        }
        state.apply(&LoggedCommand {
            at: UnixMillis(2),
            request: RequestId(u128::MAX - 1),
            command: Command::PutNode(node(gone, 2)),
            origin: None,
        });
        prop_assert_eq!(standbys(&state), before);
    }
}

/// Returns a state in which `obs` publishes over WHIP on node 1.
fn with_encoder() -> Replica {
    let mut replica = Replica::new();
    let mut encoder = join_of("r", "obs", 1);
    encoder.client.uses_http = Some(true);
    replica.done(Command::Join(Box::new(encoder)));
    replica.done(Command::Activate {
        room: "r".into(),
        identity: "obs".into(),
        sid: "PA_obs".into(),
    });
    replica
}

#[test]
fn participant_without_signalling_waits_for_its_silent_home() {
    for returns in [true, false] {
        let mut replica = with_encoder();
        let before = Arc::clone(replica.participant("r", "obs"));
        replica.done(Command::node_lost(
            NodeId(1),
            BootId(1),
            LossCause::Unreachable,
        ));
        replica.advance_ms(limit::HOME_RETURN_MS - 1);
        replica.done(Command::Expire);
        assert_eq!(replica.participant("r", "obs").home, NodeId(1));
        if returns {
            replica.done(Command::PutNode(node(1, 1)));
        }
        replica.advance_ms(1);
        replica.done(Command::Expire);
        assert_eq!(
            replica.room("r").participants.get(&before.identity),
            returns.then_some(&before)
        );
    }
}

#[test]
fn participant_without_signalling_cannot_move_to_another_room() {
    let command = Command::MoveParticipant {
        room: "r".into(),
        identity: "obs".into(),
        destination: Box::new(fixture::create("other")),
    };
    assert!(matches!(
        with_encoder().refused(command),
        Rejection::NotPermitted(_)
    ));
}

#[test]
fn single_region_records_a_removal_only_for_a_client_that_has_yet_to_resume() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(join("r", "b", 2));
    lose(&mut replica, NodeId(1));
    replica.done(Command::DeleteRoom { room: "r".into() });
    let reason = |identity: &str, sid: &str| {
        replica
            .state
            .removal_reason("r".into(), identity.into(), sid.into())
    };
    assert_eq!(reason("a", "PA_a"), Some(LeaveReason::RoomDeleted));
    assert_eq!(reason("a", "PA_later"), None);
    assert_eq!(reason("b", "PA_b"), None);
}
