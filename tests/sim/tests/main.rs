//! The simulator's test suite: random seeds, determinism, regressions and detection of deliberately
//! injected bugs.

mod audience;
mod autopilot;
mod bootstrap;
mod regions;
mod regressions;
mod seeds;

/// The long runs, which need optimised code. `make test-system` runs them.
mod system {
    mod planted;
    mod regions;
    mod seeds;
}
