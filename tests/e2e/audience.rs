//! Tests of viewers: their shards, their absence from the Raft log, and their resume tokens.
//!
//! `tests/interop/python/test_audience.py` tests what applications see.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use testkit::client::{Client, Options, accepts_resume};
use testkit::cluster::{Cluster, NodeSpec, spread, wait};
use testkit::room_service::call;
use testkit::token;
use tokio::time::timeout;

use crate::regions::refused;

const ROOM: &str = "show";
const TIMEOUT: Duration = Duration::from_secs(20);

/// These tests choose each viewer's node.
fn settings(shards: u16) -> Value {
    spread(json!({ "rtc": { "shards": shards }, "room": { "audience_after": 1 } }))
}

/// Joins node 1 and publishes 50 audio packets per second until the client ends.
async fn host(cluster: &Cluster) -> Result<Client> {
    let token = token::join(ROOM, "host", &json!({}));
    let host = Client::connect(Options::new(&cluster.nodes[0].url, token)).await?;
    let (_, sender) = host.publish("tone", "audio/opus").await?;
    tokio::spawn(async move {
        let mut tick = tokio::time::interval(Duration::from_millis(20));
        for count in 0_u32.. {
            tick.tick().await;
            let payload = Bytes::from_static(&[0xf8, 1, 2]);
            sender.write(count * 960, false, payload).await?;
        }
        anyhow::Ok(())
    });
    Ok(host)
}

/// Joins as a viewer, and waits for the first packets.
async fn viewer(cluster: &Cluster, node: usize, identity: String) -> Result<Client> {
    let token = token::join(ROOM, &identity, &json!({ "canPublish": false }));
    let options = Options {
        publishes: false,
        ..Options::new(&cluster.nodes[node - 1].url, token)
    };
    let mut viewer = Client::connect(options).await?;
    for _ in 0..10 {
        let packet = timeout(TIMEOUT, viewer.packets.recv()).await;
        packet
            .ok()
            .flatten()
            .with_context(|| format!("{identity} has no media"))?;
    }
    Ok(viewer)
}

async fn viewers(cluster: &Cluster, node: usize, name: &str, count: usize) -> Result<Vec<Client>> {
    let mut all = Vec::new();
    for number in 0..count {
        all.push(viewer(cluster, node, format!("{name}-{node}-{number}")).await?);
    }
    Ok(all)
}

fn sid(client: &Client) -> Result<String> {
    let own = client.join.participant.as_ref();
    Ok(own
        .context("the join response has no participant")?
        .sid
        .clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewers_use_all_shards_of_unequal_nodes_and_write_nothing_to_the_log() -> Result<()> {
    let mut cluster = Cluster::start_at(&[NodeSpec::here()], &settings(2))?;
    cluster.add(NodeSpec::here(), &settings(3))?;
    cluster.add(NodeSpec::here(), &settings(1))?;
    let _host = host(&cluster).await?;
    let mut all = Vec::new();
    for node in 1..=3 {
        all.extend(viewers(&cluster, node, "first", 1).await?);
    }
    let version = || anyhow::Ok(cluster.admin(&["routes", ROOM])?["room_version"].clone());
    let before = version()?;
    for (node, count) in [(1, 8), (2, 8), (3, 1)] {
        all.extend(viewers(&cluster, node, "later", count).await?);
    }
    ensure!(
        before.is_u64() && version()? == before,
        "viewers changed the room"
    );

    // Each viewer gets the same packets, so the shards' shares of viewers are their shares of packets.
    let by_shard = || {
        let routes = cluster.admin(&["routes", ROOM])?;
        let nodes = routes["audience"].as_array().context("no audience")?;
        anyhow::Ok(Value::from_iter(
            nodes.iter().map(|node| node["viewers"].clone()),
        ))
    };
    wait(TIMEOUT, "the shards have equal shares", || {
        Ok(by_shard()? == json!([[4, 5], [3, 3, 3], [2]]))
    })
    .with_context(|| format!("{:?}", by_shard()))?;
    for viewer in &mut all {
        while viewer.packets.try_recv().is_ok() {}
        let packet = timeout(TIMEOUT, viewer.packets.recv()).await?;
        packet.context("a viewer's session has ended")?;
    }
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_token_of_a_present_viewer_resumes_its_session() -> Result<()> {
    let mut cluster = Cluster::start_at(&vec![NodeSpec::here(); 3], &settings(1))?;
    let _host = host(&cluster).await?;
    let mut all = viewers(&cluster, 3, "viewer", 4).await?;
    let credentials = |client: &Client| anyhow::Ok((client.token.borrow().clone(), sid(client)?));
    let [stays, removed, other, leaves] = [0, 1, 2, 3].map(|at| credentials(&all[at]));
    let stays = stays?;
    let removed = removed?;
    let other = other?;
    let leaves = leaves?;
    let url = cluster.nodes[1].url.clone();
    let resume = async |(token, sid): &(String, String)| {
        accepts_resume(&Options::new(&url, token.clone()), sid).await
    };

    all.remove(3).leave().await;
    ensure!(!resume(&leaves).await?, "the viewer has left");
    let identity = json!({ "room": ROOM, "identity": "viewer-3-1" });
    call(&url, "RemoveParticipant", ROOM, &identity)?;
    ensure!(!resume(&removed).await?, "the viewer was removed");

    cluster.node(3).kill()?;
    ensure!(!resume(&removed).await?, "the removal outlasts the node");
    let first_token = token::join(ROOM, "viewer-3-0", &json!({ "canPublish": false }));
    ensure!(
        !resume(&(first_token, stays.1.clone())).await?,
        "the token names no session"
    );
    ensure!(
        !resume(&(other.0.clone(), stays.1.clone())).await?,
        "the token is another viewer's"
    );
    let (claims, _) = stays.0.rsplit_once('.').context("not a JWT")?;
    let (_, signature) = other.0.rsplit_once('.').context("not a JWT")?;
    refused(
        resume(&(format!("{claims}.{signature}"), stays.1.clone())).await,
        "401",
    )?;
    ensure!(resume(&stays).await?, "the viewer's node has died");
    let identity = json!({ "room": ROOM, "identity": "viewer-3-0" });
    let found = call(&cluster.nodes[0].url, "GetParticipant", ROOM, &identity)?;
    ensure!(found["sid"] == stays.1, "{found}");
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_service_removes_a_viewer_on_another_node() -> Result<()> {
    let cluster = Cluster::start_at(&vec![NodeSpec::here(); 2], &settings(1))?;
    let _host = host(&cluster).await?;
    let _viewer = viewer(&cluster, 2, "viewer".to_owned()).await?;
    cluster.admin_of(1, &["remove-participant", ROOM, "viewer"])?;
    let identity = json!({ "room": ROOM, "identity": "viewer" });
    refused(
        call(&cluster.nodes[1].url, "GetParticipant", ROOM, &identity),
        "not_found",
    )?;
    cluster.stop()
}
