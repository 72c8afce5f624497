//! The state that another node needs to restore a peer connection.

pub(crate) mod path;
pub(crate) mod transport;

pub use path::{JUMP, PathSnapshot, SENT_MAX, SentStream};
pub use transport::TransportSnapshot;
