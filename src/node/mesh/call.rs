//! Makes a gRPC call to another node, with one error for every way in which it gets no answer.

use std::time::Duration;

use flotilla_model::id::NodeId;
use flotilla_raft::{Lane, PeerChannel};
use futures_util::future::join_all;
use thiserror::Error;
use tonic::{Response, Status};
use tracing::debug;

use super::Mesh;

/// A node is unknown, silent or failing. It may still have executed the call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("node {0} does not respond; try again")]
pub struct Unreachable(pub NodeId);

/// The outcome of [`Mesh::call_each`].
#[derive(Debug)]
pub struct Replies<T> {
    /// The nodes that have answered, with their replies.
    pub answered: Vec<(NodeId, T)>,
    /// The other nodes.
    pub unreachable: Vec<NodeId>,
}

impl Mesh {
    /// Runs `rpc` on the channel to `node`. For a streaming reply, `timeout` covers only its start.
    ///
    /// # Errors
    /// Fails at once for a node that no longer answers pings.
    pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: NodeId,
        lane: Lane,
        timeout: Duration,
        rpc: impl FnOnce(PeerChannel) -> F,
    ) -> Result<T, Unreachable> {
        if self.is_unreachable(node) {
            return Err(Unreachable(node));
        }
        let address = self.address(node).ok_or(Unreachable(node))?;
        let channel = self
            .channels()
            .get(&address, lane)
            .or(Err(Unreachable(node)))?;
        let reply = tokio::time::timeout(timeout, rpc(channel))
            .await
            .or(Err(Unreachable(node)))?;
        reply.map(Response::into_inner).map_err(|status| {
            debug!(%node, %status, "a call to another node failed");
            Unreachable(node)
        })
    }

    /// Makes a [`Self::call`] to each of `nodes` concurrently.
    pub async fn call_each<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        nodes: Vec<NodeId>,
        lane: Lane,
        timeout: Duration,
        rpc: impl Fn(NodeId, PeerChannel) -> F,
    ) -> Replies<T> {
        let rpc = &rpc;
        let calls = nodes
            .iter()
            .copied()
            .map(|node| self.call(node, lane, timeout, move |channel| rpc(node, channel)));
        let results = join_all(calls).await;
        let mut replies = Replies {
            answered: Vec::new(),
            unreachable: Vec::new(),
        };
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(reply) => replies.answered.push((node, reply)),
                Err(_) => replies.unreachable.push(node),
            }
        }
        replies
    }
}
