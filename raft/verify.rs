//! Compares a data directory with what the other nodes know of it.
//!
//! See `docs/adr/membership.md`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::id::NodeId;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use thiserror::Error;
use tonic::{Code, Status};

use crate::autopilot::matched;
use crate::channels::{Channels, Lane};
use crate::config::GroupConfig;
use crate::envelope::request_to_group;
use crate::group::{Core, Group};
use crate::interval::aligned_interval;
use crate::network::with_timeout;
use crate::proto::membership_client::MembershipClient;
use crate::proto::{Confirmation, InspectRequest, InspectResponse};
use crate::reader::confirmed_index;

/// Timeout for a leader to confirm its majority. A node's start can wait this long.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(400);
/// Interval at which a running node checks that it is in contact with its group.
const CONTACT_INTERVAL: Duration = Duration::from_secs(2);

/// Why a data directory must not take part in Raft again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Mismatch {
    /// An operator or the autopilot has removed the node.
    #[error("it was removed from the region, by an operator or after `cluster.node_remove_after`")]
    Removed,
    /// A node with this id and another data directory is the member now.
    #[error("another data directory has replaced it as the member with this node id")]
    Replaced,
    /// The directory is an older copy, so the node could contradict its own votes.
    #[error("its log ends at entry {stored}, but it has acknowledged entry {acknowledged}")]
    RolledBack {
        /// Index of the last stored entry.
        stored: u64,
        /// Index of the last entry that the leader knows to be stored.
        acknowledged: u64,
    },
    /// An operator has recovered or restored the region since.
    #[error("the region was recovered or restored without it, as node {0} reports")]
    Superseded(NodeId),
}

/// The answer of the node at an address.
pub(crate) type Answer = (String, Result<InspectResponse, Status>);

/// Asks `addresses` about the node of `config`, and also any leader that they name.
pub(crate) async fn inspect(
    config: &GroupConfig,
    channels: &Channels,
    mut addresses: Vec<String>,
) -> Vec<Answer> {
    let ask = async |address: String| {
        let call = async {
            let channel = channels.get(&address, Lane::Consensus);
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            let node = config.node.0;
            let request = request_to_group(&config.id.name(), InspectRequest { node });
            MembershipClient::new(channel).inspect(request).await
        };
        let answer = with_timeout(config.call_timeout, call).await;
        (address, answer)
    };
    addresses.sort();
    addresses.dedup();
    let mut answers = join_all(addresses.iter().cloned().map(ask)).await;
    let mut leaders = responses(&answers).map(|one| one.leader_address.clone());
    let unasked = leaders.find(|leader| !leader.is_empty() && !addresses.contains(leader));
    drop(leaders);
    if let Some(leader) = unasked {
        answers.push(ask(leader).await);
    }
    answers
}

/// Returns the responses of the nodes that are in a cluster.
pub(crate) fn responses(answers: &[Answer]) -> impl Iterator<Item = &InspectResponse> {
    let all = answers.iter().filter_map(|(_, one)| one.as_ref().ok());
    all.filter(|one| !one.cluster.is_empty())
}

/// Returns an address whose node has refused this node's certificate, with the reason.
pub(crate) fn refusal(answers: &[Answer]) -> Option<(&str, &str)> {
    answers.iter().find_map(|(address, answer)| {
        let status = answer.as_ref().err()?;
        (status.code() == Code::Unauthenticated).then(|| (address.as_str(), status.message()))
    })
}

impl Group {
    /// Asks the other members and `seeds` whether this data directory is still valid. Call it before
    /// this node serves Raft RPCs. Without an answer from a leader, the directory counts as valid.
    ///
    /// # Errors
    /// The directory must be set aside.
    pub async fn verify_at_start(&self, seeds: Vec<String>) -> Result<(), Mismatch> {
        let acknowledged = self.verify(seeds).await?;
        let stored = self.core.metrics().last_log_index.unwrap_or(0);
        if stored < acknowledged {
            return Err(Mismatch::RolledBack {
                stored,
                acknowledged,
            });
        }
        Ok(())
    }

