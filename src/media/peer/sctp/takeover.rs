//! Keeps a client's data channels open during a takeover.
//!
//! The previous home records the state of the SCTP association. It delays each SACK until a second
//! node has the acknowledged chunks.
//!
//! The new home restores the association from the recorded state. If that fails, it restarts the
//! association (RFC 9260 §5.2.4.1).

pub(super) mod delivered;
pub(super) mod hold;
mod inbound;
pub(super) mod log;
mod outbound;
pub(super) mod restart;
pub(super) mod restore;
pub(super) mod tracker;
