//! Finds the other nodes through `cluster.seeds`: to form a cluster, and after addresses change.
//!
//! The decision logic is in [`flotilla_control::bootstrap`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flotilla_config::Config;
use flotilla_control::bootstrap::{ANNOUNCE_INTERVAL, Announcement};
use flotilla_model::encoding::digest;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Channels, Group, Lane};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use crate::data_dir::DataDir;
use crate::mesh::Mesh;
use crate::mesh::enroll::Refusal;
use crate::mesh::proto::discovery_client::DiscoveryClient;
use crate::mesh::proto::{AnnounceReply, AnnounceRequest, discovery_server};

/// Timeout for resolving a seed's name, and for a seed's reply.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a member without a leader searches the seeds for members with new addresses.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member that has announced itself counts as a seed.
const MEMBER_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum number of such members.
const MEMBERS_MAX: usize = 8;
/// The highest automatic node id. Among 400 nodes, two get the same id in one cluster of 12,000.
const AUTOMATIC_ID_MAX: u64 = 999_999_999;

/// Gives a node without `cluster.node_id` the id in its data directory. A new node with seeds gets
/// an id that follows from its name, so that it has the same id after it loses its data.
pub fn assign_node_id(config: &mut Config) {
    let derived = || {
        let host = gethostname::gethostname();
        let own = format!("{}:{}", host.to_string_lossy(), config.cluster_bind.port());
        let name = config.cluster_advertise.clone().unwrap_or(own);
        1 + digest(&(&config.region, name)) % AUTOMATIC_ID_MAX
    };
    let stored = || DataDir::stored_node(&config.data_dir);
    let automatic = || stored().or_else(|| (!config.seeds.is_empty()).then(derived));
    if let Some(id) = (!config.has_node_id).then(automatic).flatten() {
        config.node_id = id;
    }
}

/// Returns the addresses of `host:port`, or none if the name is unknown. A name with IPv4 addresses
/// yields only those, so that a node on both families is asked once.
pub(super) async fn resolve(name: &str) -> Vec<SocketAddr> {
    let found = timeout(TIMEOUT, tokio::net::lookup_host(name)).await;
    let mut addresses: Vec<_> = found.into_iter().flatten().flatten().collect();
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Replaces each seed by its addresses. A name that does not resolve stays.
pub(super) async fn resolve_seeds(seeds: &[String]) -> Vec<String> {
    let resolved = join_all(seeds.iter().map(|seed| resolve(seed))).await;
    let mut all = Vec::new();
    for (seed, addresses) in seeds.iter().zip(resolved) {
        all.extend(addresses.is_empty().then(|| seed.clone()));
        all.extend(addresses.iter().map(ToString::to_string));
    }
    all
}

/// Asks each address of the seeds for its announcement, which is `None` if it does not answer.
///
/// # Errors
/// A seed has another cluster name or secret, and no other seed has a cluster for this node.
pub(super) async fn ask_seeds(
    config: &Config,
    channels: &Channels,
    seeds: &[String],
) -> anyhow::Result<Vec<(String, Option<Announcement>)>> {
    let ask = async |seed: String| {
        let request = AnnounceRequest {
            cluster: config.cluster.name.clone(),
            member_address: String::new(),
        };
        let Ok(mut client) = channels.get(&seed, Lane::Mesh).map(DiscoveryClient::new) else {
            return (seed, Ok(None));
        };
        let reply = match timeout(TIMEOUT, client.announce(request)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status))
                if [Code::Unauthenticated, Code::FailedPrecondition].contains(&status.code()) =>
            {
                let refusal = anyhow!("seed {seed} refuses this node: {}", status.message());
                return (seed, Err(refusal));
            }
            _ => return (seed, Ok(None)),
        };
        let announcement = Announcement {
            node: NodeId(reply.node),
            boot: BootId(reply.boot),
            expect: reply.bootstrap_expect,
            has_cluster: reply.has_cluster,
            found: reply.found.into_iter().map(NodeId).collect(),
        };
        (seed, Ok(Some(announcement)))
    };
    let seeds = resolve_seeds(seeds).await;
    let replies = join_all(seeds.into_iter().map(ask)).await;
    let has_cluster = replies
        .iter()
        .any(|(_, reply)| matches!(reply, Ok(Some(one)) if one.has_cluster));
    let checked = replies.into_iter().map(|(seed, reply)| match reply {
        Err(_) if has_cluster => Ok((seed, None)),
        reply => Ok((seed, reply?)),
    });
    checked.collect()
}

