//! Decides when this node renews its lease, fences itself and recovers.
//!
//! `node/control/fence.rs` calls [`Guard::look`] every few tens of milliseconds and performs the
//! returned action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::id::{BootId, NodeId};

use super::detector::View;
use super::lease::{Contact, Keeper, Lease, Step, contact};
use super::table::Ailment;

/// How long a node that was declared lost for a health fault must be healthy before it serves
/// again.
const WELL_FOR: Duration = Duration::from_secs(10);

/// Time after lease expiry at which clients are asked to resume elsewhere. Any possible takeover
/// has happened by then.
pub const AWAY_AFTER: Duration = Duration::from_secs(3);
/// Delay before the remaining clients are asked a second time to resume elsewhere.
const AGAIN: Duration = Duration::from_secs(10);

/// The node's identity and fencing timeouts.
#[derive(Clone, Copy, Debug)]
pub struct GuardConfig {
    /// This node.
    pub node: NodeId,
    /// This process's boot id.
    pub boot: BootId,
    /// Failure timeout: the silence after which other nodes may declare this node lost.
    pub bound: Duration,
    /// How long this node may be unhealthy, or cut off from the leader, before it may be declared
    /// lost.
    pub lost_after: Duration,
}

/// An action for the fence's driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deed {
    /// No action is needed.
    None,
    /// The lease has just expired for this reason.
    Lapsed(&'static str),
    /// Perform a linearizable read, follow [`way_back`], then call [`Guard::returned`].
    Read,
    /// The lease has just expired for this reason, and recovery can start as for [`Self::Read`].
    LapsedAndRead(&'static str),
    /// Ask clients to resume elsewhere, because this node is still fenced.
    SendAway,
}

/// The next step of a node with an expired lease, after a linearizable read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WayBack {
    /// Serve again after ending the sessions that moved to other nodes.
    Serve,
    /// Register again first, because the node was declared lost.
    Register,
    /// Do not serve: the node is unregistered, registered with another boot id, or shutting down.
    Wait,
}

/// Returns how a node recovers from an expired lease. `is_open` is whether it accepts participants.
#[must_use]
pub fn way_back(state: &State, node: NodeId, boot: BootId, is_open: bool) -> WayBack {
    match state.nodes.get(&node) {
        Some(own) if own.boot == boot && !own.state.is_lost() => WayBack::Serve,
        Some(own) if own.boot == boot && is_open => WayBack::Register,
        // A node must not serve before its current boot id is registered.
        _ => WayBack::Wait,
    }
}

/// Renews this node's lease while the node is healthy and in contact with a majority.
pub struct Guard {
    config: GuardConfig,
    keeper: Keeper,
    unwell_since: Option<Instant>,
    well_since: Instant,
    /// Time of the last confirmed contact with the leader.
    led_at: Instant,
    /// When to ask clients to resume elsewhere, set while the lease is expired.
    away_at: Option<Instant>,
    /// Whether a second request to resume elsewhere will follow.
    asks_again: bool,
}

impl Guard {
    /// Creates a fence for `lease`, which must not be valid yet.
    #[must_use]
    pub fn new(config: GuardConfig, lease: Lease, now: Instant) -> Self {
        Self {
            keeper: Keeper::new(lease, config.bound),
            config,
            unwell_since: None,
            well_since: now,
            led_at: now,
            away_at: None,
            asks_again: false,
        }
    }

    /// Renews or expires the lease. `ailment` is the result of this node's health check.
    pub fn look(&mut self, view: &View<'_>, ailment: Ailment) -> Deed {
        let deed = self.look_at_lease(view, ailment);
        match deed {
            Deed::Lapsed(_) | Deed::LapsedAndRead(_) => {
                self.away_at = Some(view.now + AWAY_AFTER);
                self.asks_again = true;
            }
            // A node that can read the log is recovering, or its sessions learn their new homes.
            Deed::Read | Deed::SendAway => {}
            Deed::None => {
                if self.away_at.take_if(|at| *at <= view.now).is_some() {
                    let asks_again = std::mem::take(&mut self.asks_again);
                    self.away_at = asks_again.then(|| view.now + AGAIN);
                    return Deed::SendAway;
                }
            }
        }
        deed
    }

