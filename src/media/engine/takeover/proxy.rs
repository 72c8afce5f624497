//! Forwards a client's packets through its previous home, until ICE connects to the new home.
//!
//! ```text
//!  previous home (proxy)           new home
//!  start_proxy ──── snapshot ────► RestorePeer
//!  from the client ──── Up ──────► handled like a local datagram
//!  to the client ◄──── Down ────── datagrams for the client
//!                ◄──── Done ────── the client nominated a direct path
//! ```
//!
//! The proxy forwards datagrams without decrypting them. The new home sees a [`PathKind::Proxied`]
//! path, so ICE and RTP forwarding need no special case. Proxies are never chained.
//! A TURN allocation whose peer is another node is proxied in the same way.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;

use crate::command::PeerId;
use crate::discard::Discard;
use crate::engine::Engine;
use crate::engine::wire::PeerWire;
use crate::event::Event;
use crate::index::IdMap;
use crate::path::{Local, Path, PathKind};
use crate::peer::demux::classify;
use crate::peer::snapshot::ConnectionSnapshot;
use crate::relay::proxy::{Direction, ProxyHeader};
use crate::transmit::DATAGRAM_LEN_MAX;

/// Maximum time that a client's packets are forwarded to its new home. It is long enough for the
/// client to resume and complete an ICE restart.
const PROXY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long forwarding continues after the new home no longer needs it, so that packets in flight
/// still arrive.
const PROXY_LINGER: Duration = Duration::from_millis(500);
/// Maximum number of distinct nodes that can forward client packets to this engine during its
/// lifetime.
const PROXY_NODES_MAX: usize = 255;

/// Tracks the clients whose packets this engine forwards to another node, and those whose packets
/// arrive through another node.
#[derive(Default)]
pub(crate) struct ProxyTable {
    /// The client 5-tuples whose packets this engine forwards to another node, by [`path_key`].
    served: HashMap<(SocketAddr, u8), ProxiedPath>,
    /// Nodes that have forwarded client packets to this engine. [`PathKind::Proxied`] stores an
    /// index into this list.
    nodes: Vec<NodeId>,
    /// Connections that this engine took over and whose packets still pass through the previous
    /// home.
    restored: IdMap<PeerId, Path>,
}

struct ProxiedPath {
    path: Path,
    to: NodeId,
    until: Instant,
}

impl ProxyTable {
    /// Returns the number of client 5-tuples whose packets this engine forwards to another node.
    pub(crate) fn served_count(&self, now: Instant) -> usize {
        self.served
            .values()
            .filter(|proxied| proxied.until > now)
            .count()
    }

    pub(crate) fn serves(&self, now: Instant, path: Path) -> bool {
        path_key(path)
            .and_then(|key| self.served.get(&key))
            .is_some_and(|proxied| proxied.until > now)
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = Path> {
        self.served.values().map(|proxied| proxied.path)
    }

    fn serve(&mut self, now: Instant, path: Path, to: NodeId) {
        // Remove expired entries only when the map is full, which amortizes the cost of the scan.
        if self.served.len() == self.served.capacity() {
            self.served.retain(|_, proxied| proxied.until > now);
            self.served.reserve(self.served.len());
        }
        let until = now + PROXY_TIMEOUT;
        self.served
            .extend(path_key(path).map(|path_key| (path_key, ProxiedPath { path, to, until })));
    }

    fn find(
        &mut self,
        now: Instant,
        path_key: (SocketAddr, u8),
    ) -> Result<&mut ProxiedPath, Discard> {
        let proxied = self
            .served
            .get_mut(&path_key)
            .filter(|proxied| proxied.until > now);
        proxied.ok_or(Discard::UnknownPeer)
    }

    /// Returns the [`PathKind`] for client packets that arrive through `node`, or `None` if
    /// `PROXY_NODES_MAX` is reached.
    pub(crate) fn proxied_kind(&mut self, node: NodeId, local: Local) -> Option<PathKind> {
        let slot = match self.nodes.iter().position(|known| *known == node) {
            Some(slot) => slot,
            None if self.nodes.len() == PROXY_NODES_MAX => return None,
            None => {
                self.nodes.push(node);
                self.nodes.len() - 1
            }
        };
        Some(PathKind::Proxied {
            proxy: slot.try_into().ok()?,
            local: local.try_into().ok()?,
        })
    }

    pub(crate) fn insert_restored(&mut self, id: PeerId, path: Path) {
        self.restored.insert(id, path);
    }

    /// Returns the node that proxies packets for the client at `path`, and the header to put on
    /// those packets.
    fn route(&self, path: Path, direction: Direction) -> Option<(NodeId, ProxyHeader)> {
        let PathKind::Proxied {
            proxy,
            local: local_index,
        } = path.kind
        else {
            return None;
        };
        let client = path.remote();
        Some((
            *self.nodes.get(usize::from(proxy))?,
            ProxyHeader {
                direction,
                client,
                local_index,
            },
        ))
    }
}

/// Returns the client address and local address index, which identify the client's 5-tuple in a
/// `ProxyHeader`.
fn path_key(path: Path) -> Option<(SocketAddr, u8)> {
    Some((path.remote(), path.kind.local()?.try_into().ok()?))
}

impl Engine {
    /// Closes a peer connection and starts forwarding the client's packets to the new home `to`.
    /// Returns the connection snapshot for [`crate::command::Command::RestorePeer`].
    ///
    /// # Errors
    /// The reason why the packets cannot be forwarded. The connection is left open.
    pub fn start_proxy(
        &mut self,
        now: Instant,
        id: PeerId,
        to: NodeId,
    ) -> Result<ConnectionSnapshot, &'static str> {
        if !self.router.has_link(to) {
            return Err("the node cannot be reached");
        }
        let peer = self.peers.get_mut(&id);
        let peer = peer.ok_or("there is no such connection")?;
        let transport = peer
            .transport
            .export_final()
            .ok_or("connection not established")?;
        let transport = transport.with_bandwidth(self.router.bandwidth(now, id));
        let path = peer.path_snapshot(now, id, &self.router);
        let path = path.ok_or("no selected path")?;
        if path.local().is_none() {
            return Err("path already proxied");
        }
        let descriptions = peer.described.newest().ok_or("no completed SDP exchange")?;

