//! Invariant I4: at most one node serves a participant in each epoch.

use std::collections::BTreeMap;

use flotilla_model::id::{Epoch, ParticipantSid};

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks the node that served each participant in each epoch.
#[derive(Default)]
pub struct SingleHome(BTreeMap<(ParticipantSid, Epoch), u64>);

impl Invariant for SingleHome {
    fn name(&self) -> &'static str {
        "one-home"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Serves { node, sid, epoch } = fact else {
            return Ok(());
        };
        let key = ((*sid).clone(), *epoch);
        let first = *self.0.entry(key).or_insert(*node);
        if first == *node {
            return Ok(());
        }
        Err(format!(
            "nodes {first} and {node} both serve {sid} under epoch {epoch}"
        ))
    }
}
