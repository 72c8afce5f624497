//! One client's ICE-TCP connection or TURN allocation.
//!
//! [`crate::api::listeners`] accepts it and transfers it to a shard thread, which uses non-blocking
//! I/O. Data that the socket cannot accept is queued in an [`Outbox`].

use std::io::{self, ErrorKind, Read as _, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_media::engine::Engine;
use flotilla_media::framing::{Framing, write_prefixed};
use flotilla_media::outbox::{Outbox, VideoPart};
use flotilla_media::path::{ConnectionId, Path, PathKind};
use flotilla_model::id::NodeId;
use flotilla_net::tcp::stream::Activity;
use rustls::ServerConnection;
use socket2::SockRef;

use super::closed::Closed;
use super::paths::ShardAddress;
use super::turn::{TurnClient, TurnStep};

/// Idle timeout of an ICE-TCP connection. It exceeds the 25 s between libwebrtc's connectivity
/// checks on a backup candidate pair.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long an ICE-TCP connection may stay open without belonging to a peer connection. The timeout
/// outlasts the packet forwarding by a previous home after a takeover.
const UNOWNED_TIMEOUT: Duration = Duration::from_secs(20);
/// `TCP_USER_TIMEOUT`: how long the kernel waits for a client to acknowledge or read data.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(15);
/// `TCP_NOTSENT_LOWAT`: the maximum unsent bytes in the kernel. The limit is small, because the
/// shard can drop stale packets only from its own queue.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 8 * 1024;

/// Callback for a client's datagram. The arguments are the network path, the destination node if
/// not local, and the payload.
pub(super) type Receive<'a> = dyn FnMut(Path, Option<NodeId>, &mut [u8]) + 'a;

/// The protocol that a client connection carries: ICE-TCP or TURN.
pub enum Protocol {
    /// ICE-TCP, with the client's network path.
    Ice(Path),
    /// TURN, with the client's allocation state.
    Turn(Box<TurnClient>),
}

/// The transport underneath a connection.
pub enum Transport {
    /// A dedicated TCP socket.
    Tcp {
        /// The non-blocking socket connected to the client.
        socket: TcpStream,
        /// TLS state after the handshake, if the connection uses TLS.
        tls: Option<Box<ServerConnection>>,
        /// Holds the connection's permit from the node's connection limiter.
        activity: Arc<Activity>,
    },
    /// The node's TURN port, and the client's address.
    Udp(Arc<UdpSocket>, SocketAddr),
}

/// Whether a WebRTC peer uses this ICE-TCP connection. A released connection never becomes owned
/// again. Otherwise a client could keep many connections open by sending ICE checks on each in
/// turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ownership {
    Unchecked { until: Instant },
    Owned,
    Released { until: Instant },
}

impl Ownership {
    /// Returns the next state, or `None` if the connection must close.
    fn next(self, now: Instant, has_peer: bool) -> Option<Self> {
        match self {
            Self::Unchecked { .. } | Self::Owned if has_peer => Some(Self::Owned),
            Self::Owned => Some(Self::Released {
                until: now + UNOWNED_TIMEOUT,
            }),
            Self::Unchecked { until } | Self::Released { until } => (now < until).then_some(self),
        }
    }
}

/// A client's ICE-TCP connection or TURN allocation, owned by a shard.
pub struct Connection {
    pub(super) id: ConnectionId,
    pub(super) outbox: Outbox,
    transport: Transport,
    protocol: Protocol,
    /// The received bytes of an incomplete frame.
    unread: Vec<u8>,
    last_active: Instant,
    ownership: Ownership,
    /// The client closed its write half. Polling is edge-triggered and will not report this again.
    pub(super) is_ending: bool,
    /// Whether the connection is in the shard's list of readable connections.
    pub(super) is_listed: bool,
}

