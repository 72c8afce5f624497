//! I15: a node's lease expires before the log declares it lost. A process that is declared crashed
//! has really exited.

use flotilla_model::cluster::LossCause;

use super::Invariant;
use crate::witness::{Fact, Scene};

/// Compares each declared node loss with the node's true state.
#[derive(Default)]
pub struct Sound;

impl Invariant for Sound {
    fn name(&self) -> &'static str {
        "verdict"
    }

    fn see(&mut self, _scene: &Scene, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Condemned {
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
