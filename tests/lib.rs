//! Shared test support: a LiveKit client, clusters of `flotilla` processes, and disks with
//! simulated power cuts. The client uses webrtc-rs's peer connection instead of the server's media
//! stack.

pub use flotilla_client::{self as client, tunnel};

pub mod cluster;
pub mod disk;
pub mod process;
pub mod room_service;
pub mod synthetic;
pub mod tls;
pub mod token;
