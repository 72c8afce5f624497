//! Disaster recovery: copies a group's state, and creates a new group of one voter from a copy.
//!
//! The new group has a higher generation. Former members that meet it set their data aside
//! ([`crate::verify`]). See `docs/adr/disaster-recovery.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::id::{NodeId, Revision, UnixMillis};
use flotilla_storage::{Identity, OpenError, Storage};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _};
use openraft::vote::RaftLeaderId as _;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::channels::Channels;
use crate::config::GroupConfig;
use crate::error::{ReadError, StartError};
use crate::feed::{Applied, History};
use crate::group::Group;
use crate::incarnation::{self, Generation};
use crate::machine::{Machine, encode};
use crate::proto::InspectResponse;
use crate::types::{LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership};
use crate::types::{TypeConfig, Vote};
use crate::verify::{Answer, inspect, refusal, responses};

/// Number of log entries that are read at once.
const ENTRIES_PER_READ: u64 = 256;
/// A recovered group continues at this many revisions per millisecond since 1970. No group applies
/// commands that fast, so watchers and other regions never see a revision twice.
const REVISIONS_PER_MS: u64 = 1000;

/// A copy of a Raft group's state.
#[derive(Clone, Debug)]
pub struct Image {
    /// Where the state comes from.
    pub origin: ImageOrigin,
    /// The replicated state.
    pub state: Arc<State>,
}

/// The group and the log position of an [`Image`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ImageOrigin {
    /// The cluster's id.
    pub cluster: String,
    /// The group's generation, which each recovery raises.
    pub generation: u64,
    /// The Raft term.
    pub term: u64,
    /// Index of the last log entry in the state.
    pub index: u64,
    /// Time of the last command in the state.
    pub at: UnixMillis,
    /// The group's members.
    pub members: BTreeMap<NodeId, Member>,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
}

/// Why a group must not be recovered now.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Objection {
    /// The group works.
    #[error(
        "node {node} at {address} leads a majority, so this would create a second cluster. \
         Run `flotilla start`, and this node joins. To replace the cluster's data, stop all nodes first"
    )]
    Quorum {
        /// The leader.
        node: NodeId,
        /// The leader's cluster address.
        address: String,
    },
    /// A node of another cluster answers at a seed's or member's address.
    #[error(
        "node {node} is in cluster {found}, but this data is from cluster {own}. \
         Check the file and cluster.seeds, or stop that node and move its data directory away"
    )]
    OtherCluster {
        /// The answering node.
        node: NodeId,
        /// Its cluster id.
        found: String,
        /// The cluster id of the image.
        own: String,
    },
    /// A node refuses this node's certificate, so its state is unknown.
    #[error("{address} may still have a majority, but refuses this node: {reason}")]
    Refused {
        /// The node's cluster address.
        address: String,
        /// The error of the call.
        reason: String,
    },
    /// The survivor and the running voters are a majority.
    #[error(
        "this node and the running voters are a majority, so nothing needs recovery. Run `flotilla start`"
    )]
    Majority,
    /// Another survivor would lose less.
    #[error("node {0} has newer data than this node. Stop node {0}, and recover it instead")]
    Newer(NodeId),
}

impl ImageOrigin {
    fn silent_voters(&self, own: NodeId, answers: &[Answer]) -> Vec<NodeId> {
        let answered = answers.iter().filter_map(|(_, one)| one.as_ref().ok());
        let heard = answered.map(|peer| NodeId(peer.node)).chain([own]);
        self.voters.difference(&heard.collect()).copied().collect()
    }
}

/// A recovery whose node has not started yet. The former group may have returned meanwhile.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct PendingRecovery {
    /// The group that the recovery replaces.
    pub former: ImageOrigin,
    /// Time of the recovery.
    pub at: UnixMillis,
}