        for path in peer.addresses() {
            self.proxies.serve(now, *path, to);
        }
        self.close_peer(now, id);
        Ok(ConnectionSnapshot {
            transport,
            path: Some(path),
            descriptions: Some(descriptions),
        })
    }

    /// Forwards a datagram from a client's local TURN allocation to `node`.
    pub fn handle_datagram_for(&mut self, now: Instant, node: NodeId, from: Path, bytes: &[u8]) {
        self.proxies.serve(now, from, node);
        if let Err(reason) = self.forward_to_home(now, from, Direction::Up, bytes) {
            self.discards.add(reason);
        }
    }

    /// Forwards a client's datagram or congestion signal to its home, if this node is the client's
    /// proxy.
    pub(crate) fn forward_to_home(
        &mut self,
        now: Instant,
        path: Path,
        direction: Direction,
        bytes: &[u8],
    ) -> Result<(), Discard> {
        let (client, local_index) = path_key(path).ok_or(Discard::UnknownPeer)?;
        let to = self.proxies.find(now, (client, local_index))?.to;
        self.send_proxied(
            to,
            &ProxyHeader {
                direction,
                client,
                local_index,
            },
            bytes,
        );
        Ok(())
    }

    /// The last relay packet may wrap a datagram to or from a client. If so, handles that datagram.
    pub(crate) fn take_proxied(&mut self, now: Instant, bytes: &mut [u8]) -> Result<(), Discard> {
        let Some((node, proxy_header, range)) = self.router.take_proxied() else {
            return Ok(());
        };
        let ProxyHeader {
            direction,
            client,
            local_index,
        } = proxy_header;
        let datagram = bytes.get_mut(range).ok_or(Discard::Truncated)?;
        if matches!(direction, Direction::Up | Direction::Congested) {
            let kind = self.proxies.proxied_kind(node, local_index.into());
            let from = Path::new(client, kind.ok_or(Discard::LimitReached)?);
            if direction == Direction::Up {
                return self.handle_client(now, from, datagram, classify(datagram));
            }
            self.handle_congestion(now, from);
            return Ok(());
        }
        let proxied = self.proxies.find(now, (client, local_index))?;
        if proxied.to != node {
            return Err(Discard::UnknownPeer);
        }
        if direction == Direction::Done {
            proxied.until = proxied.until.min(now + PROXY_LINGER);
        } else if self.transmits.push(proxied.path, datagram) && direction == Direction::DownVideo {
            self.transmits.mark_video();
        }
        Ok(())
    }

    /// Fails the peer connections whose TURN allocation is on the lost `node`. Connections that
    /// `node` only proxied after a takeover are skipped, because their clients are already
    /// resuming.
    pub(crate) fn handle_proxy_lost(&mut self, node: NodeId) {
        let stranded = self.paths().filter(|(id, path)| {
            let route = self.proxies.route(*path, Direction::Done);
            route.is_some_and(|(proxy, _)| proxy == node) && !self.proxies.restored.contains_key(id)
        });
        for (peer, _) in stranded.collect::<Vec<_>>() {
            let reason = "the node of its TURN allocation is lost";
            self.push_event(Event::Failed { peer, reason });
        }
    }

    /// Tells the previous home to stop forwarding packets. Called when the connection closes or
    /// switches to another ICE candidate pair.
    pub(crate) fn release_proxy(&mut self, id: PeerId) {
        let Some(&client) = self.proxies.restored.get(&id) else {
            return;
        };
        let peer = self.peers.get(&id);
        if peer.is_some_and(|peer| peer.transport.destination() == Some(client)) {
            return;
        }
        self.proxies.restored.remove(&id);
        if let Some((proxy, done)) = self.proxies.route(client, Direction::Done) {
            self.send_proxied(proxy, &done, &[]);
        }
    }

    /// Wraps queued datagrams for proxied clients in relay packets. Each relay packet goes to the
    /// node that forwards that client's traffic.
    pub(crate) fn wrap_proxied(&mut self) {
        if self.proxies.nodes.is_empty() {
            return;
        }
        let mut inside = [0; DATAGRAM_LEN_MAX];
        for at in 0..self.transmits.datagrams().len() {
            let datagram = self.transmits.datagrams()[at];
            let direction = if datagram.is_video {
                Direction::DownVideo
            } else {
                Direction::Down
            };
            let Some((proxy, proxy_header)) = self.proxies.route(datagram.to, direction) else {
                continue;
            };
            let len = usize::from(datagram.len);
            inside[..len].copy_from_slice(self.transmits.bytes(&datagram));
            self.send_proxied(proxy, &proxy_header, &inside[..len]);
        }
        self.transmits.retain(|to| to.kind.local().is_some());
    }

    fn send_proxied(&mut self, node: NodeId, proxy_header: &ProxyHeader, datagram: &[u8]) {
        let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
        self.router
            .send_proxied(node, proxy_header, datagram, &mut wire);
    }
}
