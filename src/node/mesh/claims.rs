//! Batches the takeover claims for one node, so that a mass takeover needs few RPCs.
//!
//! A single claim leaves at once. Claims that follow within [`INTERVAL`] share the next call.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_raft::PeerChannel;
use tokio::sync::oneshot;
use tonic::Response;

use super::lock;
use super::proto::mesh_client::MeshClient;
use super::proto::{ClaimReply, ClaimRequest};

/// Minimum interval between two calls to one node. A longer one delays resumes.
const INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of claims in one call.
const BATCH_MAX: usize = 64;
/// Maximum size of a reply, in bytes. Each claim returns up to five snapshots and three pairs of descriptions.
const REPLY_BYTES_MAX: usize = BATCH_MAX * (2 << 20);

type Waiting = Vec<(ClaimRequest, oneshot::Sender<ClaimReply>)>;

/// The claims that wait for the next call. `None` while no task sends them. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ClaimQueue(Arc<Mutex<Option<Waiting>>>);

impl ClaimQueue {
    /// Queues a claim. The receiver fails if the call fails or takes longer than `within`.
    pub(super) fn send(
        &self,
        channel: PeerChannel,
        request: ClaimRequest,
        within: Duration,
    ) -> oneshot::Receiver<ClaimReply> {
        let (reply, replied) = oneshot::channel();
        let mut waiting = lock(&self.0);
        if waiting.is_none() {
            tokio::spawn(self.clone().run(channel, within));
        }
        waiting.get_or_insert_default().push((request, reply));
        replied
    }

    /// Starts calls until an interval passes without a claim.
    async fn run(self, channel: PeerChannel, within: Duration) {
        while let Some(waiting) = self.take() {
            let mut waiting = waiting.into_iter().peekable();
            while waiting.peek().is_some() {
                let batch = waiting.by_ref().take(BATCH_MAX).collect();
                tokio::spawn(tokio::time::timeout(within, call(channel.clone(), batch)));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn take(&self) -> Option<Waiting> {
        let mut queue = lock(&self.0);
        let waiting = queue.take().filter(|waiting| !waiting.is_empty())?;
        *queue = Some(Vec::new());
        Some(waiting)
    }
}

async fn call(channel: PeerChannel, batch: Waiting) {
    let mut requests = batch.iter().map(|(request, _)| request.clone());
    let Some(mut first) = requests.next() else {
        return;
    };
    first.batch = requests.collect();
    let mut client = MeshClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
    let Ok(mut first) = client.claim(first).await.map(Response::into_inner) else {
        return;
    };
    let others = std::mem::take(&mut first.batch);
    let mut incomplete = Vec::new();
    for ((request, sender), reply) in batch.into_iter().zip([first].into_iter().chain(others)) {
        if reply.omits_logs {
            incomplete.push((request, sender, reply));
        } else {
            let _ = sender.send(reply);
        }
    }
    // One at a time, so that later claims share the connection with only one large reply.
    for (request, sender, reply) in incomplete {
        if let Ok(alone) = client.claim(request).await {
            let logs = alone.into_inner().logs;
            let _ = sender.send(ClaimReply { logs, ..reply });
        }
    }
}
