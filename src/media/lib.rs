//! A sans-IO SFU engine that handles all media packets.
//!
//! A shard thread of `flotilla-node` passes datagrams, commands and the time to [`engine::Engine`]
//! and sends its output. This crate uses no sockets, clocks, threads or locks.
//!
//! # Example
//!
//! The engine answers a browser's SDP `offer`, and then says what to send and how long to wait.
//!
//! ```
//! use flotilla_media::command::{Command, PeerId, PeerRole};
//! use flotilla_media::engine::{Engine, EngineConfig, Output};
//! use flotilla_media::event::Event;
//! use flotilla_media::peer::sdp::Parsed;
//! # use flotilla_model::id::{BootId, NodeId};
//! # let now = std::time::Instant::now();
//! # let offer = include_str!("peer/sdp/captures/js-happy-01-offer.sdp").to_owned();
//! # let certificate = flotilla_media::peer::dtls::Certificate::generate()?.into();
//! # let relay_secret = [1; 32];
//! # let seed = [2; 32];
//!
//! let addresses = vec!["192.0.2.1:7882".parse()?];
//! let config = EngineConfig::new(NodeId(1), BootId(1), relay_secret, certificate, addresses, seed);
//! let mut engine = Engine::new(now, config);
//!
//! let peer = PeerId(1);
//! engine.handle_command(now, Command::CreatePeer {
//!     peer,
//!     role: PeerRole::Publisher,
//!     negotiated_channels: false,
//!     quirks: Default::default(),
//!     restore: None,
//! });
//! engine.handle_command(now, Command::Offer { peer, id: 1, sdp: Parsed::new(offer).into() });
//! let answer = engine.poll_event();
//! assert!(matches!(answer, Some(Event::Answer { sdp, .. }) if sdp.contains("192.0.2.1 7882")));
//!
//! let deadline = loop {
//!     match engine.poll_output(now) {
//!         Output::Send(datagrams) => datagrams.clear(), // A shard sends them first.
//!         Output::Wait(deadline) => break deadline,
//!     }
//! };
//! // Next comes `handle_datagram` with the browser's ICE check, or `handle_timeout`.
//! assert!(deadline > Some(now));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod backlog;
pub mod bwe;
pub mod codec;
pub mod command;
mod contain;
pub mod discard;
pub mod engine;
pub mod event;
pub mod flow;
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
pub mod receive;
pub mod relay;
pub mod rtp;
pub mod send;
pub mod stats;
pub mod tick;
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
