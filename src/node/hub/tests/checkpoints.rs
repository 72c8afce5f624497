//! What a node holds of sessions that are not its own.

use super::*;

/// Who kept a session's checkpoints for a while gets no newer ones.
#[tokio::test]
async fn a_node_that_keeps_a_session_no_more_forgets_its_keys() {
    let now = Instant::now();
    let (world, mut rooms) = three_nodes(&[]);
    let anna = world.participant("anna");
    let keeper = world.state.keepers(anna).next().expect("nodes serve");
    for (id, rooms) in (1..).map(NodeId).zip(&mut rooms) {
        rooms.receive(
            now,
            inbound(
                1,
                Body::Checkpoint(proto::Checkpoint {
                    room: "r".into(),
                    sid: anna.sid.0.clone(),
                    epoch: anna.epoch.0,
                    number: 7,
                    publisher: Bytes::from_static(b"keys"),
                    ..proto::Checkpoint::default()
                }),
            ),
        );
        // Former keepers are asked as well while a session is taken over.
        for (seconds, is_held) in [(0, true), (9, true), (10, id == NodeId(1) || id == keeper)] {
            let at = now + Duration::from_secs(seconds);
            rooms.forget_old(at);
            let held = rooms.held(at, &"r".into(), &anna.sid);
            let number = if is_held { 7 } else { 0 };
            assert_eq!(held.number, number, "node {id} after {seconds} s");
            assert_eq!(held.publisher.is_empty(), !is_held);
        }
    }
}

/// Node 3 holds a checkpoint of node 1, and gets none from any later home.
#[tokio::test]
async fn a_checkpoint_is_superseded_once_another_node_may_have_continued_from_it() {
    let is_superseded = |homes: &[u64], misses_events: bool| {
        let (now, mut world) = (Instant::now(), World::new());
        let _outlet = world.join("anna");
        let checkpoints = Arc::<crate::session::handover::Checkpoints>::default();
        let mut rooms = Rooms::new(NodeId(3), checkpoints.clone());
        rooms.restart(now, WALL, Arc::new(world.state.clone()));
        checkpoints.put(proto::Checkpoint {
            sid: "PA_anna".into(),
            epoch: world.participant("anna").epoch.0,
            ..proto::Checkpoint::default()
        });
        for home in homes {
            let moves = vec![world.to("anna", *home)];
            let change = world.apply(Command::Rehome { moves });
            if !misses_events {
                rooms.pass_on(now, WALL, &change);
            }
        }
        if misses_events {
            rooms.restart(now, WALL, Arc::new(world.state.clone()));
        }
        let held = checkpoints.get(&"PA_anna".into());
        held.expect("it is kept").is_superseded()
    };
    assert!(!is_superseded(&[3], false));
    assert!(!is_superseded(&[1, 3], false), "node 1 had a new epoch");
    assert!(is_superseded(&[2, 3], false));
    assert!(is_superseded(&[2, 3], true));
    assert!(!is_superseded(&[], true));
}
