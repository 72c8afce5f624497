//! Invariant I13: replicas with the same applied index have equal states. Source: Raft §5.3, "State
//! Machine Safety".

use std::collections::BTreeMap;

use flotilla_model::encoding::state_hash;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::world::World;

/// Checks that all replicas have the same state hash at each log index. Stores the first hash
/// reported for each index.
#[derive(Default)]
pub struct StateMachineSafety(BTreeMap<u64, (u64, u64)>);

impl Invariant for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state-equal"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Applied {
            node,
            advance,
            hash: Some(hash),
        } = fact
        else {
            return Ok(());
        };
        let index = advance.entry.index;
        let (first, seen) = *self.0.entry(index).or_insert((*node, *hash));
        if seen == *hash {
            return Ok(());
        }
        Err(format!(
            "nodes {first} and {node} differ after entry {index}"
        ))
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let mut hashes = BTreeMap::new();
        for node in world.nodes.values().filter(|node| !node.removed) {
            let hash = state_hash(node.replica.full_state());
            let applied = node.replica.applied();
            let (first, seen) = *hashes.entry(applied).or_insert((node.id, hash));
            if seen != hash {
                return Err(format!(
                    "nodes {first} and {} have different final states",
                    node.id
                ));
            }
        }
        Ok(())
    }
}
