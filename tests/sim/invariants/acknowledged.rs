//! Invariant I2: an acknowledged command stays in the Raft log, even if every machine loses power.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::id::RequestId;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::{Time, secs};
use crate::world::World;

/// Checks that every acknowledged request is applied on all nodes.
#[derive(Default)]
pub struct Durability {
    acknowledged: BTreeMap<RequestId, (u64, u64, Time)>,
    applied: BTreeMap<RequestId, u64>,
    lost: BTreeSet<RequestId>,
}

impl Invariant for Durability {
    fn name(&self) -> &'static str {
        "acknowledged-kept"
    }

    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Acknowledged {
                node,
                request,
                index,
            } => {
                self.acknowledged
                    .insert(*request, (*node, *index, context.now));
            }
            Fact::Applied { advance, .. } => {
                for (request, _) in &advance.outcomes {
                    self.applied.insert(*request, advance.entry.index);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let least = world
            .nodes
            .values()
            .filter(|node| !node.removed)
            .map(|node| node.replica.applied())
            .min()
            .unwrap_or(0);
        for (request, (node, index, at)) in &self.acknowledged {
            if !self.applied.contains_key(request) {
                self.lost.insert(*request);
            } else if *index > least && world.now - *at > secs(2) {
                return Err(format!(
                    "node {node} acknowledged entry {index}, but a node has applied only {least}"
                ));
            }
        }
        if self.lost.is_empty() {
            Ok(())
        } else {
            Err(format!(
                "{} acknowledged changes are not in the log",
                self.lost.len()
            ))
        }
    }
}
