//! Workload of `power-loss`: sequential joins, publications and room creations
//! through one node. A final read verifies the acknowledged operations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use serde_json::{Value, json};
use testkit::client::{Client, Options};
use testkit::{room_service, token};

use crate::check::durability;
use crate::history::{History, Kind, Operation};

/// A workload client that runs operations against one node until stopped.
#[derive(Clone)]
pub(crate) struct Worker {
    /// The node that receives the requests.
    pub(crate) node: u64,
    /// The node's base URL.
    pub(crate) url: String,
    /// Local address for the clients' ICE candidates, such as `127.0.0.1:0`.
    pub(crate) bind: String,
    /// The room to join, and the name prefix of created rooms.
    pub(crate) room: String,
    pub(crate) history: History,
    pub(crate) stop: Arc<AtomicBool>,
}

impl Worker {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Repeatedly joins and publishes with a new identity. Returns the connected clients.
    pub(crate) async fn join_and_publish(self) -> Vec<Client> {
        let process = format!("join-{}", self.node);
        let record = |kind, f, value: &str, failure: Option<anyhow::Error>| {
            let failure = failure.map(|failure| format!("{failure:#}"));
            self.history
                .record(&process, kind, f, value, self.node, failure);
        };
        let mut clients = Vec::new();
        let mut count = 0;
        while self.is_running() {
            let identity = format!("{}-{}-{count}", self.room, self.node);
            count += 1;
            record(Kind::Invoke, "join", &identity, None);
            let mut options =
                Options::new(&self.url, token::join(&self.room, &identity, &json!({})));
            options.auto_subscribe = false;
            options.bind.clone_from(&self.bind);
            options.timeout = Duration::from_secs(5);
            match Client::connect(options).await {
                Ok(client) => {
                    record(Kind::Ok, "join", &identity, None);
                    record(Kind::Invoke, "publish", &identity, None);
                    match client.publish("tone", "audio/opus").await {
                        Ok((_, sender)) => {
                            record(Kind::Ok, "publish", &identity, None);
                            let _ = sender.write(0, false, Bytes::from_static(&[0xf8])).await;
                        }
                        Err(failure) => record(Kind::Info, "publish", &identity, Some(failure)),
                    }
                    clients.push(client);
                }
                Err(failure) => record(Kind::Info, "join", &identity, Some(failure)),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        clients
    }

    /// Creates rooms with metadata.
    pub(crate) fn write(&self) {
        let mut count = 0;
        while self.is_running() {
            let name = format!("{}-room-{}-{count}", self.room, self.node);
            count += 1;
            let body = json!({ "name": name, "metadata": name, "emptyTimeout": 600 });
            self.call("write", &name, "CreateRoom", &name, &body);
        }
    }

    /// Writes an increasing counter to a participant's metadata.
    pub(crate) fn count_up(&self, room: &str, identity: &str) {
        /// Delay between updates. It limits the load, because each update is broadcast to the whole
        /// room.
        const UPDATE_INTERVAL: Duration = Duration::from_millis(50);
        let mut count = 0;
        while self.is_running() {
            count += 1;
            let number = format!("{count:08}");
            let body = json!({ "room": room, "identity": identity, "metadata": number });
            self.call("metadata", &number, "UpdateParticipant", room, &body);
            std::thread::sleep(UPDATE_INTERVAL);
        }
    }

    fn call(&self, f: &'static str, value: &str, method: &str, room: &str, body: &Value) {
        let process = format!("{f}-{}", self.node);
        let record = |kind, failure| {
            self.history
                .record(&process, kind, f, value, self.node, failure);
        };
        record(Kind::Invoke, None);
        match room_service::call(&self.url, method, room, body) {
            Ok(_) => record(Kind::Ok, None),
            Err(failure) => record(outcome_of(&failure), Some(format!("{failure:#}"))),
        }
    }
}

/// Maps an error to a Jepsen outcome: `Fail` for an explicit rejection, otherwise `Info` (unknown).
fn outcome_of(failure: &anyhow::Error) -> Kind {
    let text = format!("{failure:#}");
    let refusals = [
        "permission_denied",
        "invalid_argument",
        "unauthenticated",
        "resource_exhausted",
    ];
    if refusals.iter().any(|code| text.contains(code)) {
        Kind::Fail
    } else {
        Kind::Info
    }
}

/// The participants, publishers and rooms that one node reports after the workload.
pub(crate) struct FinalState {
    joined: BTreeSet<String>,
    published: BTreeSet<String>,
    written: BTreeSet<String>,
}

impl FinalState {
    /// Reads the participants and publishers of `room`, and the rooms that the workers created.
    pub(crate) fn read(url: &str, room: &str) -> Result<Self> {
        let listed = room_service::call(url, "ListParticipants", room, &json!({ "room": room }))?;
        let participants = listed["participants"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let identity = |value: &Value| value["identity"].as_str().map(str::to_owned);
        let publishes = |value: &&Value| {
            let tracks = value["tracks"].as_array();
            tracks.is_some_and(|tracks| !tracks.is_empty())
        };
        let rooms = room_service::call(url, "ListRooms", "", &json!({}))?;
        Ok(Self {
            joined: participants.iter().filter_map(identity).collect(),
            published: participants
                .iter()
                .filter(publishes)
                .filter_map(identity)
                .collect(),
            written: rooms["rooms"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|value| value["metadata"].as_str())
                .filter(|name| name.starts_with(&format!("{room}-room-")))
                .map(str::to_owned)
                .collect(),
        })
    }

    /// Returns a violation for each acknowledged value that is missing, and each value that was
    /// never written.
    pub(crate) fn check(&self, operations: &[Operation]) -> Vec<String> {
        let mut violations = durability::lost(operations, "join", &self.joined);
        violations.extend(durability::lost(operations, "publish", &self.published));
        violations.extend(durability::lost(operations, "write", &self.written));
        violations.extend(durability::phantoms(operations, "join", &self.joined));
        violations.extend(durability::phantoms(operations, "write", &self.written));
        violations
    }
}
