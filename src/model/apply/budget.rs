//! Records each node's budget for the state, so that all nodes refuse growth at the smallest one.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::{State, done};
use crate::command::{Rejection, Reply};
use crate::encoding::adapter;
use crate::id::{NodeId, Version};
use crate::limit::OUTBOX_BYTES_MAX;

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(super) struct Budgets(#[cbor(n(0), tag(19), with = "adapter")] Arc<BTreeMap<NodeId, u64>>);

impl State {
    /// Returns the budget that a node has recorded, in bytes.
    #[must_use]
    pub fn budget_of(&self, node: NodeId) -> Option<u64> {
        self.budgets.as_ref()?.0.get(&node).copied()
    }

    /// Returns the smallest budget of the region's nodes. A lost node counts, because it needs the state to return.
    #[must_use]
    pub fn budget(&self) -> Option<u64> {
        let all = self.budgets.as_ref()?.0.iter();
        all.filter(|(node, _)| self.nodes.contains_key(*node))
            .map(|(_, bytes)| *bytes)
            .min()
    }

    pub(super) fn set_budget(&mut self, node: NodeId, bytes: u64) -> Result<Reply, Rejection> {
        if !self.nodes.contains_key(&node) {
            return Err(Rejection::NodeNotFound);
        }
        let all = Arc::make_mut(&mut self.budgets.get_or_insert_default().0);
        all.retain(|other, _| self.nodes.contains_key(other));
        all.insert(node, bytes);
        Ok(done(Version(0)))
    }

    /// Limits undelivered webhooks to half of the budget. They are outside it, because a receiver's outage must
    /// not refuse joins.
    pub(super) fn trim_outbox(&mut self) {
        if self.outbox.bytes > 0
            && let Some(budget) = self.budget()
        {
            let bytes_max = usize::try_from(budget / 2).unwrap_or(OUTBOX_BYTES_MAX);
            self.outbox.trim(bytes_max);
        }
    }
}
