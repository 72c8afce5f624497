//! The TURN server state of one client (RFC 8656). Only this cluster's media addresses are valid
//! peers.
//!
//! The session answers TURN requests and unwraps the client's data for a media engine. The engine
//! sees that data as datagrams from the relayed address, although no socket is bound to that
//! address.
//!
//! The node owns the session and provides credentials and policy through [`TurnPolicy`].

mod message;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use flotilla_model::rate::{self, RateLimiter};
use rtc_stun::attributes::{
    ATTR_EVEN_PORT, ATTR_NONCE, ATTR_REALM, ATTR_REQUESTED_ADDRESS_FAMILY, ATTR_RESERVATION_TOKEN,
    ATTR_USERNAME,
};
use rtc_stun::message::{
    CLASS_REQUEST, METHOD_ALLOCATE, METHOD_BINDING, METHOD_CHANNEL_BIND, METHOD_CREATE_PERMISSION,
    METHOD_REFRESH, TransactionId,
};
use rtc_stun::textattrs::TextAttribute;
use rtc_stun::uattrs::UnknownAttributes;
use rtc_stun::xoraddr::XorMappedAddress;
use rtc_turn::proto::channum::ChannelNumber;
use rtc_turn::proto::lifetime::{DEFAULT_LIFETIME, Lifetime};
use rtc_turn::proto::relayaddr::RelayedAddress;
use rtc_turn::proto::reqtrans::RequestedTransport;
use rtc_turn::proto::{PROTO_UDP, send_indication};

use crate::framing::write_prefixed;
use crate::path::{Carrier, ConnectionId, Path, PathKind, TURN};
pub use message::TurnError;
use message::{Attributes, TurnMessage};

/// The realm of LiveKit's credentials.
pub const REALM: &str = "livekit";
/// Lifetime of a permission (RFC 8656 §9).
const PERMISSION_LIFETIME: Duration = Duration::from_secs(300);
/// Lifetime of a channel binding (RFC 8656 §12).
const CHANNEL_LIFETIME: Duration = Duration::from_secs(600);
/// Maximum number of TURN peer addresses, and of permissions, per allocation.
const PEERS_MAX: usize = (*TURN.end() - *TURN.start()) as usize + 1;
/// Maximum requests per client per second.
const REQUESTS_MAX: u32 = 100;

/// The long-term credentials of a TURN username.
pub struct User {
    /// The password for MESSAGE-INTEGRITY.
    pub password: String,
    /// Whether the credentials have expired. They can then still refresh an allocation that is in
    /// use, but cannot create an allocation.
    pub has_expired: bool,
}

/// Credentials, address allocation and peer filtering for a [`TurnSession`].
pub trait TurnPolicy {
    /// Returns the credentials of a username, or `None` if this cluster did not issue it.
    fn user(&self, name: &str) -> Option<User>;
    /// Allocates a relayed address. `is_ipv6` is the address family that the client requested, if
    /// any.
    ///
    /// # Errors
    /// Fails if a quota is reached, or if the node has no address in that family.
    fn allocate(&mut self, name: &str, is_ipv6: Option<bool>) -> Result<SocketAddr, TurnError>;
    /// Returns whether clients may relay to `ip`, and to `port` if it is given.
    fn permits(&self, ip: IpAddr, port: Option<u16>) -> bool;
    /// Returns the configured maximum of permissions per allocation, if any.
    fn permissions_max(&self) -> Option<usize> {
        None
    }
}

/// The result of handling a client's message.
#[derive(PartialEq, Eq, Debug)]
pub enum TurnOutput {
    /// An encoded response. The second field is set for error responses.
    Reply(Vec<u8>, Option<TurnError>),
    /// A datagram from the client, to be delivered to a media engine.
    Data {
        /// The client's relayed address and TURN connection, to which the media engine sends
        /// responses.
        from: Path,
        /// The destination media address.
        to: SocketAddr,
        /// Byte range of the datagram within the TURN message.
        payload: Range<usize>,
    },
    /// The message is dropped without a response.
    Discard(TurnError),
}

/// The state of one 5-tuple (RFC 8656 §2). A session creates at most one allocation.
pub struct TurnSession {
    connection: ConnectionId,
    client: SocketAddr,
    carrier: Carrier,
    nonce: String,
    allocation: Option<Allocation>,
    requests: RateLimiter,
}

