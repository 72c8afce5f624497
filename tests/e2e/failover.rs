//! Tests of killed, frozen and draining nodes. Their participants get new homes without leaving the
//! room, and the cluster keeps accepting writes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use livekit_protocol as proto;
use serde_json::{Value, json};
use testkit::client::{Client, Options};
use testkit::cluster::{Cluster, NodeSpec, free_tcp, wait};
use testkit::room_service::agent;
use testkit::token;

/// Timeout for each step, long enough for a loaded two-core machine.
const TIMEOUT: Duration = Duration::from_secs(10);

async fn connect(cluster: &mut Cluster, node: u64, identity: &str) -> Result<Client> {
    let url = cluster.node(node).url.clone();
    let token = token::join("failover", identity, &json!({}));
    Client::connect(Options::new(&url, token)).await
}

fn participants(cluster: &Cluster) -> Result<Vec<(String, String, u64)>> {
    let room = cluster.admin(&["participants", "failover"])?;
    let list = room["participants"].as_array().context("a list")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(list
        .iter()
        .map(|entry| {
            let home = entry["home"].as_u64().unwrap_or_default();
            (text(&entry["identity"]), text(&entry["sid"]), home)
        })
        .collect())
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}

/// Kills `victim`, checks the takeover of its participants, and restarts it.
async fn kill_and_check_takeover(cluster: &mut Cluster, victim: u64, what: &str) -> Result<()> {
    let others: Vec<u64> = (1..=3).filter(|id| *id != victim).collect();
    let served = format!("at-{victim}-{what}");
    let lost = connect(cluster, victim, &served).await?;
    let observer = connect(cluster, others[0], &format!("witness-{what}")).await?;
    let mut responses = observer.responses();
    let before = participants(cluster)?;
    ensure!(
        before
            .iter()
            .any(|(identity, _, home)| *identity == served && *home == victim),
        "{served} is at home on node {victim}: {before:?}"
    );
    let known = takeovers(cluster, &others)?.len();

    let killed = Instant::now();
    let killed_ms = now_ms();
    cluster.node(victim).kill()?;
    // Join a new client, to check that the cluster still commits writes.
    let joined = connect(cluster, others[1], &format!("new-{what}")).await?;
    let joined_after = killed.elapsed();
    wait(
        TIMEOUT,
        "the lost node's participants have new homes",
        || Ok(takeovers(cluster, &others)?.len() > known),
    )?;
    let all = takeovers(cluster, &others)?;
    let takeover = &all[known];
    let at = |key: &str| {
        takeover[key]
            .as_u64()
            .map(|at| at.saturating_sub(killed_ms))
    };
    eprintln!(
        "{what}: detected {:?} ms, decided {:?} ms after the kill; a join answered after {joined_after:?}",
        at("detected_at_ms"),
        at("decided_at_ms"),
    );
    ensure!(takeover["cause"] == "crashed", "{takeover}");
    ensure!(takeover["from"] == victim, "{takeover}");

    let after = participants(cluster)?;
    for (identity, sid, home) in &before {
        let present = after.iter().find(|(other, ..)| other == identity);
        let (_, sid_after, home_after) = present.context("a participant left")?;
        ensure!(sid == sid_after, "{identity} has another sid");
        ensure!(
            *home_after != victim,
            "{identity} is still at node {victim}"
        );
        ensure!(
            *home == victim || home == home_after,
            "{identity} moved although its home is alive"
        );
    }
    let states = states(cluster, others[0])?;
    ensure!(states.get(&victim) == Some(&json!("lost")), "{states:?}");

    // The client on the surviving node must not have seen any participant leave.
    while let Ok(message) = responses.try_recv() {
        if let proto::signal_response::Message::Update(update) = &*message {
            let gone = proto::participant_info::State::Disconnected as i32;
            let left = update.participants.iter().find(|info| info.state == gone);
            ensure!(left.is_none(), "{left:?} was reported as disconnected");
        }
    }
    drop(lost);
    observer.leave().await;
    joined.leave().await;

    // Restart the killed node and check that it returns to the serving state.
    cluster.node(victim).start()?;
    cluster.wait_until_answers(victim)?;
    await_all_serving(cluster)
}

