//! The publish/subscribe bus to LiveKit's egress, ingress and SIP workers.
//!
//! ```text
//! worker ⇄ Redis ⇄ redis ─┐         ┌─ client ◀── server API, supervisor
//!                         ├── Bus ──┤
//! worker ⇄ port ⇄ broker ─┘         └─ server ──▶ Raft log
//! ```
//! Without Redis, each message goes over the mesh to all nodes of the region. `flotilla_signal::psrpc` has the
//! protocol. See `docs/adr/workers.md`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use flotilla_config::Config;
use flotilla_model::id::NodeId;
use flotilla_signal::api::io_info::IoMethod;
use flotilla_signal::api::worker::{self, CallError};
use flotilla_signal::psrpc::{self, Message};
use tokio::sync::mpsc;

use crate::mesh::Body;
use crate::mesh::proto::Publication;
use crate::regions::Remote;
use crate::telemetry::Metrics;

mod broker;
mod catalog;
mod client;
mod port;
mod redis;
mod server;
mod service;
mod steps;
mod supervisor;

pub use self::redis::Redis;
pub use catalog::DurableCatalog;
pub use steps::Runner;

/// Maximum number of unread bids or responses for one request. Further ones are dropped.
const REPLIES_MAX: usize = 4096;

/// A node's access to the bus. Cheap to clone.
#[derive(Clone)]
pub struct Bus(Arc<Shared>);

struct Shared {
    remote: Remote,
    metrics: Arc<Metrics>,
    redis: Option<Redis>,
    is_configured: bool,
    /// This process's name as a caller.
    caller: String,
    /// The channels that this node reads itself. Those with requests have their method.
    channels: HashMap<String, Option<IoMethod>>,
    /// Each connection's task subscribes and publishes here.
    broker: Mutex<broker::Broker>,
    /// The tasks that wait for messages, by request id. The task that reads the bus wakes them.
    waiting: Mutex<HashMap<String, mpsc::Sender<Message>>>,
    /// The workers' requests. Unset until the node has started.
    requests: OnceLock<mpsc::Sender<server::Incoming>>,
}

/// Receives the messages about one request until it is dropped.
struct Replies {
    bus: Bus,
    id: String,
    messages: mpsc::Receiver<Message>,
}

impl Drop for Replies {
    fn drop(&mut self) {
        lock(&self.bus.0.waiting).remove(&self.id);
    }
}

impl Bus {
    /// Creates the bus, without connecting.
    pub fn new(
        config: &Config,
        redis: Option<Redis>,
        remote: Remote,
        metrics: Arc<Metrics>,
    ) -> Self {
        let caller = format!("CLI_{:016x}", rand::random::<u64>());
        let as_caller = worker::SERVICES.into_iter().flat_map(|service| {
            [
                psrpc::bids(service, &caller),
                psrpc::responses(service, &caller),
            ]
        });
        let as_server = IoMethod::all().flat_map(|method| {
            [
                (method.address.grants(), None),
                (method.address.requests(), Some(method)),
            ]
        });
        let channels = as_caller
            .map(|channel| (channel, None))
            .chain(as_server)
            .collect();
        Self(Arc::new(Shared {
            remote,
            metrics,
            redis,
            is_configured: config.bus.is_some(),
            caller,
            channels,
            broker: Mutex::default(),
            waiting: Mutex::default(),
            requests: OnceLock::new(),
        }))
    }

    /// Publishes a message of this node. After an error, it may still have been delivered.
    async fn send(&self, channel: String, message: Message) -> Result<(), CallError> {
        match &self.0.redis {
            Some(redis) => redis.publish(&channel, &message.encode()).await,
            None => {
                self.publish(channel, message.encode().into());
                Ok(())
            }
        }
    }

    /// Publishes on the embedded bus. Returns the number of subscribers on this node, as a Redis Cluster does.
    fn publish(&self, channel: String, payload: Bytes) -> usize {
        let publication = Publication { channel, payload };
        let mesh = &self.0.remote.mesh;
        for node in self.other_nodes() {
            // As in Redis, a message is not kept for a node that restarts.
            if let Some(boot) = mesh.boot_of(node) {
                mesh.send_to_boot(
                    node,
                    boot,
                    Body::Publication(publication.clone()),
                    true,
                    None,
                );
            }
        }
        self.deliver(&publication)
    }

    /// Returns the region's other nodes, without those that are both declared lost and silent.
    fn other_nodes(&self) -> Vec<NodeId> {
        let Remote { group, mesh, .. } = &self.0.remote;
        let state = group.state();
        let others = state.nodes.values().filter(|node| node.id != mesh.own_id());
        others
            .filter(|node| !(node.state.is_lost() && mesh.is_unreachable(node.id)))
            .map(|node| node.id)
            .collect()
    }

    /// Passes a message of the embedded bus to this node and its workers. Returns the number of those workers.
    pub fn deliver(&self, Publication { channel, payload }: &Publication) -> usize {
        // A node with Redis would answer on the wrong bus.
        if self.0.redis.is_none() {
            self.receive(channel, payload);
        }
        lock(&self.0.broker).deliver(channel, payload)
    }

    fn receive(&self, channel: &str, payload: &[u8]) {
        let Some(method) = self.0.channels.get(channel) else {
            return;
        };
        match (Message::decode(payload), method) {
            (Some(Message::Request(request)), Some(method)) => {
                // The grant may follow before the request's task runs.
                if let Some(queue) = self.0.requests.get()
                    && let Some(grants) = self.expect_replies(request.id.clone())
                    && queue
                        .try_send(server::Incoming {
                            method: method.clone(),
                            request,
                            grants,
                        })
                        .is_err()
                {
                    self.discard("overload");
                }
            }
            (Some(message), None) => {
                if let Some(task) = lock(&self.0.waiting).get(message.id())
                    && task.try_send(message).is_err()
                {
                    self.discard("overload");
                }
            }
            _ => self.discard("malformed"),
        }
    }

    /// Returns `None` if a task waits for this id already.
    fn expect_replies(&self, id: String) -> Option<Replies> {
        let mut waiting = lock(&self.0.waiting);
        if waiting.contains_key(&id) {
            return None;
        }
        let (sender, messages) = mpsc::channel(REPLIES_MAX);
        waiting.insert(id.clone(), sender);
        Some(Replies {
            bus: self.clone(),
            id,
            messages,
        })
    }

    fn ranking(&self, key: &str) -> Vec<NodeId> {
        let Remote { group, mesh, .. } = &self.0.remote;
        flotilla_control::workers::ranking(&group.state(), key, |node| !mesh.is_unreachable(node))
    }

    fn discard(&self, reason: &'static str) {
        self.0
            .metrics
            .services
            .bus_discards
            .with_label_values(&[reason])
            .inc();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wall_clock_ns() -> i64 {
    crate::clock::wall_clock_ms() as i64 * 1_000_000
}
