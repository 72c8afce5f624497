//! Tests proposals, replication, restarts and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_model::command::{Command, Join, Origin, Outcome, ParticipantUpdate, Rejection};
use flotilla_model::id::{NodeId, RoomName, UnixMillis};
use flotilla_model::participant::Client;
use flotilla_model::permission::Permission;
use flotilla_raft::ProposeError;

use crate::harness::{Cluster, Node, create, eventually, has_room, refused, request, voters};

#[tokio::test]
async fn every_node_proposes_and_reads_its_own_writes() {
    let cluster = Cluster::of(3, |_| {}).await;
    let mut times = Vec::new();
    for (id, node) in &cluster.nodes {
        let name = format!("by-{id}");
        let reply = node.propose(create(&name)).await.expect("applied");
        let Outcome::Room(room) = reply.outcome else {
            panic!("{reply:?}");
        };
        times.push(room.created_at);
        assert!(has_room(&node.group.state(), &name), "not in its own state");
    }
    assert!(times.is_sorted() && times[0] > UnixMillis(0));
    for node in cluster.nodes.values() {
        let state = node.read().await.expect("readable");
        assert_eq!(state.rooms.len(), 3);
    }
    cluster.await_equal().await;
}

#[tokio::test]
async fn command_rejected_by_the_state_machine_returns_an_error_whichever_node_proposed_it() {
    let cluster = Cluster::of(3, |_| {}).await;
    for node in cluster.nodes.values() {
        let command = Command::SetRoomMetadata {
            room: RoomName::from("nowhere"),
            metadata: String::new(),
        };
        let error = refused(node.propose(command).await);
        assert!(matches!(error, ProposeError::Rejected(_)), "{error}");
    }
}

#[tokio::test]
async fn concurrent_proposals_are_batched_into_few_entries() {
    let cluster = Cluster::of(3, |_| {}).await;
    let before = cluster.any().group.status().last_log.expect("a log");
    let mut writers = tokio::task::JoinSet::new();
    for (id, node) in &cluster.nodes {
        for n in 0..300 {
            let group = node.group.clone();
            let name = format!("{id}-{n}");
            writers.spawn(async move { group.propose(request(), create(&name)).await });
        }
    }
    while let Some(written) = writers.join_next().await {
        written.expect("no panic").expect("applied");
    }
    cluster.await_equal().await;
    assert_eq!(cluster.any().group.state().rooms.len(), 900);
    let entries = cluster.any().group.status().last_log.expect("a log") - before;
    assert!(entries < 300, "{entries} entries for 900 commands");
}

#[tokio::test]
async fn state_survives_a_full_cluster_restart() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    for n in 0..20 {
        let name = format!("room-{n}");
        cluster.any().propose(create(&name)).await.expect("applied");
    }
    let id = cluster.any().group.cluster_id();
    let before = cluster.any().read().await.expect("readable");
    for node in 1..=3 {
        cluster.kill(node);
    }
    for node in 1..=3 {
        cluster.start(node).await;
        assert!(cluster.nodes[&node].group.is_member());
        assert_eq!(cluster.nodes[&node].group.cluster_id(), id);
    }
    let after = cluster.any().read().await.expect("readable");
    assert_eq!(after.rooms.len(), before.rooms.len());
    assert!(after.revision >= before.revision);
    let reply = cluster.nodes[&2].propose(create("afterwards")).await;
    reply.expect("applied");
    cluster.await_equal().await;
}

#[tokio::test]
async fn restarted_node_restores_its_state_from_the_snapshot() {
    let mut cluster = Cluster::of(1, |config| {
        config.snapshot_entries = 20;
        config.retained_entries = 5;
    })
    .await;
    for n in 0..100 {
        let name = format!("room-{n}");
        cluster.any().propose(create(&name)).await.expect("applied");
    }
    eventually("a snapshot is built and the log purged", || {
        let status = cluster.any().group.status();
        status.snapshot.is_some() && status.purged.is_some()
    })
    .await;
    let before = cluster.any().group.state();
    cluster.kill(1);
    cluster.start(1).await;
    let after = cluster.any().read().await.expect("readable");
    assert_eq!(after.rooms.len(), before.rooms.len());
    assert_eq!(after.revision, before.revision);
}

