//! Tests leader failure, leadership transfer and loss of quorum.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use flotilla_raft::{Channels, Group, GroupConfig, ProposeError, ReadError, Role, Tls};
use futures_util::FutureExt;
use tracing::Subscriber;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::harness::{Cluster, assert_contains, create, eventually, has_room, refused, request};

#[tokio::test]
async fn acknowledged_writes_survive_a_leader_crash() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(Mutex::new(Vec::<(Instant, String)>::new()));
    let mut writers = tokio::task::JoinSet::new();
    for (id, node) in &cluster.nodes {
        for writer in 0..4 {
            let group = node.group.clone();
            let stop = Arc::clone(&stop);
            let acknowledged = Arc::clone(&acknowledged);
            let prefix = format!("{id}-{writer}");
            let to_be_killed = *id == leader;
            writers.spawn(async move {
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let name = format!("{prefix}-{n}");
                    // Writers on the killed node may never get a reply.
                    let written = group.propose(request(), create(&name));
                    match tokio::time::timeout(Duration::from_secs(6), written).await {
                        Ok(Ok(_)) => {
                            let mut acknowledged = acknowledged.lock().expect("no panic");
                            acknowledged.push((Instant::now(), name));
                        }
                        Err(_) => break,
                        Ok(Err(_)) if to_be_killed => break,
                        Ok(Err(error)) => panic!("{error}"),
                    }
                }
            });
        }
    }
    let count = || acknowledged.lock().expect("no panic").len();
    eventually("writes flow", || count() > 100).await;
    cluster.kill(leader);
    let killed = Instant::now();
    let first_after = || {
        let acknowledged = acknowledged.lock().expect("no panic");
        // Ignore replies that were in flight when the leader was killed.
        let after = killed + Duration::from_millis(100);
        acknowledged
            .iter()
            .map(|(at, _)| *at)
            .find(|at| *at > after)
    };
    eventually("writes resume", || first_after().is_some()).await;
    let gap = first_after().expect("just seen") - killed;
    assert!(gap < Duration::from_secs(2), "no write for {gap:?}");
    eventually("writes flow again", || count() > 300).await;
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = writers.join_next().await {
        ended.expect("no panic");
    }
    let state = cluster.any().read().await.expect("readable");
    let lost: Vec<_> = {
        let acknowledged = acknowledged.lock().expect("no panic");
        let names = acknowledged.iter().map(|(_, name)| name.clone());
        names.filter(|name| !has_room(&state, name)).collect()
    };
    assert!(lost.is_empty(), "{} lost: {lost:?}", lost.len());
    cluster.await_equal().await;
    // Restart the old leader and check that it catches up.
    cluster.start(leader).await;
    cluster.await_equal().await;
}

#[tokio::test]
async fn retried_request_is_applied_once_despite_a_leader_change() {
    let cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    let request = request();
    let first = cluster.nodes[&leader].propose_as(request, create("once"));
    let first = first.await.expect("applied");
    let follower = cluster.follower().await;
    let group = cluster.nodes[&leader].group.clone();
    cluster.nodes[&leader]
        .on(async move { group.transfer_leader(NodeId(follower)).await })
        .await
        .expect("handed over");
    for node in cluster.nodes.values() {
        let again = node.propose_as(request, create("once")).await;
        assert_eq!(again.expect("deduplicated").version, first.version);
    }
    // Create the room again under a new request id, which returns the existing room. Its unchanged
    // version shows that the retries had no effect.
    let other = cluster
        .any()
        .propose(create("once"))
        .await
        .expect("applied");
    assert_eq!(other.version, first.version);
    cluster.await_equal().await;
}

#[tokio::test]
async fn concurrent_duplicate_requests_apply_once() {
    let cluster = Cluster::of(3, |_| {}).await;
    let mut feed = cluster.any().group.feed();
    let request = request();
    let mut proposals = tokio::task::JoinSet::new();
    for node in cluster.nodes.values() {
        for _ in 0..5 {
            let group = node.group.clone();
            proposals.spawn(async move { group.propose(request, create("once")).await });
        }
    }
    while let Some(proposed) = proposals.join_next().await {
        proposed.expect("no panic").expect("applied");
    }
    let revision = cluster.any().read().await.expect("readable").revision;
    let mut changes = 0;
    while feed.after() < revision {
        let change = feed.next().await.expect("no lag");
        changes += usize::from(!change.events.is_empty());
    }
    assert_eq!(changes, 1);
}

#[tokio::test]
async fn proposal_bound_to_a_term_fails_unless_the_node_leads_that_term() {
    let cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let node = &cluster.nodes[&leader];
    let propose_in_term = |term, name: &str| {
        let group = node.group.clone();
        let command = create(name);
        node.on(async move { group.propose_in_term(term, request(), command).await })
    };
    let term = node.group.status().term;
    propose_in_term(term, "in-time").await.expect("it leads");
    let error = refused(propose_in_term(term + 1, "too-early").await);
    assert!(matches!(error, ProposeError::NoLeader { .. }), "{error}");
    let group = node.group.clone();
    node.on(async move { group.transfer_leader(NodeId(follower)).await })
        .await
        .expect("handed over");
    // Check that a proposal without a term restriction is forwarded to the new leader.
    node.propose(create("forwarded")).await.expect("forwarded");
    for of in [term, node.group.status().term] {
        let error = refused(propose_in_term(of, "too-late").await);
        assert!(matches!(error, ProposeError::NoLeader { .. }), "{error}");
    }
    let state = cluster.any().read().await.expect("readable");
    assert!(has_room(&state, "in-time") && has_room(&state, "forwarded"));
    assert!(!has_room(&state, "too-early") && !has_room(&state, "too-late"));
}

