//! The invariants that every run must satisfy, one per file. Numbers such as I2 refer to the list
//! in `tests/sim/README.md`.

use crate::observer::{Context, Fact};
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
pub mod node_loss;
pub mod once;
pub mod owner;
pub mod presence;
pub mod project;
pub mod read;
pub mod relay;
pub mod revocation;
pub mod room;
pub mod serving;
pub mod sid;
pub mod state;
pub mod time;

/// A property that must hold during a run or at its end.
pub trait Invariant {
    /// Returns the invariant's name for violation reports.
    fn name(&self) -> &'static str;

    /// Checks one observed simulation event against the invariant.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String>;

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
        Box::<state::StateMachineSafety>::default(),
        Box::<log::LeaderCompleteness>::default(),
        Box::<leader::ElectionSafety>::default(),
        Box::<election::ElectionLiveness>::default(),
        Box::<acknowledged::Durability>::default(),
        Box::<once::AppliedOnce>::default(),
        Box::<owner::SingleOwner>::default(),
        Box::<serving::SingleHome>::default(),
        Box::<fence::EpochOrder>::default(),
        Box::<node_loss::NodeLossSafety>::default(),
        Box::<feed::GaplessFeed>::default(),
        Box::<presence::Presence>::default(),
        Box::<sid::Stable>::default(),
        Box::<data::ExactlyOnce>::default(),
        Box::<relay::RelaysMatchRoutes>::default(),
        Box::<project::Isolation>::default(),
        Box::<revocation::Revocation>::default(),
        Box::<room::SingleRoom>::default(),
        Box::<homes::LiveHomes>::default(),
        Box::<read::Fresh>::default(),
        Box::<time::MonotonicTime>::default(),
        Box::<convergence::Convergence>::default(),
        Box::<leaks::NoLeaks>::default(),
    ]
}
