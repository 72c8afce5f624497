//! Membership changes: joining, adding and removing nodes, and transferring leadership.
//!
//! A joining node learns the leader's address from any member. The leader handles local and remote
//! ([`crate::service`]) requests in [`Core::add_member`] and [`Core::change`]. Automatic voter
//! changes are in [`crate::autopilot`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_model::id::NodeId;
use flotilla_model::membership::Replication;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::channels::Lane;
use crate::envelope::request_to_group;
use crate::error::{ChangeError, JoinError};
use crate::group::{Core, Group, has_incarnation};
use crate::network::with_timeout;
use crate::proposer::Leader;
use crate::proto;
use crate::proto::change_request::Change;
use crate::proto::change_response::Outcome;
use crate::proto::membership_client::MembershipClient;
use crate::tls::PeerChannel;
use crate::types::{Member, Metrics};

/// Timeout for joining, including retries.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a membership change, including retries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a join or membership request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay between attempts to update this node's address in the Raft membership.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of seed addresses tried per join.
const SEEDS_MAX: usize = 64;

/// The outcome of a membership request.
pub(crate) enum ChangeOutcome {
    Done,
    NotLeader,
    Refused(String),
    Busy(String),
}

impl Group {
    /// Joins a cluster as a learner through one of `seeds` (`host:port`). Returns once this node
    /// has received the membership. The leader promotes the node if voters are missing.
    pub async fn join(&self, seeds: &[String]) -> Result<(), JoinError> {
        let core = &self.core;
        let mut targets: VecDeque<String> = seeds.iter().take(SEEDS_MAX).cloned().collect();
        if targets.is_empty() {
            return Err(JoinError::NoSeeds);
        }
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let mut last = "none".to_owned();
        while Instant::now() < deadline {
            // The join is complete only when the membership change is committed. An uncommitted
            // change may be lost if the leader fails.
            if core.is_member() {
                return Ok(());
            }
            let Some(target) = targets.pop_front() else {
                break;
            };
            let outcome = match core.join_via(&target).await {
                // The seed may be the node at fault, so the other seeds decide.
                Err(
                    error @ (JoinError::WrongSecret { .. }
                    | JoinError::OtherCluster { .. }
                    | JoinError::ClockSkew { .. }),
                ) if !targets.is_empty() => {
                    last = error.to_string();
                    continue;
                }
                outcome => outcome?,
            };
            match outcome {
                ChangeOutcome::Done => return self.await_membership(deadline).await,
                ChangeOutcome::NotLeader => last = format!("{target} named another leader"),
                ChangeOutcome::Refused(reason) => return Err(JoinError::Refused(reason)),
                ChangeOutcome::Busy(reason) => {
                    last = format!("{target}: {reason}");
                    sleep(RETRY_DELAY).await;
                }
            }
            targets.push_back(target);
        }
        Err(JoinError::Timeout {
            waited: JOIN_TIMEOUT,
            last,
        })
    }