#[tokio::test]
async fn log_is_purged_when_it_exceeds_the_byte_limit() {
    let cluster = Cluster::of(1, |config| {
        config.snapshot_bytes = 1 << 20;
        config.retained_bytes = 2 << 20;
    })
    .await;
    let node = cluster.any();
    node.propose(create("large")).await.expect("applied");
    for n in 0..30 {
        let metadata = Command::SetRoomMetadata {
            room: RoomName::from("large"),
            metadata: format!("{n}").repeat(250_000),
        };
        node.propose(metadata).await.expect("applied");
    }
    eventually("most of the log is gone", || {
        let status = node.group.status();
        status.purged.is_some_and(|purged| purged.index > 20)
    })
    .await;
}

/// Registers a node, creates a room and joins the participant `identity`.
async fn join_room(cluster: &Cluster, identity: &str) {
    let node = cluster.any();
    let record = flotilla_model::cluster::Node {
        region: "default".into(),
        cluster_address: node.address.clone(),
        ..flotilla_model::fixture::node(node.id.0)
    };
    node.propose(Command::PutNode(record))
        .await
        .expect("applied");
    node.propose(create("call")).await.expect("applied");
    let join = Join {
        room: "call".into(),
        create: None,
        setup: None,
        sid: "PA_1".into(),
        identity: identity.into(),
        owner: None,
        audience_after: None,
        is_spread: None,
        name: String::new(),
        metadata: String::new(),
        attributes: BTreeMap::new(),
        kind: 0,
        kind_details: Vec::new(),
        permission: Permission {
            can_subscribe: true,
            can_publish: true,
            can_publish_data: true,
            can_publish_sources: BTreeSet::new(),
            hidden: false,
            recorder: false,
            can_update_metadata: true,
            agent: false,
            can_subscribe_metrics: false,
            can_manage_agent_session: None,
        },
        token_issued_at: UnixMillis(0),
        auto_subscribe: true,
        client: Client::default(),
        home: node.id,
    };
    let joined = node.propose(Command::Join(Box::new(join))).await;
    joined.expect("applied");
}

fn rename(name: &str) -> Command {
    Command::UpdateParticipant {
        room: "call".into(),
        identity: "ann".into(),
        update: ParticipantUpdate {
            name: Some(name.to_owned()),
            ..ParticipantUpdate::default()
        },
    }
}

#[tokio::test]
async fn raft_proposal_is_rejected_unless_from_the_participants_current_home_and_session() {
    let cluster = Cluster::of(1, |_| {}).await;
    join_room(&cluster, "ann").await;
    let node = cluster.any();
    for (sid, home, expected) in [
        ("PA_1", NodeId(7), Some(Rejection::StaleEpoch)),
        ("PA_0", node.id, Some(Rejection::StaleSession)),
        ("PA_1", node.id, None),
    ] {
        let sid = sid.into();
        let group = node.group.with_origin(Origin { sid, home });
        let result = group.propose(request(), rename("Ann")).await;
        assert_eq!(result.err(), expected.map(ProposeError::Rejected));
    }
}

#[tokio::test]
async fn update_that_would_change_nothing_succeeds_without_a_new_raft_log_entry() {
    let cluster = Cluster::of(1, |_| {}).await;
    join_room(&cluster, "ann").await;
    let group = cluster.any().group.clone();
    let propose_rename = |name| group.propose_unless_noop(request(), rename(name));
    let first = propose_rename("Ann").await.expect("applied");
    let revision = group.state().revision;
    for _ in 0..100 {
        assert_eq!(propose_rename("Ann").await, Ok(first.clone()));
    }
    assert_eq!(group.state().revision, revision);
    assert_ne!(propose_rename("Anna").await, Ok(first));
    assert_eq!(group.state().revision.0, revision.0 + 1);
}