    fn look_at_lease(&mut self, view: &View<'_>, ailment: Ailment) -> Deed {
        let now = view.now;
        let contact = self.contact(view);
        let own = view.state.nodes.get(&self.config.node);
        let is_lost = own.is_none_or(|own| own.state.is_lost() || own.boot != self.config.boot);
        let cause = LossCause::Stalled;
        let was_unwell = own.is_some_and(|own| own.state == NodeState::Lost { cause });
        let mut lapsed = None;
        // Track health even while declared lost, so that the node returns once it is healthy.
        let is_unwell = self.is_unwell(now, ailment);
        if is_lost || is_unwell {
            if self.keeper.give_up() {
                lapsed = Some(if is_lost {
                    "declared lost"
                } else {
                    "unhealthy"
                });
            }
            if self.unwell_since.is_some()
                || (was_unwell && now.saturating_duration_since(self.well_since) < WELL_FOR)
            {
                return lapsed.map_or(Deed::None, Deed::Lapsed);
            }
        }
        match (self.keeper.look(now, contact), lapsed) {
            (Step::Lapsed, _) => Deed::Lapsed("no contact with a majority"),
            (Step::Read, Some(reason)) => Deed::LapsedAndRead(reason),
            (Step::Read, None) => Deed::Read,
            (Step::Held | Step::Waiting, lapsed) => lapsed.map_or(Deed::None, Deed::Lapsed),
        }
    }

    /// Completes a recovery. Returns whether the lease is valid again.
    pub fn returned(&mut self, view: &View<'_>) -> bool {
        let contact = self.contact(view);
        let holds = self.keeper.regain(view.now, contact);
        if holds {
            self.away_at = None;
        }
        holds
    }

    /// Returns the last contact with a majority of voters, or none if the leader has been
    /// unreachable too long.
    fn contact(&mut self, view: &View<'_>) -> Contact {
        let (node, now) = (self.config.node, view.now);
        let signs = view.signs.all();
        let is_dead = |id: NodeId| signs.get(&id).is_some_and(|sign| sign.is_gone(now));
        let voters = view.voters.iter();
        let gone: BTreeSet<NodeId> = voters.filter(|id| is_dead(**id)).copied().collect();
        let contacts: BTreeMap<NodeId, Instant> = signs
            .iter()
            .filter_map(|(id, sign)| Some((*id, sign.contact()?)))
            .collect();
        let found = contact(node, view.voters, &gone, &contacts, now);
        let led = match view.leader {
            // A partitioned leader may have been replaced, so only contact with a majority counts.
            Some(leader) if leader == node => match found {
                Contact::Alone => Some(now),
                Contact::Since(since) => Some(since),
                Contact::None => None,
            },
            Some(leader) if !is_dead(leader) => {
                // Contact through a detour is enough, because the leader counts it too.
                let echoed = signs.get(&leader).and_then(|sign| sign.echoed);
                contacts.get(&leader).copied().max(echoed)
            }
            // Without a leader, no node can be declared lost.
            _ => Some(now),
        };
        self.led_at = self.led_at.max(led.unwrap_or(self.led_at));
        let is_led = found == Contact::Alone
            || now.saturating_duration_since(self.led_at) < self.own_patience();
        if is_led { found } else { Contact::None }
    }

    /// Returns `lost_after` minus a 10% margin, so that this node fences itself before it is
    /// declared lost.
    fn own_patience(&self) -> Duration {
        self.config.lost_after - self.config.lost_after / 10
    }

    /// Returns whether a disk or log fault has lasted so long that this node may have been declared
    /// lost without seeing it.
    fn is_unwell(&mut self, now: Instant, ailment: Ailment) -> bool {
        if ailment == Ailment::None {
            if self.unwell_since.take().is_some() {
                self.well_since = now;
            }
            return false;
        }
        let since = *self.unwell_since.get_or_insert(now);
        matches!(ailment, Ailment::Disk | Ailment::Log)
            && now.saturating_duration_since(since) >= self.own_patience()
    }
}

#[cfg(test)]
mod tests;
