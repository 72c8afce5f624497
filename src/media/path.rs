//! The network path between a shard and a client: UDP, TCP, a TURN allocation, or another node that
//! forwards the packets.
//!
//! The shard tags each received datagram with its path, and sends each queued datagram on its path.
//! ICE, the lookup tables and the router treat paths as opaque keys.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use flotilla_model::media::CandidateProtocol;

/// Index of the local socket or transport that a client sends to; 0 is the main UDP socket. Other
/// nodes identify a client's network path by this index and the client's address.
pub type Local = u16;

/// The `Local` indexes reserved for UDP sockets bound to the host's additional addresses.
pub const FIXED: RangeInclusive<Local> = 192..=223;
/// The `Local` indexes reserved for TURN, one per peer address of an allocation.
pub(crate) const TURN: RangeInclusive<Local> = 224..=254;
const TCP: Local = 255;

/// Identifies a client's ICE-TCP or TURN connection. Unique among this node's open connections.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ConnectionId(pub u32);

/// The transport between a TURN client and this node (RFC 8656 §3.1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Carrier {
    /// TURN over UDP.
    Udp,
    /// TURN over TCP.
    Tcp,
    /// TURN over TLS.
    Tls,
}

/// The socket or transport through which this node exchanges packets with a client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PathKind {
    /// One of the shard's UDP sockets.
    Udp(Local),
    /// ICE over TCP (RFC 6544).
    Tcp(ConnectionId),
    /// A TURN allocation. The path's remote address is the allocation's relayed transport address.
    Turn {
        /// The connection that owns the allocation.
        connection: ConnectionId,
        /// The address that the client sends to, as an index into the allocation's peer addresses.
        peer: u8,
        /// The transport protocol between the TURN client and this node.
        carrier: Carrier,
    },
    /// The client sends to another node, which forwards datagrams to and from this node.
    Proxied {
        /// Index of the forwarding node in this engine's list of proxies.
        proxy: u8,
        /// The socket on which the forwarding node receives the client's packets, as a [`Local`]
        /// index.
        local: u8,
    },
}

impl Default for PathKind {
    fn default() -> Self {
        Self::Udp(0)
    }
}

impl PathKind {
    /// Every value of [`Self::name`].
    pub const NAMES: [&str; 6] = [
        "udp",
        "tcp",
        "turn-udp",
        "turn-tcp",
        "turn-tls",
        "other-node",
    ];

    /// Returns the label used in metrics and in the admin API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMES[match self {
            Self::Udp(_) => 0,
            Self::Tcp(_) => 1,
            Self::Turn { carrier, .. } => 2 + carrier as usize,
            Self::Proxied { .. } => 5,
        }]
    }

    /// Returns the index of the local socket or transport, or `None` if another node forwards the
    /// client's packets.
    #[must_use]
    pub const fn local(self) -> Option<Local> {
        match self {
            Self::Udp(local) => Some(local),
            Self::Tcp(_) => Some(TCP),
            Self::Turn { peer, .. } => Some(*TURN.start() + peer as Local),
            Self::Proxied { .. } => None,
        }
    }

    /// Returns the protocol that the client uses. An external TURN server counts as UDP. An
    /// allocation on another node counts as TCP, because this node does not know its transport.
    #[must_use]
    pub const fn protocol(self) -> CandidateProtocol {
        match self {
            Self::Turn {
                carrier: Carrier::Tls,
                ..
            } => CandidateProtocol::Tls,
            Self::Turn {
                carrier: Carrier::Udp,
                ..
            } => CandidateProtocol::Udp,
            _ if self.is_connection() => CandidateProtocol::Tcp,
            _ => CandidateProtocol::Udp,
        }
    }

    /// Returns whether the client connects over TCP or TURN. On a proxied path, this refers to the
    /// client's connection to the forwarding node.
    #[must_use]
    pub const fn is_connection(self) -> bool {
        match self {
            Self::Udp(_) => false,
            Self::Tcp(_) | Self::Turn { .. } => true,
            Self::Proxied { local, .. } => local as Local >= *TURN.start(),
        }
    }
}

/// A network path: the client's address and this node's endpoint. A `Path` is smaller than a
/// `SocketAddr`, so tables and queues store copies of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Path {
    port: u16,
    ip: IpAddr,
    /// This node's endpoint: a UDP socket, a TCP connection, a TURN allocation or a proxy.
    pub kind: PathKind,
}

const _: () = assert!(size_of::<Path>() < size_of::<SocketAddr>());

impl Path {
    /// Creates the network path to the client address `remote` over the transport `kind`.
    #[must_use]
    pub const fn new(remote: SocketAddr, kind: PathKind) -> Self {
        Self {
            port: remote.port(),
            ip: remote.ip(),
            kind,
        }
    }

    /// The client's address, as reported in STUN binding responses.
    #[must_use]
    pub const fn remote(self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }
}

impl From<SocketAddr> for Path {
    /// Creates the network path to `remote` through the shard's main UDP socket.
    fn from(remote: SocketAddr) -> Self {
        Self::new(remote, PathKind::default())
    }
}
