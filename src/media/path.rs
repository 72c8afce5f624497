//! The way between a shard and one client: a UDP socket, a TCP connection, a TURN allocation or another node.
//!
//! The shell names the path of each datagram that it hands to the engine, and sends each queued datagram
//! on the path that it names. ICE, the tables and the router compare paths and never look into them.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

/// Number of a shard's own end of a path. With the client's address, it names the path to other nodes.
/// 0 is the main UDP socket.
pub type Local = u16;

/// UDP sockets of addresses that move between nodes.
pub const MOVING: RangeInclusive<Local> = 1..=191;
/// UDP sockets of the host's further addresses.
pub const FIXED: RangeInclusive<Local> = 192..=223;
/// The peers of a TURN allocation.
pub(crate) const TURN: RangeInclusive<Local> = 224..=254;
const TCP: Local = 255;

/// A client's connection to this node. No two open ones have the same.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ConnectionId(pub u32);

/// What carries TURN between client and node (RFC 8656 §3.1).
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
    /// A TURN allocation. The client's address is the relayed one.
    Turn {
        /// The connection that has the allocation.
        connection: ConnectionId,
        /// Which of the allocation's peers the client talks to.
        peer: u8,
        /// The connection's protocol.
        carrier: Carrier,
    },
    /// A path at another node, which passes the datagrams on.
    Proxied {
        /// That node's slot in this engine.
        proxy: u8,
        /// The path's [`Local`] there.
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

    /// Its name in metrics and in the admin API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMES[match self {
            Self::Udp(_) => 0,
            Self::Tcp(_) => 1,
            Self::Turn { carrier, .. } => 2 + carrier as usize,
            Self::Proxied { .. } => 5,
        }]
    }

    /// Its number; `None` if it is another node's.
    #[must_use]
    pub const fn local(self) -> Option<Local> {
        match self {
            Self::Udp(local) => Some(local),
            Self::Tcp(_) => Some(TCP),
            Self::Turn { peer, .. } => Some(*TURN.start() + peer as Local),
            Self::Proxied { .. } => None,
        }
    }

    /// Whether it ends in a connection, here or at another node.
    #[must_use]
    pub const fn is_connection(self) -> bool {
        match self {
            Self::Udp(_) => false,
            Self::Tcp(_) | Self::Turn { .. } => true,
            Self::Proxied { local, .. } => local as Local >= *TURN.start(),
        }
    }
}

/// Both ends of a path. It is smaller than a `SocketAddr`, so tables and queues hold it by value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Path {
    port: u16,
    ip: IpAddr,
    /// This node's end.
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
