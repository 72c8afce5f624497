//! Counts the connections of a port, in all and per address, and decides which one makes room.
//!
//! [`super::Port`] takes a [`Place`] for each connection that it accepts. A connection without a request
//! waits; when all places are taken, the one that has waited longest closes for the next client. So idle
//! connections never lock clients out.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::network::Network;

/// Connections that may be closing to make room, besides those that are open.
const LEAVING_MAX: usize = 64;

/// Bounds of a port.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// Connections at once.
    pub connections: usize,
    /// Those of one address; 0: no limit.
    pub per_address: usize,
    /// Addresses that are not counted one by one, besides loopback.
    pub proxies: Vec<Network>,
}

/// Why a connection is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// All places are taken by clients with a request.
    Full,
    /// All places of its address are.
    Address,
}

impl Refusal {
    /// Its name in the metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Full => "connections",
            Self::Address => "connections_per_address",
        }
    }
}

/// The places of a port. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Places {
    bounds: Arc<Bounds>,
    /// Shared by the port and all its connections; held for a few map operations at both ends of a
    /// connection and of a request.
    state: Arc<Mutex<State>>,
}

#[derive(Default, Debug)]
struct State {
    open: usize,
    /// Only those that are counted.
    addresses: HashMap<IpAddr, Address>,
    /// Connections without a request, by when they began to wait.
    waiting: BTreeMap<u64, Waiting>,
    next: u64,
}

#[derive(Default, Debug)]
struct Address {
    open: usize,
    waiting: BTreeSet<u64>,
}

#[derive(Debug)]
struct Waiting {
    address: Option<IpAddr>,
    leave: Arc<Notify>,
}

impl Places {
    /// All places are free.
    #[must_use]
    pub fn new(bounds: Bounds) -> Self {
        Self {
            bounds: Arc::new(bounds),
            state: Arc::default(),
        }
    }

    /// A place for a new connection, which waits for its first request.
    ///
    /// # Errors
    /// All places are taken by connections with a request.
    pub fn enter(&self, address: IpAddr) -> Result<Place, Refusal> {
        let address = self.counted(address);
        let mut state = self.lock();
        if let Some(known) = address.and_then(|address| state.addresses.get(&address)) {
            let most = self.bounds.per_address;
            if known.open >= most {
                let oldest = known.waiting.first().copied();
                let may_leave = known.open < most + LEAVING_MAX;
                let oldest = oldest.filter(|_| may_leave).ok_or(Refusal::Address)?;
                state.dismiss(oldest);
            }
        }
        if state.open >= self.bounds.connections {
            let oldest = state.waiting.keys().next().copied();
            let may_leave = state.open < self.bounds.connections + LEAVING_MAX;
            let oldest = oldest.filter(|_| may_leave).ok_or(Refusal::Full)?;
            state.dismiss(oldest);
        }
        state.open += 1;
        if let Some(address) = address {
            state.addresses.entry(address).or_default().open += 1;
        }
        let leave = Arc::new(Notify::new());
        let turn = state.wait(address, &leave);
        drop(state);
        Ok(Place {
            places: self.clone(),
            address,
            leave,
            turn: Mutex::new(Some(turn)),
        })
    }

    /// Connections that are open now.
    #[must_use]
    pub fn open(&self) -> usize {
        self.lock().open
    }

    /// Those of them that have no request at present.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.lock().waiting.len()
    }

    /// The address under which connections are counted; `None` if they are not.
    fn counted(&self, address: IpAddr) -> Option<IpAddr> {
        let address = address.to_canonical();
        let is_exempt = self.bounds.per_address == 0
            || address.is_loopback()
            || self.bounds.proxies.iter().any(|net| net.contains(address));
        (!is_exempt).then(|| host_of(address))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The address under which a host is counted. One host can use all addresses of its /64 network.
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
    fn wait(&mut self, address: Option<IpAddr>, leave: &Arc<Notify>) -> u64 {
        let turn = self.next;
        self.next += 1;
        let leave = leave.clone();
        self.waiting.insert(turn, Waiting { address, leave });
        if let Some(known) = address.and_then(|address| self.addresses.get_mut(&address)) {
            known.waiting.insert(turn);
        }
        turn
    }

    fn stop_waiting(&mut self, turn: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&turn)?;
        let known = waiting.address;
        if let Some(known) = known.and_then(|address| self.addresses.get_mut(&address)) {
            known.waiting.remove(&turn);
        }
        Some(waiting)
    }

    fn dismiss(&mut self, turn: u64) {
        if let Some(waiting) = self.stop_waiting(turn) {
            waiting.leave.notify_one();
        }
    }
}