    /// Updates this node's address in the membership, if it changed across a restart.
    pub(crate) async fn announce(&self) {
        let core = &self.core;
        loop {
            let own = core.known(core.config.node);
            if own.is_none_or(|own| own.address == core.config.address) {
                return;
            }
            let others = self.peer_addresses();
            if core.leader() == Leader::This {
                let member = proto::Member::new(core.config.node, &core.member());
                core.change(Change::AddLearner(member)).await;
            }
            for member in others {
                match core.join_via(&member).await {
                    Ok(ChangeOutcome::Done) => break,
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(member, %error, "a member refused this node's new cluster address; retrying")
                    }
                }
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    /// Whether members may have moved: this node knows no leader, or the membership has an outdated
    /// address for it.
    #[must_use]
    pub fn needs_addresses(&self) -> bool {
        let core = &self.core;
        let own = core.known(core.config.node);
        own.is_some_and(|own| {
            own.address != core.config.address || core.leader() == Leader::Unknown
        })
    }

    /// Asks each of `addresses` which node it is. Raft then reaches the members among them there,
    /// for some seconds or until the membership has their new addresses.
    pub async fn find_members(&self, addresses: &[String]) {
        let core = &self.core;
        let find = async |address: &String| {
            let hello = core.hello(address).await.ok()?;
            let node = NodeId(hello.node);
            let recorded = core
                .known(node)
                .filter(|one| one.incarnation == hello.incarnation)?;
            // A recorded name may outlive the address that it resolves to now.
            let is_ip = recorded.address.parse::<std::net::SocketAddr>().is_ok();
            let answers = async || {
                core.hello(&recorded.address)
                    .await
                    .is_ok_and(|one| one.node == node.0)
            };
            (is_ip || !answers().await).then(|| {
                core.network
                    .addresses
                    .correct(node, recorded, address.clone())
            })
        };
        futures_util::future::join_all(addresses.iter().take(SEEDS_MAX).map(find)).await;
    }

    async fn await_membership(&self, deadline: Instant) -> Result<(), JoinError> {
        let mut metrics = self.core.raft.server_metrics();
        loop {
            if self.core.is_initialized() {
                return Ok(());
            }
            let changed = tokio::time::timeout_at(deadline, metrics.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return Err(JoinError::Timeout {
                    waited: JOIN_TIMEOUT,
                    last: format!(
                        "added, but the leader does not reach this node at {}",
                        self.core.config.address
                    ),
                });
            }
        }
    }

    /// Adds a node as a learner. A node that calls [`Group::join`] is added automatically.
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), ChangeError> {
        self.change(Change::AddLearner(proto::Member::new(node, &member)))
            .await
    }

    /// Removes a node from the Raft group. If the node is the leader, it first transfers
    /// leadership. If it is a voter, a live learner is promoted to replace it. The node id can
    /// safely be reused.
    ///
    /// The node's record stays in the replicated state until `Command::RemoveNode` is applied.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), ChangeError> {
        self.change(Change::RemoveNode(node.0)).await
    }

    /// Makes `to`, a voter, the leader.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ChangeError> {
        self.change(Change::TransferLeader(to.0)).await
    }

    /// Starts an immediate election to replace the dead leader `gone`. As in a leadership transfer,
    /// voters ignore the leader's lease. Does nothing unless this node is a voter that follows
    /// `gone`. Returns once the election has started.
    ///
    /// A false suspicion costs an election but is safe: the usual Raft voting rules apply.
    ///
    /// # Errors
    /// The group has stopped.
    pub async fn campaign(&self, gone: NodeId) -> Result<(), ChangeError> {
        let core = &self.core;
        let metrics = core.metrics();
        let members = &metrics.membership_config;
        let votes = members.voter_ids().any(|id| id == core.config.node)
            && has_incarnation(members, core.config.node, core.local.incarnation);
        if metrics.current_leader != Some(gone) || gone == core.config.node || !votes {
            return Ok(());
        }
        // Pass no last log id: the voters check whether this node's log is up to date.
        let request = TransferLeaderRequest::new(metrics.vote, core.config.node, None);
        match core.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => Ok(()),
            // The vote changed meanwhile, so another election has already started.
            Ok(Err(_)) => Ok(()),
            Err(_) => Err(ChangeError::Stopped),
        }
    }

    /// Sends a change to the current leader, retrying until [`CHANGE_TIMEOUT`].
    async fn change(&self, change: Change) -> Result<(), ChangeError> {
        let core = &self.core;
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let mut last = "none".to_owned();
        while Instant::now() < deadline {
            if *core.stop.borrow() {
                return Err(ChangeError::Stopped);
            }
            let done = match core.leader() {
                Leader::Unknown => ChangeOutcome::Busy(core.describe_leadership()),
                Leader::This => core.change(change.clone()).await,
                Leader::Other(leader, member) => {
                    core.forward_change(leader, &member, change.clone()).await
                }
            };
            match done {
                ChangeOutcome::Done => return Ok(()),
                ChangeOutcome::Refused(reason) => return Err(ChangeError::Refused(reason)),
                ChangeOutcome::NotLeader => {}
                ChangeOutcome::Busy(reason) => last = reason,
            }
            sleep(RETRY_DELAY).await;
        }
        Err(ChangeError::Timeout {
            waited: CHANGE_TIMEOUT,
            last,
        })
    }
}

