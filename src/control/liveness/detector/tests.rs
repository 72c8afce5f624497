//! Tests of failure detection for a node that the leader cannot reach directly.

use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::BootId;

use super::*;
use crate::fixture::{World, table_with_replies_at, view};
use crate::liveness::table::Finding;

const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);
const LOST_AFTER: Duration = Duration::from_secs(10);
const SUSPECT: NodeId = NodeId(2);
const WITNESS: NodeId = NodeId(3);

const CONFIG: FailureConfig = FailureConfig {
    failure_timeout: FAILURE_TIMEOUT,
    lost_after: LOST_AFTER,
};

/// Returns the leader's decision on node 2, which node 3 can still reach. `silent` is the age of
/// node 2's last direct message, and `reached` the age of its last detoured message.
fn decide(silent: Duration, reached: Option<Duration>) -> Vec<Step> {
    let start = Instant::now();
    let now = start + silent;
    let mut liveness = table_with_replies_at(start, [SUSPECT, WITNESS]);
    liveness.record_ping(WITNESS, BootId(1), now);
    if let Some(reached) = reached {
        liveness.record_link_message(SUSPECT, BootId(1), None, now - reached);
    }
    let world = World::new();
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let view = view(now, &liveness, &voters, &world.state);
    let mut detector = FailureDetector::new(NodeId(1), CONFIG);
    detector.tick(&View { now: start, ..view });
    let steps = detector.tick(&view);
    let [Step::IndirectPing { suspicion, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut suspicion = suspicion.clone();
    suspicion.findings.insert(WITNESS, Finding::Heard);
    detector.decide(&view, suspicion)
}

#[test]
fn node_reachable_through_a_detour_is_not_declared_lost() {
    let second = Duration::from_secs(1);
    let steps = decide(LOST_AFTER * 3, Some(second));
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
}

#[test]
fn node_that_only_the_leader_cannot_reach_is_declared_lost_only_if_the_outage_persists() {
    for reached in [None, Some(LOST_AFTER)] {
        let steps = decide(LOST_AFTER * 3, reached);
        assert!(
            matches!(
                steps[..],
                [Step::DeclareLost {
                    suspect: SUSPECT,
                    cause: LossCause::Unreachable,
                    ..
                }]
            ),
            "{steps:?}"
        );
    }
    let steps = decide(FAILURE_TIMEOUT * 2, None);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
}

/// Another voter fails to reach the suspected node. Before the leader decides, a message from that
/// node arrives through a detour.
#[test]
fn node_that_misses_pings_is_not_declared_lost_while_its_messages_arrive() {
    let start = Instant::now();
    let now = start + FAILURE_TIMEOUT * 2;
    let mut liveness = table_with_replies_at(start, [SUSPECT, WITNESS]);
    liveness.record_ping(WITNESS, BootId(1), now);
    let world = World::new();
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let mut detector = FailureDetector::new(NodeId(1), CONFIG);
    let state = &world.state;
    let all = &voters;
    detector.tick(&view(start, &liveness, all, state));
    let steps = detector.tick(&view(now, &liveness, all, state));
    let [Step::IndirectPing { suspicion, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut suspicion = suspicion.clone();
    suspicion.findings.insert(WITNESS, Finding::Silent);
    let steps = detector.decide(&view(now, &liveness, all, state), suspicion.clone());
    assert!(matches!(steps[..], [Step::DeclareLost { .. }]), "{steps:?}");
    liveness.record_link_message(SUSPECT, BootId(1), None, now - FAILURE_TIMEOUT / 2);
    let steps = detector.decide(&view(now, &liveness, all, state), suspicion);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
    detector.allow_recheck(SUSPECT);
    liveness.record_link_message(SUSPECT, BootId(1), None, now - FAILURE_TIMEOUT / 4);
    assert!(
        detector.tick(&view(now, &liveness, all, state)).is_empty(),
        "it lives"
    );
}

/// A lost node registers again, and the leader applies that entry before the node's first ping
/// arrives.
#[test]
fn lost_node_that_rejoins_is_not_immediately_declared_lost_again() {
    let start = Instant::now();
    let back = start + LOST_AFTER * 2;
    let mut liveness = table_with_replies_at(start, [SUSPECT, WITNESS]);
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let mut world = World::new();
    let serving = (*world.state.nodes[&SUSPECT]).clone();
    world.apply(Command::node_lost(
        SUSPECT,
        serving.boot,
        LossCause::Unreachable,
    ));
    let lost = world.state.clone();
    world.apply(Command::PutNode(serving));
    let mut detector = FailureDetector::new(NodeId(1), CONFIG);
    detector.tick(&view(start, &liveness, &voters, &lost));
    liveness.record_ping(WITNESS, BootId(1), back);
    assert!(
        detector
            .tick(&view(back, &liveness, &voters, &lost))
            .is_empty()
    );
    assert!(
        detector
            .tick(&view(back, &liveness, &voters, &world.state))
            .is_empty()
    );
    let soon = back + FAILURE_TIMEOUT / 3;
    assert!(
        detector
            .tick(&view(soon, &liveness, &voters, &world.state))
            .is_empty()
    );
    let later = back + FAILURE_TIMEOUT;
    liveness.record_ping(WITNESS, BootId(1), later);
    let steps = detector.tick(&view(later, &liveness, &voters, &world.state));
    assert!(
        matches!(steps[..], [Step::IndirectPing { .. }]),
        "{steps:?}"
    );
}

/// The suspected node recovers from an expired lease. Pings that it missed before the recovery must
/// not get it declared lost.
#[test]
fn node_is_not_declared_lost_for_pings_that_it_missed_before_it_recovered() {
    let start = Instant::now();
    let now = start + FAILURE_TIMEOUT;
    let mut liveness = table_with_replies_at(start, [SUSPECT, WITNESS]);
    liveness.record_ping(WITNESS, BootId(1), now);
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let mut world = World::new();
    let before = world.state.clone();
    let boot = before.nodes[&SUSPECT].boot;
    let node = SUSPECT;
    world.apply(Command::NodeReturns { node, boot });
    let mut detector = FailureDetector::new(NodeId(1), CONFIG);
    detector.tick(&view(start, &liveness, &voters, &before));
    let steps = detector.tick(&view(now, &liveness, &voters, &before));
    let [Step::IndirectPing { suspicion, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut suspicion = suspicion.clone();
    suspicion.findings.insert(WITNESS, Finding::Silent);
    let declared = detector.decide(&view(now, &liveness, &voters, &before), suspicion.clone());
    let [Step::DeclareLost { epoch, cause, .. }] = declared[..] else {
        panic!("expected a loss: {declared:?}");
    };
    // Check that a `NodeLost` command from before the node's recovery is refused as stale.
    let refused = world.refuse(Command::NodeLost {
        node,
        boot: epoch.boot,
        returns: Some(epoch.returns),
        cause,
    });
    assert_eq!(refused, Rejection::StaleEpoch);
    let steps = detector.decide(&view(now, &liveness, &voters, &world.state), suspicion);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
    detector.allow_recheck(SUSPECT);
    let later = now + FAILURE_TIMEOUT / 4;
    liveness.record_ping(WITNESS, BootId(1), later);
    let steps = detector.tick(&view(later, &liveness, &voters, &world.state));
    assert!(steps.is_empty(), "{steps:?}");
}
