//! Limits connections per port and per client address.
//!
//! [`super::Port`] acquires a [`Permit`] for each connection. At the limit, the connection that has
//! been idle longest is evicted. Idle connections therefore never lock out new clients.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::network::Network;

/// Evicted connections take time to close. Meanwhile, a limit may be exceeded by this many
/// connections.
const EVICTING_MAX: usize = 64;

/// The connection limits of a port.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Maximum concurrent connections.
    pub connections: usize,
    /// Maximum concurrent connections per client address that have not authenticated. 0 means no limit.
    pub per_address: usize,
    /// Networks exempt from the per-address limit. Loopback is always exempt.
    pub proxies: Vec<Network>,
}

/// Why a connection is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The port's limit is reached, and no connection can be evicted.
    Full,
    /// The limit for the client's address is reached, and none of its connections can be evicted.
    Address,
}

impl Refusal {
    /// Returns the metric label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Full => "connections",
            Self::Address => "connections_per_address",
        }
    }
}

/// Issues connection permits and evicts idle connections at the limit. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter {
    limits: Arc<ConnectionLimits>,
    idle_max: usize,
    /// Connection counts and eviction queue, shared by the port and its connections. Locked briefly
    /// when a connection or request starts or ends.
    state: Arc<Mutex<State>>,
}

#[derive(Default, Debug)]
struct State {
    open: usize,
    /// Connection counts per client address. Addresses exempt from the per-address limit have no
    /// entry.
    addresses: HashMap<IpAddr, Address>,
    /// Connections without an active request, longest idle first.
    idle: BTreeMap<u64, IdleConnection>,
    next: u64,
}

#[derive(Default, Debug)]
struct Address {
    open: usize,
    idle: BTreeSet<u64>,
}

#[derive(Debug)]
struct IdleConnection {
    address: Option<IpAddr>,
    eviction: Arc<Notify>,
}

impl ConnectionLimiter {
    /// Creates a limiter with no open connections.
    #[must_use]
    pub fn new(limits: ConnectionLimits) -> Self {
        Self {
            limits: Arc::new(limits),
            idle_max: usize::MAX,
            state: Arc::default(),
        }
    }

    /// Also evicts the longest idle connection if a new one would make more than `count` idle.
    #[must_use]
    pub const fn with_idle_max(mut self, count: usize) -> Self {
        self.idle_max = count;
        self
    }

    /// Acquires a permit for a new connection, which starts as idle.
    ///
    /// # Errors
    /// Fails if a limit is reached and no connection can be evicted.
    pub fn acquire(&self, address: IpAddr) -> Result<Permit, Refusal> {
        let address = self.address_key(address);
        let mut state = self.lock();
        if let Some(entry) = address.and_then(|address| state.addresses.get(&address)) {
            let limit = self.limits.per_address;
            if entry.open >= limit {
                let oldest = entry.idle.first().copied();
                if entry.open >= limit + EVICTING_MAX {
                    return Err(Refusal::Address);
                }
                state.evict(oldest.ok_or(Refusal::Address)?);
            }
        }
        if state.open >= self.limits.connections || state.idle.len() >= self.idle_max {
            let oldest = state.idle.keys().next().copied();
            if state.open >= self.limits.connections + EVICTING_MAX {
                return Err(Refusal::Full);
            }
            state.evict(oldest.ok_or(Refusal::Full)?);
        }
        state.open += 1;
        if let Some(address) = address {
            state.addresses.entry(address).or_default().open += 1;
        }
        let eviction = Arc::new(Notify::new());
        let idle_key = state.mark_idle(address, &eviction);
        drop(state);
        Ok(Permit {
            limiter: self.clone(),
            address,
            is_authenticated: AtomicBool::new(false),
            eviction,
            idle_key: Mutex::new(Some(idle_key)),
        })
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.lock().open
    }

    /// Returns the number of connections without an active request.
    #[must_use]
    pub fn idle(&self) -> usize {
        self.lock().idle.len()
    }

