//! Takeovers on default settings, with a test client for each SDK's way to resume.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use testkit::client::{Client, Options, Sdk};
use testkit::cluster::{Cluster, wait};
use testkit::token;

/// Timeout for each step, long enough for a loaded two-core machine.
const TIMEOUT: Duration = Duration::from_secs(12);
/// Time in which a checkpoint records the messages that a client has acknowledged.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(2);

struct Call {
    cluster: Cluster,
    clients: Vec<(Sdk, Client)>,
}

impl Call {
    /// Connects each SDK to the node that `entry` returns for the room's home.
    async fn start(entry: fn(u64) -> u64) -> Result<Self> {
        let mut call = Self {
            cluster: Cluster::start(3)?,
            clients: Vec::new(),
        };
        let first = call.connect(1, Sdk::Python).await?;
        let node = entry(call.homes(1)?[0]);
        for sdk in Sdk::DISTINCT {
            let client = call.connect(node, sdk).await?;
            call.clients.push((sdk, client));
        }
        first.leave().await;
        Ok(call)
    }

    async fn connect(&mut self, node: u64, sdk: Sdk) -> Result<Client> {
        let token = token::join("call", &format!("{sdk:?}"), &json!({}));
        Client::connect(Options {
            sdk,
            resume_at: self
                .cluster
                .nodes
                .iter()
                .map(|node| node.url.clone())
                .collect(),
            // No ping reveals a closed or frozen signal connection.
            ping_every: Some(Duration::from_secs(600)),
            ..Options::new(&self.cluster.node(node).url, token)
        })
        .await
    }

    fn homes(&self, asked: u64) -> Result<Vec<u64>> {
        let room = self.cluster.admin_of(asked, &["participants", "call"])?;
        let list = room["participants"].as_array().context("a list")?;
        Ok(list.iter().filter_map(|one| one["home"].as_u64()).collect())
    }

    fn await_move(&self, from: u64) -> Result<()> {
        wait(TIMEOUT, "all participants have moved", || {
            Ok(!self.homes(from % 3 + 1)?.contains(&from))
        })
    }

    /// Each client sends `numbers`, and gets exactly those from each other client, in order.
    async fn exchange(&mut self, numbers: Range<u8>) -> Result<()> {
        for (_, client) in &self.clients {
            for number in numbers.clone() {
                client.send(&[number], "", true).await?;
            }
        }
        let expected = numbers.len() * (self.clients.len() - 1);
        for (sdk, client) in &mut self.clients {
            let mut received: BTreeMap<String, Vec<u8>> = BTreeMap::new();
            for _ in 0..expected {
                let message = tokio::time::timeout(TIMEOUT, client.messages.recv())
                    .await
                    .ok()
                    .flatten();
                let message = message
                    .with_context(|| format!("{sdk:?} has only {received:?} of {numbers:?}"))?;
                received
                    .entry(message.packet.participant_identity.clone())
                    .or_default()
                    .extend(message.user().unwrap_or_default());
            }
            ensure!(
                received
                    .values()
                    .all(|got| got.iter().copied().eq(numbers.clone())),
                "{sdk:?} has {received:?}"
            );
        }
        tokio::time::sleep(CHECKPOINT_WAIT).await;
        Ok(())
    }

    fn resumes(&self) -> Vec<u32> {
        self.clients
            .iter()
            .map(|(_, client)| client.resumes())
            .collect()
    }

    async fn end(self) -> Result<()> {
        for (_, client) in self.clients {
            client.leave().await;
        }
        self.cluster.stop()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_sdk_gets_each_message_once_across_a_drain() -> Result<()> {
    let mut call = Call::start(|home| home).await?;
    call.exchange(0..3).await?;
    let home = call.homes(1)?[0];
    call.cluster.admin(&["drain-node", &home.to_string()])?;
    call.await_move(home)?;
    call.exchange(3..6).await?;
    assert_eq!(call.resumes(), [1; 5]);
    call.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_sdk_gets_each_message_once_across_a_kill() -> Result<()> {
    let mut call = Call::start(|home| home).await?;
    call.exchange(0..3).await?;
    let home = call.homes(1)?[0];
    call.cluster.node(home).kill()?;
    call.exchange(3..6).await?;
    call.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarder_passes_open_requests_to_the_standby_and_a_client_without_its_path_resumes()
-> Result<()> {
    let mut call = Call::start(|home| home % 3 + 1).await?;
    call.exchange(0..3).await?;
    let home = call.homes(1)?[0];
    call.cluster.node(home).freeze()?;
    call.clients[0].1.publish("tone", "audio/opus").await?;
    call.exchange(3..6).await?;
    // webrtc-rs ignores a second nomination. The SDK tests cover the clients that follow it.
    assert_eq!(call.resumes(), [1; 5]);
    call.cluster.node(home).thaw()?;
    call.end().await
}