impl Core {
    fn membership_client(&self, address: &str) -> Result<MembershipClient<PeerChannel>, String> {
        let channel = self.network.channels.get(address, Lane::Consensus);
        channel
            .map(MembershipClient::new)
            .map_err(|error| error.to_string())
    }

    /// Requests the identity, clock and known leader of the node at `address`.
    pub(crate) async fn hello(&self, address: &str) -> Result<proto::HelloResponse, Status> {
        let mut client = self
            .membership_client(address)
            .map_err(Status::unavailable)?;
        let request = request_to_group(
            &self.local.group,
            proto::HelloRequest {
                node: self.config.node.0,
            },
        );
        with_timeout(self.config.call_timeout, client.hello(request)).await
    }

    /// Makes one join attempt: checks the cluster id and clock of `seed`, then calls its leader.
    async fn join_via(&self, seed: &str) -> Result<ChangeOutcome, JoinError> {
        self.membership_client(seed).map_err(JoinError::Address)?;
        let sent_at = self.config.clock.now();
        let hello = match self.hello(seed).await {
            Ok(hello) => hello,
            Err(status) if status.code() == Code::Unauthenticated => {
                return Err(JoinError::WrongSecret {
                    seed: seed.to_owned(),
                    reason: status.message().to_owned(),
                });
            }
            Err(status) => return Ok(ChangeOutcome::Busy(status.message().to_owned())),
        };
        let received_at = self.config.clock.now();
        if hello.node == self.config.node.0 && hello.incarnation != self.local.incarnation {
            return Err(JoinError::DuplicateNode(format!(
                "node id {} is in use by the node at {seed}: give this node another id",
                self.config.node
            )));
        }
        if hello.cluster.is_empty() {
            return Ok(ChangeOutcome::Busy("the seed is in no cluster".to_owned()));
        }
        if let Some(own) = self.local.cluster.id()
            && *own != *hello.cluster
        {
            return Err(JoinError::OtherCluster {
                own: own.to_string(),
                seed: seed.to_owned(),
                found: hello.cluster,
            });
        }
        self.check_skew(seed, sent_at.0, received_at.0, hello.clock_ms)?;
        if hello.leader_address.is_empty() {
            return Ok(ChangeOutcome::Busy("the seed knows no leader".to_owned()));
        }
        if !self.is_initialized() {
            let adopted = self.generation.set(hello.generation);
            adopted.map_err(|error| JoinError::Refused(error.to_string()))?;
        }
        self.request_join(&hello.leader_address, hello.cluster)
            .await
    }

    async fn request_join(
        &self,
        leader: &str,
        cluster: String,
    ) -> Result<ChangeOutcome, JoinError> {
        let mut client = self.membership_client(leader).map_err(JoinError::Address)?;
        let request = request_to_group(
            &self.local.group,
            proto::JoinRequest {
                cluster: cluster.clone(),
                member: Some(proto::Member::new(self.config.node, &self.member())),
                clock_ms: self.config.clock.now().0,
                generation: self.generation.get(),
            },
        );
        let deadline = self.config.propose_timeout + self.config.call_timeout;
        let response = match with_timeout(deadline, client.join(request)).await {
            Ok(response) => response,
            Err(status) => {
                return Ok(ChangeOutcome::Busy(format!(
                    "leader {leader}: {}",
                    status.message()
                )));
            }
        };
        match response.outcome() {
            Outcome::Duplicate => Err(JoinError::DuplicateNode(response.reason)),
            Outcome::Done => {
                self.local
                    .cluster
                    .adopt(&cluster)
                    .map_err(JoinError::Refused)?;
                Ok(ChangeOutcome::Done)
            }
            _ => Ok(ChangeOutcome::from(response)),
        }
    }