struct Allocation {
    user: String,
    relayed: SocketAddr,
    transaction: TransactionId,
    until: Instant,
    /// Number of datagrams sent to the client.
    sent: u64,
    /// When a datagram was last sent to the client.
    used_at: Instant,
    permissions: Vec<(IpAddr, Instant)>,
    peers: Vec<TurnPeer>,
}

struct TurnPeer {
    address: SocketAddr,
    channel: Option<(u16, Instant)>,
}

impl TurnSession {
    /// Creates a TURN session without an allocation. `nonce` must be unpredictable, and differ
    /// between clients.
    #[must_use]
    pub fn new(
        connection: ConnectionId,
        client: SocketAddr,
        carrier: Carrier,
        nonce: String,
    ) -> Self {
        Self {
            connection,
            client,
            carrier,
            nonce,
            allocation: None,
            requests: RateLimiter::default(),
        }
    }

    /// Returns the time when the allocation expires unless refreshed, or `None` if there is no
    /// allocation.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.allocation.as_ref().map(|allocation| allocation.until)
    }

    /// Returns this client's network paths, one per TURN peer address.
    pub fn paths(&self) -> impl Iterator<Item = Path> {
        self.allocation.iter().flat_map(move |allocation| {
            (0..allocation.peers.len()).map(move |peer| {
                let connection = self.connection;
                let carrier = self.carrier;
                let peer = peer as u8;
                Path::new(
                    allocation.relayed,
                    PathKind::Turn {
                        connection,
                        peer,
                        carrier,
                    },
                )
            })
        })
    }

    /// Handles one STUN or ChannelData message from the client.
    pub fn handle(
        &mut self,
        now: Instant,
        bytes: &[u8],
        policy: &mut impl TurnPolicy,
    ) -> TurnOutput {
        let output = match *bytes {
            [first @ 0x40..0x80, second, high, low, ref rest @ ..] => {
                let len = usize::from(u16::from_be_bytes([high, low]));
                if len > rest.len() {
                    return TurnOutput::Discard(TurnError::Malformed);
                }
                self.handle_channel_data(now, u16::from_be_bytes([first, second]), 4..4 + len)
            }
            _ => self.handle_stun(now, bytes, policy),
        };
        output.unwrap_or_else(TurnOutput::Discard)
    }

    /// Appends a peer's datagram to `out` as ChannelData or a Data indication. Drops the datagram
    /// if the peer has no TURN permission.
    pub fn write(&mut self, now: Instant, peer: u8, datagram: &[u8], out: &mut Vec<u8>) {
        let is_padded = self.carrier != Carrier::Udp;
        let Ok(allocation) = self.allocation(now) else {
            return;
        };
        allocation.sent += 1;
        allocation.used_at = now;
        let peer = allocation.peers.get(usize::from(peer));
        let Some(peer) = peer.filter(|peer| allocation.permits(now, peer.address)) else {
            return;
        };
        let Some(channel) = peer.channel(now) else {
            let mut id = allocation.transaction;
            id.0[4..].copy_from_slice(&allocation.sent.to_be_bytes());
            return out.extend(message::data_indication(id, peer.address, datagram));
        };
        out.extend_from_slice(&channel.to_be_bytes());
        write_prefixed(datagram, out);
        if is_padded {
            out.resize(out.len() + datagram.len().wrapping_neg() % 4, 0);
        }
    }

    fn allocation(&mut self, now: Instant) -> Result<&mut Allocation, TurnError> {
        let live = self.allocation.as_mut().filter(|one| now < one.until);
        live.ok_or(TurnError::AllocationMismatch)
    }

    fn handle_channel_data(
        &mut self,
        now: Instant,
        channel: u16,
        payload: Range<usize>,
    ) -> Result<TurnOutput, TurnError> {
        let mut peers = self.allocation(now)?.peers.iter();
        let peer = peers.position(|peer| peer.channel(now) == Some(channel));
        self.data(now, peer.ok_or(TurnError::ForbiddenPeer)?, payload)
    }

    fn data(
        &mut self,
        now: Instant,
        peer: usize,
        payload: Range<usize>,
    ) -> Result<TurnOutput, TurnError> {
        let allocation = self.allocation(now)?;
        let to = allocation.peers[peer].address;
        let is_permitted = allocation.permits(now, to);
        let from = if is_permitted {
            self.paths().nth(peer)
        } else {
            None
        };
        Ok(TurnOutput::Data {
            from: from.ok_or(TurnError::ForbiddenPeer)?,
            to,
            payload,
        })
    }

    fn handle_stun(
        &mut self,
        now: Instant,
        bytes: &[u8],
        policy: &mut impl TurnPolicy,
    ) -> Result<TurnOutput, TurnError> {
        let message = TurnMessage::parse(bytes)?;
        if message.kind() == send_indication() && message.unknown().is_empty() {
            let peer = self.allocation(now)?.peer(message.peers()?[0], policy)?;
            return self.data(now, peer, message.data()?);
        }
        if message.kind().class != CLASS_REQUEST {
            return Err(TurnError::Malformed);
        }
        let cost = rate::cost(1, REQUESTS_MAX);
        if self.requests.try_take(now, cost).is_err() {
            return Err(TurnError::TooManyRequests);
        }
        let mut key = None;
        let (attributes, error) = match self.handle_request(now, &message, policy, &mut key) {
            Ok(attributes) => (attributes, None),
            Err(error) => (self.error_attributes(error, &message), Some(error)),
        };
        Ok(TurnOutput::Reply(
            message.reply(error, attributes, key),
            error,
        ))
    }

    fn error_attributes(&self, error: TurnError, message: &TurnMessage) -> Attributes {
        match error {
            TurnError::Challenge
            | TurnError::BadCredentials
            | TurnError::ExpiredCredentials
            | TurnError::StaleNonce => vec![
                Box::new(TextAttribute::new(ATTR_REALM, REALM.to_owned())),
                Box::new(TextAttribute::new(ATTR_NONCE, self.nonce.clone())),
            ],
            TurnError::UnknownAttribute => vec![Box::new(UnknownAttributes(message.unknown()))],
            _ => Vec::new(),
        }
    }

    /// Handles a TURN request and returns the response attributes. Sets `key` once the request is
    /// authenticated (RFC 8489 §9.2.4).
    fn handle_request(
        &mut self,
        now: Instant,
        message: &TurnMessage,
        policy: &mut impl TurnPolicy,
        key: &mut Option<Vec<u8>>,
    ) -> Result<Attributes, TurnError> {
        let mapped = Box::new(XorMappedAddress {
            ip: self.client.ip(),
            port: self.client.port(),
        });
        let method = message.kind().method;
        if method == METHOD_BINDING {
            return Ok(vec![mapped]);
        }
        if !message.is_signed() {
            return Err(TurnError::Challenge);
        }
        let name = message.text(ATTR_USERNAME)?;
        if message.text(ATTR_NONCE)? != self.nonce {
            return Err(TurnError::StaleNonce);
        }
        let user = policy.user(name).ok_or(TurnError::BadCredentials)?;
        *key = Some(message.verify(name, user.password)?);
        if !message.unknown().is_empty() {
            return Err(TurnError::UnknownAttribute);
        }
        let has_expired = user.has_expired;
        if method == METHOD_ALLOCATE {
            if has_expired {
                return Err(TurnError::ExpiredCredentials);
            }
            let relayed = self.allocate(now, name, message, policy)?;
            let relayed = Box::new(RelayedAddress {
                ip: relayed.ip(),
                port: relayed.port(),
            });
            return Ok(vec![relayed, Box::new(Lifetime(DEFAULT_LIFETIME)), mapped]);
        }
        let allocation = self.allocation(now)?;
        if allocation.user != name {
            return Err(TurnError::OtherUser);
        }
        match method {
            METHOD_REFRESH => return allocation.refresh(now, message, has_expired),
            METHOD_CREATE_PERMISSION => allocation.permit(now, &message.peers()?, policy)?,
            METHOD_CHANNEL_BIND => allocation.bind(now, message, policy)?,
            _ => return Err(TurnError::Malformed),
        }
        Ok(Vec::new())
    }

    /// Handles an Allocate request (RFC 8656 §7.2). Always grants the default lifetime.
    fn allocate(
        &mut self,
        now: Instant,
        name: &str,
        message: &TurnMessage,
        policy: &mut impl TurnPolicy,
    ) -> Result<SocketAddr, TurnError> {
        if let Some(known) = &self.allocation {
            let is_retransmission = known.transaction == message.id() && now < known.until;
            return is_retransmission
                .then_some(known.relayed)
                .ok_or(TurnError::AllocationMismatch);
        }
        if message.get::<RequestedTransport>()?.protocol != PROTO_UDP {
            return Err(TurnError::UnsupportedTransport);
        }
        if message
            .value(ATTR_EVEN_PORT)
            .or(message.value(ATTR_RESERVATION_TOKEN))
            .is_some()
        {
            return Err(TurnError::NoCapacity);
        }
        let is_ipv6 = match message.value(ATTR_REQUESTED_ADDRESS_FAMILY) {
            None => None,
            Some([family @ (1 | 2), ..]) => Some(*family == 2),
            Some(_) => return Err(TurnError::UnsupportedFamily),
        };
        let relayed = policy.allocate(name, is_ipv6)?;
        self.allocation = Some(Allocation {
            user: name.to_owned(),
            relayed,
            transaction: message.id(),
            until: now + DEFAULT_LIFETIME,
            sent: 0,
            used_at: now,
            permissions: Vec::new(),
            peers: Vec::new(),
        });
        Ok(relayed)
    }
}

