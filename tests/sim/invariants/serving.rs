//! Invariant I4: at most one node serves a participant in each epoch, and at most one continues its streams.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::id::{Epoch, ParticipantSid};

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks the node that served each participant in each epoch.
#[derive(Default)]
pub struct SingleHome {
    homes: BTreeMap<(ParticipantSid, Epoch), u64>,
    continued: BTreeSet<(ParticipantSid, Epoch)>,
}

impl Invariant for SingleHome {
    fn name(&self) -> &'static str {
        "one-home"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        if let Fact::Proxied { sid, epoch } = fact
            && !self.continued.insert(((*sid).clone(), *epoch))
        {
            return Err(format!("two homes continue epoch {epoch} of {sid}"));
        }
        let Fact::Serves { node, sid, epoch } = fact else {
            return Ok(());
        };
        let key = ((*sid).clone(), *epoch);
        let first = *self.homes.entry(key).or_insert(*node);
        if first == *node {
            return Ok(());
        }
        Err(format!(
            "nodes {first} and {node} both serve {sid} under epoch {epoch}"
        ))
    }
}