    /// Waits until the running node turns out to be removed or superseded. It asks the members and
    /// `seeds` only while it hears no leader, or leads a silent member.
    pub async fn mismatch<F: Future<Output = Vec<String>>>(
        &self,
        seeds: impl Fn() -> F,
    ) -> Mismatch {
        let core = &self.core;
        let mut tick = aligned_interval(CONTACT_INTERVAL);
        loop {
            core.has_heard_leader.store(false, Ordering::Relaxed);
            tick.tick().await;
            let is_in_contact = if core.raft.is_leader() {
                let metrics = core.metrics();
                let mut members = metrics.membership_config.nodes();
                members.all(|(id, _)| core.replication(&metrics, *id).responds())
            } else {
                core.has_heard_leader.load(Ordering::Relaxed)
            };
            if !is_in_contact && let Err(mismatch) = self.verify(seeds().await).await {
                return mismatch;
            }
        }
    }

    /// Asks the other members whether this node is not one of them. Its own log rarely shows that,
    /// because the leader stops replicating to a removed node.
    pub async fn is_removed(&self) -> bool {
        self.verify(Vec::new()).await == Err(Mismatch::Removed)
    }

    /// Returns the cluster addresses of the other members.
    #[must_use]
    pub fn peer_addresses(&self) -> Vec<String> {
        let core = &self.core;
        let metrics = self.core.metrics();
        let members = metrics.membership_config.nodes();
        let others = members.filter(|(id, _)| **id != core.config.node);
        (others.map(|(id, member)| core.network.addresses.of(*id, member))).collect()
    }

    /// Returns the index of the last entry that this node is known to have acknowledged, or 0.
    async fn verify(&self, mut addresses: Vec<String>) -> Result<u64, Mismatch> {
        let core = &self.core;
        addresses.extend(self.peer_addresses());
        let answers = inspect(&core.config, &core.network.channels, addresses).await;
        let cluster = self.cluster_id();
        let generation = core.generation.get();
        let mut acknowledged = 0;
        for peer in responses(&answers).filter(|one| Some(&one.cluster) == cluster.as_ref()) {
            if peer.generation > generation {
                return Err(Mismatch::Superseded(NodeId(peer.node)));
            }
            let Some(known) = peer.confirmation.as_ref() else {
                continue;
            };
            if peer.generation != generation {
                continue;
            }
            if known.incarnations.is_empty() {
                return Err(Mismatch::Removed);
            }
            if !known.incarnations.contains(&core.local.incarnation) {
                return Err(Mismatch::Replaced);
            }
            acknowledged = known.matched;
        }
        Ok(acknowledged)
    }
}

impl Core {
    /// Describes this node. A leader with a majority also reports what it knows of `asking`.
    pub(crate) async fn describe_to(&self, asking: NodeId) -> InspectResponse {
        let is_confirmed =
            self.raft.is_leader() && confirmed_index(&self.raft, CONFIRM_TIMEOUT).await.is_ok();
        let metrics = self.metrics();
        let memberships = [
            &metrics.membership_config,
            &metrics.committed_membership_config,
        ];
        let known = memberships.iter().filter_map(|one| one.get_node(&asking));
        let confirmation = Confirmation {
            incarnations: known.map(|member| member.incarnation).collect(),
            matched: matched(&metrics, asking).unwrap_or(0),
        };
        let cluster = if self.is_initialized() {
            self.local.cluster.id()
        } else {
            None
        };
        let last = self.raft.data_metrics().borrow_watched().last_log;
        InspectResponse {
            node: self.config.node.0,
            cluster: cluster.as_deref().unwrap_or_default().to_owned(),
            incarnation: self.local.incarnation,
            generation: self.generation.get(),
            last_index: last.map_or(0, |last| last.index),
            last_term: last.map_or(0, |last| last.leader_id.term),
            applied_at: self.history.applied().at.0,
            leader_address: self.leader_address(),
            confirmation: is_confirmed.then_some(confirmation),
        }
    }
}