#[tokio::test]
async fn reads_and_writes_without_a_quorum_fail_with_a_reason() {
    let mut cluster = Cluster::of(3, |config| {
        config.propose_timeout = Duration::from_secs(2);
        config.read_timeout = Duration::from_secs(2);
    })
    .await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        cluster.kill(*id);
    }
    let node = &cluster.nodes[&leader];
    // The leader may not have noticed the loss of its quorum yet, so the first proposal can time
    // out. Later proposals fail with `NoLeader`.
    let error = refused(node.propose(create("perhaps")).await);
    assert!(
        matches!(
            error,
            ProposeError::Timeout { .. } | ProposeError::NoLeader { .. }
        ),
        "{error}"
    );
    let error = refused(node.propose(create("no")).await);
    assert!(matches!(error, ProposeError::NoLeader { .. }), "{error}");
    assert_contains(&error, &["majority", "1, 2, 3"]);
    let error = refused(node.read().await);
    assert!(matches!(error, ReadError::NoLeader { .. }), "{error}");
    assert_contains(&error, &["majority", "1, 2, 3"]);
    // Check that the local, possibly stale state is still readable without a quorum.
    assert_eq!(node.group.state().rooms.len(), 0);
    cluster.start(others[0]).await;
    let written = cluster.nodes[&others[0]].propose(create("again")).await;
    written.expect("a majority is back");
    let state = cluster.nodes[&leader].read().await.expect("readable");
    assert!(has_room(&state, "again") && !has_room(&state, "no"));
}

#[tokio::test]
async fn leader_transfers_leadership_on_shutdown() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster
        .any()
        .propose(create("before"))
        .await
        .expect("applied");
    cluster.stop(leader).await;
    // Leadership was transferred, so a new leader exists without an election timeout.
    let roles = cluster.nodes.values().map(|node| node.group.status().role);
    assert_eq!(roles.filter(|role| *role == Role::Leader).count(), 1);
    let written = cluster.any().propose(create("after")).await;
    written.expect("applied");
    cluster.start(leader).await;
    eventually("the old leader follows", || {
        cluster.nodes[&leader].group.status().role == Role::Follower
    })
    .await;
    cluster.await_equal().await;
}

/// The election timeout is ten seconds, so only `campaign` can elect a leader in time.
#[tokio::test]
async fn forced_election_replaces_a_dead_leader_before_the_election_timeout() {
    let mut cluster = Cluster::of(3, |config| {
        config.election = (Duration::from_secs(10), Duration::from_secs(11));
    })
    .await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let campaign = async |cluster: &Cluster, gone: u64| {
        let group = cluster.nodes[&follower].group.clone();
        let campaign = async move { group.campaign(NodeId(gone)).await };
        cluster.nodes[&follower].on(campaign).await.expect("runs");
    };
    // `campaign` does nothing if the suspected node is not the leader.
    let term = cluster.any().group.status().term;
    campaign(&cluster, 9).await;
    campaign(&cluster, follower).await;
    cluster.any().propose(create("a")).await.expect("applied");
    assert_eq!(cluster.any().group.status().term, term);
    // A commit needs only one follower. If it was the other one, that node would refuse its vote.
    cluster.await_equal().await;

    cluster.kill(leader);
    let killed = Instant::now();
    campaign(&cluster, leader).await;
    let written = cluster.nodes[&follower].propose(create("b")).await;
    written.expect("applied under the new leader");
    let took = killed.elapsed();
    assert!(took < Duration::from_secs(5), "took {took:?}");
    assert_eq!(cluster.leader().await, follower);
    cluster.await_equal().await;
}

#[tokio::test]
async fn raft_group_reports_its_stop_reason_after_shutdown() {
    let mut cluster = Cluster::of(1, |_| {}).await;
    let group = cluster.nodes[&1].group.clone();
    let running = group.stopped().now_or_never();
    assert!(running.is_none(), "{running:?}");
    let stopped = tokio::spawn({
        let group = group.clone();
        async move { group.stopped().await }
    });
    cluster.stop(1).await;
    eventually("`stopped` resolves", || stopped.is_finished()).await;
    let reason = stopped.await.expect("no panic");
    assert!(!reason.is_empty());
    assert_eq!(group.stopped().await, reason, "the reason is stable");
}

/// Counts the log messages that report a failed ReadIndex attempt.
struct AttemptCounter(Arc<AtomicU64>);

impl<S: Subscriber> Layer<S> for AttemptCounter {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == "flotilla_raft::reader" {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test]
async fn read_without_a_leader_retries_at_a_bounded_rate() {
    let attempts = Arc::new(AtomicU64::new(0));
    // A thread-local subscriber suffices, because this thread runs the whole Raft group.
    let counting = tracing_subscriber::registry().with(AttemptCounter(Arc::clone(&attempts)));
    let _counted = tracing::subscriber::set_default(counting);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let start = || {
        let mut config = GroupConfig::new(NodeId(1), "127.0.0.1:1", folder.path());
        config.election = (Duration::from_millis(400), Duration::from_millis(500));
        Group::start(
            config,
            Channels::new(Tls::from_secrets("a secret of the tests", &[])),
        )
    };
    let group = start().await.expect("starts");
    group.bootstrap().await.expect("bootstraps");
    group.shutdown().await;
    drop(group);
    // Read right after a restart, while there is no leader. The read must wait between attempts
    // instead of busy-looping.
    attempts.store(0, Ordering::Relaxed);
    let group = start().await.expect("starts again");
    group.read().await.expect("a leader is elected");
    // Expect one ReadIndex attempt per retry delay (20 ms) until the election, plus a few triggered
    // by metrics changes.
    let attempts = attempts.load(Ordering::Relaxed);
    assert!((1..=60).contains(&attempts), "{attempts} tries");
    group.shutdown().await;
}
