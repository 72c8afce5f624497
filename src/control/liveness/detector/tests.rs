//! Tests of failure detection for a node that the leader cannot reach directly.

use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::BootId;

use super::*;
use crate::fixture::{World, heard_at, view};
use crate::liveness::table::Finding;

const BOUND: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(10);
const SUSPECT: NodeId = NodeId(2);
const WITNESS: NodeId = NodeId(3);

const CONFIG: FailureConfig = FailureConfig {
    bound: BOUND,
    patience: PATIENCE,
};

/// Returns the leader's decision on node 2, which witness 3 reaches. `silent` and `reached` are the
/// ages of its last direct and detoured messages.
fn decide(silent: Duration, reached: Option<Duration>) -> Vec<Step> {
    let start = Instant::now();
    let now = start + silent;
    let mut signs = heard_at(start, [SUSPECT, WITNESS]);
    signs.heard(WITNESS, BootId(1), now);
    if let Some(reached) = reached {
        signs.reached(SUSPECT, BootId(1), None, now - reached);
    }
    let world = World::new();
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let view = view(now, &signs, &voters, &world.state);
    let mut judge = Judge::new(NodeId(1), CONFIG);
    judge.look(&View { now: start, ..view });
    let steps = judge.look(&view);
    let [Step::Ask { case, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut case = case.clone();
    case.findings.insert(WITNESS, Finding::Heard);
    judge.judge(&view, case)
}

#[test]
fn node_reachable_through_a_detour_is_not_declared_lost() {
    let second = Duration::from_secs(1);
    let steps = decide(PATIENCE * 3, Some(second));
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
}

#[test]
fn node_unreachable_from_only_the_leader_is_lost_after_the_long_timeout() {
    for reached in [None, Some(PATIENCE)] {
        let steps = decide(PATIENCE * 3, reached);
        assert!(
            matches!(
                steps[..],
                [Step::Condemn {
                    suspect: SUSPECT,
                    cause: LossCause::Unreachable,
                    ..
                }]
            ),
            "{steps:?}"
        );
    }
    let steps = decide(BOUND * 2, None);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
}

/// A witness reports the suspect as silent, but detoured traffic arrives before the leader decides.
#[test]
fn detoured_traffic_overrides_an_earlier_witness_result() {
    let start = Instant::now();
    let now = start + BOUND * 2;
    let mut signs = heard_at(start, [SUSPECT, WITNESS]);
    signs.heard(WITNESS, BootId(1), now);
    let world = World::new();
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let mut judge = Judge::new(NodeId(1), CONFIG);
    let (state, all) = (&world.state, &voters);
    judge.look(&view(start, &signs, all, state));
    let steps = judge.look(&view(now, &signs, all, state));
    let [Step::Ask { case, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut case = case.clone();
    case.findings.insert(WITNESS, Finding::Silent);
    let steps = judge.judge(&view(now, &signs, all, state), case.clone());
    assert!(matches!(steps[..], [Step::Condemn { .. }]), "{steps:?}");
    signs.reached(SUSPECT, BootId(1), None, now - BOUND / 2);
    let steps = judge.judge(&view(now, &signs, all, state), case);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
    judge.settled(SUSPECT);
    signs.reached(SUSPECT, BootId(1), None, now - BOUND / 4);
    assert!(
        judge.look(&view(now, &signs, all, state)).is_empty(),
        "it lives"
    );
}

/// A lost node registers again, and the leader applies that entry before the node's first ping
/// arrives.
#[test]
fn silence_before_a_node_registers_again_is_ignored() {
    let start = Instant::now();
    let back = start + PATIENCE * 2;
    let mut signs = heard_at(start, [SUSPECT, WITNESS]);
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
    let mut judge = Judge::new(NodeId(1), CONFIG);
    judge.look(&view(start, &signs, &voters, &lost));
    signs.heard(WITNESS, BootId(1), back);
    assert!(judge.look(&view(back, &signs, &voters, &lost)).is_empty());
    assert!(
        judge
            .look(&view(back, &signs, &voters, &world.state))
            .is_empty()
    );
    let soon = back + BOUND / 3;
    assert!(
        judge
            .look(&view(soon, &signs, &voters, &world.state))
            .is_empty()
    );
    let later = back + BOUND;
    signs.heard(WITNESS, BootId(1), later);
    let steps = judge.look(&view(later, &signs, &voters, &world.state));
    assert!(matches!(steps[..], [Step::Ask { .. }]), "{steps:?}");
}

/// The suspect recovers from an expired lease. Earlier silence and witness results must not get it
/// declared lost.
#[test]
fn witness_results_from_an_earlier_liveness_epoch_are_ignored() {
    let start = Instant::now();
    let now = start + BOUND;
    let mut signs = heard_at(start, [SUSPECT, WITNESS]);
    signs.heard(WITNESS, BootId(1), now);
    let voters = BTreeSet::from([NodeId(1), SUSPECT, WITNESS]);
    let mut world = World::new();
    let before = world.state.clone();
    let boot = before.nodes[&SUSPECT].boot;
    let node = SUSPECT;
    world.apply(Command::NodeReturns { node, boot });
    let mut judge = Judge::new(NodeId(1), CONFIG);
    judge.look(&view(start, &signs, &voters, &before));
    let steps = judge.look(&view(now, &signs, &voters, &before));
    let [Step::Ask { case, .. }] = &steps[..] else {
        panic!("expected an indirect ping: {steps:?}");
    };
    let mut case = case.clone();
    case.findings.insert(WITNESS, Finding::Silent);
    let condemned = judge.judge(&view(now, &signs, &voters, &before), case.clone());
    let [Step::Condemn { epoch, cause, .. }] = condemned[..] else {
        panic!("expected a loss: {condemned:?}");
    };
    // The loss is proposed after the node's return, so its epoch is stale.
    let refused = world.refuse(Command::NodeLost {
        node,
        boot: epoch.boot,
        returns: Some(epoch.returns),
        cause,
        successor: None,
    });
    assert_eq!(refused, Rejection::StaleEpoch);
    let steps = judge.judge(&view(now, &signs, &voters, &world.state), case);
    assert!(matches!(steps[..], [Step::Pause(SUSPECT)]), "{steps:?}");
    judge.settled(SUSPECT);
    let later = now + BOUND / 4;
    signs.heard(WITNESS, BootId(1), later);
    let steps = judge.look(&view(later, &signs, &voters, &world.state));
    assert!(steps.is_empty(), "{steps:?}");
}
