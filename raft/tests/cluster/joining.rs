//! Tests the checks and error messages of joining a cluster.

use std::time::Duration;

use flotilla_model::command::{Command, CreateRoom};
use flotilla_model::id::NodeId;
use flotilla_raft::{BootstrapError, GroupConfig, JoinError, ProposeError, Tls};
use flotilla_storage::{Identity, Storage};

use crate::harness::{
    Cluster, assert_contains, create, eventually, has_room, members, refused, voters,
};

#[tokio::test]
async fn join_with_a_wrong_cluster_secret_is_refused() {
    let mut cluster = Cluster::of(1, |_| {}).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    // The second node trusts the first one, which does not trust it.
    for others in [vec![], vec!["a secret of the tests".to_owned()]] {
        cluster.tls = Tls::from_secrets("another secret", &others);
        cluster.start(2).await;
        let error = refused(cluster.nodes[&2].join(&seeds).await);
        assert!(matches!(error, JoinError::WrongSecret { .. }), "{error}");
        assert_contains(&error, &["wrong cluster secret", &seeds[0]]);
        cluster.kill(2);
    }
}

#[tokio::test]
async fn nodes_with_different_secrets_replicate_if_each_accepts_both() {
    let mut cluster = Cluster::new(|_| {});
    cluster.tls = Tls::from_secrets("old", &["new".to_owned()]);
    cluster.grow(2).await;
    cluster.tls = Tls::from_secrets("new", &["old".to_owned()]);
    cluster.start(3).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    let third = &cluster.nodes[&3];
    third.join(&seeds).await.expect("joins");
    third.propose(create("room")).await.expect("applied");
}

