//! Shared test support: a LiveKit client, clusters of `flotilla` processes, and disks with
//! simulated power cuts. The client uses webrtc-rs's peer connection instead of the server's media
//! stack.

pub use flotilla_client::{self as client, tunnel};
pub use flotilla_load::{process, synthetic};

pub mod cluster;
pub mod disk;
pub mod room_service;
pub mod tls;
pub mod token;
