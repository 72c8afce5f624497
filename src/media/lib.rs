//! A sans-IO SFU engine that handles all media packets.
//!
//! A shard thread of `flotilla-node` passes datagrams, commands and the time to [`engine::Engine`]
//! and sends its output. This crate uses no sockets, clocks, threads or locks.

pub mod backlog;
pub mod bwe;
pub mod codec;
pub mod command;
mod contain;
pub mod discard;
pub mod engine;
pub mod event;
pub mod forward;
pub mod framing;
pub mod id;
pub mod index;
pub mod lossy;
pub mod outbox;
pub mod parameters;
pub mod path;
pub mod peer;
mod prefetch;
mod quota;
pub mod reachability;
pub mod receive;
pub mod relay;
pub mod rtp;
pub mod send;
pub mod stats;
mod tick;
pub mod transmit;
pub mod turn;
pub mod wire;

/// Returns the start time for tests. This is the crate's only clock read.
#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "an Instant cannot be made from nothing"
)]
pub(crate) fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
