//! Decides when this node renews its lease, stops serving because the lease has expired, and
//! recovers.
//!
//! `node/control/fence.rs` calls [`Guard::tick`] every few tens of milliseconds and performs the
//! returned action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LossCause, Node, NodeState};
use flotilla_model::id::{BootId, NodeId};

use super::detector::View;
use super::lease::{Contact, Lease, LeaseRenewer, Step, contact};
use super::table::HealthFault;

/// If a node was declared lost because it was unhealthy, it must stay healthy for this long before
/// it serves again.
const HEALTHY_FOR: Duration = Duration::from_secs(10);

/// Time after lease expiry at which clients are asked to resume elsewhere. Any possible takeover
/// has happened by then.
pub const REDIRECT_AFTER: Duration = Duration::from_secs(3);
/// Delay before the remaining clients are asked a second time to resume elsewhere.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// This node's identity, and the timeouts that determine when its lease expires.
#[derive(Clone, Copy, Debug)]
pub struct GuardConfig {
    /// Id of the local node.
    pub node: NodeId,
    /// Random id of the current run of this node's process.
    pub boot: BootId,
    /// Time without contact after which other nodes may declare this node lost.
    pub failure_timeout: Duration,
    /// How long this node may be unhealthy, or cut off from the leader, before it may be declared
    /// lost.
    pub lost_after: Duration,
}

/// An action that the [`Guard`] asks its caller to perform.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// No action is needed.
    None,
    /// The lease has just expired for this reason.
    Expired(&'static str),
    /// Perform a linearizable read, take the step that [`recovery`] returns, then call
    /// [`Guard::finish_recovery`].
    Read,
    /// The lease has just expired for this reason, but a majority is reachable. Start the recovery
    /// described at [`Self::Read`].
    ExpiredAndRead(&'static str),
    /// Ask clients to resume on another node, because this node's lease is still expired.
    RedirectClients,
}

/// How a node recovers from an expired lease. The node decides this after a linearizable read of
/// the replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recovery {
    /// End the sessions that moved to other nodes, then serve clients again.
    Serve,
    /// Register again first, because the node was declared lost, or the log names its previous process.
    Register,
    /// Do not serve: the node is unregistered, registered by a process at another address, or shutting down.
    Wait,
}

/// Returns how a node recovers from an expired lease. `is_open` is whether the node accepts
/// participants.
#[must_use]
pub fn recovery(state: &State, record: &Node, is_open: bool) -> Recovery {
    match state.nodes.get(&record.id) {
        Some(own) if own.boot == record.boot && !own.state.is_lost() => Recovery::Serve,
        // A crashed process's registration can commit after its successor's. The read has shown
        // that the leader reaches this process at that address, so the other one is gone.
        Some(own)
            if is_open
                && (own.boot == record.boot || own.cluster_address == record.cluster_address) =>
        {
            Recovery::Register
        }
        // Wait, because this process may serve only once the replicated node table contains its
        // boot id.
        _ => Recovery::Wait,
    }
}

/// Renews this node's lease while the node is healthy and in contact with a majority.
pub struct Guard {
    config: GuardConfig,
    renewer: LeaseRenewer,
    /// Since when this node has been unhealthy among mostly healthy nodes. `None` while it is healthy.
    unhealthy_since: Option<Instant>,
    healthy_since: Instant,
    /// Time of the last confirmed contact with the leader.
    leader_contact_at: Instant,
    /// When to ask clients to resume on another node. Set only while the lease is expired.
    redirect_at: Option<Instant>,
    /// Whether clients will be asked a second time to resume on another node.
    redirects_again: bool,
}

impl Guard {
    /// Creates the guard that renews `lease`. The lease must start out invalid.
    #[must_use]
    pub fn new(config: GuardConfig, lease: Lease, now: Instant) -> Self {
        Self {
            renewer: LeaseRenewer::new(lease, config.failure_timeout),
            config,
            unhealthy_since: None,
            healthy_since: now,
            leader_contact_at: now,
            redirect_at: None,
            redirects_again: false,
        }
    }

    /// Renews or expires the lease.
    pub fn tick(&mut self, view: &View<'_>) -> Action {
        let action = self.check_lease(view);
        match action {
            Action::Expired(_) | Action::ExpiredAndRead(_) => {
                self.redirect_at = Some(view.now + REDIRECT_AFTER);
                self.redirects_again = true;
            }
            // The node is starting a linearizable read, so do not redirect clients. After the read,
            // either the node serves again or its sessions learn their new homes.
            // An overloaded node has contact only now and then, and resumes would add to its load.
            Action::Read => {
                self.redirect_at = self.redirect_at.map(|at| at.max(view.now + REDIRECT_AFTER))
            }
            Action::RedirectClients => {}
            Action::None => {
                if self.redirect_at.take_if(|at| *at <= view.now).is_some() {
                    let redirects_again = std::mem::take(&mut self.redirects_again);
                    self.redirect_at = redirects_again.then(|| view.now + RETRY_INTERVAL);
                    return Action::RedirectClients;
                }
            }
        }
        action
    }

