//! Enrollment: checks that a starting node is compatible with the cluster.
//!
//! A node enrolls before joining, with a new or an existing data directory. It presents its
//! configuration hash and wall clock. It receives the cluster id and
//! the DTLS certificate, encrypted with a key derived from the secret.

use std::time::Duration;

use flotilla_model::State;
use flotilla_model::cluster::{Formats, Node};
use flotilla_model::id::{BootId, NodeId, Region};
use flotilla_raft::{Channels, Lane};
use thiserror::Error;
use tonic::{Code, Status};

use super::proto::mesh_client::MeshClient;
use super::proto::{EnrollReply, EnrollRequest};
use super::{Mesh, VERSION};
use crate::clock::{wait_until, wall_clock_ms};
use crate::secret::{self, Secrets};

/// How long a node must be unresponsive before a node at another address may enroll with the same
/// id.
const NODE_ID_REUSE_AFTER: Duration = Duration::from_secs(2);
/// Timeout for a seed node's response to an enrollment request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The log version of the previous release. This one opens older data, but runs beside no older node.
pub const PEER_VERSION_MIN: u8 = 18;

/// The reason for rejecting an enrollment. The text is shown to the operator.
#[derive(Debug, Error)]
pub enum Refusal {
    /// The two nodes have different inter-node protocol versions.
    #[error(
        "incompatible builds: the connecting node has mesh version {caller}, the cluster has {cluster}: run the same \
         build on all nodes (see docs/upgrading.md)"
    )]
    MeshVersion {
        /// The version of the connecting node.
        caller: u32,
        /// The version of the node that accepted the connection.
        cluster: u32,
    },
    /// The cluster names differ.
    #[error(
        "the cluster here is called `{here}`, not `{requested}`: check cluster.name and the address"
    )]
    OtherName {
        /// This cluster's name.
        here: String,
        /// The name in the request.
        requested: String,
    },
    /// The enrolling node's data directory belongs to another cluster.
    #[error(
        "your data directory belongs to another cluster (id {requested}, here {here}): use another cluster.data_dir, or empty it if its data may go"
    )]
    OtherCluster {
        /// This cluster's id.
        here: String,
        /// The cluster id in the request.
        requested: String,
    },
    /// A live node already has the requested id.
    #[error(
        "node id {node} is in use by the node at {address}: give this node another cluster.node_id, or stop that one"
    )]
    Duplicate {
        /// The requested node id.
        node: NodeId,
        /// Cluster address of the member that already uses the node id.
        address: String,
    },
    /// The node id is registered in another region.
    #[error(
        "node id {node} is in use in region {region}: give this node another cluster.node_id, or correct cluster.region"
    )]
    OtherRegion {
        /// The requested node id.
        node: NodeId,
        /// The region in which the id is registered.
        region: Region,
    },
    /// The clock skew exceeds the limit.
    #[error(
        "your clock is {seconds:.1} s {direction} this node's: set it right (NTP) and start again"
    )]
    Clock {
        /// Absolute skew in seconds.
        seconds: f64,
        /// Direction of the skew in the error message: `ahead of` or `behind`.
        direction: &'static str,
    },
    /// The enrolling node's build does not support the cluster's Raft log format.
    #[error(
        "this cluster's log has version {needed}, your program reads up to {reads}: start the version that the \
         other nodes run (`flotilla admin nodes` shows it)"
    )]
    TooOld {
        /// The cluster's Raft log format version.
        needed: u8,
        /// The highest Raft log format version that the enrolling node supports.
        reads: u8,
    },
    /// A node is older than [`PEER_VERSION_MIN`].
    #[error(
        "node {0} runs version 0.1.0, which cannot run beside a version after 0.2.0: install 0.2.0 on all nodes first \
         (see docs/upgrading.md)"
    )]
    SkippedRelease(NodeId),
    /// The cluster-wide settings differ.
    #[error(
        "settings that must be equal on all nodes differ from this cluster's: set {0}, as on the other nodes"
    )]
    Settings(String),
}

