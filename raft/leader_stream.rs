//! Forwards commands to the leader over one pipelined gRPC stream per Raft group.
//!
//! [`crate::proposer`] opens a [`Forwarder`] for the current leader and drops it when the leader
//! changes. Batches still unanswered then have an unknown outcome.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::channels::Lane;
use crate::network::{Network, with_timeout};
use crate::proto;
use crate::proto::propose_response::Outcome;
use crate::types::Member;

/// Maximum number of command batches queued for forwarding to the leader.
const QUEUE_MAX: usize = 8;
/// Timeout for the leader's response to forwarded commands. On expiry, unanswered batches are
/// retried on a new stream.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of appending a batch to the leader's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AppendOutcome {
    /// Applied at the leader.
    Applied,
    /// Not appended. A retry may succeed.
    Refused,
    /// The batch may or may not be in the log.
    Unknown,
    /// Not appended, and a retry cannot succeed.
    Invalid(String),
}

/// Commands of one node on their way into the leader's log.
pub(crate) struct QueuedBatch {
    pub(crate) from: NodeId,
    pub(crate) commands: Vec<Bytes>,
    /// Whether a busy leader may hold all of them briefly.
    pub(crate) may_wait: bool,
    pub(crate) outcome: oneshot::Sender<AppendOutcome>,
}

/// Queues a batch for a [`Forwarder`] or for [`crate::appender`]. The returned future resolves to its outcome.
pub(crate) async fn enqueue(
    queue: &mpsc::Sender<QueuedBatch>,
    from: NodeId,
    commands: Vec<Bytes>,
    may_wait: bool,
) -> impl Future<Output = AppendOutcome> + Send + use<> {
    let (outcome, receiver) = oneshot::channel();
    let queued = queue
        .send(QueuedBatch {
            from,
            commands,
            may_wait,
            outcome,
        })
        .await;
    async move {
        match queued {
            Ok(()) => receiver.await.unwrap_or(AppendOutcome::Unknown),
            Err(_) => AppendOutcome::Refused,
        }
    }
}

pub(crate) struct Forwarder {
    pub(crate) batches: mpsc::Sender<QueuedBatch>,
    task: JoinHandle<()>,
}

impl Forwarder {
    pub(crate) fn open(network: Network, leader: NodeId, member: Member) -> Self {
        let (batches, queue) = mpsc::channel(QUEUE_MAX);
        let task = tokio::spawn(async move {
            let mut stream = Stream {
                queue,
                outstanding: HashMap::new(),
                sequence: 0,
            };
            if let Err(status) = stream.run(&network, leader, &member).await {
                tracing::debug!(%leader, %status, "forwarding ended");
            }
            stream.refuse_queued();
        });
        Self { batches, task }
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.batches.is_closed()
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Stream {
    queue: mpsc::Receiver<QueuedBatch>,
    outstanding: HashMap<u64, oneshot::Sender<AppendOutcome>>,
    sequence: u64,
}

impl Stream {
    async fn run(
        &mut self,
        network: &Network,
        leader: NodeId,
        member: &Member,
    ) -> Result<(), Status> {
        let mut client = network.client(&member.address, Lane::Consensus)?;
        let (outgoing, body) = mpsc::channel(QUEUE_MAX);
        let request = network
            .local
            .request(leader, member, ReceiverStream::new(body));
        let mut responses = with_timeout(network.timeouts.call, client.propose(request)).await?;
        let mut stalled_at = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            tokio::select! {
                biased;
                response = responses.message() => match response? {
                    Some(response) => {
                        stalled_at = Instant::now() + RESPONSE_TIMEOUT;
                        self.handle_response(response);
                    }
                    None => return Ok(()),
                },
                () = tokio::time::sleep_until(stalled_at), if !self.outstanding.is_empty() => {
                    return Err(Status::deadline_exceeded("no response from the leader"));
                }
                batch = self.queue.recv() => {
                    let Some(batch) = batch else {
                        return Ok(());
                    };
                    if self.outstanding.is_empty() {
                        stalled_at = Instant::now() + RESPONSE_TIMEOUT;
                    }
                    self.sequence += 1;
                    self.outstanding.insert(self.sequence, batch.outcome);
                    let request = proto::ProposeRequest {
                        sequence: self.sequence,
                        commands: batch.commands,
                        may_wait: batch.may_wait,
                    };
                    if outgoing.send(request).await.is_err() {
                        return Err(Status::unavailable("the leader ended the stream"));
                    }
                }
            }
        }
    }

    fn handle_response(&mut self, response: proto::ProposeResponse) {
        let Some(waiting) = self.outstanding.remove(&response.sequence) else {
            return;
        };
        let outcome = match response.outcome() {
            Outcome::Applied => AppendOutcome::Applied,
            Outcome::Refused => AppendOutcome::Refused,
            Outcome::Unknown => AppendOutcome::Unknown,
            Outcome::Invalid => AppendOutcome::Invalid(response.reason),
        };
        // Ignore a send error: the proposer task may have dropped its receiver.
        let _ = waiting.send(outcome);
    }

    /// Closes the queue and reports unsent batches as refused, because they never reached the
    /// leader.
    fn refuse_queued(&mut self) {
        self.queue.close();
        while let Ok(batch) = self.queue.try_recv() {
            let _ = batch.outcome.send(AppendOutcome::Refused);
        }
    }
}