    /// Fails if the peer's clock is too far from the local clock. `sent` and `received` are the
    /// RPC's local start and end times. The skew is how far the timestamp `peer` lies outside that
    /// interval.
    fn check_skew(&self, seed: &str, sent: u64, received: u64, peer: u64) -> Result<(), JoinError> {
        let (skew_ms, direction) = if peer < sent {
            (sent - peer, "ahead of")
        } else {
            (peer.saturating_sub(received), "behind")
        };
        let max_ms = self.skew_max_ms();
        if skew_ms <= max_ms {
            return Ok(());
        }
        Err(JoinError::ClockSkew {
            seed: seed.to_owned(),
            skew_ms,
            direction,
            max_ms,
        })
    }

    fn skew_max_ms(&self) -> u64 {
        u64::try_from(self.config.clock_skew_max.as_millis()).unwrap_or(u64::MAX)
    }

    async fn forward_change(
        &self,
        leader: NodeId,
        member: &Member,
        change: Change,
    ) -> ChangeOutcome {
        let mut client = match self.membership_client(&member.address) {
            Ok(client) => client,
            Err(reason) => return ChangeOutcome::Busy(reason),
        };
        let body = proto::ChangeRequest {
            change: Some(change),
        };
        let request = self.local.request(leader, member, body);
        let deadline = self.config.propose_timeout + self.config.call_timeout;
        match with_timeout(deadline, client.change(request)).await {
            Ok(response) => ChangeOutcome::from(response),
            Err(status) => ChangeOutcome::Busy(format!("leader {leader}: {}", status.message())),
        }
    }

    /// Handles a join request on the leader.
    pub(crate) async fn add_member(&self, request: proto::JoinRequest) -> proto::ChangeResponse {
        let Some(member) = request.member else {
            return self.respond(ChangeOutcome::Refused(
                "join request without a member".to_owned(),
            ));
        };
        let (node, member) = member.into_parts();
        if self.leader() != Leader::This {
            return self.respond(ChangeOutcome::NotLeader);
        }
        let own = self.local.cluster.id();
        if own.as_deref() != Some(request.cluster.as_str()) {
            let own = own.unwrap_or_default();
            return self.respond(ChangeOutcome::Refused(format!(
                "this is cluster {own}, not {}",
                request.cluster
            )));
        }
        if request.generation != self.generation.get() {
            let reason = format!("node {node} has data from before or after a recovery");
            return self.respond(ChangeOutcome::Busy(reason));
        }
        let now = self.config.clock.now().0;
        let skew = now.abs_diff(request.clock_ms);
        // Add the RPC timeout to the allowed clock skew, because the measured skew includes the
        // request's transit time.
        if skew > self.skew_max_ms() + self.call_timeout_ms() {
            return self.respond(ChangeOutcome::Refused(format!(
                "node {node}'s clock differs from the leader's by {skew} ms: synchronize the \
                 clocks (NTP) and retry"
            )));
        }
        let known = self.known(node).filter(|known| *known != member);
        if let Some(known) = &known
            && self.runs_beside(known, &member).await
        {
            let mut response = self.respond(ChangeOutcome::Refused(format!(
                "node id {node} is in use by the node at {}, which is alive: give this node another id",
                known.address
            )));
            response.set_outcome(Outcome::Duplicate);
            return response;
        }
        if known.is_some_and(|known| known.incarnation != member.incarnation) {
            if self.is_alive(&self.metrics(), node) {
                return self.respond(ChangeOutcome::Busy(format!(
                    "node {node} has only just stopped"
                )));
            }
            // The member has lost its data, and with it its votes. It returns as a new learner.
            tracing::warn!(%node, "a node with an empty data directory replaces the member with its id");
            match self.change(Change::RemoveNode(node.0)).await {
                ChangeOutcome::Done => {}
                // The autopilot may have removed the member meanwhile.
                ChangeOutcome::Refused(_) if self.known(node).is_none() => {}
                other => return self.respond(other),
            }
        }
        let added = self.change(Change::AddLearner(proto::Member::new(node, &member)));
        self.respond(added.await)
    }