impl Allocation {
    /// Handles a Refresh request (RFC 8656 §8.2). Expired credentials are accepted only if the
    /// allocation recently relayed a datagram to the client.
    fn refresh(
        &mut self,
        now: Instant,
        message: &TurnMessage,
        has_expired: bool,
    ) -> Result<Attributes, TurnError> {
        let lifetime = match message.get() {
            Ok(Lifetime(Duration::ZERO)) => Duration::ZERO,
            _ if has_expired && self.used_at + DEFAULT_LIFETIME <= now => {
                return Err(TurnError::ExpiredCredentials);
            }
            _ => DEFAULT_LIFETIME,
        };
        self.until = now + lifetime;
        Ok(vec![Box::new(Lifetime(lifetime))])
    }

    fn permits(&self, now: Instant, peer: SocketAddr) -> bool {
        self.permissions
            .iter()
            .any(|(ip, until)| *ip == peer.ip() && now < *until)
    }

    /// Installs permissions for all `peers`, or for none on error (RFC 8656 §10.2).
    fn permit(
        &mut self,
        now: Instant,
        peers: &[SocketAddr],
        policy: &impl TurnPolicy,
    ) -> Result<(), TurnError> {
        let mut permissions = self.permissions.clone();
        for peer in peers {
            if peer.is_ipv6() != self.relayed.is_ipv6() {
                return Err(TurnError::PeerFamily);
            }
            if !policy.permits(peer.ip(), None) {
                return Err(TurnError::ForbiddenPeer);
            }
            permissions.retain(|(ip, until)| *ip != peer.ip() && now < *until);
            permissions.push((peer.ip(), now + PERMISSION_LIFETIME));
        }
        if policy
            .permissions_max()
            .is_some_and(|max| permissions.len() > max)
        {
            return Err(TurnError::ForbiddenPeer);
        }
        if permissions.len() > PEERS_MAX {
            return Err(TurnError::NoCapacity);
        }
        self.permissions = permissions;
        Ok(())
    }

