//! The signalling side of a takeover, in which a session moves to a new home node.
//!
//! `adopt` resumes a session on the new home. `rejoin` lets a client join again and keep its sid.
//! `reorder` buffers reliable data messages until other nodes have replayed the older ones.

pub(super) mod adopt;
pub(super) mod reattach;
pub(super) mod rejoin;
pub(super) mod socketless;
pub(super) mod sync;
