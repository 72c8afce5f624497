//! The network path between a shard and a client: UDP, TCP, a TURN allocation or a proxying node.
//!
//! The shard tags each received datagram with its path, and sends each queued datagram on its path.
//! ICE, the lookup tables and the router treat paths as opaque keys.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

/// Index of a path's local endpoint; 0 is the main UDP socket. Together with the client's address,
/// it identifies the path to other nodes.
pub type Local = u16;

/// Endpoint indexes of UDP sockets bound to floating IPs.
pub const FLOATING: RangeInclusive<Local> = 1..=191;
/// Endpoint indexes of UDP sockets bound to the host's additional addresses.
pub const FIXED: RangeInclusive<Local> = 192..=223;
/// Local endpoint indexes for TURN paths, one per peer address of an allocation.
pub(crate) const TURN: RangeInclusive<Local> = 224..=254;
const TCP: Local = 255;

/// Identifies a client connection. Unique among this node's open connections.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ConnectionId(pub u32);

/// The transport between a TURN client and this node (RFC 8656 §3.1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Carrier {
    /// UDP.
    Udp,
    /// TCP.
    Tcp,
    /// TLS over TCP.
    Tls,
}

/// This node's end of a path.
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
        /// The connection's protocol.
        carrier: Carrier,
    },
    /// A path that ends at another node, which proxies the datagrams.
    Proxied {
        /// Index of the proxying node in this engine's list of proxies.
        proxy: u8,
        /// The path's [`Local`] index on the proxying node.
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

    /// Returns the local endpoint index, or `None` for a proxied path.
    #[must_use]
    pub const fn local(self) -> Option<Local> {
        match self {
            Self::Udp(local) => Some(local),
            Self::Tcp(_) => Some(TCP),
            Self::Turn { peer, .. } => Some(*TURN.start() + peer as Local),
            Self::Proxied { .. } => None,
        }
    }

    /// Returns whether the client uses TCP or TURN, directly or through a proxying node.
    #[must_use]
    pub const fn is_connection(self) -> bool {
        match self {
            Self::Udp(_) => false,
            Self::Tcp(_) | Self::Turn { .. } => true,
            Self::Proxied { local, .. } => local as Local >= *TURN.start(),
        }
    }
}

/// A network path: the client's address and this node's endpoint. It is smaller than a
/// `SocketAddr`, so tables and queues hold it by value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Path {
    port: u16,
    ip: IpAddr,
    /// This node's endpoint: a UDP socket, a TCP connection, a TURN allocation or a proxy.
    pub kind: PathKind,
}

const _: () = assert!(size_of::<Path>() < size_of::<SocketAddr>());

impl Path {
    /// The path to a client's address.
    #[must_use]
    pub const fn new(remote: SocketAddr, kind: PathKind) -> Self {
        Self {
            port: remote.port(),
            ip: remote.ip(),
            kind,
        }
    }

    /// The client's address, as ICE reports it to the client.
    #[must_use]
    pub const fn remote(self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }
}

impl From<SocketAddr> for Path {
    /// The path through the main UDP socket.
    fn from(remote: SocketAddr) -> Self {
        Self::new(remote, PathKind::default())
    }
}