impl Connection {
    /// Creates a connection. `unread` holds data that was already read from the socket but not yet
    /// processed.
    #[must_use]
    pub fn new(
        id: ConnectionId,
        transport: Transport,
        protocol: Protocol,
        unread: Vec<u8>,
    ) -> Box<Self> {
        #[cfg(target_os = "linux")]
        if let Transport::Tcp { socket, .. } = &transport {
            // Ignore errors: without these socket options, stale video only queues longer and a
            // dead client is detected later.
            let _ = SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
            let _ = SockRef::from(socket).set_tcp_user_timeout(Some(USER_TIMEOUT));
        }
        Box::new(Self {
            id,
            outbox: Outbox::default(),
            transport,
            protocol,
            unread,
            last_active: Instant::now(),
            ownership: Ownership::Unchecked {
                until: Instant::now() + UNOWNED_TIMEOUT,
            },
            is_ending: false,
            is_listed: false,
        })
    }

    pub(super) const fn socket(&self) -> Option<&TcpStream> {
        match &self.transport {
            Transport::Tcp { socket, .. } => Some(socket),
            Transport::Udp(..) => None,
        }
    }

    pub(super) fn paths(&self) -> Vec<Path> {
        match &self.protocol {
            Protocol::Ice(path) => vec![*path],
            Protocol::Turn(client) => client.session.paths().collect(),
        }
    }

    pub(super) fn check_time(&mut self, now: Instant, engine: &Engine) -> Result<(), Closed> {
        let is_authenticated = match &self.protocol {
            Protocol::Ice(path) => engine.peer_at(*path).is_some(),
            Protocol::Turn(client) => client.is_authenticated(),
        };
        if is_authenticated && let Transport::Tcp { activity, .. } = &self.transport {
            activity.permit.mark_authenticated();
        }
        match &self.protocol {
            Protocol::Ice(_) if self.last_active + IDLE_TIMEOUT <= now => Err(Closed::Silent),
            Protocol::Ice(_) => {
                let next = self.ownership.next(now, is_authenticated);
                self.ownership = next.ok_or(Closed::UnknownPeer)?;
                Ok(())
            }
            Protocol::Turn(client) if client.has_ended(now) => Err(Closed::AllocationEnded),
            _ => Ok(()),
        }
    }

    /// Reads the socket once. Returns whether more data may be available.
    pub(super) fn fill(&mut self, buffer: &mut [u8]) -> Result<bool, Closed> {
        let Transport::Tcp { socket, tls, .. } = &mut self.transport else {
            return Ok(false);
        };
        let len = match socket.read(buffer) {
            Ok(0) => return Err(Closed::ByClient),
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            read => read?,
        };
        match tls {
            None => self.unread.extend_from_slice(&buffer[..len]),
            Some(tls) => decrypt(tls, &buffer[..len], &mut self.unread)?,
        }
        Ok(len == buffer.len() || self.is_ending && len > 0)
    }

    /// Handles every whole frame that has been read.
    pub(super) fn handle_unread(
        &mut self,
        now: Instant,
        here: ShardAddress,
        receive: &mut Receive<'_>,
    ) -> Result<(), Closed> {
        let mut unread = std::mem::take(&mut self.unread);
        let framing = match (&self.transport, &self.protocol) {
            (Transport::Udp(..), _) => return self.handle(now, here, &mut unread, receive),
            (_, Protocol::Ice(_)) => Framing::Ice,
            (_, Protocol::Turn(_)) => Framing::Turn,
        };
        let mut at = 0;
        while let Some(frame) = framing.next(&unread[at..])? {
            self.handle(now, here, &mut unread[at..][frame.content], receive)?;
            at += frame.end;
        }
        unread.drain(..at);
        self.unread = unread;
        Ok(())
    }