    fn check_lease(&mut self, view: &View<'_>) -> Action {
        let now = view.now;
        let contact = self.contact(view);
        let own = view.state.nodes.get(&self.config.node);
        let is_lost = own.is_none_or(|own| own.state.is_lost() || own.boot != self.config.boot);
        let cause = LossCause::Stalled;
        let was_unhealthy = own.is_some_and(|own| own.state == NodeState::Lost { cause });
        let mut expired = None;
        // Keep evaluating health while this node is declared lost, so that it can serve again once
        // healthy.
        let is_unhealthy = self.is_unhealthy(view);
        if is_lost || is_unhealthy {
            if self.renewer.revoke() {
                expired = Some(if is_lost {
                    "declared lost"
                } else {
                    "unhealthy"
                });
            }
            if self.unhealthy_since.is_some()
                || (was_unhealthy
                    && now.saturating_duration_since(self.healthy_since) < HEALTHY_FOR)
            {
                return expired.map_or(Action::None, Action::Expired);
            }
        }
        match (self.renewer.tick(now, contact), expired) {
            (Step::Expired, _) => Action::Expired("no contact with a majority"),
            (Step::Read, Some(reason)) => Action::ExpiredAndRead(reason),
            (Step::Read, None) => Action::Read,
            (Step::Valid | Step::NoContact, expired) => {
                expired.map_or(Action::None, Action::Expired)
            }
        }
    }

    /// Completes the recovery from an expired lease. Returns whether the lease is valid again.
    pub fn finish_recovery(&mut self, view: &View<'_>) -> bool {
        let contact = self.contact(view);
        let holds = self.renewer.reacquire(view.now, contact);
        if holds {
            self.redirect_at = None;
        }
        holds
    }

    /// Returns when this node last had contact with a majority of voters. Returns an earlier time
    /// if the Raft leader has been unreachable for too long.
    fn contact(&mut self, view: &View<'_>) -> Contact {
        let node = self.config.node;
        let now = view.now;
        let liveness = view.liveness.all();
        let is_dead = |id: NodeId| liveness.get(&id).is_some_and(|peer| peer.is_gone(now));
        let voters = view.voters.iter();
        let gone: BTreeSet<NodeId> = voters.filter(|id| is_dead(**id)).copied().collect();
        let contacts: BTreeMap<NodeId, Instant> = liveness
            .iter()
            .filter_map(|(id, peer)| Some((*id, peer.answered?)))
            .collect();
        let found = contact(node, view.voters, &gone, &contacts, now);
        let led = match view.leader {
            // This node is the leader, but may have been replaced during a partition. Use its last
            // contact with a majority as the time of leader contact.
            Some(leader) if leader == node => match found {
                Contact::Alone => Some(now),
                Contact::Since(since) => Some(since),
                Contact::None => None,
            },
            Some(leader) if !is_dead(leader) => {
                // Contact through a detour is enough, because the leader's failure detector also
                // accepts detoured traffic.
                let echoed = liveness.get(&leader).and_then(|peer| peer.echoed);
                contacts.get(&leader).copied().max(echoed)
            }
            // Reset the leader contact timeout while there is no live leader, because only a leader
            // can declare this node lost.
            _ => Some(now),
        };
        self.leader_contact_at = self
            .leader_contact_at
            .max(led.unwrap_or(self.leader_contact_at));
        // The lease lasts one term beyond the contact, and must end before the leader gives up on this node.
        let slack = self
            .self_fence_timeout()
            .saturating_sub(self.renewer.duration());
        match found {
            Contact::Since(since) => Contact::Since(since.min(self.leader_contact_at + slack)),
            Contact::Alone | Contact::None => found,
        }
    }

    /// Returns `lost_after` minus a 10% margin, so that this node stops serving before the leader
    /// declares it lost.
    fn self_fence_timeout(&self) -> Duration {
        self.config.lost_after - self.config.lost_after / 10
    }

    /// Returns whether this node must stop serving because its disk or its state machine has
    /// stalled for too long. The node decides this itself, because the stall may prevent it from
    /// applying the leader's `NodeLost` command. It keeps its lease if the leader would not send that.
    fn is_unhealthy(&mut self, view: &View<'_>) -> bool {
        let now = view.now;
        if view.liveness.own_fault() == HealthFault::None {
            if self.unhealthy_since.take().is_some() {
                self.healthy_since = now;
            }
            return false;
        }
        let since = self.unhealthy_since.get_or_insert(now);
        if !view
            .liveness
            .is_mostly_healthy(now, self.config.failure_timeout)
        {
            *since = now;
        }
        now.saturating_duration_since(*since) >= self.self_fence_timeout()
    }
}

#[cfg(test)]
mod tests;
