//! A deterministic simulator of Flotilla clusters on a virtual clock. A seed determines the
//! network, the clients and the faults. Invariants are checked at every step.
//!
//! ```text
//! seed ─ Plan ─ World ─┬─ state machine, sessions, hub, failure detector, lease (production code)
//!                      ├─ consensus, mesh transport, media engine (modelled)
//!                      ├─ clients, network, disks, clocks (modelled)
//!                      └─ facts ─ invariants ─ Outcome
//! ```
//! `docs/adr/2026-11-28-cluster-simulator.md` explains which parts are modelled, and why.

pub mod bug;
pub mod client;
pub mod consensus;
pub mod detours;
pub mod engine;
pub mod faults;
pub mod invariants;
pub mod links;
pub mod liveness;
pub mod message;
pub mod net;
pub mod node;
pub mod observer;
pub mod plan;
pub mod planted;
pub mod raft;
pub mod regions;
pub mod rng;
pub mod run;
pub mod sessions;
pub mod time;
pub mod trace;
pub mod world;
