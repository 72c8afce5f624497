//! Churn workload: at every node, participants join with unique identities, publish, and leave a
//! little later.

use std::collections::{BTreeSet, VecDeque};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use serde_json::json;
use testkit::client::Client;
use testkit::token;

use super::stream::options;
use super::{Process, WorkerContext, on_thread};
use crate::api::{Api, CallOutcome};
use crate::history::Kind;
use crate::net::Host;

/// Number of participants that stay connected per node.
const CONNECTED_PER_NODE: usize = 2;
/// Delay between joins at a node.
const JOIN_INTERVAL: Duration = Duration::from_millis(350);
/// Timeout for a leave to become visible in the server API.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// The thread that makes participants join and leave at one node. It returns the identities still
/// connected at the end.
pub(crate) type Churn = JoinHandle<Result<BTreeSet<String>>>;

/// Returns the name of the room that this workload's participants join and leave.
pub(crate) fn room(seed: u64) -> String {
    format!("churn-{seed}")
}

/// Starts a thread that makes participants repeatedly join and leave at one node.
pub(crate) fn start(
    context: &WorkerContext,
    node: u64,
    urls: &[(u64, String)],
    seed: u64,
) -> std::io::Result<Churn> {
    context.register_worker();
    let worker = Worker {
        process: context.process(node),
        context: context.clone(),
        node,
        urls: urls.to_vec(),
        room: room(seed),
        connected: VecDeque::new(),
    };
    on_thread(format!("churn-{node}"), move || worker.run())
}

struct Worker {
    context: WorkerContext,
    process: Process,
    node: u64,
    urls: Vec<(u64, String)>,
    room: String,
    connected: VecDeque<(String, Client)>,
}

impl Worker {
    async fn run(mut self) -> BTreeSet<String> {
        let mut count = 0;
        while self.context.is_running() {
            count += 1;
            self.join(&format!("{}-{}-{count}", self.room, self.node))
                .await;
            if self.connected.len() > CONNECTED_PER_NODE
                && let Some((identity, client)) = self.connected.pop_front()
            {
                self.leave(&identity, client).await;
            }
            tokio::time::sleep(JOIN_INTERVAL).await;
        }
        let stayed = self
            .connected
            .iter()
            .filter(|(_, client)| client.is_connected())
            .map(|(identity, _)| identity.clone())
            .collect();
        self.context.finish_worker();
        self.context.released().await;
        for (_, client) in self.connected {
            client.leave().await;
        }
        stayed
    }

    async fn join(&mut self, identity: &str) {
        let action = self.process.begin("join", "", identity);
        let token = token::join(&self.room, identity, &json!({}));
        let end = Host::client(100 + usize::try_from(self.node).unwrap_or(0));
        let mut config = options(&self.urls, self.node, token, end);
        config.auto_subscribe = false;
        let client = match Client::connect(config).await {
            Ok(client) => client,
            Err(failure) => {
                let failure = format!("{failure:#}");
                return self.process.end(&action, Kind::Info, None, Some(failure));
            }
        };
        self.process.end(&action, Kind::Ok, None, None);
        let action = self.process.begin("announce", "", identity);
        match client.publish("voice", "audio/opus").await {
            Ok((_, sender)) => {
                self.process.end(&action, Kind::Ok, None, None);
                let _ = sender.write(0, false, Bytes::from_static(&[0xf8])).await;
            }
            Err(failure) => {
                let failure = format!("{failure:#}");
                self.process.end(&action, Kind::Info, None, Some(failure));
            }
        }
        self.connected.push_back((identity.to_owned(), client));
    }

    /// Leaves the room and confirms it through the server API, because a leave request has no
    /// response.
    async fn leave(&mut self, identity: &str, client: Client) {
        let was_connected = client.is_connected();
        let action = self.process.begin("leave", "", identity);
        client.leave().await;
        let gone = was_connected && self.is_gone(identity).await;
        let (kind, error) = if gone {
            (Kind::Ok, None)
        } else {
            (Kind::Info, Some("leave was not confirmed".to_owned()))
        };
        self.process.end(&action, kind, None, error);
    }

    async fn is_gone(&self, identity: &str) -> bool {
        let urls: Vec<String> = self.urls.iter().map(|(_, url)| url.clone()).collect();
        let room = self.room.clone();
        let identity = identity.to_owned();
        let own = usize::try_from(self.node).unwrap_or(1) - 1;
        let polling = tokio::task::spawn_blocking(move || {
            let deadline = std::time::Instant::now() + LEAVE_TIMEOUT;
            let body = json!({ "room": room, "identity": identity });
            while std::time::Instant::now() < deadline {
                for step in 0..urls.len() {
                    let api = Api::new(&urls[(own + step) % urls.len()]);
                    if let CallOutcome::Refused(code, _) = api.call("GetParticipant", &room, &body)
                        && code == "not_found"
                    {
                        return true;
                    }
                }
                std::thread::sleep(Duration::from_millis(60));
            }
            false
        });
        polling.await.unwrap_or(false)
    }
}