    /// Whether the member `known` still runs, as another process than `joining`.
    async fn runs_beside(&self, known: &Member, joining: &Member) -> bool {
        let hello = self.hello(&known.address).await.ok();
        let Some(running) = hello.filter(|one| one.incarnation == known.incarnation) else {
            return false;
        };
        // Two addresses may lead to one process, for example an IP address and a name.
        let other = self.hello(&joining.address).await;
        !other.is_ok_and(|other| {
            (other.incarnation, other.started_at_ms) == (running.incarnation, running.started_at_ms)
        })
    }

    fn call_timeout_ms(&self) -> u64 {
        u64::try_from(self.config.call_timeout.as_millis()).unwrap_or(u64::MAX)
    }

    fn known(&self, node: NodeId) -> Option<Member> {
        let metrics = self.metrics();
        metrics.membership_config.get_node(&node).cloned()
    }

    /// Executes a membership change or leadership transfer, if this node is leader.
    pub(crate) async fn change(&self, change: Change) -> ChangeOutcome {
        let _one_at_a_time = self.changing.lock().await;
        match change {
            Change::AddLearner(member) => {
                let (node, member) = member.into_parts();
                if node.0 == 0 || member.address.is_empty() {
                    return ChangeOutcome::Refused(
                        "a member needs an id above 0 and an address".to_owned(),
                    );
                }
                match self.known(node) {
                    Some(known) if known == member => self.confirmed(node, &member),
                    Some(known) if known.incarnation != member.incarnation => {
                        ChangeOutcome::Refused(format!("node {node} is a member already"))
                    }
                    // Update the member's address. openraft's documentation warns that RPCs could
                    // then reach the wrong node. That is harmless here, because a node rejects RPCs
                    // that are not addressed to it.
                    Some(_) => {
                        let nodes = BTreeMap::from([(node, member)]);
                        self.commit(ChangeMembers::SetNodes(nodes), true).await
                    }
                    None => {
                        let nodes = BTreeMap::from([(node, member)]);
                        self.commit(ChangeMembers::AddNodes(nodes), true).await
                    }
                }
            }
            Change::RemoveNode(node) => self.remove(NodeId(node)).await,
            Change::TransferLeader(to) => self.transfer_leadership(NodeId(to)).await,
        }
    }

    /// Reports success if the committed membership lists `member`, and `Busy` otherwise.
    fn confirmed(&self, node: NodeId, member: &Member) -> ChangeOutcome {
        let metrics = self.metrics();
        if metrics.committed_membership_config.get_node(&node) == Some(member) {
            ChangeOutcome::Done
        } else {
            ChangeOutcome::Busy(format!("a majority has not confirmed node {node} yet"))
        }
    }

