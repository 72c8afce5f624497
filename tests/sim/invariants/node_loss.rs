//! Invariant I15: a node's lease expires before the cluster declares the node lost. A process that
//! is declared crashed has really exited.

use flotilla_model::cluster::LossCause;

use super::Invariant;
use crate::observer::{Context, Fact};

/// Checks that a node has no valid lease when it is declared lost, and has exited when it is
/// declared crashed.
#[derive(Default)]
pub struct NodeLossSafety;

impl Invariant for NodeLossSafety {
    fn name(&self) -> &'static str {
        "node-loss"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::DeclaredLost {
            node,
            cause,
            alive,
            holds,
        } = fact
        else {
            return Ok(());
        };
        if *holds {
            return Err(format!(
                "node {node} is lost ({}) while its lease holds",
                cause.name()
            ));
        }
        if *alive && *cause == LossCause::Crashed {
            return Err(format!(
                "node {node} was declared crashed while its process runs"
            ));
        }
        Ok(())
    }
}
