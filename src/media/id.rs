//! The id and the role of a peer connection.

/// Identifies a peer connection. The engine's caller assigns the id, which is unique within a
/// process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerId(pub u64);

/// The role of a peer connection in LiveKit's protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerRole {
    /// The publisher connection in dual peer connection mode. The client sends the SDP offers and
    /// its tracks.
    Publisher,
    /// The subscriber connection in dual peer connection mode. The server sends the SDP offers and
    /// subscribed tracks, and opens the data channels.
    Subscriber,
    /// The only connection in single peer connection mode, used for publishing and subscribing. The
    /// client sends all SDP offers.
    Single,
}
