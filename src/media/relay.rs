//! Relays tracks between nodes in authenticated, encrypted datagrams, on the sockets that clients
//! use.
//!
//! The `message` module encodes the router's messages. The `link` module encrypts them and rejects
//! replays.
//!
//! The receiving node requests the layers that its subscribers need, asks for retransmissions and
//! key frames, and measures the link. Both nodes follow the routes in the replicated state, and
//! keep no state for tracks without a route.

pub mod fec;
pub mod keys;
pub mod link;
pub mod message;
pub mod probes;
pub mod proxy;
pub mod transit;
