//! What all TURN clients of a node share: credentials, quotas, and the media addresses of the cluster.
//!
//! [`flotilla_media::turn`] decides. A [`TurnClient`] begins on the threads for clients and moves to a shard,
//! so the tables here have locks.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use flotilla_media::path::{Carrier, ConnectionId, Path};
use flotilla_media::turn::{Authority, TurnError, TurnOutput, TurnSession, User};
use flotilla_model::id::ParticipantSid;
use flotilla_signal::ice_servers::TurnUser;
use flotilla_signal::token::Keys;
use tokio::sync::watch;

use super::ShardAddress;
use super::paths::MediaAddresses;
use crate::clock::wall_clock_ms;
use crate::tcp::places::{Place, Places};
use crate::telemetry::Metrics;

/// Ports of relayed addresses. No socket has them. Browsers refuse some lower ones.
const RELAYED_PORTS: RangeInclusive<u16> = 16_384..=u16::MAX;
/// How long a nonce can begin a session.
const NONCE_PERIOD_MS: u64 = 3_600_000;

/// What a TURN server is made from.
pub struct TurnSettings {
    /// The API keys.
    pub keys: Keys,
    /// The node's addresses as clients see them.
    pub own: Vec<IpAddr>,
    /// What clients may reach.
    pub peers: watch::Receiver<MediaAddresses>,
    /// Allocations of one participant; 0: no limit.
    pub per_participant: usize,
    /// An allocation over UDP takes a place, as a connection does.
    pub places: Places,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// See the module's documentation.
pub struct TurnServer {
    settings: TurnSettings,
    nonce_key: hmac::Key,
    allocations: Mutex<Allocations>,
}

#[derive(Default)]
struct Allocations {
    ports: HashSet<u16>,
    /// Ports are given in turn, because other nodes remember a path for a while.
    last_port: u16,
    by_participant: HashMap<ParticipantSid, usize>,
}

/// An allocation's share of the quotas. It is free again when this is dropped.
pub(super) struct Reservation {
    server: Arc<TurnServer>,
    sid: ParticipantSid,
    port: u16,
    _place: Option<Place>,
}

/// One client of the server.
pub struct TurnClient {
    /// Its state.
    pub session: TurnSession,
    account: Account,
    /// The shard of its first datagram. A peer connection has the same on every node.
    shard: Option<usize>,
}

struct Account {
    server: Arc<TurnServer>,
    /// The client's address, unless its TCP connection has a place already.
    needs_place: Option<IpAddr>,
    reservation: Option<Arc<Reservation>>,
}

/// What to do for a client's message.
pub enum TurnStep {
    /// Answer it.
    Reply(Vec<u8>),
    /// Hand this part of it to a shard, as a datagram on this path.
    Data(Path, ShardAddress, Range<usize>),
    /// Nothing. It has been counted.
    Discard,
}

impl TurnServer {
    /// A server without allocations.
    #[must_use]
    pub fn new(settings: TurnSettings) -> Arc<Self> {
        let last_port = rand::random_range(RELAYED_PORTS);
        Arc::new(Self {
            settings,
            nonce_key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            allocations: Mutex::new(Allocations {
                last_port,
                ..Allocations::default()
            }),
        })
    }

    /// A client without an allocation. Its nonce follows from its address, so nothing need be kept of it.
    pub(super) fn client(
        self: &Arc<Self>,
        id: ConnectionId,
        address: SocketAddr,
        carrier: Carrier,
    ) -> Box<TurnClient> {
        let subject = format!(
            "{address} {carrier:?} {}",
            wall_clock_ms() / NONCE_PERIOD_MS
        );
        let nonce =
            BASE64_URL_SAFE.encode(&hmac::sign(&self.nonce_key, subject.as_bytes()).as_ref()[..12]);
        Box::new(TurnClient {
            session: TurnSession::new(id, address, carrier, nonce),
            account: Account {
                server: self.clone(),
                needs_place: (carrier == Carrier::Udp).then(|| address.ip()),
                reservation: None,
            },
            shard: None,
        })
    }

