//! Forwards received RTP packets to subscribers and to other nodes.
//!
//! The [`Router`] owns the publications, subscriptions and relays of one shard. For each
//! subscription, it selects a simulcast layer and rewrites the RTP headers.
//!
//! The engine feeds the router decrypted packets and commands, and implements [`Wire`](crate::wire::Wire) to transmit
//! the output.

mod numbering;
pub mod peer;
pub mod quality;
pub mod rewrite;
mod router;
pub mod select;
pub mod subscription;
pub mod track;

pub use router::{Router, RouterConfig, TrackView};
