//! Invariant I2 (log): a committed or applied entry never changes. Source: Raft §5.4, "Leader
//! Completeness".

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::raft::LogEntry;

/// Checks that all replicas commit and apply the same entry at each log index. Stores the first
/// entry reported for each index.
#[derive(Default)]
pub struct LeaderCompleteness(BTreeMap<u64, (u64, u64, Arc<LogEntry>)>);

impl Invariant for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "log-stays"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let (node, entry) = match fact {
            Fact::Committed { node, entry } => (*node, *entry),
            Fact::Applied { node, advance, .. } => (*node, &advance.entry),
            _ => return Ok(()),
        };
        let index = entry.index;
        let first = || (node, entry.term, Arc::clone(entry));
        let (by, term, known) = self.0.entry(index).or_insert_with(first);
        let requests = |entry: &LogEntry| {
            entry
                .commands
                .iter()
                .map(|one| one.request)
                .collect::<Vec<_>>()
        };
        if *term == entry.term && (Arc::ptr_eq(known, entry) || requests(known) == requests(entry))
        {
            return Ok(());
        }
        Err(format!(
            "entry {index} was of term {term} at node {by}, is of term {} at node {node}",
            entry.term
        ))
    }
}