#[tokio::test]
async fn join_with_a_node_id_in_use_is_refused() {
    let mut cluster = Cluster::of(2, |_| {}).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    // Start a second node with the id of a live member.
    let taken = cluster.nodes[&2].address.clone();
    let mut other = Cluster::new(|_| {});
    other.start(2).await;
    let error = refused(other.nodes[&2].join(&seeds).await);
    assert!(matches!(error, JoinError::DuplicateNode(_)), "{error}");
    assert_contains(&error, &["node id 2", &taken, "alive"]);
    // The join also fails when the seed itself has the duplicate id.
    let error = refused(other.nodes[&2].join(std::slice::from_ref(&taken)).await);
    assert_contains(&error, &["node id 2", "in use", &taken]);
    cluster.kill(2);
    // With one of two voters down, the join must still fail with a clear error.
    let error = refused(other.nodes[&2].join(&seeds).await);
    assert!(
        matches!(error, JoinError::Refused(_) | JoinError::Timeout { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn wiped_node_replaces_its_former_member_and_becomes_a_voter_again() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let created = cluster.any().propose(create("kept")).await;
    created.expect("applied");
    let wiped = cluster.follower().await;
    cluster.wipe(wiped).await;
    let seeds = [cluster.any().address.clone()];
    cluster.start(wiped).await;
    cluster.nodes[&wiped].join(&seeds).await.expect("joins");
    let group = &cluster.nodes[&wiped].group;
    eventually("the node has the log and a vote", || {
        has_room(&group.state(), "kept") && group.is_member() && group.voters().1.len() == 3
    })
    .await;
}

/// The first leader appends the new member but dies before committing. The joining node must retry
/// with the next leader.
#[tokio::test]
async fn joining_node_retries_with_the_new_leader_if_the_old_leader_lacks_a_quorum() {
    // A leader appends nothing once its lease has expired. The lease lasts one election timeout,
    // so the first nodes get a timeout that outlasts the start of node 4 on a busy machine.
    let long_lease = |config: &mut GroupConfig| {
        config.election = (Duration::from_secs(59), Duration::from_secs(60));
    };
    let mut cluster = Cluster::of(3, long_lease).await;
    cluster.settings = |_| {};
    let seeds: Vec<String> = (1..=3)
        .map(|id| cluster.nodes[&id].address.clone())
        .collect();
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for other in &others {
        cluster.kill(*other);
    }
    cluster.start(4).await;
    let group = cluster.nodes[&4].group.clone();
    let joining = group.clone();
    let joined = tokio::spawn(async move { joining.join(&seeds).await });
    eventually("node 4 has the membership entry", || group.is_initialized()).await;
    assert!(!group.is_member());
    cluster.kill(leader);
    for other in &others {
        cluster.start(*other).await;
    }
    joined.await.expect("no panic").expect("joins");
    eventually("the membership is committed", || group.is_member()).await;
    let written = cluster.nodes[&4].propose(create("room")).await;
    written.expect("applied");
    assert!(members(&cluster.nodes[&others[0]]).contains(&4));
}

/// While catching up, the wiped node replays an old membership in which it was the only voter. It
/// must not elect itself.
#[tokio::test]
async fn bootstrap_node_causes_no_election_when_it_rejoins_with_an_empty_disk() {
    let mut cluster = Cluster::new(|_| {});
    cluster.start(1).await;
    cluster.nodes[&1].bootstrap().await;
    // Write many entries while node 1 is the only voter, so that replaying this part of the log
    // takes a while.
    for number in 0..1000 {
        let Command::CreateRoom(room) = create(&format!("early {number}")) else {
            unreachable!("`create` returns `CreateRoom`");
        };
        let large = Command::CreateRoom(CreateRoom {
            metadata: "m".repeat(20_000),
            ..room
        });
        cluster.nodes[&1].propose(large).await.expect("applied");
    }
    for id in [2, 3] {
        cluster.start(id).await;
        let seeds = [cluster.nodes[&1].address.clone()];
        cluster.nodes[&id].join(&seeds).await.expect("joins");
    }
    cluster.await_voters(3).await;
    cluster.wipe(1).await;
    let leader = cluster.leader().await;
    let group = cluster.nodes[&leader].group.clone();
    let removed = async move { group.remove_node(NodeId(1)).await };
    cluster.nodes[&leader].on(removed).await.expect("removed");
    cluster.await_voters(2).await;
    let term = cluster.nodes[&leader].group.status().term;
    cluster.start(1).await;
    let seeds = [cluster.nodes[&leader].address.clone()];
    cluster.nodes[&1].join(&seeds).await.expect("joins");
    cluster.await_voters(3).await;
    cluster.await_equal().await;
    let status = cluster.nodes[&leader].group.status();
    assert_eq!((status.leader, status.term), (Some(NodeId(leader)), term));
    // Kill the leader, so that the next write commits only if the rejoined node is a working voter.
    let other = 5 - leader;
    cluster.kill(leader);
    cluster.nodes[&other]
        .propose(create("late"))
        .await
        .expect("applied");
    cluster.kill(other);
    cluster.start(leader).await;
    cluster.nodes[&1]
        .propose(create("later"))
        .await
        .expect("applied");
}

/// Token revocation uses the reported time as its cutoff. If that time followed a slow local clock,
/// recently issued tokens would stay valid.
#[tokio::test]
async fn node_whose_clock_is_behind_uses_the_last_applied_raft_timestamp_as_the_current_time() {
    let mut cluster = Cluster::of(1, |_| {}).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    let clock = flotilla_raft::Clock::default();
    let own = clock.clone();
    cluster
        .start_with(2, move |config| config.clock = own)
        .await;
    cluster.nodes[&2].join(&seeds).await.expect("joins");
    clock.set_offset(-60_000);
    let node = &cluster.nodes[&2];
    node.propose(create("room")).await.expect("applied");
    let applied = node.group.status().applied_at;
    assert!(clock.now() < applied, "it is behind");
    assert_eq!(node.group.time(), applied);
    clock.set_offset(0);
    assert!(node.group.time() >= applied);
}

#[tokio::test]
async fn cluster_join_fails_with_the_measured_skew_when_clocks_differ() {
    let mut cluster = Cluster::of(1, |_| {}).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    for (id, offset, direction) in [(2, 61_000, "ahead of"), (3, -61_000, "behind")] {
        cluster
            .start_with(id, |config| config.clock.set_offset(offset))
            .await;
        let error = refused(cluster.nodes[&id].join(&seeds).await);
        let JoinError::ClockSkew { skew_ms, .. } = &error else {
            panic!("{error}");
        };
        assert!((55_000..67_000).contains(skew_ms), "{skew_ms}");
        assert_contains(&error, &[direction, "NTP"]);
    }
}

#[tokio::test]
async fn member_cannot_bootstrap_or_join_another_cluster() {
    let cluster = Cluster::of(2, |_| {}).await;
    let other = Cluster::of(1, |_| {}).await;
    let node = &cluster.nodes[&2];
    assert!(node.join(&[]).await.is_err());
    let group = node.group.clone();
    let error = refused(node.on(async move { group.bootstrap().await }).await);
    assert!(matches!(error, BootstrapError::Initialized(_)), "{error}");
    // Check that a member stays in its cluster when it calls `join` with a seed node of another
    // cluster.
    node.join(&[other.any().address.clone()])
        .await
        .expect("is a member already");
    assert_eq!(node.group.cluster_id(), cluster.any().group.cluster_id());
    assert_ne!(node.group.cluster_id(), other.any().group.cluster_id());
}

#[tokio::test]
async fn node_with_a_data_directory_of_another_cluster_cannot_join() {
    let mut cluster = Cluster::of(1, |_| {}).await;
    let identity = Identity {
        cluster: Some("C_elsewhere".to_owned()),
        node: 2,
    };
    Storage::open(cluster.data(2), identity)
        .expect("a new folder")
        .close();
    cluster.start(2).await;
    let seeds = [cluster.nodes[&1].address.clone()];
    let error = refused(cluster.nodes[&2].join(&seeds).await);
    assert!(matches!(error, JoinError::OtherCluster { .. }), "{error}");
    assert_contains(&error, &["C_elsewhere", "empty data directory"]);
    let found = cluster.any().group.cluster_id().expect("bootstrapped");
    assert_contains(&error, &[&found]);
}

#[tokio::test]
async fn proposal_fails_on_a_node_that_has_not_joined_a_cluster() {
    let mut cluster = Cluster::new(|config| {
        config.propose_timeout = std::time::Duration::from_millis(200);
    });
    cluster.start(1).await;
    let error = refused(cluster.any().propose(create("no")).await);
    assert!(matches!(error, ProposeError::NoLeader { .. }), "{error}");
    assert_contains(&error, &["in no cluster", "bootstrap or join one"]);
}

#[tokio::test]
async fn node_joins_through_a_follower_despite_a_dead_seed() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.start(7).await;
    let dead = "127.0.0.1:1".to_owned();
    let seeds = [dead, cluster.nodes[&follower].address.clone()];
    cluster.nodes[&7].join(&seeds).await.expect("joins");
    eventually("it follows", || {
        cluster.nodes[&7].group.status().leader == Some(NodeId(leader))
    })
    .await;
    assert_eq!(
        voters(&cluster.nodes[&leader]),
        [1, 2, 3],
        "target is three"
    );
    let written = cluster.nodes[&7].propose(create("by a learner")).await;
    written.expect("applied");
    assert!(has_room(&cluster.nodes[&7].group.state(), "by a learner"));
}

#[tokio::test]
async fn restarted_node_updates_its_address_in_the_raft_membership() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    for id in [cluster.follower().await, cluster.leader().await] {
        cluster.kill(id);
        cluster.forget_address(id);
        cluster.start(id).await;
        let name = format!("after {id} moved");
        cluster.any().propose(create(&name)).await.expect("applied");
        for node in cluster.nodes.values() {
            eventually("all nodes have the address and the room", || {
                let members = node.group.status().members;
                let moved = members.iter().find(|member| member.node.0 == id);
                moved.is_some_and(|moved| moved.address == cluster.nodes[&id].address)
                    && has_room(&node.group.state(), &name)
            })
            .await;
        }
    }
    cluster.await_equal().await;
}

fn tls(node: &str) -> Tls {
    let read = |name: &str| {
        let path = format!("{}/tests/fixtures/{name}", env!("CARGO_MANIFEST_DIR"));
        std::fs::read_to_string(path).expect("a fixture")
    };
    Tls {
        authority: read("authority.pem"),
        certificate: read(&format!("{node}.pem")),
        key: read(&format!("{node}-key.pem")),
        name: "flotilla".to_owned(),
    }
}

#[tokio::test]
async fn mutual_tls_admits_only_trusted_certificates() {
    let mut cluster = Cluster::new(|_| {});
    cluster.tls = tls("node");
    cluster.grow(3).await;
    for node in cluster.nodes.values() {
        let name = format!("by-{}", node.id);
        node.propose(create(&name)).await.expect("applied");
    }
    cluster.await_equal().await;
    let seeds = [cluster.nodes[&1].address.clone()];
    // Try to join with a derived certificate, then with one from an untrusted authority.
    for untrusted in [Tls::from_secrets("a secret", &[]), tls("untrusted")] {
        cluster.tls = untrusted;
        cluster.start(4).await;
        let group = cluster.nodes[&4].group.clone();
        let seeds = seeds.clone();
        let joined = cluster.nodes[&4].on(async move {
            let timeout = std::time::Duration::from_secs(3);
            tokio::time::timeout(timeout, group.join(&seeds)).await
        });
        assert!(!matches!(joined.await, Ok(Ok(()))), "untrusted node joined");
        cluster.kill(4);
    }
}

#[tokio::test]
async fn certificate_of_the_same_authority_needs_the_name_of_the_cluster() {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"));
    let authority = authority.expect("signed");
    let issue = |name: &str| {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new([name.to_owned()]).expect("a name");
        Tls {
            authority: authority.pem(),
            certificate: params.signed_by(&key, &authority).expect("signed").pem(),
            key: key.serialize_pem(),
            name: "flotilla".to_owned(),
        }
    };
    let mut cluster = Cluster::new(|_| {});
    cluster.tls = issue("flotilla");
    cluster.grow(2).await;
    cluster.tls = issue("printer");
    cluster.start(3).await;
    let joined = cluster.nodes[&3]
        .join(&[cluster.nodes[&1].address.clone()])
        .await;
    let error = joined.expect_err("refused").to_string();
    assert!(error.contains("cluster.tls.domain"), "{error}");
    assert_eq!(cluster.nodes[&1].group.status().members.len(), 2);
}