    /// Handles a ChannelBind request (RFC 8656 §12.2).
    fn bind(
        &mut self,
        now: Instant,
        message: &TurnMessage,
        policy: &impl TurnPolicy,
    ) -> Result<(), TurnError> {
        let channel = message.get::<ChannelNumber>()?;
        let address = message.peers()?[0];
        let conflicts = self.peers.iter().any(|peer| {
            peer.channel(now)
                .is_some_and(|bound| (bound == channel.0) != (peer.address == address))
        });
        if conflicts || !channel.valid() {
            return Err(TurnError::Malformed);
        }
        let peer = self.peer(address, policy)?;
        self.permit(now, &[address], policy)?;
        self.peers[peer].channel = Some((channel.0, now + CHANNEL_LIFETIME));
        Ok(())
    }

    /// Returns the index of a TURN peer address, adding the address if new. Indices never change,
    /// because `PathKind::Turn` stores them.
    fn peer(&mut self, address: SocketAddr, policy: &impl TurnPolicy) -> Result<usize, TurnError> {
        if !policy.permits(address.ip(), Some(address.port())) {
            return Err(TurnError::ForbiddenPeer);
        }
        match self.peers.iter().position(|peer| peer.address == address) {
            Some(known) => Ok(known),
            None if self.peers.len() == PEERS_MAX => Err(TurnError::NoCapacity),
            None => {
                self.peers.push(TurnPeer {
                    address,
                    channel: None,
                });
                Ok(self.peers.len() - 1)
            }
        }
    }
}

impl TurnPeer {
    fn channel(&self, now: Instant) -> Option<u16> {
        self.channel
            .filter(|(_, until)| now < *until)
            .map(|(number, _)| number)
    }
}
