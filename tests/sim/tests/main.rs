//! The simulator's test suite: random seeds, determinism, regressions and detection of deliberately
//! injected bugs.

mod planted;
mod regions;
mod regressions;
mod seeds;
