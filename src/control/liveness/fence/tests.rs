//! Tests that a node stops serving when its lease expires, and recovers afterwards.

use flotilla_model::command::Command;

use super::*;
use crate::fixture::{World, table_with_replies_at, view};
use crate::liveness::table::LivenessTable;

const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);
const LOST_AFTER: Duration = Duration::from_secs(10);

const fn config() -> GuardConfig {
    GuardConfig {
        node: NodeId(2),
        boot: BootId(1),
        failure_timeout: FAILURE_TIMEOUT,
        lost_after: LOST_AFTER,
    }
}

/// Calls `Guard::tick` on a node that has had no direct response from the leader for `since`. Node
/// 3 still responds. `echoed` is the age of the leader's last detoured response, if any.
fn tick(since: Duration, echoed: Option<Duration>) -> Action {
    let start = Instant::now();
    let now = start + since;
    let leader = NodeId(1);
    let other = NodeId(3);
    let mut liveness = table_with_replies_at(start, [leader, other]);
    let world = World::new();
    let mut guard = Guard::new(config(), Lease::new(start), start);
    let voters = BTreeSet::from([leader, NodeId(2), other]);
    // The node starts with a valid lease.
    guard.tick(&view(start, &liveness, &voters, &world.state));
    assert!(guard.finish_recovery(&view(start, &liveness, &voters, &world.state)));
    let mut at = start;
    let mut action = Action::None;
    while at < now && action == Action::None {
        at += FAILURE_TIMEOUT / 5;
        liveness.record_reply(other, BootId(1), at, HealthFault::None, at);
        if echoed.is_some_and(|echoed| at + echoed <= now) {
            liveness.record_link_message(leader, BootId(1), Some(at), at);
        }
        action = guard.tick(&view(at, &liveness, &voters, &world.state));
    }
    action
}

#[test]
fn lease_stays_valid_when_the_leader_is_reachable_only_by_a_detour() {
    assert_eq!(tick(FAILURE_TIMEOUT / 2, None), Action::None);
    assert_eq!(tick(LOST_AFTER, Some(FAILURE_TIMEOUT)), Action::None);
    assert!(matches!(tick(LOST_AFTER, None), Action::Expired(_)));
    let late = Some(LOST_AFTER - FAILURE_TIMEOUT);
    assert!(matches!(tick(LOST_AFTER, late), Action::Expired(_)));
}

#[test]
fn lease_ends_before_the_leader_gives_up_and_within_a_freeze() {
    for lost_after in [LOST_AFTER, FAILURE_TIMEOUT * 4] {
        let start = Instant::now();
        let voters = BTreeSet::from([1, 2, 3, 4, 5].map(NodeId));
        let mut liveness = table_with_replies_at(start, [1, 3, 4, 5].map(NodeId));
        let world = World::new();
        let lease = Lease::new(start);
        let config = GuardConfig {
            lost_after,
            ..config()
        };
        let mut guard = Guard::new(config, lease.clone(), start);
        assert!(guard.finish_recovery(&view(start, &liveness, &voters, &world.state)));
        // Only the leader, node 1, stops answering.
        let mut at = start;
        while lease.holds(at) {
            for node in [3, 4, 5].map(NodeId) {
                liveness.record_reply(node, BootId(1), at, HealthFault::None, at);
            }
            guard.tick(&view(at, &liveness, &voters, &world.state));
            assert!(!lease.holds(at + FAILURE_TIMEOUT), "a freeze would end it");
            at += FAILURE_TIMEOUT / 5;
        }
        assert_eq!(at - start, lost_after * 9 / 10);
    }
}

