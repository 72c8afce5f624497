//! Tests of self-fencing and recovery.

use flotilla_model::command::Command;

use super::*;
use crate::fixture::{World, heard_at, view};
use crate::liveness::table::SignBook;

const BOUND: Duration = Duration::from_millis(500);
const LOST_AFTER: Duration = Duration::from_secs(10);

const fn config() -> GuardConfig {
    GuardConfig {
        node: NodeId(2),
        boot: BootId(1),
        bound: BOUND,
        lost_after: LOST_AFTER,
    }
}

/// Runs a node for `since` with direct responses from node 3 only, and returns its first action.
/// Detoured responses from the leader stop `echoed` before the end.
fn look(since: Duration, echoed: Option<Duration>) -> Deed {
    let start = Instant::now();
    let now = start + since;
    let (leader, other) = (NodeId(1), NodeId(3));
    let mut signs = heard_at(start, [leader, other]);
    let world = World::new();
    let mut guard = Guard::new(config(), Lease::new(start), start);
    let voters = BTreeSet::from([leader, NodeId(2), other]);
    // The node starts with a valid lease.
    guard.look(&view(start, &signs, &voters, &world.state), Ailment::None);
    assert!(guard.returned(&view(start, &signs, &voters, &world.state)));
    let mut at = start;
    let mut deed = Deed::None;
    while at < now && deed == Deed::None {
        at += BOUND / 5;
        signs.answered(other, BootId(1), at, Ailment::None, at);
        if echoed.is_some_and(|echoed| at + echoed <= now) {
            signs.reached(leader, BootId(1), Some(at), at);
        }
        deed = guard.look(&view(at, &signs, &voters, &world.state), Ailment::None);
    }
    deed
}

#[test]
fn detoured_contact_with_the_leader_keeps_the_lease() {
    assert_eq!(look(BOUND / 2, None), Deed::None);
    assert_eq!(look(LOST_AFTER, Some(BOUND)), Deed::None);
    assert!(matches!(look(LOST_AFTER, None), Deed::Lapsed(_)));
    let late = Some(LOST_AFTER - BOUND);
    assert!(matches!(look(LOST_AFTER, late), Deed::Lapsed(_)));
}

/// An isolated node asks its clients to resume elsewhere at most twice per lease expiry.
#[test]
fn clients_are_redirected_while_the_lease_stays_expired() {
    let start = Instant::now();
    let (leader, other) = (NodeId(1), NodeId(3));
    let voters = BTreeSet::from([leader, NodeId(2), other]);
    let world = World::new();
    let mut guard = Guard::new(config(), Lease::new(start), start);
    let look = |at: Duration, answers: bool, guard: &mut Guard| {
        let now = start + at;
        let heard = if answers { now } else { start };
        let mut signs = SignBook::default();
        for node in [leader, other] {
            signs.insert(node, start);
            signs.answered(node, BootId(1), heard, Ailment::None, heard);
        }
        let view = view(now, &signs, &voters, &world.state);
        match guard.look(&view, Ailment::None) {
            Deed::Read => assert!(guard.returned(&view)),
            deed => return deed,
        }
        Deed::None
    };
    // Before its first lease, the node has no clients to redirect.
    assert_eq!(look(BOUND * 2, false, &mut guard), Deed::None);
    assert_eq!(look(BOUND * 2 + AWAY_AFTER, false, &mut guard), Deed::None);
    let begun = BOUND * 3 + AWAY_AFTER;
    assert_eq!(look(begun, true, &mut guard), Deed::None);
    let lapsed = begun + BOUND;
    assert!(matches!(look(lapsed, false, &mut guard), Deed::Lapsed(_)));
    let away = lapsed + AWAY_AFTER;
    let before = away - Duration::from_millis(1);
    assert_eq!(look(before, false, &mut guard), Deed::None);
    assert_eq!(look(away, false, &mut guard), Deed::SendAway);
    assert_eq!(look(away + BOUND, false, &mut guard), Deed::None);
    assert_eq!(look(away + AGAIN, false, &mut guard), Deed::SendAway);
    let stay = away + AGAIN * 2;
    assert_eq!(look(stay, false, &mut guard), Deed::None, "only twice");
    assert_eq!(look(stay + BOUND, true, &mut guard), Deed::None);
    let again = stay + BOUND * 2;
    assert!(matches!(look(again, false, &mut guard), Deed::Lapsed(_)));
    assert_eq!(look(again + BOUND, false, &mut guard), Deed::None);
}

/// Recovery is delayed only if the health fault was the cause of the loss.
#[test]
fn lost_node_recovers_once_it_is_healthy() {
    for (cause, after) in [
        (LossCause::Unreachable, Duration::from_millis(50)),
        (LossCause::Stalled, WELL_FOR),
    ] {
        let start = Instant::now();
        let (leader, other) = (NodeId(1), NodeId(3));
        let voters = BTreeSet::from([leader, NodeId(2), other]);
        let mut world = World::new();
        let mut guard = Guard::new(config(), Lease::new(start), start);
        let signs = |at: Instant| {
            let mut signs = SignBook::default();
            for node in [leader, other] {
                signs.insert(node, start);
                signs.answered(node, BootId(1), at, Ailment::None, at);
            }
            signs
        };
        let held = signs(start);
        guard.look(&view(start, &held, &voters, &world.state), Ailment::None);
        assert!(guard.returned(&view(start, &held, &voters, &world.state)));
        let unwell = guard.look(&view(start, &held, &voters, &world.state), Ailment::Disk);
        assert_eq!(unwell, Deed::None, "not for long yet");
        world.apply(Command::node_lost(NodeId(2), BootId(1), cause));
        let lost = guard.look(&view(start, &held, &voters, &world.state), Ailment::Disk);
        assert!(matches!(lost, Deed::Lapsed(_)), "{lost:?}");
        let look = |guard: &mut Guard, at: Instant| {
            guard.look(&view(at, &signs(at), &voters, &world.state), Ailment::None)
        };
        let first = look(&mut guard, start);
        let later = look(&mut guard, start + after);
        assert_eq!(later, Deed::Read, "{cause:?}");
        let at_once = cause == LossCause::Unreachable;
        assert_eq!(first == Deed::Read, at_once, "{cause:?}: {first:?}");
    }
}
