//! Both sides of the `Workers` gRPC service: `SET NX` across the nodes, and the workers of other nodes and regions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_model::id::{EntryId, NodeId, Region};
use flotilla_model::operation::OperationKind;
use flotilla_raft::Lane;
use flotilla_signal::api::worker::{CallError, CallResult, WorkerCall};
use flotilla_signal::psrpc::{Address, BID_TIMEOUT, wire};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::client::{LIST_TIME, RESPONSE_GRACE};
use super::{Bus, lock};
use crate::mesh::proto::workers_client::WorkersClient;
use crate::mesh::proto::{self, workers_server};

/// Timeout for a node of this region. A worker must get its lock and bid within [`BID_TIMEOUT`].
const NODE_TIMEOUT: Duration = Duration::from_millis(300);
/// Time for a round trip to another region.
const REGION_TIMEOUT: Duration = Duration::from_millis(700);

impl Bus {
    /// Executes `SET NX`. While nodes disagree on a failure, two workers may acquire a key. Then both bid, and
    /// the grant still chooses one.
    pub(super) async fn acquire(&self, key: String, lifetime: Duration) -> bool {
        let mesh = &self.0.remote.mesh;
        // The first node in the key's ranking that answers holds the key. Two timeouts still leave the worker time
        // for its bid.
        for node in self
            .ranking(&key)
            .into_iter()
            .take_while(|node| *node != mesh.own_id())
            .take(2)
        {
            let request = proto::LockRequest {
                key: key.clone(),
                lifetime_ms: lifetime.as_millis() as u32,
            };
            let rpc = |channel| async { WorkersClient::new(channel).lock(request).await };
            if let Ok(reply) = mesh.call(node, Lane::Mesh, NODE_TIMEOUT, rpc).await {
                return reply.is_acquired;
            }
        }
        lock(&self.0.broker).lock(Instant::now(), key, lifetime)
    }

    /// Whether a worker on this region's bus has subscribed to `channel`.
    pub(super) async fn has_subscriber(&self, channel: &str) -> Result<bool, CallError> {
        if let Some(redis) = &self.0.redis {
            return redis.has_subscriber(channel).await;
        }
        let is_here = lock(&self.0.broker).has_subscriber(channel);
        let mut elsewhere =
            std::pin::pin!(self.with_subscriber(self.other_nodes(), channel, false));
        Ok(is_here || elsewhere.next().await.is_some())
    }

    /// Yields a node of each other region with a subscriber, as they answer. So the nearest comes first.
    pub(super) fn regions_with_subscriber(
        &self,
        channel: &str,
    ) -> impl Stream<Item = NodeId> + Send {
        self.with_subscriber(self.contacts(), channel, true)
    }

    fn with_subscriber(
        &self,
        nodes: Vec<NodeId>,
        channel: &str,
        in_whole_region: bool,
    ) -> impl Stream<Item = NodeId> + Send {
        let timeout = if in_whole_region {
            REGION_TIMEOUT
        } else {
            NODE_TIMEOUT
        };
        let replies = nodes.into_iter().map(move |node| async move {
            let request = proto::FindWorkerRequest {
                channel: channel.to_owned(),
                in_whole_region,
            };
            let rpc = |channel| async { WorkersClient::new(channel).find(request).await };
            self.0
                .remote
                .mesh
                .call(node, Lane::Mesh, timeout, rpc)
                .await
                .ok()?
                .is_subscribed
                .then_some(node)
        });
        FuturesUnordered::from_iter(replies).filter_map(std::future::ready)
    }

    /// Returns one node of each other region that this one reaches.
    fn contacts(&self) -> Vec<NodeId> {
        let remote = &self.0.remote;
        let state = remote.group.state();
        let regions = state
            .regions
            .others()
            .filter(|(region, _)| !state.regions.is_silent(region));
        regions
            .filter_map(|(region, _)| remote.reachable_nodes(&state, region).next())
            .collect()
    }

    /// Offers a call once to the workers of the region of `node`.
    pub(super) async fn offer_through(
        &self,
        node: NodeId,
        call: &WorkerCall,
        bid_timeout: Duration,
    ) -> CallResult {
        let Address {
            service,
            method,
            topic,
        } = call.address.clone();
        let request = proto::CallWorkerRequest {
            service,
            method,
            topic,
            body: call.body.clone().into(),
            timeout_ms: call.timeout.as_millis() as u32,
            bid_timeout_ms: bid_timeout.as_millis() as u32,
        };
        let rpc = |channel| async { WorkersClient::new(channel).call(request).await };
        let timeout = call.timeout + 3 * BID_TIMEOUT + RESPONSE_GRACE + REGION_TIMEOUT;
        // A failed call may have reached a worker. It counts as `NoResponse`, so that no other region runs it again.
        let reply = self
            .0
            .remote
            .mesh
            .call(node, Lane::Mesh, timeout, rpc)
            .await
            .or(Err(CallError::NoResponse))?;
        wire::Response::decode(reply.response.ok_or(CallError::NoBid)?)
            .or(Err(CallError::NoResponse))
    }

