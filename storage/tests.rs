//! Tests of the store's public behaviour: openraft conformance, recovery, corruption, disk failure
//! and a model check.

mod conformance;
mod corruption;
mod fd_reserve;
mod journal;
mod model;
#[cfg(feature = "simulation")]
mod simulation;
mod support;
