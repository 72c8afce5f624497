//! The running server: sockets, tasks, clocks and files around the sans-IO state machines.
//!
//! `api` accepts clients, and `session` runs their signalling. `shard` runs the media engine. `hub`
//! delivers committed changes and data messages to the sessions. `mesh` connects this node to the
//! others.
//!
//! [`run`] assembles a node. Each module imports only lower modules;
//! `docs/internals/architecture.md` gives
//! the order.

pub mod api;
pub mod audience;
pub mod backup;
pub mod budget;
pub mod bus;
pub mod clock;
mod connector;
pub mod control;
pub mod data_dir;
mod disk;
pub mod executor;
pub mod fanouts;
pub mod history;
pub mod hub;
pub mod inbox;
pub mod keyring;
pub mod mesh;
pub mod peers;
pub mod proposal;
mod record;
pub mod regions;
pub mod run;
pub mod secret;
pub mod session;
pub mod shard;
pub mod stats;
pub mod takeover;
pub mod telemetry;
mod tls;
