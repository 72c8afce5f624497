//! Applies the state's budget to this node's proposals, and tells the other nodes this node's budget.
//!
//! [`flotilla_model::size`] has the rules.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::RequestId;
use flotilla_model::size;

use crate::group::Group;
use crate::interval::aligned_interval;

/// Interval at which a node compares its budget with the one in the log.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Sets how large the state may grow on this node, in bytes.
    pub fn set_state_budget(&self, bytes: u64) {
        self.core.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns the smallest budget of the region's nodes. During an upgrade, only this node's is known.
    #[must_use]
    pub fn state_budget(&self) -> Option<u64> {
        self.own_budget()
            .into_iter()
            .chain(self.state().budget())
            .min()
    }

    /// Returns the budget, if the state has 90 % of it.
    #[must_use]
    pub fn nearly_used_budget(&self) -> Option<u64> {
        self.state_budget()
            .filter(|budget| self.state_bytes() as u64 >= budget - budget / 10)
    }

    fn own_budget(&self) -> Option<u64> {
        Some(self.core.budget.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Returns the estimated memory of the state, in bytes.
    #[must_use]
    pub fn state_bytes(&self) -> usize {
        self.core.progress.state_sizes.load().total
    }

    /// Returns one project's part of [`Self::state_bytes`].
    #[must_use]
    pub fn state_bytes_of(&self, project: &flotilla_model::id::ProjectId) -> usize {
        self.core.progress.state_sizes.load().of(project)
    }

    pub(crate) fn check_budget(&self, command: &Command) -> Result<(), Rejection> {
        let Some(budget) = self.state_budget() else {
            return Ok(());
        };
        // Without the pending commands, all of a burst would pass.
        let sizes = self.core.progress.state_sizes.load();
        let state = self.state();
        size::check_project(&state, command, &sizes, budget)?;
        size::check(
            &state,
            command,
            sizes.total + self.core.pending.bytes(),
            budget,
        )
    }
}

/// Keeps this node's budget in the log, and warns when the state nears the budget.
pub(crate) async fn announce(group: &Group) {
    let node = group.core.config.node;
    let mut tick = aligned_interval(CHECK_INTERVAL);
    let mut was_near = false;
    loop {
        tick.tick().await;
        let near = group.nearly_used_budget();
        if near.is_some() && !was_near {
            tracing::warn!(
                bytes = group.state_bytes(),
                budget = near,
                "the state nears its budget, at which new rooms are refused; see limit.max_state_size"
            );
        }
        was_near = near.is_some();
        let state = group.state();
        let Some(bytes) = group.own_budget() else {
            continue;
        };
        if state.budget_of(node) == Some(bytes)
            || !state.nodes.contains_key(&node)
            || !state.all_read(19)
        {
            continue;
        }
        drop(state);
        let command = Command::SetStateBudget { node, bytes };
        if let Err(error) = group.propose(RequestId(rand::random()), command).await {
            tracing::debug!(%error, "cannot record this node's budget for the state");
        }
    }
}
