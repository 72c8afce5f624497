//! The invariants that every run must satisfy, one per file. Numbers such as I2 refer to the list
//! in `docs/testing.md`.

use crate::witness::{Fact, Scene};
use crate::world::World;

pub mod acknowledged;
pub mod convergence;
pub mod data;
pub mod election;
pub mod feed;
pub mod fence;
pub mod homes;
pub mod leader;
pub mod leaks;
pub mod log;
pub mod once;
pub mod owner;
pub mod presence;
pub mod read;
pub mod relay;
pub mod revocation;
pub mod room;
pub mod serving;
pub mod sid;
pub mod state;
pub mod time;
pub mod verdict;

/// A property that must hold during a run or at its end.
pub trait Invariant {
    /// Returns the name shown in violations.
    fn name(&self) -> &'static str;

    /// Checks one fact.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn see(&mut self, scene: &Scene, fact: &Fact<'_>) -> Result<(), String>;

    /// Checks the final state, after the cluster has settled.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn end(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }
}

/// Returns a checker for every invariant.
#[must_use]
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<state::Equal>::default(),
        Box::<log::Stays>::default(),
        Box::<leader::One>::default(),
        Box::<election::Ends>::default(),
        Box::<acknowledged::Kept>::default(),
        Box::<once::Applied>::default(),
        Box::<owner::One>::default(),
        Box::<serving::One>::default(),
        Box::<fence::Order>::default(),
        Box::<verdict::Sound>::default(),
        Box::<feed::Whole>::default(),
        Box::<presence::True>::default(),
        Box::<sid::Stable>::default(),
        Box::<data::ExactlyOnce>::default(),
        Box::<relay::Needed>::default(),
        Box::<revocation::Holds>::default(),
        Box::<room::One>::default(),
        Box::<homes::Spread>::default(),
        Box::<read::Fresh>::default(),
        Box::<time::Rises>::default(),
        Box::<convergence::Reached>::default(),
        Box::<leaks::None>::default(),
    ]
}
