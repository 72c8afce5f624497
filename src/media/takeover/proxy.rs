//! A client's path at the node that served it before, used by the one that serves it now until the
//! client has a path of its own there: a session that leaves a node that lives loses no packet.
//!
//! ```text
//!  former home, lends              new home, borrows
//!  lend: closed here ────────────► GoOn
//!  from the client ──── Up ──────► as if it had come here
//!  to the client ◄──── Down ────── what would go there
//!                ◄──── Done ────── the client nominated a path to the new home
//! ```
//!
//! The former home no longer has the connection's keys in use: it passes on what it cannot read. The
//! borrower sees the client on a [`PathKind::Proxied`] path, so that ICE, the tables and the
//! packet path know no loans; what it queues for such a path is wrapped when the shell asks for it.
//! A loan is not lent on. A TURN allocation whose peer is another node is lent to that node in the same way.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;

use crate::command::{Continuation, PeerId};
use crate::discard::Discard;
use crate::engine::Engine;
use crate::engine::wire::PeerWire;
use crate::event::Event;
use crate::index::IdMap;
use crate::path::{Local, Path, PathKind};
use crate::peer::demux::classify;
use crate::relay::proxy::{Direction, ProxyHeader};
use crate::transmit::DATAGRAM_LEN_MAX;

/// Longest loan: as long as a client may take to come for its session, and to restart ICE.
const PROXY_TIMEOUT: Duration = Duration::from_secs(15);
/// How much longer a path is lent once it is no longer needed: packets on their way arrive.
const PROXY_LINGER: Duration = Duration::from_millis(500);
/// Nodes that paths are borrowed from, one engine's life long.
const PROXY_NODES_MAX: usize = 255;

/// Both sides of an engine's loans.
#[derive(Default)]
pub(crate) struct ProxyTable {
    /// Paths of former clients, by the name that they have between nodes.
    served: HashMap<(SocketAddr, u8), ProxiedPath>,
    /// Nodes that paths are or were borrowed from, by slot.
    nodes: Vec<NodeId>,
    /// Connections on borrowed paths.
    restored: IdMap<PeerId, Path>,
}

struct ProxiedPath {
    path: Path,
    to: NodeId,
    until: Instant,
}

impl ProxyTable {
    /// Paths that are lent now.
    pub(crate) fn served_count(&self, now: Instant) -> usize {
        self.served
            .values()
            .filter(|proxied| proxied.until > now)
            .count()
    }

    fn serve(&mut self, now: Instant, path: Path, to: NodeId) {
        // Before the table grows, so that it stays near the number of loans.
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

    /// This engine's end of a path at another node; `None` if there are too many nodes.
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

    /// The lender of a borrowed path, and the path's name there.
    fn route(&self, path: Path, direction: Direction) -> Option<(NodeId, ProxyHeader)> {
        let PathKind::Proxied { proxy, local: own } = path.kind else {
            return None;
        };
        let client = path.remote();
        Some((
            *self.nodes.get(usize::from(proxy))?,
            ProxyHeader {
                direction,
                client,
                own,
            },
        ))
    }
}

/// What names one of this engine's own paths between nodes.
fn path_key(path: Path) -> Option<(SocketAddr, u8)> {
    Some((path.remote(), path.kind.local()?.try_into().ok()?))
}

impl Engine {
    /// Closes a connection and lends its path to the node that goes on with it, which is to be given what
    /// this returns ([`crate::command::Command::RestorePeer`]). `was_cut_off`: whether others may not have heard this node
    /// until now.
    ///
    /// # Errors
    /// Why there is nothing to lend. Nothing has happened then.
    pub fn start_proxy(
        &mut self,
        now: Instant,
        id: PeerId,
        to: NodeId,
        was_cut_off: bool,
    ) -> Result<Continuation, &'static str> {
        if !self.router.has_link(to) {
            return Err("the node cannot be reached");
        }
        let peer = self.peers.get_mut(&id);
        let peer = peer.ok_or("there is no such connection")?;
        if peer.transport.may_lose_data(now, was_cut_off) {
            // The client says it again to its next home, which may be another one than the borrower.
            return Err("others may not have what the client said last");
        }
        // This node lives: what has come is passed on, and need not come again to the borrower.
        peer.transport.all_data_safe(now);
        self.advance(now, id);
        let peer = self.peers.get(&id).ok_or("it has just ended")?;
        let transport = peer.transport.export().ok_or("it is not connected")?;
        let passage = peer.passage(now, id, &self.router);
        let passage = passage.ok_or("it has no path")?;
        if passage.local().is_none() {
            return Err("its path is borrowed itself");
        }
        let descriptions = peer.described.agreed().ok_or("nothing was agreed on yet")?;
        let descriptions = descriptions.clone();
        for path in peer.addresses() {
            self.proxies.serve(now, *path, to);
        }
        self.close_peer(now, id);
        Ok(Continuation {
            transport,
            passage,
            descriptions,
        })
    }

    /// Takes a datagram that a client has sent through its TURN allocation here to another node.
    pub fn handle_datagram_for(&mut self, now: Instant, node: NodeId, from: Path, bytes: &[u8]) {
        self.proxies.serve(now, from, node);
        if let Err(reason) = self.forward_to_home(now, from, Direction::Up, bytes) {
            self.discards.add(reason);
        }
    }

    /// Passes on what has happened on a path that is lent.
    pub(crate) fn forward_to_home(
        &mut self,
        now: Instant,
        path: Path,
        direction: Direction,
        bytes: &[u8],
    ) -> Result<(), Discard> {
        let (client, own) = path_key(path).ok_or(Discard::UnknownPeer)?;
        let to = self.proxies.find(now, (client, own))?.to;
        self.carry(
            to,
            &ProxyHeader {
                direction,
                client,
                own,
            },
            bytes,
        );
        Ok(())
    }

    /// The relay packet taken last may have held a client's datagram.
    pub(crate) fn take_proxied(&mut self, now: Instant, bytes: &mut [u8]) -> Result<(), Discard> {
        let Some((node, proxy_header, range)) = self.router.take_proxied() else {
            return Ok(());
        };
        let ProxyHeader {
            direction,
            client,
            own,
        } = proxy_header;
        let datagram = bytes.get_mut(range).ok_or(Discard::Truncated)?;
        if matches!(direction, Direction::Up | Direction::Congested) {
            let kind = self.proxies.proxied_kind(node, own.into());
            let from = Path::new(client, kind.ok_or(Discard::LimitReached)?);
            if direction == Direction::Up {
                return self.handle_client(now, from, datagram, classify(datagram));
            }
            self.handle_congestion(now, from);
            return Ok(());
        }
        let proxied = self.proxies.find(now, (client, own))?;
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

    /// Fails the peers whose path leads through a lost node. Those in a handover are resuming already.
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

    /// A connection that has left its borrowed path, or has ended, no longer needs it.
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
            self.carry(proxy, &done, &[]);
        }
    }

    /// What waits in the queue for clients on borrowed paths goes to the lenders.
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
            self.carry(proxy, &proxy_header, &inside[..len]);
        }
        self.transmits.retain(|to| to.kind.local().is_some());
    }

    fn carry(&mut self, node: NodeId, proxy_header: &ProxyHeader, datagram: &[u8]) {
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        self.router.carry(node, proxy_header, datagram, &mut wire);
    }
}