/// One connection's place; free again when dropped.
#[derive(Debug)]
pub struct Place {
    places: Places,
    address: Option<IpAddr>,
    leave: Arc<Notify>,
    /// Its turn to make room while it waits. Shared by the connection's socket and its requests.
    turn: Mutex<Option<u64>>,
}

impl Place {
    /// The places that it is one of.
    pub(super) const fn among(&self) -> &Places {
        &self.places
    }

    /// The connection has a request: it keeps its place.
    pub fn keep(&self) {
        let turn = self.turn().take();
        if let Some(turn) = turn {
            self.places.lock().stop_waiting(turn);
        }
    }

    /// The connection waits for its next request.
    pub fn wait(&self) {
        let mut own = self.turn();
        if own.is_none() {
            *own = Some(self.places.lock().wait(self.address, &self.leave));
        }
    }

    /// Returns when the connection has to make room.
    pub async fn dismissed(&self) {
        self.leave.notified().await;
    }

    fn turn(&self) -> MutexGuard<'_, Option<u64>> {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.keep();
        let mut state = self.places.lock();
        state.open -= 1;
        let Some(address) = self.address else { return };
        if let Some(known) = state.addresses.get_mut(&address) {
            known.open -= 1;
            if known.open == 0 {
                state.addresses.remove(&address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn places(connections: usize, per_address: usize) -> Places {
        Places::new(Bounds {
            connections,
            per_address,
            proxies: Vec::new(),
        })
    }

    fn enter(places: &Places, address: &str) -> Result<Place, Refusal> {
        places.enter(address.parse().expect("is an address"))
    }

    fn is_dismissed(place: &Place) -> bool {
        place.dismissed().now_or_never().is_some()
    }

    #[test]
    fn the_longest_waiting_connection_makes_room() {
        let places = places(3, 0);
        let busy = enter(&places, "10.0.0.1").expect("free");
        busy.keep();
        let oldest = enter(&places, "10.0.0.2").expect("free");
        let younger = enter(&places, "10.0.0.3").expect("free");
        let next = enter(&places, "10.0.0.4").expect("room is made");
        assert!(!is_dismissed(&busy) && is_dismissed(&oldest) && !is_dismissed(&younger));
        // A request that is over makes it the youngest.
        busy.wait();
        drop(oldest);
        let _last = enter(&places, "10.0.0.5").expect("room is made");
        assert!(is_dismissed(&younger) && !is_dismissed(&busy) && !is_dismissed(&next));
    }

    #[test]
    fn clients_with_requests_keep_their_places() {
        let places = places(2, 0);
        let busy: Vec<Place> = (0..2)
            .map(|_| enter(&places, "10.0.0.1").expect("free"))
            .inspect(Place::keep)
            .collect();
        assert_eq!(enter(&places, "10.0.0.2").err(), Some(Refusal::Full));
        assert!(!busy.iter().any(is_dismissed));
        drop(busy);
        assert_eq!(places.open(), 0);
        assert!(enter(&places, "10.0.0.2").is_ok());
    }

    #[test]
    fn one_address_has_its_share() {
        let places = places(100, 2);
        let held: Vec<Place> = ["2001:db8::1", "2001:db8::2"]
            .into_iter()
            .map(|address| enter(&places, address).expect("free"))
            .inspect(Place::keep)
            .collect();
        assert_eq!(
            enter(&places, "2001:db8::3").err(),
            Some(Refusal::Address),
            "the same network"
        );
        let _other = enter(&places, "2001:db8:0:1::3").expect("another network");
        // Idle connections make room within their address.
        held[1].wait();
        let _next = enter(&places, "2001:db8::3").expect("room is made");
        assert!(is_dismissed(&held[1]));
        let local: Vec<_> = (0..9).map(|_| enter(&places, "127.0.0.1")).collect();
        assert!(local.iter().all(Result::is_ok), "loopback is not counted");
    }

    #[test]
    fn room_is_made_only_as_fast_as_connections_close() {
        let places = places(1, 0);
        let mut held = Vec::new();
        while let Ok(place) = enter(&places, "10.0.0.1") {
            held.push(place);
            assert!(held.len() < 1000, "there is an end");
        }
        assert_eq!(held.len(), 1 + LEAVING_MAX);
        held.clear();
        assert_eq!(places.open(), 0);
    }
}
