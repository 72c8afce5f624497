//! Tests that a small room stays on one node through failures, and that full nodes pass clients on.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::client::{Client, Options};
use testkit::cluster::{Cluster, NodeSpec, wait};
use testkit::token;

const ROOM: &str = "small";
const TIMEOUT: Duration = Duration::from_secs(15);
const MESSAGES: u8 = 60;

fn start(settings: &Value) -> Result<Cluster> {
    Cluster::start_at(&[(); 3].map(|()| NodeSpec::here()), settings)
}

/// Joins through `node`. The client resumes through the next node that answers.
async fn join(cluster: &Cluster, node: u64, identity: &str) -> Result<Client> {
    let url = |step: u64| cluster.nodes[(node - 1 + step) as usize % 3].url.clone();
    Client::connect(Options {
        resume_at: vec![url(1), url(2), url(0)],
        ..Options::new(&url(0), token::join(ROOM, identity, &json!({})))
    })
    .await
}

/// Returns the sid and the home of each participant.
fn homes(cluster: &Cluster) -> Result<Vec<(Value, u64)>> {
    let room = cluster.admin(&["participants", ROOM])?;
    let home = |one: &Value| Ok((one["sid"].clone(), one["home"].as_u64().context("a home")?));
    let all = room["participants"].as_array().context("a list")?;
    all.iter().map(home).collect()
}

fn only_home(cluster: &Cluster) -> Result<Option<u64>> {
    let nodes: BTreeSet<_> = homes(cluster)?.into_iter().map(|(_, home)| home).collect();
    Ok(if nodes.len() == 1 {
        nodes.first().copied()
    } else {
        None
    })
}

/// Joins one client through each node, and disturbs a node while all three send reliable messages.
/// `disturb` gets the room's node, and returns whether the room must leave it.
async fn survives(disturb: impl FnOnce(&mut Cluster, u64) -> Result<bool>) -> Result<()> {
    let mut cluster =
        start(&json!({ "room": { "colocate_up_to": 3 }, "drain": { "notice": "0s" } }))?;
    let (anna, ben, cleo) = tokio::try_join!(
        join(&cluster, 1, "anna"),
        join(&cluster, 2, "ben"),
        join(&cluster, 3, "cleo")
    )?;
    let mut clients = [anna, ben, cleo];
    let before = homes(&cluster)?;
    let home = only_home(&cluster)?.context("the room is spread")?;
    let mut disturb = Some(disturb);
    let mut moves = false;
    for number in 0..MESSAGES {
        if let Some(disturb) = disturb.take_if(|_| number == MESSAGES / 3) {
            moves = disturb(&mut cluster, home)?;
        }
        for (sender, client) in (0..).zip(&clients) {
            client.send(&[sender, number], "count", true).await?;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for (receiver, client) in (0..).zip(&mut clients) {
        let mut next = [0; 3];
        for _ in 0..2 * MESSAGES {
            let message = tokio::time::timeout(TIMEOUT, client.messages.recv()).await;
            let message = message
                .ok()
                .flatten()
                .with_context(|| format!("{receiver} has only {next:?}"))?;
            let &[sender, number] = message.user().context("a user packet")? else {
                anyhow::bail!("an unknown message");
            };
            ensure!(
                number == next[usize::from(sender)],
                "{receiver} got {number} of {sender} after {next:?}"
            );
            next[usize::from(sender)] += 1;
        }
    }
    wait(
        TIMEOUT,
        "the room is on one node, and a client has resumed",
        || {
            let has_resumed = clients.iter().any(|client| client.resumes() > 0);
            Ok(has_resumed && only_home(&cluster)?.is_some_and(|now| (now != home) == moves))
        },
    )?;
    let sids = |all: Vec<(Value, u64)>| all.into_iter().map(|(sid, _)| sid).collect::<Vec<_>>();
    ensure!(sids(homes(&cluster)?) == sids(before));
    ensure!(clients.iter().all(Client::is_connected));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn colocated_room_moves_as_a_whole_when_its_media_node_is_killed() -> Result<()> {
    survives(|cluster, home| cluster.node(home).kill().map(|()| true)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn colocated_room_stays_when_a_signalling_node_is_killed() -> Result<()> {
    survives(|cluster, home| cluster.node(home % 3 + 1).kill().map(|()| false)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn colocated_room_moves_as_a_whole_when_its_media_node_drains() -> Result<()> {
    survives(|cluster, home| {
        cluster
            .admin(&["drain-node", &home.to_string()])
            .map(|_| true)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_signalling_node_sends_its_clients_through_other_nodes() -> Result<()> {
    survives(|cluster, home| {
        let other = (home % 3 + 1).to_string();
        cluster.admin(&["drain-node", &other]).map(|_| false)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_passes_joins_on_until_the_region_is_full() -> Result<()> {
    let cluster = start(&json!({ "limit": { "num_participants": 1 } }))?;
    let mut clients = Vec::new();
    for identity in ["anna", "ben", "cleo"] {
        clients.push(join(&cluster, 1, identity).await?);
    }
    let nodes: BTreeSet<_> = homes(&cluster)?.into_iter().map(|(_, home)| home).collect();
    ensure!(nodes.len() == 3, "{nodes:?}");
    let refusal = join(&cluster, 1, "dora").await.err().context("refused")?;
    let expected = "503 Service Unavailable: the nodes of this region are full; try again later";
    ensure!(refusal.to_string() == expected, "{refusal}");
    ensure!(clients.iter().all(Client::is_connected));
    join(&cluster, 2, "anna")
        .await
        .context("replaces her session")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_wakes_up_passes_a_waiting_resume_to_the_new_home() -> Result<()> {
    let mut cluster = start(&json!({ "room": { "colocate_up_to": 3 } }))?;
    let token = token::join(ROOM, "anna", &json!({}));
    let _anna = Client::connect(Options::new(&cluster.nodes[0].url, token.clone())).await?;
    let former = only_home(&cluster)?.context("a home")?;
    cluster.node(former).freeze()?;
    wait(TIMEOUT, "the participant has a new home", || {
        let room = cluster.admin_of(former % 3 + 1, &["participants", ROOM]);
        Ok(room.is_ok_and(|room| room["participants"][0]["home"] != former))
    })?;
    let resume = Options::new(&cluster.node(former).url, format!("{token}&reconnect=1"));
    let resume = tokio::spawn(Client::connect(resume));
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.node(former).thaw()?;
    // `Client::connect` expects a join response, so a successful resume appears as an error.
    let response = format!("{:#}", resume.await?.err().context("a join")?);
    let home = flotilla_model::id::NodeId(only_home(&cluster)?.context("a home")?).livekit();
    ensure!(
        response.contains("Some(Reconnect(") && response.contains(&home),
        "{response}"
    );
    Ok(())
}
