//! Tests the check of a data directory, and recovery from a survivor's log.

use std::process::Command;

use flotilla_model::id::NodeId;
use flotilla_raft::{Channels, Image, Mismatch, Objection, PendingRecovery};

use crate::harness::{Cluster, create, eventually, has_room, voters};

async fn verify(cluster: &Cluster, id: u64) -> Result<(), Mismatch> {
    let group = cluster.nodes[&id].group.clone();
    let verified = async move { group.verify_at_start(Vec::new()).await };
    cluster.nodes[&id].on(verified).await
}

/// Reads the log of a stopped node, and asks the others whether it may replace the group.
async fn check(cluster: &Cluster, id: u64) -> Result<(Image, Vec<NodeId>), Objection> {
    let config = cluster.config(id, "unused:1");
    let read = Image::read(&config).await.expect("readable");
    let mut image = read.expect("in a cluster");
    let channels = Channels::new(cluster.tls.clone());
    let unreachable_voters = image.check(&config, &channels, Vec::new(), true).await?;
    Ok((image, unreachable_voters))
}

#[tokio::test]
async fn removed_node_and_older_copy_of_a_data_directory_are_mismatches() {
    let mut cluster = Cluster::of(4, |_| {}).await;
    let leader = cluster.leader().await;
    let id = cluster.follower().await;
    let data = cluster.data(id);
    let copy = cluster.data(9);
    cluster.stop(id).await;
    let copied = Command::new("cp").arg("-r").args([&data, &copy]).status();
    assert!(copied.expect("cp runs").success());
    cluster.start(id).await;
    assert_eq!(verify(&cluster, id).await, Ok(()));
    cluster.nodes[&id]
        .propose(create("later"))
        .await
        .expect("applied");
    let group = cluster.nodes[&leader].group.clone();
    eventually("the leader has all acknowledgements", || {
        group.status().members.iter().all(|one| one.lag == Some(0))
    })
    .await;
    cluster.wipe(id).await;
    std::fs::rename(copy, data).expect("moves");
    // The leader must not reach the copy, as it does not before a node's check.
    cluster.forget_address(id);
    let mut config = cluster.config(id, "unused:1");
    let stored = Image::read(&config)
        .await
        .expect("readable")
        .expect("a log");
    config.address = stored.origin.members[&NodeId(id)].address.clone();
    cluster.start_with(id, |own| *own = config).await;
    let verified = verify(&cluster, id).await;
    assert!(
        matches!(verified, Err(Mismatch::RolledBack { .. })),
        "{verified:?}"
    );
    let removed = async move { group.remove_node(NodeId(id)).await };
    cluster.nodes[&leader].on(removed).await.expect("removed");
    assert_eq!(verify(&cluster, id).await, Err(Mismatch::Removed));
}

#[tokio::test]
async fn recovered_survivor_keeps_its_rooms_and_supersedes_the_former_majority() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.nodes[&1]
        .propose(create("kept"))
        .await
        .expect("applied");
    cluster.await_equal().await;
    let address = cluster.nodes[&1].address.clone();
    cluster.stop(1).await;
    cluster.nodes[&2].read().await.expect("a leader");
    let objection = check(&cluster, 1).await.err();
    assert!(
        matches!(objection, Some(Objection::Quorum { .. })),
        "{objection:?}"
    );
    cluster.stop(3).await;
    assert_eq!(check(&cluster, 1).await.err(), Some(Objection::Majority));
    cluster.stop(2).await;
    let (image, unreachable_voters) = check(&cluster, 1).await.expect("no objection");
    assert_eq!(unreachable_voters, [NodeId(2), NodeId(3)]);
    std::fs::remove_dir_all(cluster.data(1)).expect("removed");
    let config = cluster.config(1, &address);
    image.install(&config).await.expect("written");
    for id in 1..=4 {
        cluster.start(id).await;
    }
    cluster.nodes[&4].join(&[address]).await.expect("joins");
    cluster.nodes[&4]
        .propose(create("new"))
        .await
        .expect("applied");
    assert!(has_room(&cluster.nodes[&4].group.state(), "kept"));
    eventually("the new node votes", || {
        voters(&cluster.nodes[&1]) == [1, 4]
    })
    .await;
    assert_eq!(verify(&cluster, 4).await, Ok(()));
    for id in [2, 3] {
        let superseded = Mismatch::Superseded(NodeId(1));
        assert_eq!(verify(&cluster, id).await, Err(superseded));
        assert!(!has_room(&cluster.nodes[&id].group.state(), "new"));
    }
}

#[tokio::test]
async fn longer_log_of_an_older_term_is_not_recovered() {
    let mut cluster = Cluster::of(4, |_| {}).await;
    cluster.await_equal().await;
    let voters = voters(&cluster.nodes[&1]);
    let learner = (1..=4).find(|id| !voters.contains(id)).expect("a learner");
    for id in &voters {
        cluster.stop(*id).await;
    }
    let config = cluster.config(voters[0], "unused:1");
    let mut image = Image::read(&config)
        .await
        .expect("readable")
        .expect("a log");
    image.origin.term = 0;
    image.origin.index += 6;
    let checked = image
        .check(
            &config,
            &Channels::new(cluster.tls.clone()),
            Vec::new(),
            true,
        )
        .await;
    assert_eq!(checked, Err(Objection::Newer(NodeId(learner))));
}

#[tokio::test]
async fn pending_recovery_is_void_once_the_former_majority_has_written() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.await_equal().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let (image, silent) = check(&cluster, 1).await.expect("no objection");
    let mut config = cluster.config(1, "unused:1");
    config.clock_skew_max = std::time::Duration::ZERO;
    let pending = PendingRecovery {
        former: image.origin,
        at: config.clock.now(),
    };
    let tls = cluster.tls.clone();
    let check_again = async || {
        pending
            .check(&config, &Channels::new(tls.clone()), Vec::new())
            .await
    };
    assert_eq!(check_again().await, Ok(silent));
    for id in [2, 3] {
        cluster.start(id).await;
    }
    cluster.nodes[&2]
        .propose(create("later"))
        .await
        .expect("applied");
    assert!(check_again().await.is_err());
    cluster.stop(3).await;
    assert_eq!(check_again().await, Err(NodeId(2)), "also without a leader");
}