    /// Handles one frame or datagram.
    pub(super) fn handle(
        &mut self,
        now: Instant,
        here: ShardAddress,
        bytes: &mut [u8],
        receive: &mut Receive<'_>,
    ) -> Result<(), Closed> {
        self.last_active = now;
        let step = match &mut self.protocol {
            // RFC 4571 §2 allows empty frames.
            Protocol::Ice(_) if bytes.is_empty() => TurnStep::Discard,
            Protocol::Ice(path) => TurnStep::Data(*path, here, 0..bytes.len()),
            Protocol::Turn(client) => client.handle(now, bytes),
        };
        match step {
            TurnStep::Data(from, to, payload) => {
                receive(from, (to != here).then_some(to.0), &mut bytes[payload])
            }
            TurnStep::Reply(reply) if self.outbox.push_reply(&reply) => self.flush()?,
            TurnStep::Reply(_) => return Err(Closed::NotReading),
            TurnStep::Discard => {}
        }
        Ok(())
    }

    /// Queues a datagram. On UDP, the caller must call [`Self::flush`] after every datagram.
    pub(super) fn push(&mut self, now: Instant, to: Path, datagram: &[u8], is_video: bool) {
        let video = if is_video {
            VideoPart::of(datagram)
        } else {
            None
        };
        self.outbox
            .push(now, video, |out| match (&mut self.protocol, to.kind) {
                (Protocol::Turn(client), PathKind::Turn { peer, .. }) => {
                    client.session.write(now, peer, datagram, out)
                }
                _ => write_prefixed(datagram, out),
            });
    }

    /// Writes queued data until the socket would block.
    pub(super) fn flush(&mut self) -> Result<(), Closed> {
        match self.write() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.outbox.block(),
            written => written?,
        }
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        loop {
            if let Transport::Tcp {
                socket,
                tls: Some(tls),
                ..
            } = &mut self.transport
            {
                while tls.wants_write() {
                    tls.write_tls(&mut Unmerged(socket))?;
                }
            }
            let bytes = self.outbox.ready();
            let taken = match &mut self.transport {
                _ if bytes.is_empty() => return Ok(()),
                Transport::Tcp { tls: Some(tls), .. } => tls.writer().write(bytes)?,
                Transport::Tcp { socket, .. } => Unmerged(socket).write(bytes)?,
                // Ignore UDP send errors, which are equivalent to packet loss.
                Transport::Udp(socket, client) => {
                    socket.send_to(bytes, *client).unwrap_or(bytes.len())
                }
            };
            if taken == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            self.outbox.consume(taken);
        }
    }
}

fn decrypt(
    tls: &mut ServerConnection,
    mut records: &[u8],
    plain: &mut Vec<u8>,
) -> Result<(), Closed> {
    loop {
        let state = tls.process_new_packets().map_err(|_| Closed::Tls)?;
        if state.peer_has_closed() {
            return Err(Closed::ByClient);
        }
        let start = plain.len();
        plain.resize(start + state.plaintext_bytes_to_read(), 0);
        tls.reader().read_exact(&mut plain[start..])?;
        if records.is_empty() {
            return Ok(());
        }
        tls.read_tls(&mut records)?;
    }
}

/// A TCP writer that sets `MSG_EOR` on each write. Without the flag, the kernel adds data to its
/// last unsent segment and can exceed [`UNSENT_BYTES_MAX`].
struct Unmerged<'a>(&'a TcpStream);

impl Write for Unmerged<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // macOS answers `MSG_EOR` on TCP with EINVAL.
        let end = if cfg!(target_os = "linux") {
            libc::MSG_EOR
        } else {
            0
        };
        SockRef::from(self.0).send_with_flags(bytes, end | libc::MSG_NOSIGNAL)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ice_tcp_connection_expires_when_no_peer_connection_uses_it() {
        let start = Instant::now();
        let until = start + UNOWNED_TIMEOUT;
        let unchecked = Ownership::Unchecked { until };
        assert_eq!(unchecked.next(until, false), None);
        assert_eq!(unchecked.next(start, true), Some(Ownership::Owned));
        assert_eq!(Ownership::Owned.next(until, true), Some(Ownership::Owned));
        let released = Ownership::Owned
            .next(start, false)
            .expect("may still be proxied");
        assert_eq!(released.next(start, true), Some(released));
        assert_eq!(released.next(until, true), None);
    }
}
