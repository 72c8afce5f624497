//! Tests of detours around failed links.

use super::*;

const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

fn peer(silent_ms: u64) -> Peer {
    Peer {
        silence: Duration::from_millis(silent_ms),
        is_gone: false,
        round_trip: Duration::from_millis(1),
    }
}

fn peers(silent_ms: &[(u64, u64)]) -> BTreeMap<NodeId, Peer> {
    let peers = silent_ms.iter();
    peers.map(|(id, ms)| (NodeId(*id), peer(*ms))).collect()
}

const NODE: NodeId = NodeId(2);
const VIA: NodeId = NodeId(3);

/// Returns a state in which packets and connections to node 2 are detoured through node 3.
fn detoured(now: Instant) -> Detours {
    let mut detours = Detours::new(FAILURE_TIMEOUT);
    let asked = detours.tick(now, &peers(&[(2, 300), (3, 50)]));
    assert_eq!(asked, [Step::IndirectPing(NODE, vec![VIA])]);
    let steps = detours.handle_ping_result(now, NODE, &[VIA]);
    assert_eq!(steps, [Step::Packets(NODE, Some(VIA))]);
    let steps = detours.tick(now, &peers(&[(2, 500), (3, 50)]));
    assert_eq!(steps, [Step::Connections(NODE, Some(VIA))]);
    detours
}

#[test]
fn link_failure_detours_media_packets_first_and_inter_node_tcp_connections_later() {
    let now = Instant::now();
    let mut detours = Detours::new(FAILURE_TIMEOUT);
    assert!(detours.tick(now, &peers(&[(2, 290), (3, 290)])).is_empty());
    let detours = detoured(now);
    assert_eq!(detours.routes().collect::<Vec<_>>(), [(NODE, VIA)]);
}

#[test]
fn detour_is_removed_once_the_direct_link_is_stable() {
    let mut now = Instant::now();
    let mut detours = detoured(now);
    for _ in 0..2 {
        // The link flaps: one ping arrives, then it is silent again.
        assert!(detours.tick(now, &peers(&[(2, 0), (3, 50)])).is_empty());
        now += HEALTHY_FOR / 2;
        let steps = detours.tick(now, &peers(&[(2, 260), (3, 50)]));
        assert!(
            steps
                .iter()
                .all(|step| matches!(step, Step::IndirectPing(..)))
        );
        detours.handle_ping_result(now, NODE, &[VIA]);
    }
    assert!(detours.tick(now, &peers(&[(2, 0), (3, 50)])).is_empty());
    now += HEALTHY_FOR;
    let steps = detours.tick(now, &peers(&[(2, 0), (3, 50)]));
    assert_eq!(
        steps,
        [Step::Packets(NODE, None), Step::Connections(NODE, None)]
    );
    assert_eq!(detours.routes().count(), 0);
}

#[test]
fn failed_indirect_ping_sets_no_detour_and_is_retried() {
    let now = Instant::now();
    let mut detours = Detours::new(FAILURE_TIMEOUT);
    let cut_off = peers(&[(2, 300), (3, 50)]);
    assert_eq!(detours.tick(now, &cut_off).len(), 1);
    assert!(detours.tick(now, &cut_off).is_empty(), "asked once");
    assert!(detours.handle_ping_result(now, NODE, &[]).is_empty());
    assert!(detours.tick(now, &cut_off).is_empty(), "not at once again");
    let steps = detours.tick(now + (FAILURE_TIMEOUT / PROBES_PER_TIMEOUT), &cut_off);
    assert_eq!(steps, [Step::IndirectPing(NODE, vec![VIA])]);
}

#[test]
fn detour_stops_using_a_node_that_cannot_reach_the_destination() {
    let now = Instant::now();
    let mut detours = detoured(now);
    let all = peers(&[(2, 900), (3, 50), (4, 50)]);
    let later = now + CONFIRM_INTERVAL;
    let asked = detours.tick(later, &all);
    assert_eq!(asked, [Step::IndirectPing(NODE, vec![VIA, NodeId(4)])]);
    let steps = detours.handle_ping_result(later, NODE, &[NodeId(4)]);
    let by_four = Some(NodeId(4));
    assert_eq!(
        steps,
        [
            Step::Packets(NODE, by_four),
            Step::Connections(NODE, by_four)
        ]
    );
    let later = later + CONFIRM_INTERVAL;
    assert_eq!(detours.tick(later, &all).len(), 1);
    let steps = detours.handle_ping_result(later, NODE, &[]);
    assert_eq!(
        steps,
        [Step::Packets(NODE, None), Step::Connections(NODE, None)]
    );
}

#[test]
fn detour_is_rechecked_immediately_when_its_next_hop_stops_responding() {
    let now = Instant::now();
    let mut detours = detoured(now);
    let steps = detours.tick(now, &peers(&[(2, 900), (3, 350), (4, 50)]));
    let asked = [
        Step::IndirectPing(NODE, vec![NodeId(4)]),
        Step::IndirectPing(VIA, vec![NodeId(4)]),
    ];
    assert_eq!(steps, asked);
}

#[test]
fn next_hop_candidates_are_sorted_by_rtt() {
    let mut all = peers(&[(2, 900), (4, 50), (5, 50)]);
    all.get_mut(&NodeId(4)).expect("there").round_trip = Duration::from_millis(9);
    let found = next_hops(&all, NODE, Duration::from_millis(300));
    assert_eq!(found, [NodeId(5), NodeId(4)]);
}

#[test]
fn crashed_or_removed_node_gets_no_detour() {
    let now = Instant::now();
    let mut detours = Detours::new(FAILURE_TIMEOUT);
    let mut dead = peers(&[(2, 900), (3, 50)]);
    dead.get_mut(&NODE).expect("there").is_gone = true;
    assert!(detours.tick(now, &dead).is_empty());
    let mut detours = detoured(now);
    let steps = detours.tick(now, &peers(&[(3, 50)]));
    assert_eq!(steps, [Step::Packets(NODE, None)]);
}
