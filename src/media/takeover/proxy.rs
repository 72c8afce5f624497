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
//! borrower sees the client on a [`PathKind::Borrowed`] path, so that ICE, the tables and the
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
use crate::relay::loan::{OnLoan, Way};
use crate::transmit::DATAGRAM_LEN_MAX;

/// Longest loan: as long as a client may take to come for its session, and to restart ICE.
const LENT_MAX: Duration = Duration::from_secs(15);
/// How much longer a path is lent once it is no longer needed: packets on their way arrive.
const DONE_AFTER: Duration = Duration::from_millis(500);
/// Nodes that paths are borrowed from, one engine's life long.
const LENDERS_MAX: usize = 255;

/// Both sides of an engine's loans.
#[derive(Default)]
pub(crate) struct Loans {
    /// Paths of former clients, by the name that they have between nodes.
    lent: HashMap<(SocketAddr, u8), Lent>,
    /// Nodes that paths are or were borrowed from, by slot.
    lenders: Vec<NodeId>,
    /// Connections on borrowed paths.
    borrowed: IdMap<PeerId, Path>,
}

struct Lent {
    path: Path,
    to: NodeId,
    until: Instant,
}

impl Loans {
    /// Paths that are lent now.
    pub(crate) fn lent(&self, now: Instant) -> usize {
        self.lent.values().filter(|lent| lent.until > now).count()
    }

    fn lend(&mut self, now: Instant, path: Path, to: NodeId) {
        // Before the table grows, so that it stays near the number of loans.
        if self.lent.len() == self.lent.capacity() {
            self.lent.retain(|_, lent| lent.until > now);
            self.lent.reserve(self.lent.len());
        }
        let until = now + LENT_MAX;
        self.lent
            .extend(name(path).map(|name| (name, Lent { path, to, until })));
    }

    fn find(&mut self, now: Instant, name: (SocketAddr, u8)) -> Result<&mut Lent, Discard> {
        let lent = self.lent.get_mut(&name).filter(|lent| lent.until > now);
        lent.ok_or(Discard::UnknownPeer)
    }

    /// This engine's end of a path at another node; `None` if there are too many nodes.
    pub(crate) fn borrowed_kind(&mut self, node: NodeId, local: Local) -> Option<PathKind> {
        let slot = match self.lenders.iter().position(|known| *known == node) {
            Some(slot) => slot,
            None if self.lenders.len() == LENDERS_MAX => return None,
            None => {
                self.lenders.push(node);
                self.lenders.len() - 1
            }
        };
        Some(PathKind::Borrowed {
            lender: slot.try_into().ok()?,
            local: local.try_into().ok()?,
        })
    }

    pub(crate) fn borrow(&mut self, id: PeerId, path: Path) {
        self.borrowed.insert(id, path);
    }

    /// The lender of a borrowed path, and the path's name there.
    fn course(&self, path: Path, way: Way) -> Option<(NodeId, OnLoan)> {
        let PathKind::Borrowed { lender, local: own } = path.kind else {
            return None;
        };
        let client = path.remote();
        Some((
            *self.lenders.get(usize::from(lender))?,
            OnLoan { way, client, own },
        ))
    }
}

/// What names one of this engine's own paths between nodes.
fn name(path: Path) -> Option<(SocketAddr, u8)> {
    Some((path.remote(), path.kind.local()?.try_into().ok()?))
}

impl Engine {
    /// Closes a connection and lends its path to the node that goes on with it, which is to be given what
    /// this returns ([`crate::command::Command::GoOn`]). `was_cut_off`: whether others may not have heard this node
    /// until now.
    ///
    /// # Errors
    /// Why there is nothing to lend. Nothing has happened then.
    pub fn lend(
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
            self.loans.lend(now, *path, to);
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
        self.loans.lend(now, from, node);
        if let Err(reason) = self.tell_borrower(now, from, Way::Up, bytes) {
            self.discards.add(reason);
        }
    }

    /// Passes on what has happened on a path that is lent.
    pub(crate) fn tell_borrower(
        &mut self,
        now: Instant,
        path: Path,
        way: Way,
        bytes: &[u8],
    ) -> Result<(), Discard> {
        let (client, own) = name(path).ok_or(Discard::UnknownPeer)?;
        let to = self.loans.find(now, (client, own))?.to;
        self.carry(to, &OnLoan { way, client, own }, bytes);
        Ok(())
    }

    /// The relay packet taken last may have held a client's datagram.
    pub(crate) fn take_on_loan(&mut self, now: Instant, bytes: &mut [u8]) -> Result<(), Discard> {
        let Some((node, loan, place)) = self.router.take_on_loan() else {
            return Ok(());
        };
        let OnLoan { way, client, own } = loan;
        let datagram = bytes.get_mut(place).ok_or(Discard::Truncated)?;
        if matches!(way, Way::Up | Way::Congested) {
            let kind = self.loans.borrowed_kind(node, own.into());
            let from = Path::new(client, kind.ok_or(Discard::LimitReached)?);
            if way == Way::Up {
                return self.handle_client(now, from, datagram, classify(datagram));
            }
            self.handle_congestion(now, from);
            return Ok(());
        }
        let lent = self.loans.find(now, (client, own))?;
        if lent.to != node {
            return Err(Discard::UnknownPeer);
        }
        if way == Way::Done {
            lent.until = lent.until.min(now + DONE_AFTER);
        } else if self.transmits.push(lent.path, datagram) && way == Way::DownVideo {
            self.transmits.mark_video();
        }
        Ok(())
    }

    /// Fails the peers whose path leads through a lost node. Those in a handover are resuming already.
    pub(crate) fn lose_lender(&mut self, node: NodeId) {
        let stranded = self.paths().filter(|(id, path)| {
            let course = self.loans.course(*path, Way::Done);
            course.is_some_and(|(lender, _)| lender == node)
                && !self.loans.borrowed.contains_key(id)
        });
        for (peer, _) in stranded.collect::<Vec<_>>() {
            let reason = "the node of its TURN allocation is lost";
            self.push_event(Event::Failed { peer, reason });
        }
    }

    /// A connection that has left its borrowed path, or has ended, no longer needs it.
    pub(crate) fn return_path(&mut self, id: PeerId) {
        let Some(&client) = self.loans.borrowed.get(&id) else {
            return;
        };
        let peer = self.peers.get(&id);
        if peer.is_some_and(|peer| peer.transport.destination() == Some(client)) {
            return;
        }
        self.loans.borrowed.remove(&id);
        if let Some((lender, done)) = self.loans.course(client, Way::Done) {
            self.carry(lender, &done, &[]);
        }
    }

    /// What waits in the queue for clients on borrowed paths goes to the lenders.
    pub(crate) fn wrap_borrowed(&mut self) {
        if self.loans.lenders.is_empty() {
            return;
        }
        let mut inside = [0; DATAGRAM_LEN_MAX];
        for at in 0..self.transmits.datagrams().len() {
            let datagram = self.transmits.datagrams()[at];
            let way = if datagram.is_video {
                Way::DownVideo
            } else {
                Way::Down
            };
            let Some((lender, loan)) = self.loans.course(datagram.to, way) else {
                continue;
            };
            let len = usize::from(datagram.len);
            inside[..len].copy_from_slice(self.transmits.bytes(&datagram));
            self.carry(lender, &loan, &inside[..len]);
        }
        self.transmits.retain(|to| to.kind.local().is_some());
    }

    fn carry(&mut self, node: NodeId, loan: &OnLoan, datagram: &[u8]) {
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        self.router.carry(node, loan, datagram, &mut wire);
    }
}