    async fn remove(&self, node: NodeId) -> ChangeOutcome {
        // Retry for a while before refusing the removal. A new or recently paused leader lacks
        // recent acknowledgements, so live voters appear dead at first.
        let deadline = Instant::now() + Replication::RESPONSE_TIMEOUT;
        loop {
            let metrics = self.metrics();
            let config = metrics.membership_config.membership();
            if self.leader() != Leader::This {
                return ChangeOutcome::NotLeader;
            }
            if config.get_node(&node).is_none() {
                return ChangeOutcome::Refused(format!("node {node} is not a member of the group"));
            }
            let mut voters: BTreeSet<NodeId> = config.voter_ids().collect();
            if !voters.remove(&node) {
                let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
                return self.commit(change, false).await;
            }
            let mut learners = config.non_write_voter_ids();
            voters.extend(learners.find(|id| self.replication(&metrics, *id).is_caught_up()));
            if voters.is_empty() {
                return ChangeOutcome::Refused(format!(
                    "node {node} is the only voter: add another node before it is removed"
                ));
            }
            let alive = voters
                .iter()
                .filter(|id| self.is_alive(&metrics, **id))
                .count();
            if alive > voters.len() / 2 {
                return self.replace_voters(node, voters).await;
            }
            if Instant::now() >= deadline {
                return ChangeOutcome::Refused(format!(
                    "without node {node} only {alive} of {} voters would be alive, no majority: \
                     bring the others back first",
                    voters.len()
                ));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Removes the voter `gone` by making `voters` the new voter set.
    async fn replace_voters(&self, gone: NodeId, voters: BTreeSet<NodeId>) -> ChangeOutcome {
        if gone == self.config.node {
            return match self.successor() {
                Some(successor) => match self.transfer_leadership(successor).await {
                    ChangeOutcome::Done => ChangeOutcome::NotLeader,
                    other => other,
                },
                None => ChangeOutcome::Busy("no voter can take over yet".to_owned()),
            };
        }
        self.commit(ChangeMembers::ReplaceAllVoters(voters), false)
            .await
    }

    /// Appends a membership change and waits until it is committed.
    pub(crate) async fn commit(
        &self,
        change: ChangeMembers<NodeId, Member>,
        retain: bool,
    ) -> ChangeOutcome {
        let text = change.to_string();
        let written = self.raft.change_membership(change, retain);
        let Ok(written) = timeout(self.config.propose_timeout, written).await else {
            return ChangeOutcome::Busy("no majority acknowledged the change".to_owned());
        };
        match written {
            Ok(_) => {
                tracing::info!(change = text, "membership changed");
                ChangeOutcome::Done
            }
            Err(RaftError::Fatal(error)) => ChangeOutcome::Refused(error.to_string()),
            Err(RaftError::APIError(error)) => match error {
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_) => {
                    ChangeOutcome::NotLeader
                }
                ClientWriteError::ChangeMembershipError(
                    error @ (ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_)),
                ) => ChangeOutcome::Busy(error.to_string()),
                error => ChangeOutcome::Refused(error.to_string()),
            },
        }
    }

    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> ChangeOutcome {
        let metrics = self.metrics();
        if to == self.config.node {
            return match self.leader() {
                Leader::This => ChangeOutcome::Done,
                _ => ChangeOutcome::NotLeader,
            };
        }
        if self.leader() != Leader::This {
            return ChangeOutcome::NotLeader;
        }
        if !metrics.membership_config.voter_ids().any(|id| id == to) {
            return ChangeOutcome::Refused(format!("node {to} is not a voter, so it cannot lead"));
        }
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            return ChangeOutcome::Refused("the group stopped on this node".to_owned());
        }
        let taken = self
            .raft
            .wait(Some(self.config.call_timeout))
            .metrics(
                |metrics| metrics.current_leader == Some(to),
                "another node leads",
            )
            .await;
        match taken {
            Ok(_) => ChangeOutcome::Done,
            Err(_) => ChangeOutcome::Busy(format!("node {to} did not take over in time")),
        }
    }

    fn is_alive(&self, metrics: &Metrics, node: NodeId) -> bool {
        self.replication(metrics, node).responds()
    }

    pub(crate) fn respond(&self, done: ChangeOutcome) -> proto::ChangeResponse {
        let (outcome, reason) = match done {
            ChangeOutcome::Done => (Outcome::Done, String::new()),
            ChangeOutcome::NotLeader => (Outcome::NotLeader, String::new()),
            ChangeOutcome::Refused(reason) => (Outcome::Refused, reason),
            ChangeOutcome::Busy(reason) => (Outcome::Busy, reason),
        };
        proto::ChangeResponse {
            outcome: outcome.into(),
            reason,
        }
    }
}

impl From<proto::ChangeResponse> for ChangeOutcome {
    fn from(response: proto::ChangeResponse) -> Self {
        match response.outcome() {
            Outcome::Done => Self::Done,
            Outcome::NotLeader => Self::NotLeader,
            Outcome::Refused | Outcome::Duplicate => Self::Refused(response.reason),
            Outcome::Busy => Self::Busy(response.reason),
        }
    }
}
