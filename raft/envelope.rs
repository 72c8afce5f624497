//! Sender and receiver metadata of every Raft RPC.
//!
//! An RPC identifies the cluster, Raft group, sender, receiver and receiver's incarnation (data
//! directory id). [`Local::check`] rejects misaddressed RPCs. These occur when clusters share a
//! secret, a node reuses an address, or a wiped node reuses an id.

use std::sync::{Arc, Once, PoisonError, RwLock};

use flotilla_model::id::NodeId;
use flotilla_storage::Storage;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Request, Status};
use tracing::warn;

use crate::types::Member;

const CLUSTER: &str = "flotilla-cluster";
const GROUP: &str = "flotilla-group";
const FROM: &str = "flotilla-from";
const TO: &str = "flotilla-to";
const INCARNATION: &str = "flotilla-incarnation";

/// The id of this node's cluster, once known. Written once, read by every RPC.
#[derive(Clone)]
pub(crate) struct Cluster {
    id: Arc<RwLock<Option<Arc<str>>>>,
    storage: Storage,
}

impl Cluster {
    pub(crate) fn new(storage: Storage) -> Self {
        let id = storage.identity().cluster.map(Arc::from);
        Self {
            id: Arc::new(RwLock::new(id)),
            storage,
        }
    }

    pub(crate) fn id(&self) -> Option<Arc<str>> {
        self.id
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Persists `cluster` as this node's cluster id. Fails if the node already has a different
    /// cluster id.
    pub(crate) fn adopt(&self, cluster: &str) -> Result<(), String> {
        let mut id = self.id.write().unwrap_or_else(PoisonError::into_inner);
        match id.as_deref() {
            Some(own) if own == cluster => Ok(()),
            Some(own) => Err(format!(
                "this node belongs to cluster {own}, not to {cluster}"
            )),
            None => {
                self.storage
                    .set_cluster(cluster)
                    .map_err(|error| error.to_string())?;
                *id = Some(Arc::from(cluster));
                Ok(())
            }
        }
    }
}

/// This node's identity, as sent and checked in the metadata of Raft RPCs.
#[derive(Clone)]
pub(crate) struct Local {
    pub(crate) node: NodeId,
    pub(crate) group: Arc<str>,
    pub(crate) incarnation: u64,
    pub(crate) cluster: Cluster,
}

impl Local {
    /// Builds a request addressed to a member of the Raft group.
    pub(crate) fn request<T>(&self, to: NodeId, member: &Member, body: T) -> Request<T> {
        let mut request = Request::new(body);
        let metadata = request.metadata_mut();
        if let Some(cluster) = self.cluster.id() {
            insert(metadata, CLUSTER, &cluster);
        }
        insert(metadata, GROUP, &self.group);
        metadata.insert(FROM, MetadataValue::from(self.node.0));
        metadata.insert(TO, MetadataValue::from(to.0));
        metadata.insert(INCARNATION, MetadataValue::from(member.incarnation));
        request
    }

    /// Verifies that a request is addressed to this node id and incarnation (data directory id).
    /// Returns the sender's node id. A node without a cluster id adopts the sender's cluster id.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<NodeId, Status> {
        let from = number(metadata, FROM)?;
        let to = number(metadata, TO)?;
        if to != self.node.0 {
            return Err(Status::failed_precondition(format!(
                "message for node {to} reached node {}: is its address in use by another node?",
                self.node
            )));
        }
        if number(metadata, INCARNATION)? != self.incarnation {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                warn!(
                    from,
                    "the cluster knows this node id with another data directory; \
                     this node replaces that member when it joins"
                );
            });
            return Err(Status::failed_precondition(format!(
                "node {to} has lost its data, and must join again through cluster.seeds"
            )));
        }
        let cluster = text(metadata, CLUSTER)?;
        self.cluster
            .adopt(cluster)
            .map_err(Status::failed_precondition)?;
        Ok(NodeId(from))
    }
}

/// Builds a request that does not name the receiving node. Use it when only that node's address is
/// known.
pub(crate) fn request_to_group<T>(group: &str, body: T) -> Request<T> {
    let mut request = Request::new(body);
    insert(request.metadata_mut(), GROUP, group);
    request
}

/// Returns the Raft group name in a request's metadata.
pub(crate) fn group(metadata: &MetadataMap) -> Result<&str, Status> {
    text(metadata, GROUP)
}

fn insert(metadata: &mut MetadataMap, key: &'static str, value: &str) {
    // The conversion cannot fail: Raft group and cluster names are validated as printable ASCII on
    // creation.
    if let Ok(value) = MetadataValue::<Ascii>::try_from(value) {
        metadata.insert(key, value);
    }
}

fn text<'a>(metadata: &'a MetadataMap, key: &'static str) -> Result<&'a str, Status> {
    metadata
        .get(key)
        .and_then(|value| value.to_str().ok())
        .ok_or_else(|| Status::invalid_argument(format!("metadata {key} is missing")))
}

fn number(metadata: &MetadataMap, key: &'static str) -> Result<u64, Status> {
    text(metadata, key)?
        .parse()
        .map_err(|_| Status::invalid_argument(format!("metadata {key} is not a number")))
}
