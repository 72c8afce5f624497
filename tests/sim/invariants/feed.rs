//! Invariant I7: a node dispatches every committed state change once and in order, or
//! resynchronizes from the full state.

use std::collections::BTreeMap;

use flotilla_model::id::BootId;

use super::Invariant;
use crate::observer::{Context, Fact};

/// Checks that no node skips a revision when it dispatches committed state changes. Stores the last
/// revision that each process dispatched.
#[derive(Default)]
pub struct GaplessFeed(BTreeMap<(u64, BootId), u64>);

impl Invariant for GaplessFeed {
    fn name(&self) -> &'static str {
        "feed-whole"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::FeedRestarted { node, boot, state } => {
                let last = self.0.entry((*node, *boot)).or_default();
                if state.revision.0 < *last {
                    return Err(format!(
                        "node {node} went back from {last} to {}",
                        state.revision
                    ));
                }
                *last = state.revision.0;
            }
            Fact::FeedAdvanced { node, boot, change } => {
                let last = self.0.entry((*node, *boot)).or_default();
                if change.revision.0 != *last + 1 {
                    return Err(format!(
                        "node {node} dispatched revision {} after {last}",
                        change.revision
                    ));
                }
                *last = change.revision.0;
            }
            _ => {}
        }
        Ok(())
    }
}
