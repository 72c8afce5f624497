//! Invariants I1, I15: a linearizable read sees every write that was acknowledged before the read
//! began.

use super::Invariant;
use crate::observer::{Context, Fact};

/// Checks that no linearizable read is stale.
#[derive(Default)]
pub struct Fresh;

impl Invariant for Fresh {
    fn name(&self) -> &'static str {
        "read-fresh"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Read {
                node,
                applied,
                floor,
            } if applied < floor => Err(format!(
                "node {node} read entry {applied}, entry {floor} was acknowledged before"
            )),
            _ => Ok(()),
        }
    }
}
