//! Moves peer connections between engines. See `docs/takeover.md`.
//!
//! ```text
//! previous home: checkpoint ─► snapshot ─► (node encrypts and sends it) ─► new home: restore
//!                proxy ◄────── the client's datagrams, until its ICE restart ──────► proxy
//! ```
//!
//! The engine owns all state. Data channels are restored in `peer/sctp/takeover`.

mod checkpoint;
pub mod credit;
pub(crate) mod proxy;
mod restore;
pub mod snapshot;