impl PendingRecovery {
    /// Asks the former members and `seeds` again. Returns the other voters that did not answer.
    ///
    /// # Errors
    /// Returns a node that leads a majority, or that has applied a command since the recovery. A start
    /// would erase its acknowledged writes.
    pub async fn check(
        &self,
        config: &GroupConfig,
        channels: &Channels,
        mut seeds: Vec<String>,
    ) -> Result<Vec<NodeId>, NodeId> {
        seeds.extend(self.former.members.values().map(|one| one.address.clone()));
        seeds.retain(|address| *address != config.address);
        let answers = inspect(config, channels, seeds).await;
        let recovered_by = self.at.after(config.clock_skew_max.as_millis() as u64);
        let mut peers = responses(&answers).filter(|peer| peer.cluster == self.former.cluster);
        match peers.find(|peer| peer.confirmation.is_some() || peer.applied_at > recovered_by.0) {
            Some(peer) => Err(NodeId(peer.node)),
            None => Ok(self.former.silent_voters(config.node, &answers)),
        }
    }
}

impl Group {
    /// Copies the state, with every write that was acknowledged before this call.
    ///
    /// # Errors
    /// As [`Group::read`].
    pub async fn image(&self) -> Result<Image, ReadError> {
        self.read().await?;
        let applied = self.applied();
        let metrics = self.core.metrics();
        let cluster = self.cluster_id();
        let generation = self.core.generation.get();
        let group = (cluster.unwrap_or_default(), generation);
        let members = &metrics.membership_config;
        Ok(Image::new(group, metrics.current_term, applied, members))
    }
}

fn unreadable(error: impl ToString) -> StartError {
    StartError::Data(error.to_string())
}

fn open(path: &Path, node: NodeId, cluster: Option<String>) -> Result<Storage, OpenError> {
    let node = node.0;
    Storage::open(path, Identity { cluster, node })
}

impl Image {
    fn new(
        (cluster, generation): (String, u64),
        term: u64,
        applied: Applied,
        membership: &StoredMembership,
    ) -> Self {
        let members = membership.nodes().map(|(id, one)| (*id, one.clone()));
        Self {
            origin: ImageOrigin {
                cluster,
                generation,
                term,
                index: applied.log_index.unwrap_or(0),
                at: applied.at,
                members: members.collect(),
                voters: membership.voter_ids().collect(),
            },
            state: applied.state,
        }
    }

    /// Reads the data directory of a stopped node. Returns `None` if the node is in no cluster.
    ///
    /// The image includes entries that the node did not know to be committed, because a lost leader
    /// may have acknowledged them. Blocks on disk I/O.
    ///
    /// # Errors
    /// The directory is in use or damaged.
    pub async fn read(config: &GroupConfig) -> Result<Option<Self>, StartError> {
        let storage = open(&config.data, config.node, None)?;
        let (mut log, snapshots) = storage.group::<TypeConfig>(&config.id.name())?;
        let history = Arc::new(History::new());
        let (pending, progress) = Default::default();
        let mut machine = Machine::new(
            history.clone(),
            pending,
            progress,
            Arc::default(),
            snapshots,
            storage.clone(),
        );
        if let Some(stored) = machine.get_current_snapshot().await.map_err(unreadable)? {
            let installed = machine.install_snapshot(&stored.meta, stored.snapshot);
            installed.await.map_err(unreadable)?;
        }
        let (last, membership) = loop {
            let (last, membership) = machine.applied_state().await.map_err(unreadable)?;
            let next = last.map_or(0, |last| last.index + 1);
            let entries = log.try_get_log_entries(next..next + ENTRIES_PER_READ).await;
            let mut entries = entries.map_err(unreadable)?;
            // An installed snapshot may have replaced older entries that are not truncated yet.
            entries.retain(|entry| Some(entry.log_id) > last);
            if entries.is_empty() {
                break (last, membership);
            }
            let entries = entries.into_iter().map(|entry| Ok((entry, None)));
            let applied = machine.apply(futures_util::stream::iter(entries));
            applied.await.map_err(unreadable)?;
        };
        let generation = Generation::load(&storage)?.get();
        let cluster = storage.identity().cluster;
        storage.close();
        Ok(cluster.zip(last).map(|(cluster, last)| {
            let term = last.leader_id.term;
            Self::new((cluster, generation), term, history.applied(), &membership)
        }))
    }

