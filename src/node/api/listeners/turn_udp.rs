//! The UDP port of TURN. One task receives for all shards; each shard sends for itself.
//!
//! Nothing is kept of a client before it has an allocation. Its first datagram for an engine moves the
//! allocation to that engine's shard.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_media::framing::FRAME_LEN_MAX;
use flotilla_media::path::{Carrier, ConnectionId};
use flotilla_media::turn::TurnError;
use flotilla_net::tcp::limiter::host_of;
use flotilla_net::udp::canonical;
use flotilla_raft::beat::beat;

use super::Acceptor;
use crate::shard::Order;
use crate::shard::connection::{Connection, Protocol, Transport};
use crate::shard::turn::{Reservation, TurnClient, TurnServer, TurnStep};

/// Messages per second from one host's ports without an allocation. Their source may be forged, and the
/// answers would then flood that host.
const STRANGER_MESSAGES_MAX: u32 = 200;
/// Hosts that are counted in a second. Further ones get no answer.
const STRANGERS_MAX: usize = 64 * 1024;

struct TurnPort {
    acceptor: Arc<Acceptor>,
    server: Arc<TurnServer>,
    socket: Arc<UdpSocket>,
    /// Allocations that have sent no datagram yet.
    unused: HashMap<SocketAddr, (ConnectionId, Box<TurnClient>)>,
    /// The others, with their shards.
    moved: HashMap<SocketAddr, (ConnectionId, usize, Weak<Reservation>)>,
    strangers: HashMap<IpAddr, u32>,
    /// For the next allocation. A flood of strangers must not use the ids up.
    next_id: ConnectionId,
}

/// Serves a non-blocking socket until the task is dropped.
///
/// # Errors
/// The socket cannot be shared with the shards.
pub async fn serve(
    socket: UdpSocket,
    acceptor: Arc<Acceptor>,
    server: Arc<TurnServer>,
) -> anyhow::Result<()> {
    let receiver = tokio::net::UdpSocket::from_std(socket.try_clone()?)?;
    let mut port = TurnPort {
        next_id: acceptor.new_id(),
        acceptor,
        server,
        socket: Arc::new(socket),
        unused: HashMap::new(),
        moved: HashMap::new(),
        strangers: HashMap::new(),
    };
    let (mut buffer, mut second) = ([0; FRAME_LEN_MAX], beat(Duration::from_secs(1)));
    loop {
        tokio::select! {
            received = receiver.recv_from(&mut buffer) => {
                // An error is about an earlier datagram that did not arrive.
                if let Ok((len, from)) = received && let Err(error) = port.handle(from, &buffer[..len]) {
                    port.server.count(error);
                }
            }
            _ = second.tick() => port.forget(Instant::now()),
        }
    }
}

impl TurnPort {
    fn handle(&mut self, from: SocketAddr, message: &[u8]) -> Result<(), TurnError> {
        if let Some((id, shard, reservation)) = self.moved.get(&from)
            && reservation.strong_count() > 0
        {
            let is_taken = self.acceptor.shards[*shard].offer_datagram(*id, message);
            return is_taken.then_some(()).ok_or(TurnError::NoCapacity);
        }
        let (id, mut client) = match self.unused.remove(&from) {
            Some(known) => known,
            // Media for an allocation that is gone must not use up the host's share of requests.
            None if !is_request(message) => return Err(TurnError::AllocationMismatch),
            None => self.stranger(canonical(from))?,
        };
        let now = Instant::now();
        match client.handle(now, message) {
            TurnStep::Data(_, (_, shard), _) => {
                self.moved.insert(from, (id, shard, client.reservation()));
                let transport = Transport::Udp(self.socket.clone(), from);
                let connection =
                    Connection::new(id, transport, Protocol::Turn(client), message.to_vec());
                let is_taken = self.acceptor.shards[shard].offer(Order::Connection(connection));
                return is_taken.then_some(()).ok_or(TurnError::NoCapacity);
            }
            // The client asks again if the answer is lost.
            TurnStep::Reply(reply) => _ = self.socket.send_to(&reply, from),
            TurnStep::Discard => {}
        }
        if !client.has_ended(now) {
            if id == self.next_id {
                self.next_id = self.acceptor.new_id();
            }
            self.unused.insert(from, (id, client));
        }
        Ok(())
    }

    fn stranger(&mut self, from: SocketAddr) -> Result<(ConnectionId, Box<TurnClient>), TurnError> {
        if self.strangers.len() < STRANGERS_MAX
            && let count = self.strangers.entry(host_of(from.ip())).or_default()
            && *count < STRANGER_MESSAGES_MAX
        {
            *count += 1;
            let id = self.next_id;
            return Ok((id, self.server.client(id, from, Carrier::Udp)));
        }
        Err(TurnError::TooManyRequests)
    }

    fn forget(&mut self, now: Instant) {
        self.strangers.clear();
        self.unused.retain(|_, (_, client)| !client.has_ended(now));
        self.moved
            .retain(|_, (.., reservation)| reservation.strong_count() > 0);
    }
}

/// Whether a message is STUN with both class bits clear (RFC 8489 §5).
fn is_request(message: &[u8]) -> bool {
    message
        .first_chunk()
        .is_some_and(|kind| u16::from_be_bytes(*kind) & 0xc110 == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn media_of_a_former_allocation_is_no_request() {
        let (allocate, send_indication, channel_data) = ([0, 3], [0, 0x16], [0x40, 0]);
        assert!(is_request(&allocate));
        assert!(!is_request(&send_indication) && !is_request(&channel_data) && !is_request(&[0]));
    }
}