/// Tells the Raft group where the seeds are, while this node has no leader or a new address.
pub(super) async fn follow_seeds(group: Group, seeds: Vec<String>) -> anyhow::Result<()> {
    let mut interval = aligned_interval(SEARCH_INTERVAL);
    loop {
        interval.tick().await;
        if group.needs_addresses() {
            group.find_members(&resolve_seeds(&seeds).await).await;
        }
    }
}

/// Whether one of `cluster.seeds` is this node, whose cluster address is `address`.
pub(super) async fn is_seed(config: &Config, address: &str) -> bool {
    let mut own = resolve_seeds(&[address.to_owned()]).await;
    own.push(config.cluster_bind.to_string());
    let seeds = resolve_seeds(&config.seeds).await;
    seeds.iter().any(|seed| own.contains(seed))
}

/// Announces this member to each of `seeds` that it has no link to. Seeds that have all lost their
/// data then join it, and bootstrap no second cluster.
pub(super) async fn announce_member(
    config: Arc<Config>,
    seeds: Vec<String>,
    address: String,
    mesh: Mesh,
) {
    let request = AnnounceRequest {
        cluster: config.cluster.name.clone(),
        member_address: address,
    };
    let mut interval = aligned_interval(ANNOUNCE_INTERVAL);
    // The node that has last answered at each address.
    let mut nodes: BTreeMap<_, Option<NodeId>> =
        seeds.iter().map(|seed| (seed.clone(), None)).collect();
    loop {
        interval.tick().await;
        let connected = mesh.connected();
        let is_linked = |node: &NodeId| {
            node.0 == config.node_id || connected.contains(node) && !mesh.is_unreachable(*node)
        };
        if nodes
            .values()
            .all(|node| node.as_ref().is_some_and(is_linked))
        {
            continue;
        }
        let announce = async |seed: String| {
            if let Some(node) = nodes.get(&seed).copied().flatten().filter(is_linked) {
                return Some(node);
            }
            let mut client = DiscoveryClient::new(mesh.channels().get(&seed, Lane::Mesh).ok()?);
            let reply = timeout(ANNOUNCE_INTERVAL, client.announce(request.clone())).await;
            Some(NodeId(reply.ok()?.ok()?.get_ref().node))
        };
        let addresses = resolve_seeds(&seeds).await;
        let answers = join_all(addresses.clone().into_iter().map(announce)).await;
        nodes = addresses.into_iter().zip(answers).collect();
    }
}

/// This node's announcement, and the gRPC service that returns it. Cheap to clone.
#[derive(Clone)]
pub(super) struct Discovery {
    cluster: String,
    group: Group,
    own: Arc<Mutex<Announcement>>,
    /// The members that have announced themselves, by cluster address. The service writes, and the start reads.
    members: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl Discovery {
    pub(super) fn new(config: &Config, boot: BootId, group: Group) -> Self {
        let own = Announcement {
            node: NodeId(config.node_id),
            boot,
            expect: config.bootstrap_expect.unwrap_or(0),
            has_cluster: false,
            found: Default::default(),
        };
        Self {
            cluster: config.cluster.name.clone(),
            group,
            own: Arc::new(Mutex::new(own)),
            members: Arc::default(),
        }
    }

    /// Returns the members that have recently announced themselves.
    pub(super) fn members(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        members.retain(|_, at| at.elapsed() < MEMBER_LIFETIME);
        members
    }

    pub(super) fn own(&self) -> MutexGuard<'_, Announcement> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl discovery_server::Discovery for Discovery {
    async fn announce(
        &self,
        request: Request<AnnounceRequest>,
    ) -> Result<Response<AnnounceReply>, Status> {
        let AnnounceRequest {
            cluster: requested,
            member_address,
        } = request.into_inner();
        let here = self.cluster.clone();
        if here != requested {
            let refusal = Refusal::OtherName { here, requested };
            return Err(refusal.into());
        }
        if !member_address.is_empty() {
            let mut members = self.members();
            members.insert(member_address, Instant::now());
            if members.len() > MEMBERS_MAX {
                members.pop_last();
            }
        }
        let own = self.own().clone();
        let has_cluster = self.group.is_initialized();
        if own.has_cluster && !has_cluster {
            // Other nodes must neither bootstrap now, nor join through this node.
            return Err(Status::unavailable("the node is entering a cluster"));
        }
        Ok(Response::new(AnnounceReply {
            node: own.node.0,
            boot: own.boot.0,
            bootstrap_expect: own.expect,
            has_cluster,
            found: own.found.iter().map(|node| node.0).collect(),
        }))
    }
}
