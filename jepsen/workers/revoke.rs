//! Revocation workload. A removed participant keeps sending and tries to rejoin with its old token.
//! Another participant tries to publish after losing the permission.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use testkit::client::{Client, Message, Options};
use testkit::token;

use super::stream::options;
use super::{Process, WorkerContext, on_thread};
use crate::api::{Api, CallOutcome};
use crate::check::revocation::LastDelivered;
use crate::history::{History, Kind};
use crate::net::Host;
use crate::net::emulator::Rng;

const REVOCATION_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout for a join to succeed or be rejected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The revocation thread. It returns the send time of each participant's last delivered message.
pub(crate) type Revoker = JoinHandle<Result<Vec<LastDelivered>>>;

/// Starts the thread that removes participants and revokes publish permissions. With `of_viewers`, it
/// only removes viewers, in a room of its own.
pub(crate) fn start(
    context: &WorkerContext,
    urls: &[(u64, String)],
    seed: u64,
    of_viewers: bool,
) -> std::io::Result<Revoker> {
    let worker = Worker {
        process: context.process(1),
        context: context.clone(),
        urls: urls.to_vec(),
        room: format!("revoke-{seed}{}", if of_viewers { "-viewers" } else { "" }),
        of_viewers,
        rng: Rng(seed ^ 0x5eed),
    };
    on_thread("revoke".to_owned(), move || worker.run())
}

struct Worker {
    context: WorkerContext,
    process: Process,
    urls: Vec<(u64, String)>,
    room: String,
    rng: Rng,
    of_viewers: bool,
}

impl Worker {
    async fn run(mut self) -> Vec<LastDelivered> {
        // The listener task writes this map, and the worker reads it at the end.
        let forwarded: Arc<Mutex<BTreeMap<String, u64>>> = Arc::default();
        let listener = tokio::spawn(listen(
            self.context.clone(),
            self.urls.clone(),
            self.room.clone(),
            self.host(1),
            forwarded.clone(),
        ));
        let mut count = 0;
        while self.context.is_running() {
            count += 1;
            if self.of_viewers {
                self.revoke(&format!("viewer-{count}")).await;
            } else if count % 3 == 0 {
                self.forbid(&format!("muted-{count}")).await;
            } else {
                self.revoke(&format!("mallory-{count}")).await;
            }
            tokio::time::sleep(REVOCATION_INTERVAL).await;
        }
        let _ = listener.await;
        let forwarded = forwarded.lock().expect("lock is not poisoned");
        let last = forwarded.iter().map(|(identity, sent_at)| LastDelivered {
            identity: identity.clone(),
            sent_at: *sent_at,
        });
        last.collect()
    }

    fn host(&self, number: usize) -> Host {
        Host::client(120 + 2 * usize::from(self.of_viewers) + number)
    }

    fn options(&mut self, token: String) -> (u64, Options) {
        let (node, _) = self.rng.pick(&self.urls).clone();
        let mut config = options(&self.urls, node, token, self.host(0));
        config.auto_subscribe = false;
        config.timeout = CONNECT_TIMEOUT;
        (node, config)
    }

    async fn call(
        &mut self,
        f: &'static str,
        key: &str,
        method: &'static str,
        body: serde_json::Value,
    ) -> bool {
        let (node, url) = self.rng.pick(&self.urls).clone();
        self.process.set_node(node);
        let action = self.process.begin(f, key, "");
        let room = self.room.clone();
        let request =
            tokio::task::spawn_blocking(move || Api::new(&url).call(method, &room, &body));
        let (kind, error) = match request.await {
            Ok(CallOutcome::Done(_)) => (Kind::Ok, None),
            Ok(CallOutcome::Refused(code, text)) => (Kind::Fail, Some(format!("{code}: {text}"))),
            Ok(CallOutcome::Unknown(text)) => (Kind::Info, Some(text)),
            Err(failure) => (Kind::Info, Some(failure.to_string())),
        };
        self.process.end(&action, kind, None, error);
        kind == Kind::Ok
    }

