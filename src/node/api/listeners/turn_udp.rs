//! The TURN server's UDP port. One task receives all datagrams and passes them to the shards. The
//! shards send on the socket themselves.
//!
//! No state is stored for a client without an allocation. The destination of an allocation's first
//! relayed datagram determines which shard serves the allocation.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_media::framing::FRAME_LEN_MAX;
use flotilla_media::path::{Carrier, ConnectionId};
use flotilla_media::turn::TurnError;
use flotilla_net::tcp::limiter::host_of;
use flotilla_net::udp::canonical;
use flotilla_raft::interval::aligned_interval;

use super::Acceptor;
use crate::shard::ShardCommand;
use crate::shard::connection::{Connection, Protocol, Transport};
use crate::shard::turn::{Reservation, TurnClient, TurnServer, TurnStep};

/// Rate limit for clients without a TURN allocation, in messages per second per source host. It
/// limits reflection attacks that forge the source address.
const UNALLOCATED_MESSAGES_MAX: u32 = 200;
/// Maximum number of hosts that the rate limiter tracks per second. Further hosts get no response.
const UNALLOCATED_HOSTS_MAX: usize = 64 * 1024;

struct TurnPort {
    acceptor: Arc<Acceptor>,
    server: Arc<TurnServer>,
    socket: Arc<UdpSocket>,
    /// TURN allocations that have relayed no datagram yet, and so have no shard.
    unused: HashMap<SocketAddr, (ConnectionId, Box<TurnClient>)>,
    /// TURN allocations that a shard now owns, with that shard's index.
    moved: HashMap<SocketAddr, (ConnectionId, usize, Weak<Reservation>)>,
    unallocated_messages: HashMap<IpAddr, u32>,
    /// Connection id for the next TURN allocation. It advances only when an allocation succeeds, so
    /// unauthenticated floods cannot exhaust ids.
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
        unallocated_messages: HashMap::new(),
    };
    let mut buffer = [0; FRAME_LEN_MAX];
    let mut second = aligned_interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            received = receiver.recv_from(&mut buffer) => {
                // Ignore UDP receive errors, because they only report that an earlier outgoing
                // datagram was not delivered.
                if let Ok((len, from)) = received && let Err(error) = port.handle(from, &buffer[..len]) {
                    port.server.count(error);
                }
            }
            _ = second.tick() => port.expire(Instant::now()),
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
            // Reject media for an expired allocation here, so that it does not count against the
            // host's request rate limit.
            None if !is_request(message) => return Err(TurnError::AllocationMismatch),
            None => self.new_client(canonical(from))?,
        };
        let now = Instant::now();
        match client.handle(now, message) {
            TurnStep::Data(_, (_, shard), _) => {
                self.moved.insert(from, (id, shard, client.reservation()));
                let transport = Transport::Udp(self.socket.clone(), from);
                let connection =
                    Connection::new(id, transport, Protocol::Turn(client), message.to_vec());
                let is_taken =
                    self.acceptor.shards[shard].offer(ShardCommand::Connection(connection));
                return is_taken.then_some(()).ok_or(TurnError::NoCapacity);
            }
            // Ignore send errors, because the client retransmits its TURN request.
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

    fn new_client(
        &mut self,
        from: SocketAddr,
    ) -> Result<(ConnectionId, Box<TurnClient>), TurnError> {
        if self.unallocated_messages.len() < UNALLOCATED_HOSTS_MAX
            && let count = self
                .unallocated_messages
                .entry(host_of(from.ip()))
                .or_default()
            && *count < UNALLOCATED_MESSAGES_MAX
        {
            *count += 1;
            let id = self.next_id;
            return Ok((id, self.server.client(id, from, Carrier::Udp)));
        }
        Err(TurnError::TooManyRequests)
    }

    fn expire(&mut self, now: Instant) {
        self.unallocated_messages.clear();
        self.unused.retain(|_, (_, client)| !client.has_ended(now));
        self.moved
            .retain(|_, (.., reservation)| reservation.strong_count() > 0);
    }
}

/// Whether a message is a STUN request: both class bits are clear (RFC 8489 §5).
fn is_request(message: &[u8]) -> bool {
    message
        .first_chunk()
        .is_some_and(|kind| u16::from_be_bytes(*kind) & 0xc110 == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turn_indications_and_channel_data_are_not_stun_requests() {
        let allocate = [0, 3];
        let send_indication = [0, 0x16];
        let channel_data = [0x40, 0];
        assert!(is_request(&allocate));
        assert!(!is_request(&send_indication) && !is_request(&channel_data) && !is_request(&[0]));
    }
}