/// An isolated node asks its clients to resume elsewhere at most twice per lease expiry.
#[test]
fn node_asks_its_clients_to_reconnect_elsewhere_3_seconds_after_its_lease_expires() {
    let start = Instant::now();
    let leader = NodeId(1);
    let other = NodeId(3);
    let voters = BTreeSet::from([leader, NodeId(2), other]);
    let world = World::new();
    let mut guard = Guard::new(config(), Lease::new(start), start);
    let tick = |at: Duration, answers: bool, guard: &mut Guard| {
        let now = start + at;
        let heard = if answers { now } else { start };
        let mut liveness = LivenessTable::default();
        for node in [leader, other] {
            liveness.insert(node, start);
            liveness.record_reply(node, BootId(1), heard, HealthFault::None, heard);
        }
        let view = view(now, &liveness, &voters, &world.state);
        match guard.tick(&view) {
            Action::Read => assert!(guard.finish_recovery(&view)),
            action => return action,
        }
        Action::None
    };
    // Before its first lease, the node has no clients to redirect.
    assert_eq!(tick(FAILURE_TIMEOUT * 2, false, &mut guard), Action::None);
    assert_eq!(
        tick(FAILURE_TIMEOUT * 2 + REDIRECT_AFTER, false, &mut guard),
        Action::None
    );
    let begun = FAILURE_TIMEOUT * 3 + REDIRECT_AFTER;
    assert_eq!(tick(begun, true, &mut guard), Action::None);
    let expired = begun + FAILURE_TIMEOUT;
    assert!(matches!(
        tick(expired, false, &mut guard),
        Action::Expired(_)
    ));
    let away = expired + REDIRECT_AFTER;
    let before = away - Duration::from_millis(1);
    assert_eq!(tick(before, false, &mut guard), Action::None);
    assert_eq!(tick(away, false, &mut guard), Action::RedirectClients);
    assert_eq!(
        tick(away + FAILURE_TIMEOUT, false, &mut guard),
        Action::None
    );
    assert_eq!(
        tick(away + RETRY_INTERVAL, false, &mut guard),
        Action::RedirectClients
    );
    let stay = away + RETRY_INTERVAL * 2;
    assert_eq!(tick(stay, false, &mut guard), Action::None, "only twice");
    assert_eq!(tick(stay + FAILURE_TIMEOUT, true, &mut guard), Action::None);
    let again = stay + FAILURE_TIMEOUT * 2;
    assert!(matches!(tick(again, false, &mut guard), Action::Expired(_)));
    assert_eq!(
        tick(again + FAILURE_TIMEOUT, false, &mut guard),
        Action::None
    );
}

/// A node that was unhealthy must stay healthy for `HEALTHY_FOR` before it recovers. A node that
/// was only unreachable recovers at once.
#[test]
fn node_declared_lost_starts_renewing_its_lease_once_its_health_checks_pass() {
    for (cause, after) in [
        (LossCause::Unreachable, Duration::from_millis(50)),
        (LossCause::Stalled, HEALTHY_FOR),
    ] {
        let start = Instant::now();
        let leader = NodeId(1);
        let other = NodeId(3);
        let voters = BTreeSet::from([leader, NodeId(2), other]);
        let mut world = World::new();
        let mut guard = Guard::new(config(), Lease::new(start), start);
        let liveness = |at: Instant| {
            let mut liveness = LivenessTable::default();
            for node in [leader, other] {
                liveness.insert(node, start);
                liveness.record_reply(node, BootId(1), at, HealthFault::None, at);
            }
            liveness
        };
        let mut held = liveness(start);
        guard.tick(&view(start, &held, &voters, &world.state));
        assert!(guard.finish_recovery(&view(start, &held, &voters, &world.state)));
        held.set_own_fault(HealthFault::Disk);
        let unhealthy = guard.tick(&view(start, &held, &voters, &world.state));
        assert_eq!(unhealthy, Action::None, "not for long yet");
        world.apply(Command::node_lost(NodeId(2), BootId(1), cause));
        let lost = guard.tick(&view(start, &held, &voters, &world.state));
        assert!(matches!(lost, Action::Expired(_)), "{lost:?}");
        let tick = |guard: &mut Guard, at: Instant| {
            guard.tick(&view(at, &liveness(at), &voters, &world.state))
        };
        let first = tick(&mut guard, start);
        let later = tick(&mut guard, start + after);
        assert_eq!(later, Action::Read, "{cause:?}");
        let at_once = cause == LossCause::Unreachable;
        assert_eq!(first == Action::Read, at_once, "{cause:?}: {first:?}");
    }
}

#[test]
fn unhealthy_node_gives_up_its_lease_only_if_healthy_nodes_can_take_over() {
    use HealthFault::{Disk, None};
    for (others, expires) in [
        (&[][..], false),
        (&[Disk, Disk], false),
        (&[None, Disk], false),
        (&[None, None], true),
    ] {
        let start = Instant::now();
        let world = World::new();
        let others = || [1, 3].map(NodeId).into_iter().zip(others);
        let voters = others().map(|(node, _)| node).chain([NodeId(2)]).collect();
        let mut guard = Guard::new(config(), Lease::new(start), start);
        let mut liveness = LivenessTable::default();
        liveness.set_own_fault(Disk);
        let mut has_expired = false;
        for at in (0..300).map(|step| start + step * FAILURE_TIMEOUT / 5) {
            for (node, fault) in others() {
                liveness.insert(node, start);
                liveness.record_reply(node, BootId(1), at, *fault, at);
            }
            let view = view(at, &liveness, &voters, &world.state);
            match guard.tick(&view) {
                Action::Read => assert!(guard.finish_recovery(&view)),
                action => has_expired |= action == Action::Expired("unhealthy"),
            }
        }
        assert_eq!(has_expired, expires, "{voters:?}");
    }
}
