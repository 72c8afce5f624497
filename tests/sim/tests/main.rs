//! The simulator's test suite: random seeds, determinism, regression plans and planted bugs.

mod planted;
mod regions;
mod regressions;
mod seeds;
