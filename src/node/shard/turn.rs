//! State shared by a node's TURN clients: credentials, quotas and the cluster's media addresses.
//!
//! The protocol logic is in [`flotilla_media::turn`]. A [`TurnClient`] starts in a listener task
//! and moves to a shard thread, so these tables need locks.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use flotilla_media::path::{Carrier, ConnectionId, Path};
use flotilla_media::peer::ice::shard_of_check;
use flotilla_media::turn::{TurnError, TurnOutput, TurnPolicy, TurnSession, User};
use flotilla_model::id::ProjectId;
use flotilla_model::id::{NodeId, ParticipantSid};
use flotilla_net::tcp::limiter::{ConnectionLimiter, Permit};
use flotilla_signal::ice_servers::TurnUser;
use flotilla_signal::seal::Cipher;
use flotilla_signal::token::Keys;
use tokio::sync::watch;

use super::paths::{MediaAddresses, ShardAddress};
use crate::clock::wall_clock_ms;
use crate::telemetry::Metrics;

/// Virtual ports for relayed addresses; no socket is bound to them. Browsers refuse some lower
/// ports.
const RELAYED_PORTS: RangeInclusive<u16> = 16_384..=u16::MAX;
/// Period in which a nonce is valid for starting a TURN session.
const NONCE_PERIOD_MS: u64 = 3_600_000;
/// Idle seconds after which a client is assumed to no longer use its TURN allocation. Must exceed
/// 25 s, the interval of libwebrtc's connectivity checks on a backup candidate pair.
const ABANDONED_AFTER_S: u64 = 40;
/// Idle TURN allocations do not count toward a participant's quota. The total, idle or not, is
/// limited to the quota times this factor.
const ABANDONED_QUOTA_FACTOR: usize = 4;

/// Configuration of a [`TurnServer`].
pub struct TurnSettings {
    /// The API keys, used to verify TURN credentials.
    pub keys: Keys,
    /// Derives the passwords of sessions without an API key.
    pub cipher: Cipher,
    /// The node's addresses as clients see them.
    pub own: Vec<IpAddr>,
    /// The media addresses that clients may relay to.
    pub peers: watch::Receiver<MediaAddresses>,
    /// Maximum allocations per participant, or 0 for no limit.
    pub per_participant: usize,
    /// Maximum permissions per allocation, or 0 for no limit.
    pub permissions_max: usize,
    /// The connection limiter. A UDP allocation takes a permit, as a TCP connection does.
    pub limiter: ConnectionLimiter,
    /// Whether new TURN allocations are accepted. Cleared at shutdown.
    pub open: Arc<AtomicBool>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// State shared by all TURN clients of a node.
pub struct TurnServer {
    settings: TurnSettings,
    nonce_key: hmac::Key,
    started: Instant,
    allocations: Mutex<Allocations>,
}

#[derive(Default)]
struct Allocations {
    ports: HashSet<u16>,
    /// The most recently assigned TURN relayed port. Ports are assigned in rotation to delay reuse,
    /// because other nodes identify clients by their relayed address.
    last_port: u16,
    by_participant: HashMap<(ProjectId, ParticipantSid), Vec<LastActive>>,
}

/// Time of a TURN allocation's last message, in seconds since the server started.
type LastActive = Arc<AtomicU64>;

/// Returns whether a participant has reached its TURN allocation quota.
///
/// Only active allocations count against `quota`, because a client that changes networks cannot
/// delete its old ones. A higher limit applies to the total.
fn is_quota_reached(allocations: &[LastActive], quota: usize, now_s: u64) -> bool {
    let live = allocations
        .iter()
        .filter(|at| now_s < at.load(Ordering::Relaxed) + ABANDONED_AFTER_S);
    quota > 0 && (allocations.len() >= quota * ABANDONED_QUOTA_FACTOR || live.count() >= quota)
}

/// Guard that reserves a TURN relayed port. The port counts against the participant's quota until
/// the guard is dropped.
pub(crate) struct Reservation {
    server: Arc<TurnServer>,
    sid: (ProjectId, ParticipantSid),
    port: u16,
    last_active: LastActive,
    _permit: Option<Permit>,
}

/// The state of one TURN client.
pub struct TurnClient {
    /// The TURN protocol state.
    pub session: TurnSession,
    account: Account,
    /// Index of the shard that the client's first check has named. The index never changes,
    /// because a peer connection uses the same shard index on every node.
    shard: Option<usize>,
}

struct Account {
    server: Arc<TurnServer>,
    /// The client's IP address, for acquiring a permit from the connection limiter. `None` if its
    /// TCP connection already holds one.
    needs_permit: Option<IpAddr>,
    reservation: Option<Arc<Reservation>>,
    /// The name and the user that have made the allocation.
    login: Option<(String, TurnUser)>,
}

/// The action to take for a client's TURN message.
pub enum TurnStep {
    /// Send this response.
    Reply(Vec<u8>),
    /// Deliver this byte range of the message to the given shard, as a datagram received on the
    /// given network path.
    Data(Path, ShardAddress, Range<usize>),
    /// Drop the message. The metrics have already been updated.
    Discard,
}

impl TurnServer {
    /// Creates a server with no allocations.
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