    /// Returns the key for the per-address limit, or `None` if the address is exempt.
    fn address_key(&self, address: IpAddr) -> Option<IpAddr> {
        let address = address.to_canonical();
        let is_exempt = self.limits.per_address == 0
            || address.is_loopback()
            || self.limits.proxies.iter().any(|net| net.contains(address));
        (!is_exempt).then(|| host_of(address))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the key that identifies a host: its IPv4 address or its IPv6 /64 prefix.
#[must_use]
pub fn host_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into()
        }
    }
}

impl State {
    fn mark_idle(&mut self, address: Option<IpAddr>, eviction: &Arc<Notify>) -> u64 {
        let idle_key = self.next;
        self.next += 1;
        let eviction = eviction.clone();
        self.idle
            .insert(idle_key, IdleConnection { address, eviction });
        if let Some(entry) = address.and_then(|address| self.addresses.get_mut(&address)) {
            entry.idle.insert(idle_key);
        }
        idle_key
    }

    fn remove_idle(&mut self, idle_key: u64) -> Option<IdleConnection> {
        let idle = self.idle.remove(&idle_key)?;
        let entry = idle.address;
        if let Some(entry) = entry.and_then(|address| self.addresses.get_mut(&address)) {
            entry.idle.remove(&idle_key);
        }
        Some(idle)
    }

    fn evict(&mut self, idle_key: u64) {
        if let Some(idle) = self.remove_idle(idle_key) {
            idle.eviction.notify_one();
        }
    }
}

/// One connection's slot in the connection limiter. It is released on drop.
#[derive(Debug)]
pub struct Permit {
    limiter: ConnectionLimiter,
    address: Option<IpAddr>,
    /// Once set, the connection no longer counts for `address`.
    is_authenticated: AtomicBool,
    eviction: Arc<Notify>,
    /// Key in the eviction queue while the connection is idle. Shared by the socket and the request
    /// handlers.
    idle_key: Mutex<Option<u64>>,
}

impl Permit {
    /// Returns the limiter that issued this permit.
    pub(super) const fn limiter(&self) -> &ConnectionLimiter {
        &self.limiter
    }

    /// Marks the connection as active, which protects it from eviction.
    pub fn mark_active(&self) {
        let idle_key = self.idle_key().take();
        if let Some(idle_key) = idle_key {
            self.limiter.lock().remove_idle(idle_key);
        }
    }

    /// Marks the connection as idle, which makes it evictable.
    pub fn mark_idle(&self) {
        let mut own = self.idle_key();
        if own.is_none() {
            let address = if self.is_authenticated.load(Ordering::Relaxed) {
                None
            } else {
                self.address
            };
            *own = Some(self.limiter.lock().mark_idle(address, &self.eviction));
        }
    }

    /// Takes the connection out of its address's limit. A proxy or a NAT has many valid clients at one address.
    pub fn mark_authenticated(&self) {
        let idle_key = self.idle_key();
        if self.is_authenticated.swap(true, Ordering::Relaxed) {
            return;
        }
        let Some(address) = self.address else { return };
        let mut state = self.limiter.lock();
        if let Entry::Occupied(mut entry) = state.addresses.entry(address) {
            let counted = entry.get_mut();
            counted.open -= 1;
            if let Some(idle_key) = *idle_key {
                counted.idle.remove(&idle_key);
            }
            if counted.open == 0 {
                entry.remove();
            }
        }
    }

    /// Completes when the connection is evicted.
    pub async fn evicted(&self) {
        self.eviction.notified().await;
    }

    fn idle_key(&self) -> MutexGuard<'_, Option<u64>> {
        self.idle_key.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.mark_active();
        // This releases the address's share.
        self.mark_authenticated();
        self.limiter.lock().open -= 1;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn limiter(connections: usize, per_address: usize) -> ConnectionLimiter {
        ConnectionLimiter::new(ConnectionLimits {
            connections,
            per_address,
            proxies: Vec::new(),
        })
    }

    fn acquire(limiter: &ConnectionLimiter, address: &str) -> Result<Permit, Refusal> {
        limiter.acquire(address.parse().expect("is an address"))
    }

