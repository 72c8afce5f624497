//! What all TURN clients of a node share: credentials, quotas, and the media addresses of the cluster.
//!
//! [`flotilla_media::turn`] decides. A [`TurnClient`] begins on the threads for clients and moves to a shard,
//! so the tables here have locks.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use flotilla_media::path::{Carrier, ConnectionId, Path};
use flotilla_media::turn::{TurnError, TurnOutput, TurnPolicy, TurnSession, User};
use flotilla_model::id::ParticipantSid;
use flotilla_net::tcp::limiter::{ConnectionLimiter, Permit};
use flotilla_signal::ice_servers::TurnUser;
use flotilla_signal::token::Keys;
use tokio::sync::watch;

use super::paths::{MediaAddresses, ShardAddress};
use crate::clock::wall_clock_ms;
use crate::telemetry::Metrics;

/// Ports of relayed addresses. No socket has them. Browsers refuse some lower ones.
const RELAYED_PORTS: RangeInclusive<u16> = 16_384..=u16::MAX;
/// How long a nonce can begin a session.
const NONCE_PERIOD_MS: u64 = 3_600_000;
/// Seconds of silence after which an allocation is taken as left behind. libwebrtc checks a spare path every 25 s.
const SILENT_AFTER_S: u64 = 40;
/// With its silent allocations, a participant may have this many times its quota.
const SILENT_FACTOR: usize = 4;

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
    pub limiter: ConnectionLimiter,
    /// Cleared when the node stops. It grants no allocation then.
    pub open: Arc<AtomicBool>,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// See the module's documentation.
pub struct TurnServer {
    settings: TurnSettings,
    nonce_key: hmac::Key,
    started: Instant,
    allocations: Mutex<Allocations>,
}

#[derive(Default)]
struct Allocations {
    ports: HashSet<u16>,
    /// Ports are given in turn, because other nodes remember a path for a while.
    last_port: u16,
    by_participant: HashMap<ParticipantSid, Vec<HeardAt>>,
}

/// Seconds from the server's start to the last message of an allocation.
type HeardAt = Arc<AtomicU64>;

/// A client that changes its network cannot delete its allocations, so silent ones count less.
fn is_quota_reached(allocations: &[HeardAt], quota: usize, now_s: u64) -> bool {
    let live = allocations
        .iter()
        .filter(|at| now_s < at.load(Ordering::Relaxed) + SILENT_AFTER_S);
    quota > 0 && (allocations.len() >= quota * SILENT_FACTOR || live.count() >= quota)
}

/// An allocation's share of the quotas. It is free again when this is dropped.
pub(crate) struct Reservation {
    server: Arc<TurnServer>,
    sid: ParticipantSid,
    port: u16,
    heard_at: HeardAt,
    _permit: Option<Permit>,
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
    needs_permit: Option<IpAddr>,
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
            started: Instant::now(),
            nonce_key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            allocations: Mutex::new(Allocations {
                last_port,
                ..Allocations::default()
            }),
        })
    }

    /// A client without an allocation. Its nonce follows from its address, so nothing need be kept of it.
    pub(crate) fn client(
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
                needs_permit: (carrier == Carrier::Udp).then(|| address.ip()),
                reservation: None,
            },
            shard: None,
        })
    }

    pub(crate) fn count(&self, error: TurnError) {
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
        permit: Option<Permit>,
    ) -> Result<Reservation, TurnError> {
        if !self.settings.open.load(Ordering::Relaxed) {
            return Err(TurnError::NoCapacity);
        }
        let (mut all, now_s) = (self.lock(), self.started.elapsed().as_secs());
        let own = all.by_participant.get(&sid);
        if own.is_some_and(|own| is_quota_reached(own, self.settings.per_participant, now_s)) {
            return Err(TurnError::Quota);
        }
        let mut ports = (all.last_port..=u16::MAX).skip(1).chain(RELAYED_PORTS);
        let port = ports
            .find(|port| all.ports.insert(*port))
            .ok_or(TurnError::NoCapacity)?;
        all.last_port = port;
        let heard_at = HeardAt::new(now_s.into());
        all.by_participant
            .entry(sid.clone())
            .or_default()
            .push(heard_at.clone());
        self.settings.metrics.turn_allocations.inc();
        Ok(Reservation {
            server: self.clone(),
            sid,
            port,
            heard_at,
            _permit: permit,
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
        if let Some((sid, mut own)) = all.by_participant.remove_entry(&self.sid)
            && own.len() > 1
        {
            own.retain(|other| !Arc::ptr_eq(other, &self.heard_at));
            all.by_participant.insert(sid, own);
        }
        self.server.settings.metrics.turn_allocations.dec();
    }
}

impl TurnPolicy for Account {
    fn user(&self, name: &str) -> Option<User> {
        let user = TurnUser::named(name, &self.server.settings.keys)?;
        Some(User {
            password: user.password,
            has_expired: user.expires_at.0 < wall_clock_ms(),
        })
    }

    fn allocate(&mut self, name: &str, is_ipv6: Option<bool>) -> Result<SocketAddr, TurnError> {
        let TurnSettings {
            keys, own, limiter, ..
        } = &self.server.settings;
        // Browsers never ask for IPv6, so a node without IPv4 gives it unasked.
        let fitting = own
            .iter()
            .filter(|ip| is_ipv6.is_none_or(|wanted| wanted == ip.is_ipv6()));
        let ip =
            fitting.min_by_key(|ip| (self.server.shard_at(**ip, None).is_none(), ip.is_ipv6()));
        let ip = *ip.ok_or(TurnError::UnsupportedFamily)?;
        let user = TurnUser::named(name, keys).ok_or(TurnError::BadCredentials)?;
        let permit = self
            .needs_permit
            .map(|client| limiter.acquire(client).inspect(Permit::mark_active));
        let reservation = self
            .server
            .reserve(user.sid, permit.transpose().map_err(|_| TurnError::Quota)?)?;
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
        if let Some(reservation) = &self.account.reservation {
            reservation.heard_at.store(
                now.duration_since(server.started).as_secs(),
                Ordering::Relaxed,
            );
        }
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
    pub(crate) fn reservation(&self) -> Weak<Reservation> {
        self.account
            .reservation
            .as_ref()
            .map(Arc::downgrade)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_allocations_make_room_up_to_a_bound() {
        let heard_at_0 = |count| vec![HeardAt::default(); count];
        assert!(!is_quota_reached(&heard_at_0(1), 2, 0));
        assert!(is_quota_reached(&heard_at_0(2), 2, 39));
        assert!(!is_quota_reached(&heard_at_0(7), 2, 40));
        assert!(is_quota_reached(&heard_at_0(8), 2, 40));
        assert!(!is_quota_reached(&heard_at_0(8), 0, 0));
    }
}