impl From<Refusal> for Status {
    /// `PermissionDenied` is a decision of the cluster. `FailedPrecondition` is a difference between
    /// two nodes, of which either may be at fault.
    fn from(refusal: Refusal) -> Self {
        let code = match refusal {
            Refusal::Duplicate { .. }
            | Refusal::OtherRegion { .. }
            | Refusal::TooOld { .. }
            | Refusal::SkippedRelease(_) => Code::PermissionDenied,
            Refusal::MeshVersion { .. }
            | Refusal::OtherName { .. }
            | Refusal::OtherCluster { .. }
            | Refusal::Clock { .. }
            | Refusal::Settings(_) => Code::FailedPrecondition,
        };
        Self::new(code, refusal.to_string())
    }
}

/// Validates enrollment requests from other nodes.
pub struct Enrollment {
    /// This node's id.
    pub node: NodeId,
    /// Identifies this process incarnation. It changes on every restart.
    pub boot: BootId,
    /// This node's cluster address.
    pub address: String,
    /// This node's region.
    pub region: Region,
    /// Name of the cluster.
    pub cluster: String,
    /// Id of the cluster.
    pub cluster_id: String,
    /// Hash of the settings that must be equal on all nodes.
    pub config_hash: [u8; 32],
    /// Those settings, each as `key: value`.
    pub settings: Vec<String>,
    /// Maximum accepted clock skew.
    pub clock_skew_max: Duration,
    /// The cluster's DTLS certificate, encrypted for enrolling nodes.
    pub sealed_certificate: Vec<u8>,
    /// Returns the current replicated state.
    pub state: Box<dyn Fn() -> std::sync::Arc<State> + Send + Sync>,
    /// Links to other nodes, for checking whether a node is alive.
    pub mesh: Mesh,
}

impl Enrollment {
    /// Validates an enrollment request and builds the response.
    ///
    /// # Errors
    /// Returns the first check that fails.
    pub fn enroll(&self, request: EnrollRequest) -> Result<EnrollReply, Refusal> {
        check_mesh_version(request.mesh_version, VERSION.into())?;
        let now = wall_clock_ms();
        if request.cluster != self.cluster {
            return Err(Refusal::OtherName {
                here: self.cluster.clone(),
                requested: request.cluster,
            });
        }
        if !request.cluster_id.is_empty() && request.cluster_id != self.cluster_id {
            return Err(Refusal::OtherCluster {
                here: self.cluster_id.clone(),
                requested: request.cluster_id,
            });
        }
        check_clock(request.wall_clock_ms, now, self.clock_skew_max)?;
        // Only new nodes must match the configuration hash, so that a rolling restart can change
        // the settings.
        if request.cluster_id.is_empty() && request.config_hash[..] != self.config_hash {
            let differing = self
                .settings
                .iter()
                .filter(|one| !request.settings.contains(one));
            let differing: Vec<_> = differing.map(|one| format!("`{one}`")).collect();
            return Err(Refusal::Settings(differing.join(", ")));
        }
        let state = (self.state)();
        let node = NodeId(request.node);
        check_formats(node, &request.version, &state)?;
        let region = Region::from(request.region.as_str());
        if let Some(known) = state.node(node).filter(|known| known.region != region) {
            return Err(Refusal::OtherRegion {
                node,
                region: known.region.clone(),
            });
        }
        self.check_node_id(&request, &state)?;
        let mut members: Vec<_> = state
            .nodes_in(&region)
            .map(|node| node.cluster_address.clone())
            .collect();
        if let Ok(record) = state.region(&region)
            && members.is_empty()
            && record.bootstrap.node != node
        {
            members.push(record.bootstrap.address.clone());
        }
        Ok(EnrollReply {
            cluster_id: self.cluster_id.clone(),
            sealed_certificate: self.sealed_certificate.clone().into(),
            wall_clock_ms: now,
            members,
            mesh_version: VERSION.into(),
            region: self.region.to_string(),
        })
    }

