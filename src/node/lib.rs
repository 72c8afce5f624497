//! How it all runs: sockets, tasks, clocks and files around the four cores.
//!
//! ```text
//! client ═ http ─ session ─┬─ signal (core)
//!                          ├─ group (flotilla-raft) ─ control ─ hub ─ sessions
//!                          └─ shard ─ media (core) ═ UDP
//! node ═ mesh ─ hub                        node ═ raft, admin
//! ```
//!
//! Nothing is decided here: the shell moves inputs to a core and outputs to where they belong. The
//! binary is `flotilla` (`src/cli`); [`run`] puts a node together.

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
pub mod telemetry;
