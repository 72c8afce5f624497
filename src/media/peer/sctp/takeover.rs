//! Keeps a client's data channels open when another node takes its connection over.
//!
//! On the previous home, `tracker` records the association's state, and `hold` delays
//! acknowledgements until other nodes have the messages. On the new home, `restore` continues the
//! association. `inbound` and `outbound` translate its numbers, `search` finds the client's TSN, and
//! `refill` fills gaps. If that fails, `restart` restarts the association (RFC 9260 §5.2.4.1).

pub(super) mod hold;
mod inbound;
mod outbound;
mod refill;
pub(super) mod restart;
pub(super) mod restore;
mod search;
pub(super) mod tracker;