    fn check_node_id(&self, request: &EnrollRequest, state: &State) -> Result<(), Refusal> {
        let node = NodeId(request.node);
        if node == self.node {
            return Err(Refusal::Duplicate {
                node,
                address: self.address.clone(),
            });
        }
        // Reject the node id if a live node at another address already uses it.
        if let Some(known) = state.node(node)
            && !known.state.is_lost()
            && known.cluster_address != request.address
            && known.boot != BootId(request.boot)
            && self.mesh.is_alive(node, NODE_ID_REUSE_AFTER)
        {
            return Err(Refusal::Duplicate {
                node,
                address: known.cluster_address.clone(),
            });
        }
        Ok(())
    }
}

/// Rejects a node whose build does not support the Raft log format, because it would fail during
/// replication.
fn check_formats(node: NodeId, version: &str, state: &State) -> Result<(), Refusal> {
    let reads = Formats::from_label(version).map_or(0, |formats| formats.log);
    let needed = state.log_version();
    if reads < needed {
        return Err(Refusal::TooOld { needed, reads });
    }
    if reads < PEER_VERSION_MIN {
        return Err(Refusal::SkippedRelease(node));
    }
    Ok(())
}

/// Checks that a connecting node has the cluster's inter-node protocol version.
pub(super) fn check_mesh_version(caller: u32, cluster: u32) -> Result<(), Refusal> {
    if caller != cluster {
        return Err(Refusal::MeshVersion { caller, cluster });
    }
    Ok(())
}

fn check_clock(theirs: u64, ours: u64, skew_max: Duration) -> Result<(), Refusal> {
    let difference = Duration::from_millis(theirs.abs_diff(ours));
    if difference > skew_max {
        return Err(Refusal::Clock {
            seconds: difference.as_secs_f64(),
            direction: if theirs > ours { "ahead of" } else { "behind" },
        });
    }
    Ok(())
}

/// Why enrolling failed.
#[derive(Debug, Error)]
pub enum EnrollError {
    /// No seed answered.
    #[error(
        "no node of the cluster answered ({tried}): check that one runs, cluster.seeds, and firewalls"
    )]
    Unreachable {
        /// Each seed that was tried, with its error.
        tried: String,
    },
    /// The cluster's replicated state excludes this node, so every seed would refuse it.
    #[error("{seed}: {reason}")]
    Refused {
        /// Address of the seed.
        seed: String,
        /// The seed's error message.
        reason: String,
    },
    /// A seed has another secret, cluster, clock, build or settings. Either node may be at fault.
    #[error("{seed}: {reason}")]
    Incompatible {
        /// Address of the seed.
        seed: String,
        /// The difference, and its remedy.
        reason: String,
    },
}

/// The result of a successful enrollment.
#[derive(Debug)]
pub struct Enrolled {
    /// The cluster's id.
    pub cluster_id: String,
    /// The cluster's DTLS certificate, in the format stored in the data directory.
    pub certificate: Vec<u8>,
    /// Addresses of the existing nodes in the enrolling node's region.
    pub members: Vec<String>,
    /// The seed that answered.
    pub seed: String,
    /// The seed's region.
    pub region: String,
}

/// Enrolls with the first seed that accepts the request.
///
/// # Errors
/// Fails if the cluster refuses the node, or if each seed is incompatible or does not respond.
pub async fn enroll(
    channels: &Channels,
    secrets: &Secrets,
    seeds: &[String],
    request: &EnrollRequest,
) -> Result<Enrolled, EnrollError> {
    let mut silent = Vec::new();
    let mut incompatible = None;
    for seed in seeds {
        match enroll_at_seed(channels, secrets, seed, request.clone()).await {
            Err(EnrollError::Unreachable { tried }) => silent.push(tried),
            Err(error @ EnrollError::Incompatible { .. }) => {
                incompatible = incompatible.or(Some(error))
            }
            result => return result,
        }
    }
    Err(incompatible.unwrap_or_else(|| EnrollError::Unreachable {
        tried: silent.join(", "),
    }))
}

