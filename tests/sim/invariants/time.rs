//! Invariant I19: log timestamps never decrease, even if the leaders' clocks jump.

use flotilla_model::id::UnixMillis;

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks the latest timestamp in the log.
#[derive(Default)]
pub struct MonotonicTime {
    at: UnixMillis,
    seen: u64,
}

impl Invariant for MonotonicTime {
    fn name(&self) -> &'static str {
        "log-time"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Applied { advance, .. } = fact else {
            return Ok(());
        };
        let entry = &advance.entry;
        if entry.index <= self.seen {
            return Ok(());
        }
        self.seen = entry.index;
        if entry.at < self.at {
            return Err(format!(
                "entry {} has timestamp {}, below the previous {}",
                entry.index, entry.at, self.at
            ));
        }
        self.at = entry.at;
        Ok(())
    }
}
