//! Keeps a client's data channels open during a takeover.
//!
//! The previous home records the state of the SCTP association. It delays each SACK until other
//! nodes have the acknowledged messages.
//!
//! The new home restores the association from the recorded state. If that fails, it restarts the
//! association (RFC 9260 §5.2.4.1).

pub(super) mod delivered;
pub(super) mod hold;
mod inbound;
mod outbound;
mod refill;
pub(super) mod restart;
pub(super) mod restore;
mod search;
pub(super) mod tracker;
