//! Chooses the nodes that must store a client's receive log before its home sends a SACK.

use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};
use flotilla_model::participant::Participant;

/// How long a home without a lease withholds SACKs. A majority may be taking its clients over, and would lack
/// what a minority stores. The home asks its clients to resume elsewhere within this time.
const FENCED_WAIT: Duration = Duration::from_secs(5);

/// What a home does with an update of a receive log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Confirm it once these nodes have it. There are none if no peer in the region is alive.
    Copy(Vec<NodeId>),
    /// Ask for the whole log, because a node lacks earlier updates.
    RequestAll,
    /// Drop it. The engine repeats it.
    Wait,
}

/// The nodes that have had every update of one receive log.
#[derive(Default, Debug)]
pub struct Replicas {
    synced: Vec<(NodeId, BootId)>,
    fenced_since: Option<Instant>,
}

/// Returns the processes that must store a participant's logs: its live standbys in this region, or else any live peer.
pub fn choose(
    state: &State,
    participant: &Participant,
    is_down: impl Fn(NodeId) -> bool,
) -> Vec<(NodeId, BootId)> {
    let live = |id: NodeId| {
        let node = state.nodes.get(&id)?;
        (id != participant.home && !node.state.is_lost() && !is_down(id)).then_some((id, node.boot))
    };
    let mut chosen: Vec<_> = state.standbys(participant).filter_map(live).collect();
    if chosen.is_empty() {
        chosen.extend(state.nodes.keys().copied().find_map(live));
    }
    chosen
}

impl Replicas {
    /// Decides on an update. `chosen` comes from [`choose`], and `is_complete` says that the update has the whole log.
    pub fn handle_update(
        &mut self,
        now: Instant,
        chosen: Vec<(NodeId, BootId)>,
        is_complete: bool,
        has_lease: bool,
    ) -> Action {
        self.fenced_since = (!has_lease).then(|| self.fenced_since.unwrap_or(now));
        let action = if !chosen.is_empty()
            && self
                .fenced_since
                .is_some_and(|since| now < since + FENCED_WAIT)
        {
            Action::Wait
        } else if !is_complete && !self.covers(&chosen) {
            Action::RequestAll
        } else {
            self.synced = chosen;
            return Action::Copy(self.synced.iter().map(|(node, _)| *node).collect());
        };
        // No node gets this update, so each one needs the whole log next.
        self.reset();
        action
    }

    /// Whether all of `chosen` have had every update.
    #[must_use]
    pub fn covers(&self, chosen: &[(NodeId, BootId)]) -> bool {
        chosen.iter().all(|process| self.synced.contains(process))
    }

    /// Records that the home has its lease again, so that the next expiry starts a new wait.
    pub const fn handle_lease_renewed(&mut self) {
        self.fenced_since = None;
    }

    /// Records that an update was not sent.
    pub fn reset(&mut self) {
        self.synced.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_has_missed_an_update_needs_the_whole_log() {
        let start = Instant::now();
        let mut replicas = Replicas::default();
        let copy = || Action::Copy(vec![NodeId(2)]);
        for (seconds, boot, is_complete, has_lease, expected) in [
            (0, Some(1), true, true, copy()),
            (0, Some(1), false, true, copy()),
            (0, Some(2), false, true, Action::RequestAll),
            (0, Some(2), true, true, copy()),
            (10, Some(2), false, false, Action::Wait),
            (14, Some(2), true, false, Action::Wait),
            (15, Some(2), false, false, Action::RequestAll),
            (15, Some(2), true, false, copy()),
            (16, Some(2), false, true, copy()),
            (17, None, false, false, Action::Copy(Vec::new())),
            (18, Some(2), false, true, Action::RequestAll),
        ] {
            let chosen = Vec::from_iter(boot.map(|boot| (NodeId(2), BootId(boot))));
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                replicas.handle_update(now, chosen, is_complete, has_lease),
                expected,
                "at {seconds} s"
            );
        }
    }
}
