//! RPCs that query other nodes. TURN asks for their media addresses, and the admin API asks for
//! their clients' ICE candidate pairs.
//!
//! Neither is in the replicated state. The addresses are valid only until a restart, and a
//! candidate pair can change with every ICE check.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_config::TurnConfig;
use flotilla_model::State;
use flotilla_model::cluster::Node;
use flotilla_model::id::NodeId;
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Group, Lane, PeerChannel};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::mesh::Mesh;
use crate::mesh::proto::paths_client::PathsClient;
use crate::mesh::proto::paths_server::Paths;
use crate::mesh::proto::{AddressesReply, AddressesRequest, InUseReply, InUseRequest, PathInUse};
use crate::shard::ShardHandle;

/// RPC timeout. Also the interval for polling the cluster's list of nodes.
const RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// A node id and a shard index on that node.
pub type ShardAddress = (NodeId, usize);

/// Maps each media address and port to its shard. TURN clients may send to these addresses.
pub type MediaAddresses = BTreeMap<(IpAddr, u16), ShardAddress>;

/// Client and server of the `Paths` gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct PathService {
    node: NodeId,
    mesh: Mesh,
    /// This node's media addresses and shard handles. Unset until the shards start, which is after
    /// the cluster port opens.
    media: Arc<OnceLock<(AddressesReply, Vec<ShardHandle>)>>,
}

impl PathService {
    /// Creates the service, which is unavailable until [`Self::start`].
    #[must_use]
    pub fn new(node: NodeId, mesh: Mesh) -> Self {
        Self {
            node,
            mesh,
            media: Arc::default(),
        }
    }

    /// Registers the running shards and their client-facing IP addresses with this service.
    pub fn start(&self, ips: &[IpAddr], shards: &[ShardHandle]) {
        let ips = ips.iter().map(ToString::to_string).collect();
        let ports = shards
            .iter()
            .map(|shard| shard.address.port().into())
            .collect();
        self.media
            .get_or_init(|| (AddressesReply { ips, ports }, shards.to_vec()));
    }

    fn media(&self) -> Result<&(AddressesReply, Vec<ShardHandle>), Status> {
        self.media
            .get()
            .ok_or_else(|| Status::unavailable("this node is starting"))
    }

    fn client(&self, node: &Node) -> Option<PathsClient<PeerChannel>> {
        if node.state.is_lost() || self.mesh.is_unreachable(node.id) {
            return None;
        }
        self.mesh
            .channels()
            .get(&node.cluster_address, Lane::Mesh)
            .ok()
            .map(PathsClient::new)
    }

    /// Queries each home for its participants' ICE candidate pairs. Skips nodes that do not
    /// respond.
    pub async fn paths_of(
        &self,
        state: &State,
        sids: BTreeMap<NodeId, Vec<String>>,
    ) -> Vec<PathInUse> {
        let requests = sids.into_iter().map(async |(home, sids)| {
            let request = Request::new(InUseRequest { sids });
            if home == self.node {
                return self.in_use(request).await.ok();
            }
            timeout(RPC_TIMEOUT, self.client(state.node(home)?)?.in_use(request))
                .await
                .ok()?
                .ok()
        });
        let replies = join_all(requests).await.into_iter().flatten();
        replies.flat_map(|reply| reply.into_inner().paths).collect()
    }

    async fn addresses_of(&self, node: Arc<Node>) -> Option<(Arc<Node>, AddressesReply)> {
        let reply = timeout(
            RPC_TIMEOUT,
            self.client(&node)?.addresses(AddressesRequest {}),
        )
        .await;
        Some((node, reply.ok()?.ok()?.into_inner()))
    }

    /// Keeps `addresses` in sync with all nodes' media addresses, until the task is dropped.
    pub async fn follow(
        self,
        group: Group,
        config: TurnConfig,
        addresses: watch::Sender<MediaAddresses>,
    ) -> anyhow::Result<()> {
        let (own, shards) = self.media()?;
        let mut known: BTreeMap<NodeId, (Arc<Node>, AddressesReply)> = BTreeMap::new();
        let mut ticker = aligned_interval(RPC_TIMEOUT);
        loop {
            let state = group.state();
            known.retain(|id, _| state.node(*id).is_some());
            let mut all = MediaAddresses::new();
            // Insert this node last, so that its entry wins when nodes share an address such as
            // loopback.
            for (id, reply) in known
                .iter()
                .map(|(id, (_, reply))| (*id, reply))
                .chain([(self.node, own)])
            {
                let floating = state
                    .node(id)
                    .into_iter()
                    .flat_map(|node| node.floating_ips.iter().copied());
                let ips = reply
                    .ips
                    .iter()
                    .filter_map(|ip| ip.parse().ok())
                    .chain(floating);
                for ip in ips.filter(|ip| config.permits(*ip)) {
                    let ports = reply.ports.iter().zip(0..shards.len());
                    all.extend(ports.map(|(port, shard)| ((ip, *port as u16), (id, shard))));
                }
            }
            addresses.send_replace(all);
            let mut requests = Vec::new();
            for node in state.all_nodes().filter(|node| node.id != self.node) {
                if known
                    .get(&node.id)
                    .is_none_or(|(cached, _)| cached.boot != node.boot)
                {
                    requests.push(self.addresses_of(node.clone()));
                }
            }
            let replies: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
            if replies.is_empty() {
                ticker.tick().await;
            }
            known.extend(replies.into_iter().map(|one| (one.0.id, one)));
        }
    }
}

#[tonic::async_trait]
impl Paths for PathService {
    async fn addresses(
        &self,
        _: Request<AddressesRequest>,
    ) -> Result<Response<AddressesReply>, Status> {
        let (addresses, _) = self.media()?;
        Ok(Response::new(addresses.clone()))
    }

    async fn in_use(&self, request: Request<InUseRequest>) -> Result<Response<InUseReply>, Status> {
        let sids: HashSet<_> = request.into_inner().sids.into_iter().collect();
        let (_, shards) = self.media()?;
        let views = join_all(shards.iter().map(ShardHandle::inspect)).await;
        let paths = views.into_iter().flatten().flat_map(|view| view.paths);
        let paths = paths
            .filter(|(sid, _)| sids.contains(&sid.0))
            .map(|(sid, path)| PathInUse {
                sid: sid.0,
                kind: path.kind.name().to_owned(),
                address: path.remote().to_string(),
            });
        Ok(Response::new(InUseReply {
            paths: paths.collect(),
        }))
    }
}