/// Returns each node's state by node id, as reported by the node `node_id`.
fn states(cluster: &Cluster, node_id: u64) -> Result<BTreeMap<u64, Value>> {
    let nodes = cluster.admin_of(node_id, &["nodes"])?;
    let nodes = nodes["nodes"].as_array().context("a list")?;
    let state = |node: &Value| Ok((node["id"].as_u64().context("an id")?, node["state"].clone()));
    nodes.iter().map(state).collect()
}

fn await_all_serving(cluster: &Cluster) -> Result<()> {
    wait(TIMEOUT, "every node serves again", || {
        Ok(states(cluster, 1)?.values().all(|state| state == "serving"))
    })
}

/// Queries each of `nodes` for its list of past takeovers, and returns the most complete list.
fn takeovers(cluster: &Cluster, nodes: &[u64]) -> Result<Vec<Value>> {
    let mut best: Vec<Value> = Vec::new();
    for node in nodes {
        let answer = cluster.admin_of(*node, &["takeovers"])?;
        let list = answer["takeovers"].as_array().context("a list")?.clone();
        let knows = |list: &[Value]| {
            list.iter()
                .filter(|one| one["detected_at_ms"].is_u64())
                .count()
        };
        if list.len() > best.len() || knows(&list) > knows(&best) {
            best = list;
        }
    }
    Ok(best)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn participants_stay_in_the_room_when_their_node_is_killed() -> Result<()> {
    let mut cluster = Cluster::start_spread(3)?;
    let leader = cluster.leader()?;
    let follower = (1..=3).find(|id| *id != leader).context("three nodes")?;
    kill_and_check_takeover(&mut cluster, follower, "follower").await?;
    let leader = cluster.leader()?;
    kill_and_check_takeover(&mut cluster, leader, "leader").await?;
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_node_loses_its_participants_and_serves_again_after_sigcont() -> Result<()> {
    let mut cluster = Cluster::start_spread(3)?;
    let leader = cluster.leader()?;
    let victim = (1..=3).find(|id| *id != leader).context("three nodes")?;
    let others: Vec<u64> = (1..=3).filter(|id| *id != victim).collect();
    let frozen = connect(&mut cluster, victim, "frozen").await?;
    let observer = connect(&mut cluster, others[0], "witness").await?;
    let before = participants(&cluster)?;

    let stopped_ms = now_ms();
    cluster.node(victim).freeze()?;
    wait(
        TIMEOUT,
        "the frozen node's participants have new homes",
        || Ok(!takeovers(&cluster, &others)?.is_empty()),
    )?;
    let all = takeovers(&cluster, &others)?;
    let takeover = &all[0];
    eprintln!(
        "frozen: detected {:?} ms after the stop",
        takeover["detected_at_ms"]
            .as_u64()
            .map(|at| at.saturating_sub(stopped_ms))
    );
    ensure!(takeover["cause"] == "unreachable", "{takeover}");
    ensure!(takeover["from"] == victim, "{takeover}");
    let after = participants(&cluster)?;
    ensure!(after.len() == before.len(), "{after:?}");
    ensure!(
        after.iter().all(|(_, _, home)| *home != victim),
        "{after:?}"
    );

    cluster.node(victim).thaw()?;
    await_all_serving(&cluster)?;
    let log = cluster.node(victim).log();
    ensure!(
        log.contains("the lease has expired"),
        "the node did not fence itself"
    );
    drop(frozen);
    observer.leave().await;
    cluster.stop()
}

/// Returns the mode of each takeover that the node `node_id` performed, oldest first.
fn takeover_modes(cluster: &Cluster, node_id: u64) -> Result<Vec<String>> {
    let all = takeovers(cluster, &[node_id])?;
    let modes = all.iter().filter_map(|one| one["adoption"].as_str());
    Ok(modes.map(str::to_owned).collect())
}

/// Connects a client to the node `home`. The client will resume only on the node `next`.
async fn connect_resuming(cluster: &mut Cluster, home: u64, next: u64) -> Result<Client> {
    let token = token::join("failover", "mover", &json!({}));
    let options = Options::new(&cluster.node(home).url, token);
    let client = Client::connect(Options {
        resume_at: vec![cluster.node(next).url.clone()],
        ping_every: Some(Duration::from_millis(200)),
        silence_max: Duration::from_secs(2),
        ..options
    })
    .await?;
    // Publish a track. The server's SDP answer proves that both peer connections are negotiated.
    client.publish("tone", "audio/opus").await?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_node_proxies_client_packets_to_the_new_home() -> Result<()> {
    let mut cluster = Cluster::start_spread(3)?;
    let client = connect_resuming(&mut cluster, 1, 2).await?;
    cluster.admin(&["drain-node", "1"])?;
    wait(TIMEOUT, "node 2 continues the session", || {
        Ok(!takeover_modes(&cluster, 2)?.is_empty())
    })?;
    let logs: String = cluster.nodes.iter().map(|node| node.log()).collect();
    assert_eq!(takeover_modes(&cluster, 2)?, ["proxied"], "{logs}");
    client.leave().await;
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_takeover_does_not_proxy_packets_through_the_first_home() -> Result<()> {
    let mut cluster = Cluster::start_spread(3)?;
    let leader = cluster.leader()?;
    let first = leader % 3 + 1;
    let second = (leader + 1) % 3 + 1;
    // Drain the leader, so that the participant can only move from `first` to `second`.
    cluster.admin(&["drain-node", &leader.to_string()])?;
    let client = connect_resuming(&mut cluster, first, second).await?;

    cluster.node(first).freeze()?;
    wait(TIMEOUT, "the second home serves the client", || {
        Ok(!takeover_modes(&cluster, second)?.is_empty())
    })?;
    cluster.node(first).thaw()?;
    wait(TIMEOUT, "the first home starts a proxy, too late", || {
        Ok(cluster
            .node(first)
            .log()
            .contains("proxying a session's paths"))
    })?;

    cluster.node(second).kill()?;
    cluster.node(second).start()?;
    cluster.wait_until_answers(second)?;
    // Wait for the restarted node to report a takeover. Its takeover list starts empty, so any
    // entry is new.
    wait(TIMEOUT, "the second home claims the session again", || {
        Ok(!takeover_modes(&cluster, second)?.is_empty())
    })?;
    let modes = takeover_modes(&cluster, second)?;
    ensure!(modes.iter().all(|mode| mode != "proxied"), "{modes:?}");
    client.leave().await;
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_node_is_declared_lost_even_in_a_region_without_participants() -> Result<()> {
    let ports = [free_tcp()?, free_tcp()?, free_tcp()?];
    let specs = ports.map(|port| NodeSpec {
        environment: vec![("FLOTILLA_PROMETHEUS_PORT".into(), port.to_string())],
        ..NodeSpec::here()
    });
    let mut cluster = Cluster::start_at(&specs, &json!({}))?;
    let is_idle = |node: usize| -> Result<bool> {
        let url = format!("http://127.0.0.1:{}/metrics", ports[node - 1]);
        let text = agent().get(url).call()?.body_mut().read_to_string()?;
        let gauge = text
            .lines()
            .find(|line| line.starts_with("flotilla_region_idle"));
        Ok(gauge.context("the node has the metric")?.ends_with(" 1"))
    };
    let all_idle = || Ok(is_idle(1)? && is_idle(2)? && is_idle(3)?);
    wait(TIMEOUT, "all nodes are idle", all_idle)?;

    cluster.node(3).freeze()?;
    wait(TIMEOUT, "node 3 is lost", || {
        Ok(states(&cluster, 1)?.get(&3) == Some(&json!("lost")))
    })?;
    cluster.node(3).thaw()?;
    await_all_serving(&cluster)?;
    wait(TIMEOUT, "all nodes are idle again", all_idle)?;

    let client = connect(&mut cluster, 1, "first").await?;
    wait(TIMEOUT, "nodes 1 and 2 know of the participant", || {
        Ok(!is_idle(1)? && !is_idle(2)?)
    })?;
    client.leave().await;
    wait(TIMEOUT, "an empty room does not count", all_idle)?;
    cluster.stop()
}
