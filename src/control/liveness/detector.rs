//! The failure detector: suspects silent nodes, declares them lost and starts early elections.
//!
//! The leader monitors every node. When a node is silent, the leader asks other voters to ping it,
//! and decides from their results.
//!
//! Followers check only whether the leader has crashed, and start an election if it has. Raft's
//! election timeout handles a leader that is merely silent.
//!
//! This module only decides. `node/control/detector.rs` performs the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LivenessEpoch, LossCause};
use flotilla_model::id::NodeId;

use super::quorum::{PeerStatus, Suspicion, campaign_rank};
use super::table::{Liveness, LivenessTable};
use crate::drain::has_successor;

/// Delay before the other voters are asked again to ping the same suspected node.
pub const RECHECK_DELAY: Duration = Duration::from_millis(50);
/// Timeout for other voters to confirm that the suspected node's process has exited.
const CRASH_CONFIRM_TIMEOUT: Duration = Duration::from_millis(150);
/// After a leader crash, voters start their elections this far apart to avoid split votes. The
/// delay covers one election: two disk writes and one RTT.
const STAGGER: Duration = Duration::from_millis(80);

/// Timeouts of the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct FailureConfig {
    /// Failure timeout: a node that is silent this long is unreachable.
    pub failure_timeout: Duration,
    /// Time after which a partly failed node is declared lost. It applies to an unhealthy node, and
    /// to a node that only the leader cannot reach.
    pub lost_after: Duration,
}

/// One node's current view of its cluster.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The current time.
    pub now: Instant,
    /// The Raft leader, if known.
    pub leader: Option<NodeId>,
    /// The voters of the region's Raft group.
    pub voters: &'a BTreeSet<NodeId>,
    /// The newest replicated state that this node has applied.
    pub state: &'a State,
    /// The liveness of the other nodes.
    pub liveness: &'a LivenessTable,
}

/// An action that the [`FailureDetector`] asks its caller to perform.
#[derive(Clone, Debug)]
pub enum Step {
    /// Ask the other voters (the witnesses) to ping the suspected node, and pass their results to
    /// [`FailureDetector::decide`].
    IndirectPing {
        /// The suspected node, and the evidence of its failure so far.
        suspicion: Suspicion,
        /// Timeout for the other voters' ping results.
        within: Duration,
    },
    /// Propose that a node is lost. Call [`FailureDetector::allow_recheck`] when the proposal
    /// completes.
    DeclareLost {
        /// The node to declare lost.
        suspect: NodeId,
        /// The node's liveness epoch at the time of the suspicion. The proposal is refused if the
        /// node has restarted or recovered since.
        epoch: LivenessEpoch,
        /// Why the node is declared lost.
        cause: LossCause,
        /// When the node's last message arrived.
        last_seen: Instant,
    },
    /// Wait for [`RECHECK_DELAY`], then call [`FailureDetector::allow_recheck`] for this suspected
    /// node.
    Pause(NodeId),
    /// Start an election to replace this crashed leader.
    Campaign(NodeId),
}

/// Decides when other nodes are lost.
pub struct FailureDetector {
    node: NodeId,
    config: FailureConfig,
    /// Suspected nodes that the detector is already handling. Each waits for an indirect ping, a
    /// `NodeLost` proposal or the end of [`RECHECK_DELAY`].
    busy: BTreeSet<NodeId>,
    /// The crashed leader, and the time at which this node will campaign to replace it.
    campaign: Option<(NodeId, Instant)>,
    /// The `LivenessEpoch` of each node that was not lost at the last tick, used to detect restarts
    /// and recoveries.
    serving: BTreeMap<NodeId, LivenessEpoch>,
    /// The last time that this detector saw each node start or recover. Silence before that time
    /// does not count toward the node's failure timeout.
    returned_at: BTreeMap<NodeId, Instant>,
    /// When at least half of the nodes were last unhealthy. They do not all recover at the same instant.
    common_fault_at: Option<Instant>,
}

