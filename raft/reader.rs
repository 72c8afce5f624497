//! Linearizable reads with Raft's ReadIndex protocol.
//!
//! Queued reads share one ReadIndex round. In each round, the leader confirms its leadership with a
//! quorum after receiving the request. A deposed leader that resumes after a pause therefore cannot
//! serve stale state.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::Status;

use crate::channels::Lane;
use crate::machine::Raft;
use crate::network::{Network, with_timeout};
use crate::proposer::Leader;
use crate::proto;
use crate::stop::stopped;

/// Maximum number of queued reads on this node.
pub(crate) const READS_MAX: usize = 16_384;
/// Maximum number of concurrent ReadIndex rounds.
const ROUNDS_MAX: usize = 2;
/// Delay before retrying a failed ReadIndex round.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The channel on which a pending read receives its read index.
pub(crate) type PendingRead = oneshot::Sender<u64>;

#[derive(Clone)]
pub(crate) struct Reader {
    pub(crate) raft: Raft,
    pub(crate) network: Network,
}

impl Reader {
    /// Runs until the Raft group stops.
    pub(crate) async fn run(
        self,
        mut queue: mpsc::Receiver<PendingRead>,
        mut stop: watch::Receiver<bool>,
    ) {
        let mut rounds = JoinSet::new();
        loop {
            let first = tokio::select! {
                () = stopped(&mut stop) => return,
                Some(_) = rounds.join_next(), if !rounds.is_empty() => continue,
                first = queue.recv(), if rounds.len() < ROUNDS_MAX => match first {
                    Some(first) => first,
                    None => return,
                },
            };
            let mut waiting = vec![first];
            while let Ok(next) = queue.try_recv() {
                waiting.push(next);
            }
            rounds.spawn(self.clone().round(waiting));
        }
    }

    /// Obtains one read index for all `waiting` reads. Retries until it succeeds or all reads are
    /// cancelled.
    async fn round(self, mut waiting: Vec<PendingRead>) {
        // Create the watch receiver outside the loop. A new receiver would report old updates as
        // changes and skip the retry delay.
        let mut leaders = self.raft.server_metrics();
        loop {
            match self.index().await {
                Ok(index) => {
                    for read in waiting {
                        // Ignore a send error: the read may have timed out or been cancelled.
                        let _ = read.send(index);
                    }
                    return;
                }
                Err(status) => tracing::debug!(%status, "read index not confirmed"),
            }
            waiting.retain(|read| !read.is_closed());
            if waiting.is_empty() {
                return;
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_DELAY) => {}
                // Match only `Ok`: after openraft stops, `changed` fails immediately, which would
                // cause a busy loop.
                Ok(()) = leaders.changed() => {}
            }
        }
    }

    async fn index(&self) -> Result<u64, Status> {
        match Leader::of(&self.raft, self.network.local.node) {
            Leader::Unknown => Err(Status::unavailable("no leader known")),
            Leader::This => confirmed_index(&self.raft, self.network.timeouts.call).await,
            Leader::Other(leader, member) => {
                let mut client = self.network.client(&member.address, Lane::Consensus)?;
                let request =
                    self.network
                        .local
                        .request(leader, &member, proto::ReadIndexRequest {});
                let response = with_timeout(self.network.timeouts.call, client.read_index(request));
                Ok(response.await?.index)
            }
        }
    }
}

/// Confirms leadership with a quorum and returns the read index. Fails if this node is not leader.
pub(crate) async fn confirmed_index(raft: &Raft, deadline: Duration) -> Result<u64, Status> {
    // A maximum age of zero disables lease reads. Only new heartbeats can then confirm leadership.
    let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(deadline);
    raft.get_read_linearizer(option)
        .await
        .map(|linearizer| linearizer.read_log_id().index())
        .map_err(|error| Status::unavailable(error.to_string()))
}
