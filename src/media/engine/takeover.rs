//! Moves peer connections between engines. See `docs/internals/takeover.md`.
//!
//! The previous home takes a snapshot of each connection and sends it encrypted. The new home
//! restores the connection from the snapshot. If the previous home is still running, it can proxy
//! the client's datagrams until the ICE restart.
//!
//! The engine owns all state. Data channels are restored in `peer/sctp/takeover`.

mod checkpoint;

pub(super) mod proxy;
mod restore;
pub(super) mod standby;
