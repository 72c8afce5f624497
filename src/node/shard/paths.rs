//! Asks other nodes for their media addresses, to which TURN clients may send.
//!
//! The addresses are not in the replicated state, because they are valid only until a restart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_config::TurnConfig;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Group, Lane};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::mesh::Mesh;
use crate::mesh::proto::paths_client::PathsClient;
use crate::mesh::proto::paths_server::Paths;
use crate::mesh::proto::{AddressesReply, AddressesRequest};
use crate::shard::ShardHandle;

/// RPC timeout. Also the interval for polling the cluster's list of nodes.
const RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// A node id and a shard index on that node.
pub type ShardAddress = (NodeId, usize);

/// Maps each media address and port to its node and the shards there. TURN clients may send to these addresses.
pub type MediaAddresses = BTreeMap<(IpAddr, u16), (NodeId, Range<usize>)>;

/// Client and server of the `Paths` gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct PathService {
    node: NodeId,
    mesh: Mesh,
    /// This node's media addresses. Unset until the shards start, which is after
    /// the cluster port opens.
    media: Arc<OnceLock<AddressesReply>>,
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
        self.media.get_or_init(|| AddressesReply { ips, ports });
    }

    fn media(&self) -> Result<&AddressesReply, Status> {
        self.media
            .get()
            .ok_or_else(|| Status::unavailable("this node is starting"))
    }

    /// Keeps `addresses` in sync with all nodes' media addresses, until the task is dropped.
    pub async fn follow(
        self,
        group: Group,
        config: TurnConfig,
        addresses: watch::Sender<MediaAddresses>,
    ) -> anyhow::Result<()> {
        let own = self.media()?;
        let mut known: BTreeMap<NodeId, (BootId, AddressesReply)> = BTreeMap::new();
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
                let ips = reply.ips.iter().filter_map(|ip| ip.parse().ok());
                for ip in ips.filter(|ip| config.permits(*ip)) {
                    // All shards share a port. Relay links need the same shard index here.
                    let shards = 0..reply.ports.len().min(own.ports.len());
                    if let Some(port) = reply.ports.first() {
                        all.insert((ip, *port as u16), (id, shards));
                    }
                }
            }
            addresses.send_replace(all);
            let unknown: BTreeMap<_, _> = state
                .all_nodes()
                .filter(|node| node.id != self.node && !node.state.is_lost())
                .filter(|node| {
                    known
                        .get(&node.id)
                        .is_none_or(|(boot, _)| *boot != node.boot)
                })
                .map(|node| (node.id, node.boot))
                .collect();
            let ask = |_, channel| async {
                PathsClient::new(channel)
                    .addresses(AddressesRequest {})
                    .await
            };
            let nodes = unknown.keys().copied().collect();
            let replies = self
                .mesh
                .call_each(nodes, Lane::Mesh, RPC_TIMEOUT, ask)
                .await;
            if replies.answered.is_empty() {
                ticker.tick().await;
            }
            for (node, reply) in replies.answered {
                if reply.ports.len() > own.ports.len() {
                    tracing::warn!(
                        %node,
                        "this node's TURN server cannot reach all rooms of a node with more shards; set rtc.shards, or give each node its own turn.domain"
                    );
                }
                known.insert(node, (unknown[&node], reply));
            }
        }
    }
}

#[tonic::async_trait]
impl Paths for PathService {
    async fn addresses(
        &self,
        _: Request<AddressesRequest>,
    ) -> Result<Response<AddressesReply>, Status> {
        let addresses = self.media()?;
        Ok(Response::new(addresses.clone()))
    }
}