impl FailureDetector {
    /// Creates a detector with no suspects.
    #[must_use]
    pub const fn new(node: NodeId, config: FailureConfig) -> Self {
        Self {
            node,
            config,
            busy: BTreeSet::new(),
            campaign: None,
            serving: BTreeMap::new(),
            returned_at: BTreeMap::new(),
            common_fault_at: None,
        }
    }

    /// Checks all nodes and returns the steps to perform. Call it every few tens of milliseconds.
    pub fn tick(&mut self, view: &View<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        self.track_epochs(view);
        self.suspect(view, &mut steps);
        self.evict_unhealthy(view, &mut steps);
        self.campaign_if_due(view, &mut steps);
        steps
    }

    /// Records the time of each node start or recovery seen in the replicated state. Either event
    /// proves that the node is alive, even before its first ping arrives.
    fn track_epochs(&mut self, view: &View<'_>) {
        let nodes = view.state.nodes.iter();
        let serving: BTreeMap<NodeId, LivenessEpoch> = nodes
            .filter(|(_, record)| !record.state.is_lost())
            .map(|(node, record)| (*node, record.liveness_epoch()))
            .collect();
        for (node, epoch) in &serving {
            if self.serving.get(node) != Some(epoch) {
                self.returned_at.insert(*node, view.now);
            }
        }
        self.returned_at
            .retain(|node, _| serving.contains_key(node));
        self.serving = serving;
    }

    /// Allows `suspect` to be checked again. Call it when its [`Step::DeclareLost`] or
    /// [`Step::Pause`] has completed.
    pub fn allow_recheck(&mut self, suspect: NodeId) {
        self.busy.remove(&suspect);
    }

    /// Returns the failure timeout, extended after recent scheduling delays of this process.
    fn failure_timeout(&self, view: &View<'_>) -> Duration {
        let extended = self.config.failure_timeout + view.liveness.allowance(view.now);
        extended.min(self.config.lost_after.max(self.config.failure_timeout))
    }

    fn status(&self, view: &View<'_>, node: NodeId, peer: &Liveness) -> PeerStatus {
        if peer.is_gone(view.now) {
            return PeerStatus::Gone;
        }
        let mut silence = view.liveness.silence(peer, view.now);
        if let Some(returned_at) = self.returned_at.get(&node) {
            silence = silence.min(view.now.saturating_duration_since(*returned_at));
        }
        // A message that arrived through a third node proves that its sender is alive, even if an
        // indirect ping failed. Otherwise one broken link could get a node declared lost.
        let lost_after = self.config.lost_after;
        if let Some(at) = peer.reached {
            let since = view.now.saturating_duration_since(at);
            if since < self.failure_timeout(view) {
                silence = silence.min(since);
            } else if silence >= lost_after && since < lost_after {
                silence = lost_after.saturating_sub(Duration::from_millis(1));
            }
        }
        if silence < self.failure_timeout(view) / 2 {
            PeerStatus::Alive
        } else {
            PeerStatus::Silent(silence)
        }
    }

    /// For each newly suspected node, requests that the other voters ping it.
    fn suspect(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        let leads = view.leader == Some(self.node);
        for (suspect, peer) in view.liveness.all() {
            let Some(record) = view.state.nodes.get(suspect) else {
                continue;
            };
            let status = self.status(view, *suspect, peer);
            let concerns = match status {
                PeerStatus::Alive => false,
                // Skip a node that replied with a new boot id, because it has restarted and will
                // register again.
                _ if leads => {
                    peer.boot.is_none_or(|boot| boot == record.boot)
                        && is_loss(view.state, *suspect)
                }
                PeerStatus::Gone => view.leader == Some(*suspect),
                PeerStatus::Silent(_) => false,
            };
            if concerns && self.busy.insert(*suspect) {
                let suspicion = Suspicion {
                    observer: self.node,
                    suspect: *suspect,
                    epoch: record.liveness_epoch(),
                    status,
                    voters: view.voters.clone(),
                    gone: gone(view.voters, view),
                    findings: BTreeMap::new(),
                    failure_timeout: self.failure_timeout(view),
                    lost_after: self.config.lost_after,
                };
                let within = match status {
                    PeerStatus::Gone => CRASH_CONFIRM_TIMEOUT,
                    _ => suspicion.failure_timeout,
                };
                steps.push(Step::IndirectPing { suspicion, within });
            }
        }
    }