#[tokio::test]
async fn new_and_lagging_nodes_catch_up_by_snapshot() {
    let mut cluster = Cluster::of(2, |config| {
        config.snapshot_entries = 50;
        config.retained_entries = 10;
    })
    .await;
    cluster.start(3).await;
    let seeds = [cluster.nodes[&2].address.clone()];
    cluster.nodes[&3].join(&seeds).await.expect("joins");
    cluster.await_voters(3).await;
    cluster.kill(3);
    for n in 0..300 {
        let name = format!("room-{n}");
        cluster.any().propose(create(&name)).await.expect("applied");
    }
    let leader = cluster.leader().await;
    eventually("the log is purged", || {
        let status = cluster.nodes[&leader].group.status();
        status.purged.is_some_and(|purged| purged.index > 100)
    })
    .await;
    // Node 3 is lagging and node 4 is new.
    cluster.start(3).await;
    cluster.start(4).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    cluster.nodes[&4].join(&seeds).await.expect("joins");
    for id in [3, 4] {
        let node = &cluster.nodes[&id];
        eventually("the node has all rooms", || {
            node.group.state().rooms.len() == 300
        })
        .await;
        assert!(node.group.status().snapshot.is_some());
    }
    cluster.await_equal().await;
}

#[tokio::test]
async fn empty_room_expires_on_all_nodes_after_its_timeout() {
    let cluster = Cluster::of(3, |_| {}).await;
    let mut command = create("short");
    if let Command::CreateRoom(create) = &mut command {
        create.options.empty_timeout_ms = 200;
    }
    let node = &cluster.nodes[&2];
    node.propose(command).await.expect("applied");
    let mut feed = node.group.feed();
    assert!(has_room(feed.start(), "short"));
    let closed = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            let change = feed.next().await.expect("no lag");
            if !has_room(&change.state, "short") {
                return change;
            }
        }
    });
    let closed = closed.await.expect("in time");
    let opened = feed.start().rooms[&RoomName::from("short")].created_at;
    assert!(closed.at.0 >= opened.0 + 200, "closed before its time");
    cluster.await_equal().await;
}

/// Creates rooms with one log entry each.
async fn create_rooms(node: &Node, prefix: &str, count: usize) {
    for number in 0..count {
        node.propose(create(&format!("{prefix}{number}")))
            .await
            .expect("applied");
    }
}

#[tokio::test]
async fn learner_gets_entries_late_unless_it_reads() {
    let cluster = Cluster::of(4, |_| {}).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let (_, learner) = cluster
        .nodes
        .iter()
        .find(|(id, _)| !voters(leader).contains(id))
        .expect("one learner");
    // One request must end by itself, although heartbeats keep changing the learner's metrics.
    learner.group.expedite();
    let mut delayed = 0;
    for round in 0.. {
        assert!(round < 100, "the learner stays expedited");
        let prefix = format!("early{round}-");
        create_rooms(leader, &prefix, 3).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        delayed += usize::from(!has_room(&learner.group.state(), &format!("{prefix}2")));
        if delayed == 3 {
            break;
        }
    }
    let mut missed = 0;
    for round in 0..20 {
        let prefix = format!("{round}-");
        create_rooms(leader, &prefix, 3).await;
        missed += usize::from(!has_room(&learner.group.state(), &format!("{prefix}0")));
        assert!(has_room(
            &learner.read().await.expect("readable"),
            &format!("{prefix}2")
        ));
    }
    assert!(missed >= 5, "only {missed} rounds were delayed");
    create_rooms(leader, "unread", 3).await;
    cluster.await_equal().await;
}
