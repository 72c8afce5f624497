//! Sans-IO cluster control: failure detection, leases, drains, detours and region imports.
//!
//! Each module takes the time and its observations as arguments and returns actions.
//! `flotilla-node` runs them with real clocks and sockets, the simulator with virtual ones.

pub mod audience;
pub mod autopilot;
pub mod bootstrap;
pub mod detours;
pub mod drain;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;

pub mod liveness;
pub mod load;
pub mod mirror;
pub mod nearest;
pub mod orphans;
pub mod placement;
pub mod rebalance;
pub mod reconcile;
pub mod regions;
pub mod takeover;
pub mod webhooks;