    fn is_evicted(permit: &Permit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[test]
    fn longest_idle_connection_is_evicted_at_the_connection_limit() {
        let limiter = limiter(3, 0);
        let busy = acquire(&limiter, "10.0.0.1").expect("free");
        busy.mark_active();
        let oldest = acquire(&limiter, "10.0.0.2").expect("free");
        let younger = acquire(&limiter, "10.0.0.3").expect("free");
        let next = acquire(&limiter, "10.0.0.4").expect("evicts an idle connection");
        assert!(!is_evicted(&busy) && is_evicted(&oldest) && !is_evicted(&younger));
        // Check that a connection moves to the back of the eviction queue when its request
        // completes.
        busy.mark_idle();
        drop(oldest);
        let _last = acquire(&limiter, "10.0.0.5").expect("evicts an idle connection");
        assert!(is_evicted(&younger) && !is_evicted(&busy) && !is_evicted(&next));
    }

    #[test]
    fn new_tcp_connection_is_refused_at_the_connection_limit_if_no_open_one_is_idle() {
        let limiter = limiter(2, 0);
        let busy: Vec<Permit> = (0..2)
            .map(|_| acquire(&limiter, "10.0.0.1").expect("free"))
            .inspect(Permit::mark_active)
            .collect();
        assert_eq!(acquire(&limiter, "10.0.0.2").err(), Some(Refusal::Full));
        assert!(!busy.iter().any(is_evicted));
        drop(busy);
        assert_eq!(limiter.open(), 0);
        assert!(acquire(&limiter, "10.0.0.2").is_ok());
    }

    #[test]
    fn authenticated_connections_count_only_for_the_node() {
        let limiter = limiter(5, 1);
        let open = || acquire(&limiter, "10.0.0.1").inspect(Permit::mark_active);
        let valid: Vec<_> = (0..3)
            .map(|_| open().inspect(Permit::mark_authenticated).expect("free"))
            .collect();
        let unknown = open().expect("free");
        assert!(open().is_err());
        drop(valid);
        assert!(open().is_err(), "a share is released once");
        drop(unknown);
        assert_eq!(limiter.open(), 0);
        assert!(limiter.lock().addresses.is_empty());
    }

    #[test]
    fn per_address_limit_groups_ipv6_by_prefix_and_exempts_loopback() {
        let limiter = limiter(100, 2);
        let held: Vec<Permit> = ["2001:db8::1", "2001:db8::2"]
            .into_iter()
            .map(|address| acquire(&limiter, address).expect("free"))
            .inspect(Permit::mark_active)
            .collect();
        assert_eq!(
            acquire(&limiter, "2001:db8::3").err(),
            Some(Refusal::Address),
            "the same network"
        );
        let _other = acquire(&limiter, "2001:db8:0:1::3").expect("another network");
        // Check that reaching the per-address limit evicts an idle connection from the same
        // address.
        held[1].mark_idle();
        let _next = acquire(&limiter, "2001:db8::3").expect("evicts an idle connection");
        assert!(is_evicted(&held[1]));
        let local: Vec<_> = (0..9).map(|_| acquire(&limiter, "127.0.0.1")).collect();
        assert!(local.iter().all(Result::is_ok), "loopback is not counted");
    }

    #[test]
    fn new_connection_is_refused_while_too_many_evicted_connections_are_still_open() {
        let limiter = limiter(1, 0);
        let mut held = Vec::new();
        while let Ok(permit) = acquire(&limiter, "10.0.0.1") {
            held.push(permit);
            assert!(held.len() < 1000, "the limiter must refuse eventually");
        }
        assert_eq!(held.len(), 1 + EVICTING_MAX);
        held.clear();
        assert_eq!(limiter.open(), 0);
    }

    #[test]
    fn limit_of_idle_connections_does_not_count_active_ones() {
        let limiter = limiter(100, 0).with_idle_max(2);
        let open = || acquire(&limiter, "10.0.0.1").expect("free");
        let active: Vec<_> = (0..50)
            .map(|_| open())
            .inspect(Permit::mark_active)
            .collect();
        let idle = [open(), open(), open()];
        assert_eq!(idle.each_ref().map(is_evicted), [true, false, false]);
        assert!(!active.iter().any(is_evicted));
    }
}