    pub(super) fn count(&self, error: TurnError) {
        if error != TurnError::Challenge {
            let (_, name) = error.code_and_name();
            self.settings
                .metrics
                .turn_refused
                .with_label_values(&[name])
                .inc();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Allocations> {
        self.allocations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn reserve(
        self: &Arc<Self>,
        sid: ParticipantSid,
        place: Option<Place>,
    ) -> Result<Reservation, TurnError> {
        let mut all = self.lock();
        if all.by_participant.get(&sid) == Some(&self.settings.per_participant) {
            return Err(TurnError::Quota);
        }
        let mut ports = (all.last_port..=u16::MAX).skip(1).chain(RELAYED_PORTS);
        let port = ports
            .find(|port| all.ports.insert(*port))
            .ok_or(TurnError::NoCapacity)?;
        all.last_port = port;
        *all.by_participant.entry(sid.clone()).or_default() += 1;
        self.settings.metrics.turn_allocations.inc();
        Ok(Reservation {
            server: self.clone(),
            sid,
            port,
            _place: place,
        })
    }

    fn shard_at(&self, ip: IpAddr, port: Option<u16>) -> Option<ShardAddress> {
        let peers = self.settings.peers.borrow();
        let ports = (ip, port.unwrap_or(0))..=(ip, port.unwrap_or(u16::MAX));
        peers.range(ports).next().map(|(_, shard)| *shard)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut all = self.server.lock();
        all.ports.remove(&self.port);
        if let Some((sid, count @ 2..)) = all.by_participant.remove_entry(&self.sid) {
            all.by_participant.insert(sid, count - 1);
        }
        self.server.settings.metrics.turn_allocations.dec();
    }
}

impl Authority for Account {
    fn user(&self, name: &str) -> Option<User> {
        let user = TurnUser::named(name, &self.server.settings.keys)?;
        Some(User {
            password: user.password,
            has_expired: user.expires_at.0 < wall_clock_ms(),
        })
    }

    fn allocate(&mut self, name: &str, is_ipv6: Option<bool>) -> Result<SocketAddr, TurnError> {
        let TurnSettings {
            keys, own, places, ..
        } = &self.server.settings;
        // Browsers never ask for IPv6, so a node without IPv4 gives it unasked.
        let fitting = own
            .iter()
            .filter(|ip| is_ipv6.is_none_or(|wanted| wanted == ip.is_ipv6()));
        let ip =
            fitting.min_by_key(|ip| (self.server.shard_at(**ip, None).is_none(), ip.is_ipv6()));
        let ip = *ip.ok_or(TurnError::UnsupportedFamily)?;
        let user = TurnUser::named(name, keys).ok_or(TurnError::BadCredentials)?;
        let place = self
            .needs_place
            .map(|client| places.enter(client).inspect(Place::keep));
        let reservation = self
            .server
            .reserve(user.sid, place.transpose().map_err(|_| TurnError::Quota)?)?;
        Ok(SocketAddr::new(
            ip,
            self.reservation.insert(Arc::new(reservation)).port,
        ))
    }

    fn permits(&self, ip: IpAddr, port: Option<u16>) -> bool {
        self.server.shard_at(ip, port).is_some()
    }
}

impl TurnClient {
    /// Takes one message, and counts it if it is refused.
    pub fn handle(&mut self, now: Instant, message: &[u8]) -> TurnStep {
        let output = self.session.handle(now, message, &mut self.account);
        let server = &self.account.server;
        let (step, error) = match output {
            TurnOutput::Reply(reply, error) => (TurnStep::Reply(reply), error),
            TurnOutput::Discard(error) => (TurnStep::Discard, Some(error)),
            TurnOutput::Data { from, to, payload } => {
                match server.shard_at(to.ip(), Some(to.port())) {
                    Some(to @ (_, shard)) if *self.shard.get_or_insert(shard) == shard => {
                        (TurnStep::Data(from, to, payload), None)
                    }
                    _ => (TurnStep::Discard, Some(TurnError::ForbiddenPeer)),
                }
            }
        };
        if let Some(error) = error {
            server.count(error);
        }
        step
    }

    /// Whether it has no allocation at present.
    #[must_use]
    pub fn has_ended(&self, now: Instant) -> bool {
        self.session
            .deadline()
            .is_none_or(|deadline| deadline <= now)
    }

    /// Lives as long as this client.
    pub(super) fn reservation(&self) -> Weak<Reservation> {
        self.account
            .reservation
            .as_ref()
            .map(Arc::downgrade)
            .unwrap_or_default()
    }
}