async fn enroll_at_seed(
    channels: &Channels,
    secrets: &Secrets,
    seed: &str,
    mut request: EnrollRequest,
) -> Result<Enrolled, EnrollError> {
    let unreachable = |tried| EnrollError::Unreachable { tried };
    let incompatible = |reason: &str| EnrollError::Incompatible {
        seed: seed.to_owned(),
        reason: reason.to_owned(),
    };
    let channel = channels.get(seed, Lane::Mesh);
    let mut client = MeshClient::new(channel.map_err(|error| unreachable(error.to_string()))?);
    request.wall_clock_ms = wall_clock_ms();
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.enroll(request)).await;
    let reply = response
        .map_err(|_| unreachable(format!("{seed}: no answer")))?
        .map_err(|status| match status.code() {
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => {
                unreachable(format!("{seed}: {}", status.message()))
            }
            Code::PermissionDenied => EnrollError::Refused {
                seed: seed.to_owned(),
                reason: status.message().to_owned(),
            },
            _ => incompatible(status.message()),
        })?
        .into_inner();
    check_mesh_version(VERSION.into(), reply.mesh_version)
        .map_err(|refusal| incompatible(&refusal.to_string()))?;
    let certificate = secrets
        .open(secret::CERTIFICATE, &[], &reply.sealed_certificate)
        .ok_or_else(|| {
            incompatible("wrong cluster secret: give all nodes the same cluster.secret")
        })?;
    Ok(Enrolled {
        cluster_id: reply.cluster_id,
        certificate,
        members: reply.members,
        seed: seed.to_owned(),
        region: reply.region,
    })
}

/// Checks that no node of a release before the previous one runs, among those that `state` lists.
///
/// # Errors
/// Names the first such node that answers.
pub async fn check_peers(state: &State, mesh: &Mesh) -> Result<(), Refusal> {
    let old = || {
        state
            .all_nodes()
            .filter(|node| node.formats.log < PEER_VERSION_MIN)
    };
    let is_known = |node: &Node| mesh.boot_of(node.id).is_some() || mesh.is_unreachable(node.id);
    wait_until(RESPONSE_TIMEOUT, || old().all(|node| is_known(node))).await;
    // Another boot id is that of an upgraded process, which has not registered yet.
    match old().find(|node| mesh.boot_of(node.id) == Some(node.boot)) {
        Some(node) => Err(Refusal::SkippedRelease(node.id)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_model::cluster::Node;
    use flotilla_model::fixture;

    use super::*;

    #[test]
    fn enrollment_rejects_a_node_that_cannot_read_the_raft_log_format() {
        let mut state = State::default();
        let mut put = |id, version: &str| {
            let node = Node {
                formats: Formats::from_label(version).expect("is a label"),
                ..fixture::node(id)
            };
            state.nodes.insert(NodeId(id), Arc::new(node));
            state.clone()
        };
        let check = |version, state: &State| {
            check_formats(NodeId(3), version, state).map_err(|why| why.to_string())
        };
        let newer = put(1, "9.0.0+log30.mesh1");
        let text = check("0.2.0+log18.mesh1", &newer).expect_err("reads too little");
        assert!(
            text.contains("version 30, your program reads up to 18"),
            "{text}"
        );
        assert_eq!(check("9.0.0+log30.mesh1", &newer), Ok(()));
        let text = check("0.1.0+log17.mesh1", &newer).expect_err("reads too little");
        assert!(text.contains("reads up to 17"), "{text}");
        // The cluster uses a log format that every member reads.
        let mixed = put(2, "0.1.0+log17.mesh1");
        assert_eq!(check("0.2.0+log18.mesh1", &mixed), Ok(()));
        let text = check("0.1.0+log17.mesh1", &mixed).expect_err("skips a release");
        assert!(text.contains("install 0.2.0 on all nodes first"), "{text}");
    }

    #[test]
    fn clock_skew_error_states_amount_and_direction() {
        let skew = Duration::from_secs(5);
        assert!(check_clock(10_000, 14_000, skew).is_ok());
        let text = |theirs, ours| {
            check_clock(theirs, ours, skew)
                .expect_err("too far")
                .to_string()
        };
        assert!(text(100_000, 90_000).contains("10.0 s ahead of"));
        assert!(text(90_000, 100_000).contains("10.0 s behind"));
    }
}