    /// Returns the region of an operation that this region stores, or this region if that one is removed.
    pub(crate) async fn region_of(&self, id: &EntryId) -> Option<Region> {
        let group = &self.0.remote.group;
        // Another node may have just committed the operation. Without a quorum, this node answers from its own state.
        let _ = tokio::time::timeout(NODE_TIMEOUT, group.read()).await;
        let state = group.state();
        let owner = &state.operation(id)?.region;
        state
            .regions
            .present()
            .map(|(region, _)| region)
            .find(|region| *region == owner)
            .or(state.regions.own_name())
            .cloned()
    }

    /// Asks all other regions for [`Self::region_of`].
    pub(crate) async fn locate(&self, id: &EntryId) -> Option<Region> {
        let rpc = |_, channel| async {
            WorkersClient::new(channel)
                .locate(proto::LocateOperationRequest { id: id.to_string() })
                .await
        };
        let replies = self
            .0
            .remote
            .mesh
            .call_each(self.contacts(), Lane::Mesh, REGION_TIMEOUT, rpc)
            .await;
        replies
            .answered
            .into_iter()
            .find_map(|(_, reply)| reply.region.map(Region))
    }

    /// Returns those of `ids` that no worker of any reachable region lists.
    ///
    /// # Errors
    /// A region cannot reach its Redis.
    pub(super) async fn unlisted(
        &self,
        kind: OperationKind,
        mut ids: BTreeSet<EntryId>,
    ) -> Result<BTreeSet<EntryId>, CallError> {
        if !ids.is_empty() {
            ids = &ids - &self.list_operations(kind).await?;
        }
        if ids.is_empty() {
            return Ok(ids);
        }
        let request = proto::ListOperationsRequest {
            is_ingress: kind == OperationKind::Ingress,
        };
        let rpc = move |channel| async move { WorkersClient::new(channel).list(request).await };
        let calls = self.contacts().into_iter().map(|node| {
            self.0
                .remote
                .mesh
                .call(node, Lane::Mesh, LIST_TIME + 2 * REGION_TIMEOUT, rpc)
        });
        for reply in join_all(calls).await.into_iter().flatten() {
            if reply.is_bus_down {
                return Err(CallError::BusDown);
            }
            ids = &ids - &reply.ids.into_iter().map(EntryId).collect();
        }
        Ok(ids)
    }
}

#[tonic::async_trait]
impl workers_server::Workers for Bus {
    async fn lock(
        &self,
        request: Request<proto::LockRequest>,
    ) -> Result<Response<proto::LockReply>, Status> {
        let request = request.into_inner();
        let is_acquired = lock(&self.0.broker).lock(
            Instant::now(),
            request.key,
            Duration::from_millis(request.lifetime_ms.into()),
        );
        Ok(Response::new(proto::LockReply { is_acquired }))
    }

    async fn find(
        &self,
        request: Request<proto::FindWorkerRequest>,
    ) -> Result<Response<proto::FindWorkerReply>, Status> {
        let request = request.into_inner();
        let is_subscribed = if request.in_whole_region {
            self.has_subscriber(&request.channel).await == Ok(true)
        } else {
            lock(&self.0.broker).has_subscriber(&request.channel)
        };
        Ok(Response::new(proto::FindWorkerReply { is_subscribed }))
    }

    async fn call(
        &self,
        request: Request<proto::CallWorkerRequest>,
    ) -> Result<Response<proto::CallWorkerReply>, Status> {
        let proto::CallWorkerRequest {
            service,
            method,
            topic,
            body,
            timeout_ms,
            bid_timeout_ms,
        } = request.into_inner();
        let call = WorkerCall {
            address: Address {
                service,
                method,
                topic,
            },
            body: body.into(),
            timeout: Duration::from_millis(timeout_ms.into()),
            is_optional: true,
        };
        match self
            .offer(&call, Duration::from_millis(bid_timeout_ms.into()))
            .await
        {
            // An empty reply lets the caller offer the call again. A worker has the grant, so this case must be an
            // error.
            Err(CallError::NoResponse) => {
                Err(Status::deadline_exceeded("the worker has not answered"))
            }
            result => Ok(Response::new(proto::CallWorkerReply {
                response: result.ok().map(|response| response.encode_to_vec().into()),
            })),
        }
    }

    async fn locate(
        &self,
        request: Request<proto::LocateOperationRequest>,
    ) -> Result<Response<proto::LocateOperationReply>, Status> {
        let region = self.region_of(&request.into_inner().id.into()).await;
        Ok(Response::new(proto::LocateOperationReply {
            region: region.map(|region| region.0),
        }))
    }

    async fn list(
        &self,
        request: Request<proto::ListOperationsRequest>,
    ) -> Result<Response<proto::ListOperationsReply>, Status> {
        let kind = if request.get_ref().is_ingress {
            OperationKind::Ingress
        } else {
            OperationKind::Egress
        };
        let listed = self.list_operations(kind).await;
        Ok(Response::new(proto::ListOperationsReply {
            is_bus_down: listed.is_err(),
            ids: listed.into_iter().flatten().map(|id| id.0).collect(),
        }))
    }
}
