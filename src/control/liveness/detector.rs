//! The failure detector: suspects silent nodes, declares them lost and starts early elections.
//!
//! ```text
//! View ─ tick ─ IndirectPing ─ (witnesses) ─ decide ─┬─ DeclareLost  (on the leader)
//!                                                    ├─ Campaign     (the leader crashed)
//!                                                    └─ Pause
//! ```
//!
//! `node/control/detector.rs` performs the steps. The leader monitors every node. Followers only
//! check whether the leader has crashed, because Raft's election timeout handles a silent leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LivenessEpoch, LossCause};
use flotilla_model::id::NodeId;

use super::quorum::{Case, Impression, place_in_line};
use super::table::{Sign, SignBook};
use crate::drain::has_successor;

/// Delay before the next indirect ping for the same suspect.
pub const ASK_AGAIN: Duration = Duration::from_millis(50);
/// Timeout for witnesses to confirm that a process has exited.
const GONE_WITHIN: Duration = Duration::from_millis(150);
/// Delay between the campaigns of successive voters. An election takes two disk writes and one RTT.
const STAGGER: Duration = Duration::from_millis(80);

/// Timeouts of the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct FailureConfig {
    /// Failure timeout: a node that is silent this long is unreachable.
    pub bound: Duration,
    /// How long a node may be unhealthy, or unreachable from only the leader, before it is declared
    /// lost.
    pub patience: Duration,
}

/// One node's current view of its cluster.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The current time.
    pub now: Instant,
    /// The Raft leader, if known.
    pub leader: Option<NodeId>,
    /// The group's voters.
    pub voters: &'a BTreeSet<NodeId>,
    /// The newest state applied here.
    pub state: &'a State,
    /// The liveness of the other nodes.
    pub signs: &'a SignBook,
}

/// An action for the failure detector's driver.
#[derive(Clone, Debug)]
pub enum Step {
    /// Ping the suspect through the witnesses, and pass their results to [`Judge::judge`].
    Ask {
        /// The suspicion to confirm.
        case: Case,
        /// Timeout for the witnesses' responses.
        within: Duration,
    },
    /// Propose that a node is lost. Call [`Judge::settled`] when the proposal completes.
    Condemn {
        /// The node to declare lost.
        suspect: NodeId,
        /// The liveness epoch in which the node was suspected.
        epoch: LivenessEpoch,
        /// The cause of the loss.
        cause: LossCause,
        /// When the node's last message arrived.
        heard: Instant,
    },
    /// Wait for [`ASK_AGAIN`], then call [`Judge::settled`] for this suspect.
    Pause(NodeId),
    /// Start an election to replace this crashed leader.
    Campaign(NodeId),
}

/// Decides when other nodes are lost.
pub struct Judge {
    node: NodeId,
    config: FailureConfig,
    /// Suspects with an indirect ping, a proposal or a pause in progress.
    busy: BTreeSet<NodeId>,
    /// The crashed leader, and the time at which this node will campaign to replace it.
    standing: Option<(NodeId, Instant)>,
    /// Liveness epochs of the nodes that were not lost at the last tick.
    serving: BTreeMap<NodeId, LivenessEpoch>,
    /// When each node's current liveness epoch was first seen. Earlier silence is ignored.
    back: BTreeMap<NodeId, Instant>,
}

impl Judge {
    /// Creates a detector with no suspects.
    #[must_use]
    pub const fn new(node: NodeId, config: FailureConfig) -> Self {
        Self {
            node,
            config,
            busy: BTreeSet::new(),
            standing: None,
            serving: BTreeMap::new(),
            back: BTreeMap::new(),
        }
    }

    /// Checks all nodes and returns the steps to perform. Call it every few tens of milliseconds.
    pub fn look(&mut self, view: &View<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        self.notice_returns(view);
        self.suspect(view, &mut steps);
        self.relieve(view, &mut steps);
        self.stand(view, &mut steps);
        steps
    }

    /// Records new liveness epochs. A new epoch proves that a node is alive before its pings
    /// arrive.
    fn notice_returns(&mut self, view: &View<'_>) {
        let nodes = view.state.nodes.iter();
        let serving: BTreeMap<NodeId, LivenessEpoch> = nodes
            .filter(|(_, record)| !record.state.is_lost())
            .map(|(node, record)| (*node, record.liveness_epoch()))
            .collect();
        for (node, epoch) in &serving {
            if self.serving.get(node) != Some(epoch) {
                self.back.insert(*node, view.now);
            }
        }
        self.back.retain(|node, _| serving.contains_key(node));
        self.serving = serving;
    }

    /// Allows `suspect` to be checked again after its proposal or pause has completed.
    pub fn settled(&mut self, suspect: NodeId) {
        self.busy.remove(&suspect);
    }

    /// Returns the failure timeout, extended after recent local delays.
    fn bound(&self, view: &View<'_>) -> Duration {
        let patient = self.config.bound + view.signs.allowance(view.now);
        patient.min(self.config.patience.max(self.config.bound))
    }

    fn impression(&self, view: &View<'_>, node: NodeId, sign: &Sign) -> Impression {
        if sign.is_gone(view.now) {
            return Impression::Gone;
        }
        let mut silence = view.signs.silence(sign, view.now);
        if let Some(back) = self.back.get(&node) {
            silence = silence.min(view.now.saturating_duration_since(*back));
        }
        // A single failed link must not cause a loss while a detour works. Detoured traffic proves
        // liveness and overrides earlier witness results.
        let patience = self.config.patience;
        if let Some(at) = sign.reached {
            let since = view.now.saturating_duration_since(at);
            if since < self.bound(view) {
                silence = silence.min(since);
            } else if silence >= patience && since < patience {
                silence = patience.saturating_sub(Duration::from_millis(1));
            }
        }
        if silence < self.bound(view) / 2 {
            Impression::Lives
        } else {
            Impression::Silent(silence)
        }
    }

