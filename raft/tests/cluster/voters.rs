//! Tests voter replacement, node removal and leadership transfer.

use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use flotilla_raft::{ChangeError, Role};

use crate::harness::{
    Cluster, assert_contains, create, eventually, has_room, members, refused, voters,
};

#[tokio::test]
async fn a_dead_voter_is_replaced_by_a_live_learner() {
    let mut cluster = Cluster::new(|_| {});
    cluster.replace_after = Duration::from_millis(1500);
    cluster.grow(4).await;
    let leader = cluster.leader().await;
    let all = voters(&cluster.nodes[&leader]);
    let learner = (1..=4).find(|id| !all.contains(id)).expect("four nodes");
    let dead = *all.iter().find(|id| **id != leader).expect("three voters");
    cluster.kill(dead);
    let node = &cluster.nodes[&leader];
    eventually("the learner votes instead", || {
        let voters = voters(node);
        voters.contains(&learner) && !voters.contains(&dead)
    })
    .await;
    assert!(
        members(node).contains(&dead),
        "the dead voter stays a learner"
    );
    node.propose(create("after")).await.expect("applied");
    cluster.start(dead).await;
    let back = &cluster.nodes[&dead];
    eventually("it follows as a learner", || {
        has_room(&back.group.state(), "after") && back.group.status().role == Role::Learner
    })
    .await;
}

#[tokio::test]
async fn dead_voter_is_kept_when_no_learner_can_replace_it() {
    let mut cluster = Cluster::new(|_| {});
    cluster.replace_after = Duration::from_millis(300);
    cluster.grow(3).await;
    let follower = cluster.follower().await;
    cluster.kill(follower);
    let leader = &cluster.nodes[&cluster.leader().await];
    let silent = || {
        let status = leader.group.status();
        let dead = status.members.iter().find(|m| m.node.0 == follower);
        dead.and_then(|dead| dead.silent).unwrap_or_default()
    };
    eventually("the replacement timeout has passed", || {
        silent() > Duration::from_millis(1200)
    })
    .await;
    assert_eq!(voters(leader), [1, 2, 3]);
    leader.propose(create("after")).await.expect("applied");
}

#[tokio::test]
async fn leader_transfers_leadership_before_it_is_removed() {
    let cluster = Cluster::of(4, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let node = &cluster.nodes[&follower];
    let group = node.group.clone();
    node.on(async move { group.remove_node(NodeId(leader)).await })
        .await
        .expect("removed");
    eventually("three voters are left", || {
        let voters = voters(node);
        voters.len() == 3 && !voters.contains(&leader)
    })
    .await;
    assert!(!members(node).contains(&leader));
    let successor = node.group.status().leader.expect("a leader exists");
    assert_ne!(successor.0, leader);
    node.propose(create("after")).await.expect("applied");
}

#[tokio::test]
async fn invalid_node_removals_and_leadership_transfers_are_refused() {
    let cluster = Cluster::of(1, |_| {}).await;
    let node = cluster.any();
    for (change, parts) in [
        (1, ["only voter", "add another node"]),
        (9, ["node 9", "not a member"]),
    ] {
        let group = node.group.clone();
        let removed = node.on(async move { group.remove_node(NodeId(change)).await });
        let error = refused(removed.await);
        assert!(matches!(error, ChangeError::Refused(_)), "{error}");
        assert_contains(&error, &parts);
    }
    let group = node.group.clone();
    let transferred = node.on(async move { group.transfer_leader(NodeId(9)).await });
    assert_contains(&refused(transferred.await), &["node 9", "not a voter"]);
}

/// A node removal must wait briefly for an unreachable voter to return, instead of failing
/// immediately for lack of a quorum.
#[tokio::test]
async fn node_removal_waits_for_the_quorum_to_recover() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    let mut others = (1..=3).filter(|id| *id != leader);
    let removed = others.next().expect("two");
    let away = others.next().expect("two");
    loop {
        cluster.kill(away);
        let group = cluster.nodes[&leader].group.clone();
        eventually("the killed voter counts as dead", || {
            let members = group.status().members;
            let away = members.iter().find(|member| member.node.0 == away);
            away.and_then(|away| away.silent) > Some(Duration::from_millis(2500))
        })
        .await;
        let began = Instant::now();
        let node = group.clone();
        let removal = tokio::spawn(async move { node.remove_node(NodeId(removed)).await });
        cluster.start(away).await;
        let back = began.elapsed();
        match removal.await.expect("no panic") {
            Ok(()) => break,
            Err(error) => {
                assert_contains(&error, &["no majority", "bring the others back first"]);
                // On a slow machine, the killed voter may restart too late. Only that case
                // justifies a refused removal.
                assert!(back > Duration::from_millis(1500), "{error}");
            }
        }
    }
    eventually("two are left", || {
        let mut left = [leader, away];
        left.sort_unstable();
        voters(&cluster.nodes[&leader]) == left
    })
    .await;
}

#[tokio::test]
async fn leadership_is_transferred_to_the_requested_node() {
    let cluster = Cluster::of(3, |_| {}).await;
    for to in [2, 3, 1, 1] {
        // Request the leadership transfer on an arbitrary node, which need not be the leader.
        let node = cluster.any();
        let group = node.group.clone();
        node.on(async move { group.transfer_leader(NodeId(to)).await })
            .await
            .expect("handed over");
        assert_eq!(cluster.leader().await, to);
    }
}