    /// Creates the state of a TURN client without an allocation. The nonce derives from the
    /// client's address, so the authentication challenge needs no stored state.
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
                login: None,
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
        sid: (ProjectId, ParticipantSid),
        permit: Option<Permit>,
    ) -> Result<Reservation, TurnError> {
        if !self.settings.open.load(Ordering::Relaxed) {
            return Err(TurnError::NoCapacity);
        }
        let mut all = self.lock();
        let now_s = self.started.elapsed().as_secs();
        let own = all.by_participant.get(&sid);
        if own.is_some_and(|own| is_quota_reached(own, self.settings.per_participant, now_s)) {
            return Err(TurnError::Quota);
        }
        let mut ports = (all.last_port..=u16::MAX).skip(1).chain(RELAYED_PORTS);
        let port = ports
            .find(|port| all.ports.insert(*port))
            .ok_or(TurnError::NoCapacity)?;
        all.last_port = port;
        let last_active = LastActive::new(now_s.into());
        all.by_participant
            .entry(sid.clone())
            .or_default()
            .push(last_active.clone());
        self.settings.metrics.turn_allocations.inc();
        Ok(Reservation {
            server: self.clone(),
            sid,
            port,
            last_active,
            _permit: permit,
        })
    }

    fn shards_at(&self, ip: IpAddr, port: Option<u16>) -> Option<(NodeId, Range<usize>)> {
        let peers = self.settings.peers.borrow();
        let ports = (ip, port.unwrap_or(0))..=(ip, port.unwrap_or(u16::MAX));
        peers.range(ports).next().map(|(_, shards)| shards.clone())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut all = self.server.lock();
        all.ports.remove(&self.port);
        if let Some((sid, mut own)) = all.by_participant.remove_entry(&self.sid)
            && own.len() > 1
        {
            own.retain(|other| !Arc::ptr_eq(other, &self.last_active));
            all.by_participant.insert(sid, own);
        }
        self.server.settings.metrics.turn_allocations.dec();
    }
}

impl TurnPolicy for Account {
    fn permissions_max(&self) -> Option<usize> {
        Some(self.server.settings.permissions_max).filter(|max| *max > 0)
    }

    fn user(&self, name: &str) -> Option<User> {
        let TurnSettings { keys, cipher, .. } = &self.server.settings;
        // The removal of an API key must not end a call that is relayed already.
        let known = self.login.as_ref().filter(|(own, _)| own == name);
        let user = match known {
            Some((_, user)) => user.clone(),
            None => TurnUser::named(name, keys, cipher)?,
        };
        Some(User {
            password: user.password,
            has_expired: user.expires_at.0 < wall_clock_ms(),
        })
    }

