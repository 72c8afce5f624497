//! Invariant I3: a request takes effect once, however often it is proposed.

use std::collections::BTreeMap;

use flotilla_model::id::RequestId;

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks the log index at which each request took effect.
#[derive(Default)]
pub struct AppliedOnce {
    effects: BTreeMap<RequestId, u64>,
    same: BTreeMap<RequestId, RequestId>,
    seen: u64,
}

impl Invariant for AppliedOnce {
    fn name(&self) -> &'static str {
        "applied-once"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::SameAs { request, other } => {
                let root = self.same.get(request).copied().unwrap_or(*request);
                self.same.insert(*other, root);
            }
            Fact::Applied { advance, .. } if advance.entry.index > self.seen => {
                self.seen = advance.entry.index;
                for ((request, _), change) in advance.outcomes.iter().zip(&advance.changes) {
                    if change.events.is_empty() {
                        continue;
                    }
                    let root = self.same.get(request).copied().unwrap_or(*request);
                    if let Some(before) = self.effects.insert(root, advance.entry.index) {
                        return Err(format!(
                            "one request took effect with entry {before} and with entry {}",
                            advance.entry.index
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
