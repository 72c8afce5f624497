//! A backend that sends numbered reliable messages with `SendData`, through each node in turn.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;

use super::agents::TimedMessage;
use super::testbed::ROOM;
use crate::api::{Api, CallOutcome};
use crate::clock::now_ms;

/// The name under which the clients report its messages.
pub(crate) const NAME: &str = "backend";

/// The messages whose calls got status 200. The backend stops when this is dropped.
#[derive(Default)]
pub(crate) struct Backend(Arc<Mutex<Vec<TimedMessage>>>);

impl Backend {
    /// Starts to call the nodes at `urls`, with `pause` between two calls.
    pub(crate) fn start(urls: &[String], pause: Duration) -> Self {
        let backend = Self::default();
        let nodes: Vec<_> = urls.iter().map(|url| Api::new(url)).collect();
        let sent = Arc::downgrade(&backend.0);
        std::thread::spawn(move || send(&nodes, pause, &sent));
        backend
    }

    pub(crate) fn sent(&self) -> MutexGuard<'_, Vec<TimedMessage>> {
        self.0.lock().expect("lock is not poisoned")
    }
}

fn send(nodes: &[Api], pause: Duration, sent: &Weak<Mutex<Vec<TimedMessage>>>) {
    for (number, node) in (0_u64..).zip(nodes.iter().cycle()) {
        let at = now_ms();
        let data = BASE64_STANDARD.encode(number.to_string());
        let body = json!({ "room": ROOM, "kind": "RELIABLE", "topic": format!("count:{NAME}"), "data": data });
        let outcome = node.call("SendData", ROOM, &body);
        let Some(sent) = sent.upgrade().map(Backend) else {
            return;
        };
        if let CallOutcome::Done(_) = outcome {
            sent.sent().push(TimedMessage { number, at });
        }
        std::thread::sleep(pause);
    }
}