    /// Starts an indirect ping for each new suspect.
    fn suspect(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        let leads = view.leader == Some(self.node);
        for (suspect, sign) in view.signs.all() {
            let Some(record) = view.state.nodes.get(suspect) else {
                continue;
            };
            let impression = self.impression(view, *suspect, sign);
            let concerns = match impression {
                Impression::Lives => false,
                // A node with a new boot id has restarted and will update its own record.
                _ if leads => {
                    sign.boot.is_none_or(|boot| boot == record.boot)
                        && is_loss(view.state, *suspect)
                }
                Impression::Gone => view.leader == Some(*suspect),
                Impression::Silent(_) => false,
            };
            if concerns && self.busy.insert(*suspect) {
                let case = Case {
                    judge: self.node,
                    suspect: *suspect,
                    epoch: record.liveness_epoch(),
                    impression,
                    voters: view.voters.clone(),
                    gone: gone(view.voters, view),
                    findings: BTreeMap::new(),
                    bound: self.bound(view),
                    patience: self.config.patience,
                };
                let within = match impression {
                    Impression::Gone => GONE_WITHIN,
                    _ => case.bound,
                };
                steps.push(Step::Ask { case, within });
            }
        }
    }

    /// Declares nodes lost that keep reporting a health fault. Does nothing if at least half are
    /// unhealthy, because the cause is then shared and a takeover would not help.
    fn relieve(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        if view.leader != Some(self.node) {
            return;
        }
        let signs = view.signs.all();
        let unwell: BTreeMap<NodeId, Instant> = signs
            .iter()
            .filter_map(|(node, sign)| Some((*node, sign.ailment?.1)))
            .collect();
        let well = 1 + signs
            .iter()
            .filter(|(node, sign)| !unwell.contains_key(node) && !sign.is_gone(view.now))
            .count();
        if unwell.len() >= well {
            return;
        }
        for (node, since) in unwell {
            let Some(record) = view.state.nodes.get(&node) else {
                continue;
            };
            let says_so = view.signs.silence(&signs[&node], view.now) < self.bound(view);
            if says_so
                && !record.state.is_lost()
                && view.now.saturating_duration_since(since) >= self.config.patience
                && self.busy.insert(node)
            {
                steps.push(Step::Condemn {
                    suspect: node,
                    epoch: record.liveness_epoch(),
                    cause: LossCause::Stalled,
                    heard: signs[&node].last(),
                });
            }
        }
    }

    /// Decides on a suspect from the witnesses' results and the current view.
    pub fn judge(&mut self, view: &View<'_>, mut case: Case) -> Vec<Step> {
        let suspect = case.suspect;
        self.notice_returns(view);
        let Some(sign) = view.signs.of(suspect) else {
            self.busy.remove(&suspect);
            return Vec::new();
        };
        case.impression = self.impression(view, suspect, sign);
        case.bound = self.bound(view);
        case.gone = gone(&case.voters, view);
        let mut steps = Vec::new();
        match case.verdict() {
            Some(cause) if view.leader == Some(self.node) => {
                let heard = sign.last();
                return vec![Step::Condemn {
                    suspect,
                    epoch: case.epoch,
                    cause,
                    heard,
                }];
            }
            Some(LossCause::Crashed) if view.leader == Some(suspect) => {
                self.queue_up(suspect, &case, view.now);
                self.stand(view, &mut steps);
            }
            _ => {}
        }
        steps.push(Step::Pause(suspect));
        steps
    }

    fn queue_up(&mut self, leader: NodeId, case: &Case, now: Instant) {
        if self.standing.is_some_and(|(gone, _)| gone == leader) {
            return;
        }
        if let Some(place) = place_in_line(self.node, leader, &case.voters, &case.gone) {
            self.standing = Some((leader, now + STAGGER * place));
        }
    }

    /// Starts the scheduled election if it is due and the leader is still down.
    fn stand(&mut self, view: &View<'_>, steps: &mut Vec<Step>) {
        let Some((leader, at)) = self.standing else {
            return;
        };
        let sign = view.signs.of(leader);
        if view.leader != Some(leader) || !sign.is_some_and(|sign| sign.is_gone(view.now)) {
            self.standing = None;
        } else if view.now >= at {
            self.standing = None;
            steps.push(Step::Campaign(leader));
        }
    }
}

/// Returns whether declaring the node lost would change the state.
fn is_loss(state: &State, node: NodeId) -> bool {
    let serves = || {
        let mut rooms = state.rooms.values();
        rooms.any(|room| room.homes.contains_key(&node))
    };
    match state.nodes.get(&node) {
        None => false,
        Some(record) if record.state.is_lost() => has_successor(state, node) && serves(),
        Some(_) => true,
    }
}

fn gone(voters: &BTreeSet<NodeId>, view: &View<'_>) -> BTreeSet<NodeId> {
    let is_gone = |node: &&NodeId| {
        let sign = view.signs.of(**node);
        sign.is_some_and(|sign| sign.is_gone(view.now))
    };
    voters.iter().filter(is_gone).copied().collect()
}

#[cfg(test)]
mod tests;