    /// Asks the former members and `seeds` whether this image may replace the group. Raises the
    /// image's generation to the highest one that they report.
    ///
    /// `is_survivor` says that the image is this node's own log, and not a backup.
    /// Returns the other voters that did not answer.
    ///
    /// # Errors
    /// The group still works, or a better way to recover it exists.
    pub async fn check(
        &mut self,
        config: &GroupConfig,
        channels: &Channels,
        mut seeds: Vec<String>,
        is_survivor: bool,
    ) -> Result<Vec<NodeId>, Objection> {
        let origin = &mut self.origin;
        seeds.extend(origin.members.values().map(|one| one.address.clone()));
        let answers = inspect(config, channels, seeds).await;
        if let Some((address, reason)) = refusal(&answers) {
            let address = address.to_owned();
            let reason = reason.to_owned();
            return Err(Objection::Refused { address, reason });
        }
        let peers = || responses(&answers);
        if let Some(other) = peers().find(|peer| peer.cluster != origin.cluster) {
            let found = other.cluster.clone();
            let own = origin.cluster.clone();
            let node = NodeId(other.node);
            return Err(Objection::OtherCluster { node, found, own });
        }
        if let Some(leader) = peers().find(|peer| peer.confirmation.is_some()) {
            let node = NodeId(leader.node);
            let address = leader.leader_address.clone();
            return Err(Objection::Quorum { node, address });
        }
        let runs = |id: &&NodeId| {
            let member = origin.members.get(id).map(|one| one.incarnation);
            **id == config.node || peers().any(|peer| Some(peer.incarnation) == member)
        };
        let running = origin.voters.iter().filter(runs).count();
        if is_survivor && running > origin.voters.len() / 2 {
            return Err(Objection::Majority);
        }
        // Logs compare as in an election (Raft §5.4.1): a deposed leader's may be longer, but is older.
        let position = |peer: &InspectResponse| (peer.generation, peer.last_term, peer.last_index);
        if let Some(peer) = peers().max_by_key(|peer| position(peer)) {
            if is_survivor && position(peer) > (origin.generation, origin.term, origin.index) {
                return Err(Objection::Newer(NodeId(peer.node)));
            }
            origin.generation = origin.generation.max(peer.generation);
        }
        Ok(origin.silent_voters(config.node, &answers))
    }

    /// Creates a data directory at `config.data`, in which `config.node` is the only member of a
    /// group with this state. Blocks on disk I/O.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub async fn install(&self, config: &GroupConfig) -> Result<(), StartError> {
        let origin = &self.origin;
        let node = config.node;
        let now = config.clock.now().0;
        let storage = open(&config.data, node, Some(origin.cluster.clone()))?;
        // The clock orders two recoveries from the same backup.
        Generation::load(&storage)?.set(now.max(origin.generation + 1))?;
        let member = Member {
            address: config.address.clone(),
            incarnation: incarnation::load(&storage)?,
        };
        let membership = Membership::new(vec![[node].into()], BTreeMap::from([(node, member)]));
        let term = origin.term + 1;
        let last = LogId::new(LeaderId::new(term, node), origin.index + 1);
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership.map_err(unreadable)?),
        };
        let mut state = State::clone(&self.state);
        state.revision = state.revision.max(Revision(now * REVISIONS_PER_MS));
        state.regions.changed = state.revision;
        let (mut log, snapshots) = storage.group::<TypeConfig>(&config.id.name())?;
        let history = History::new().into();
        let pending = Arc::default();
        let progress = Arc::default();
        let mut machine = Machine::new(
            history,
            pending,
            progress,
            Arc::default(),
            snapshots,
            storage.clone(),
        );
        let written = async {
            log.save_vote(&Vote::new(term, node)).await?;
            let data = encode(origin.at, &state);
            machine.install_snapshot(&meta, data).await?;
            log.save_committed(Some(last)).await?;
            log.purge(last).await
        };
        written.await.map_err(unreadable)?;
        storage.close();
        Ok(())
    }
}
