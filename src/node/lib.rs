//! The running server: sockets, tasks, clocks and files around the sans-IO state machines.
//!
//! ```text
//! client ═ api ─ session ─┬─ signal (core)
//!                         ├─ group (flotilla-raft) ─ control ─ hub ─ sessions
//!                         └─ shard ─ media (core) ═ UDP
//! node ═ mesh ─ hub                        node ═ raft, admin
//! ```
//!
//! This crate passes inputs to the state machines and executes their outputs. [`run`] assembles a
//! node. Each module imports only lower modules; `docs/architecture.md` gives the order.

pub mod api;
pub mod budget;
pub mod clock;
pub mod control;
pub mod data_dir;
pub mod hub;
pub mod inbox;
pub mod mesh;
pub mod peers;
pub mod proposal;
pub mod receipt;
pub mod regions;
pub mod run;
pub mod secret;
pub mod session;
pub mod shard;
pub mod takeover;
pub mod telemetry;