    fn allocate(&mut self, name: &str, is_ipv6: Option<bool>) -> Result<SocketAddr, TurnError> {
        let TurnSettings {
            keys,
            cipher,
            own,
            limiter,
            ..
        } = &self.server.settings;
        // Prefer IPv4 if the client requests no address family. Fall back to IPv6, because browsers
        // never request it explicitly.
        let fitting = own
            .iter()
            .filter(|ip| is_ipv6.is_none_or(|wanted| wanted == ip.is_ipv6()));
        let ip =
            fitting.min_by_key(|ip| (self.server.shards_at(**ip, None).is_none(), ip.is_ipv6()));
        let ip = *ip.ok_or(TurnError::UnsupportedFamily)?;
        let user = TurnUser::named(name, keys, cipher).ok_or(TurnError::BadCredentials)?;
        let permit = self.needs_permit.map(|client| {
            limiter
                .acquire(client)
                .inspect(Permit::mark_active)
                .inspect(Permit::mark_authenticated)
        });
        let reservation = self.server.reserve(
            (user.project.clone(), user.sid.clone()),
            permit.transpose().map_err(|_| TurnError::Quota)?,
        )?;
        self.login = Some((name.to_owned(), user));
        Ok(SocketAddr::new(
            ip,
            self.reservation.insert(Arc::new(reservation)).port,
        ))
    }

    fn permits(&self, ip: IpAddr, port: Option<u16>) -> bool {
        self.server.shards_at(ip, port).is_some()
    }
}

impl TurnClient {
    /// Whether the client has shown valid credentials.
    pub(super) const fn is_authenticated(&self) -> bool {
        self.account.login.is_some()
    }

    /// Handles one TURN message. Refused messages are counted in the metrics.
    pub fn handle(&mut self, now: Instant, message: &[u8]) -> TurnStep {
        let output = self.session.handle(now, message, &mut self.account);
        let server = &self.account.server;
        if let Some(reservation) = &self.account.reservation {
            reservation.last_active.store(
                now.duration_since(server.started).as_secs(),
                Ordering::Relaxed,
            );
        }
        let (step, error) = match output {
            TurnOutput::Reply(reply, error) => (TurnStep::Reply(reply), error),
            TurnOutput::Discard(error) => (TurnStep::Discard, Some(error)),
            TurnOutput::Data { from, to, payload } => {
                let found =
                    server
                        .shards_at(to.ip(), Some(to.port()))
                        .and_then(|(node, shards)| {
                            let named = || {
                                if shards.len() == 1 {
                                    Some(shards.start)
                                } else {
                                    shard_of_check(&message[payload.clone()])
                                }
                            };
                            let shard = self
                                .shard
                                .or_else(named)
                                .filter(|shard| shards.contains(shard))?;
                            Some((node, *self.shard.insert(shard)))
                        });
                match found {
                    Some(to) => (TurnStep::Data(from, to, payload), None),
                    _ => (TurnStep::Discard, Some(TurnError::ForbiddenPeer)),
                }
            }
        };
        if let Some(error) = error {
            server.count(error);
        }
        step
    }

    /// Returns whether the client has no live allocation.
    #[must_use]
    pub fn has_ended(&self, now: Instant) -> bool {
        self.session
            .deadline()
            .is_none_or(|deadline| deadline <= now)
    }

    /// Returns a weak reference to the reservation, which is dropped with this client.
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
    fn turn_allocations_may_reach_four_times_the_quota_if_the_existing_ones_are_idle() {
        let active_at_0 = |count| vec![LastActive::default(); count];
        assert!(!is_quota_reached(&active_at_0(1), 2, 0));
        assert!(is_quota_reached(&active_at_0(2), 2, 39));
        assert!(!is_quota_reached(&active_at_0(7), 2, 40));
        assert!(is_quota_reached(&active_at_0(8), 2, 40));
        assert!(!is_quota_reached(&active_at_0(8), 0, 0));
    }
}