    /// Declares a node lost if its disk or log keeps failing while most nodes are healthy. Such a node
    /// asks its clients to move, but would never learn of the removal of one that stays.
    fn evict_unhealthy(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        if !view
            .liveness
            .is_mostly_healthy(view.now, self.config.lost_after)
        {
            self.common_fault_at = Some(view.now);
            return;
        }
        if view.leader != Some(self.node) {
            return;
        }
        let liveness = view.liveness.all();
        let unhealthy = liveness
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.health_fault?.1)));
        for (node, since) in unhealthy {
            let since = since.max(self.common_fault_at.unwrap_or(since));
            let Some(record) = view.state.nodes.get(&node) else {
                continue;
            };
            let is_reporting =
                view.liveness.silence(&liveness[&node], view.now) < self.failure_timeout(view);
            if is_reporting
                && !record.state.is_lost()
                && view.now.saturating_duration_since(since) >= self.config.lost_after
                && self.busy.insert(node)
            {
                steps.push(Step::DeclareLost {
                    suspect: node,
                    epoch: record.liveness_epoch(),
                    cause: LossCause::Stalled,
                    last_seen: liveness[&node].last(),
                });
            }
        }
    }

    /// Decides whether a suspected node is lost, from the other voters' indirect ping results and
    /// the current view.
    pub fn decide(&mut self, view: &View<'_>, mut suspicion: Suspicion) -> Vec<Step> {
        let suspect = suspicion.suspect;
        self.track_epochs(view);
        let Some(peer) = view.liveness.of(suspect) else {
            self.busy.remove(&suspect);
            return Vec::new();
        };
        suspicion.status = self.status(view, suspect, peer);
        suspicion.failure_timeout = self.failure_timeout(view);
        suspicion.gone = gone(&suspicion.voters, view);
        let mut steps = Vec::new();
        match suspicion.decision() {
            Some(cause) if view.leader == Some(self.node) => {
                let last_seen = peer.last();
                return vec![Step::DeclareLost {
                    suspect,
                    epoch: suspicion.epoch,
                    cause,
                    last_seen,
                }];
            }
            Some(LossCause::Crashed) if view.leader == Some(suspect) => {
                self.schedule_campaign(suspect, &suspicion, view.now);
                self.campaign_if_due(view, &mut steps);
            }
            _ => {}
        }
        steps.push(Step::Pause(suspect));
        steps
    }

    fn schedule_campaign(&mut self, leader: NodeId, suspicion: &Suspicion, now: Instant) {
        if self.campaign.is_some_and(|(gone, _)| gone == leader) {
            return;
        }
        if let Some(rank) = campaign_rank(self.node, leader, &suspicion.voters, &suspicion.gone) {
            self.campaign = Some((leader, now + STAGGER * rank));
        }
    }

    /// Starts the scheduled election if it is due and the leader is still down.
    fn campaign_if_due(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        let Some((leader, at)) = self.campaign else {
            return;
        };
        let peer = view.liveness.of(leader);
        if view.leader != Some(leader) || !peer.is_some_and(|peer| peer.is_gone(view.now)) {
            self.campaign = None;
        } else if view.now >= at {
            self.campaign = None;
            steps.push(Step::Campaign(leader));
        }
    }
}

/// Returns whether declaring the node lost would change the replicated state.
fn is_loss(state: &State, node: NodeId) -> bool {
    let serves = || {
        state.rooms_at(node).any(|room| {
            room.participants
                .at(node)
                .any(|one| !state.awaits_home(one))
        })
    };
    match state.nodes.get(&node) {
        None => false,
        Some(record) if record.state.is_lost() => has_successor(state, node) && serves(),
        Some(_) => true,
    }
}

fn gone(voters: &BTreeSet<NodeId>, view: &View<'_>) -> BTreeSet<NodeId> {
    let is_gone = |node: &&NodeId| {
        let peer = view.liveness.of(**node);
        peer.is_some_and(|peer| peer.is_gone(view.now))
    };
    voters.iter().filter(is_gone).copied().collect()
}

#[cfg(test)]
mod tests;