    /// Removes a participant while it sends, then tries to rejoin with the same token.
    async fn revoke(&mut self, identity: &str) {
        let token = token::join(
            &self.room,
            identity,
            &json!({ "canPublish": !self.of_viewers, "canPublishData": true }),
        );
        let Some(client) = self.enter(identity, &token).await else {
            return;
        };
        // Keep sending messages until the client is disconnected. Each message carries its send
        // time.
        let history = self.context.history.clone();
        let sending = tokio::spawn(async move {
            while client.is_connected() {
                let sent_at = history.now().to_le_bytes();
                if client.send(&sent_at, "revoke", true).await.is_err() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            client
        });
        tokio::time::sleep(Duration::from_millis(100 + self.rng.below(300))).await;
        let body = json!({ "room": self.room, "identity": identity });
        self.call("revoke", identity, "RemoveParticipant", body)
            .await;
        for _ in 0..self.urls.len() {
            if let Some(client) = self.enter(identity, &token).await {
                client.leave().await;
            }
        }
        // The send task ends when the server disconnects the client. If the server does not, the
        // listener records the messages that still arrive.
        if let Ok(Ok(client)) = tokio::time::timeout(Duration::from_secs(5), sending).await {
            client.leave().await;
        }
    }

    async fn enter(&mut self, identity: &str, token: &str) -> Option<Client> {
        let (node, config) = self.options(token.to_owned());
        self.process.set_node(node);
        let action = self.process.begin("enter", identity, "");
        match Client::connect(config).await {
            Ok(client) => {
                self.context.count_if_viewer(&client);
                self.process.end(&action, Kind::Ok, None, None);
                Some(client)
            }
            Err(failure) => {
                let text = format!("{failure:#}");
                // These HTTP statuses are definite rejections. After any other error the join may
                // have succeeded.
                let refused = ["401", "403", "404"]
                    .iter()
                    .any(|status| text.starts_with(status));
                let kind = if refused { Kind::Fail } else { Kind::Info };
                self.process.end(&action, kind, None, Some(text));
                None
            }
        }
    }

    /// Revokes a participant's publish permission, then tries to publish.
    async fn forbid(&mut self, identity: &str) {
        let token = token::join(&self.room, identity, &json!({}));
        let Some(client) = self.enter(identity, &token).await else {
            return;
        };
        let permission =
            json!({ "canSubscribe": true, "canPublish": false, "canPublishData": false });
        let body = json!({ "room": self.room, "identity": identity, "permission": permission });
        self.call("forbid", identity, "UpdateParticipant", body)
            .await;
        let action = self.process.begin("publish", identity, "");
        let (kind, error) = match client.publish("defiance", "audio/opus").await {
            Ok(_) => (Kind::Ok, None),
            Err(failure) => {
                let text = format!("{failure:#}");
                let refused = text.starts_with("refused");
                (if refused { Kind::Fail } else { Kind::Info }, Some(text))
            }
        };
        self.process.end(&action, kind, None, error);
        client.leave().await;
    }
}

/// Records the send time of each participant's latest message until the run ends.
async fn listen(
    context: WorkerContext,
    urls: Vec<(u64, String)>,
    room: String,
    host: Host,
    forwarded: Arc<Mutex<BTreeMap<String, u64>>>,
) {
    let history: History = context.history.clone();
    let mut count = 0;
    while !context.is_released() {
        count += 1;
        let token = token::join(&room, &format!("listener-{count}"), &json!({}));
        let Ok(mut client) = Client::connect(options(&urls, urls[0].0, token, host)).await else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        while client.is_connected() && !context.is_released() {
            let next = tokio::time::timeout(Duration::from_millis(100), client.messages.recv());
            let Ok(Some(message)) = next.await else {
                continue;
            };
            let identity = message.packet.participant_identity.clone();
            if !identity.is_empty() {
                // Use the send time, because messages can be replayed late after the listener
                // resumes or joins.
                let sent_at = sent_at(&message).unwrap_or_else(|| history.now());
                let mut forwarded = forwarded.lock().expect("lock is not poisoned");
                let last = forwarded.entry(identity).or_default();
                *last = sent_at.max(*last);
            }
        }
        client.leave().await;
    }
}

/// Returns a message's send time, in nanoseconds since the run began.
fn sent_at(message: &Message) -> Option<u64> {
    message.user()?.try_into().ok().map(u64::from_le_bytes)
}
