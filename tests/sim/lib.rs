//! A deterministic simulator of Flotilla clusters on a virtual clock. A seed determines the
//! network, the clients and the faults. Invariants are checked at every step.
//!
//! The state machine, sessions, hub, failure detector and lease are production code. Consensus,
//! inter-node links, the media engine, clients, disks and the network are simplified models.
//! `docs/adr/test-harnesses.md` explains why.

pub mod audience;
pub mod backend;
pub mod bug;
pub mod claims;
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
pub mod resumes;
pub mod rng;
pub mod run;
pub mod sacks;
pub mod sessions;
pub mod time;
pub mod trace;
pub mod world;
