//! The network emulator: one thread that routes every packet and applies the active impairments.
//!
//! The thread has real-time priority. `late_max_ms` reports its scheduling delay, and timings are
//! valid only if that is small. Randomness is seeded. A link preserves packet order unless
//! reordering is injected. A tap copies datagrams between nodes and clients to a checker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow};

use super::Host;
use super::impairment::{Effects, Impairment, Pairs};
use super::tun::{self, Tun};
use crate::clock::now_ms;
use crate::wire::packet::{Datagram, MacAddress};

/// Poll timeout, which bounds the delay of a shutdown.
const POLL_TIMEOUT_NS: u64 = 20_000_000;
/// Maximum number of packets read from one device per poll.
const BATCH: usize = 64;
/// Maximum number of captured datagrams queued for `WireChecker`. An overflow makes the check
/// inconclusive.
const TAPPED_MAX: usize = 100_000;
/// Capacity of the delay queue. Further packets are dropped.
const DELAYED_MAX: usize = 200_000;

/// The emulator's packet counters.
#[derive(Default)]
struct Counters {
    forwarded: AtomicU64,
    cut: AtomicU64,
    lost: AtomicU64,
    queue_full: AtomicU64,
    duplicated: AtomicU64,
    corrupted: AtomicU64,
    reordered: AtomicU64,
    untapped: AtomicU64,
    late_max_ns: AtomicU64,
}

/// A snapshot of the emulator's counters.
#[derive(Clone, Copy, Default, Debug, serde::Serialize)]
pub(crate) struct Stats {
    /// Packets forwarded.
    pub(crate) forwarded: u64,
    /// Packets dropped on a cut link.
    pub(crate) cut: u64,
    pub(crate) lost: u64,
    /// Packets dropped because a queue was full.
    pub(crate) queue_full: u64,
    pub(crate) duplicated: u64,
    pub(crate) corrupted: u64,
    pub(crate) reordered: u64,
    /// Datagrams not copied to `WireChecker`, because the capture queue was full.
    pub(crate) untapped: u64,
    /// Maximum time by which a packet was delivered later than scheduled, since the counters were
    /// last read.
    pub(crate) late_max_ms: f64,
}

/// State shared by the emulator thread and the fault injector. The thread locks `effects` only when
/// `version` has changed.
struct Shared {
    effects: Mutex<Effects>,
    version: AtomicU64,
    stop: AtomicBool,
    counters: Counters,
    tap: Mutex<Option<SyncSender<Datagram>>>,
}

/// A running emulator, stopped on drop.
pub(crate) struct Emulator {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// Removes an impairment on drop.
pub(crate) struct ImpairmentGuard {
    shared: Arc<Shared>,
    number: u64,
}

impl Drop for ImpairmentGuard {
    fn drop(&mut self) {
        let mut effects = self.shared.effects.lock().expect("lock is not poisoned");
        effects.remove(self.number);
        self.shared.version.fetch_add(1, Ordering::Release);
    }
}

/// Handle for injecting network faults.
#[derive(Clone)]
pub(crate) struct Control(Arc<Shared>);

impl Control {
    /// Applies an impairment to `pairs` until the returned guard is dropped.
    pub(crate) fn impair(&self, pairs: Pairs, impairment: Impairment) -> ImpairmentGuard {
        let mut effects = self.0.effects.lock().expect("lock is not poisoned");
        let number = effects.add(pairs, impairment);
        self.0.version.fetch_add(1, Ordering::Release);
        ImpairmentGuard {
            shared: self.0.clone(),
            number,
        }
    }

    /// Returns true if no link has an active impairment.
    pub(crate) fn is_fault_free(&self) -> bool {
        self.0
            .effects
            .lock()
            .expect("lock is not poisoned")
            .is_empty()
    }

    /// Returns the packet counters and resets `late_max_ms`.
    pub(crate) fn stats(&self) -> Stats {
        let counters = &self.0.counters;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            forwarded: read(&counters.forwarded),
            cut: read(&counters.cut),
            lost: read(&counters.lost),
            queue_full: read(&counters.queue_full),
            duplicated: read(&counters.duplicated),
            corrupted: read(&counters.corrupted),
            reordered: read(&counters.reordered),
            untapped: read(&counters.untapped),
            late_max_ms: counters.late_max_ns.swap(0, Ordering::Relaxed) as f64 / 1e6,
        }
    }

    /// Starts copying UDP datagrams between nodes and clients to the returned channel.
    pub(crate) fn tap(&self) -> Receiver<Datagram> {
        let (sender, receiver) = sync_channel(TAPPED_MAX);
        *self.0.tap.lock().expect("lock is not poisoned") = Some(sender);
        self.0.version.fetch_add(1, Ordering::Release);
        receiver
    }

    /// Stops copying datagrams to the channel from `tap`, and closes that channel.
    pub(crate) fn untap(&self) {
        *self.0.tap.lock().expect("lock is not poisoned") = None;
        self.0.version.fetch_add(1, Ordering::Release);
    }
}

impl Emulator {
    /// Opens a TUN device with the given hosts in each namespace, and starts routing.
    ///
    /// # Errors
    /// Fails if a device or the thread cannot be created.
    pub(crate) fn start(namespaces: &[(String, Vec<Host>)], seed: u64) -> Result<Self> {
        let shared = Arc::new(Shared {
            effects: Mutex::default(),
            version: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            counters: Counters::default(),
            tap: Mutex::new(None),
        });
        let own = shared.clone();
        let namespaces = namespaces.to_vec();
        let (started, has_started) = sync_channel(1);
        // Open the devices on the new thread, because opening switches the thread's namespace.
        let thread = std::thread::Builder::new()
            .name("emulator".to_owned())
            .spawn(move || match Router::new(&namespaces, seed, own) {
                Ok(mut router) => {
                    let _ = started.send(Ok(tun::set_realtime_priority()));
                    router.run();
                }
                Err(failure) => drop(started.send(Err(failure))),
            })?;
        let is_realtime = has_started
            .recv()
            .map_err(|_| anyhow!("the emulator's thread panicked"))?
            .context("the emulator")?;
        if !is_realtime {
            crate::print_line(
                "the emulator has no real-time priority: timing on a busy machine is rough",
            );
        }
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Returns a handle for injecting faults.
    pub(crate) fn control(&self) -> Control {
        Control(self.shared.clone())
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// State of an impaired directed link.
#[derive(Clone, Copy, Default)]
struct Link {
    impairment: Impairment,
    /// Time at which the rate limiter's queue is empty.
    free_at: u64,
    /// Delivery time of the last in-order packet.
    last_due: u64,
}

/// A delayed packet: due time, sequence number, device index and buffer slot.
type Delayed = Reverse<(u64, u64, usize, usize)>;

struct Router {
    shared: Arc<Shared>,
    tuns: Vec<Tun>,
    /// Index of each host's TUN device, by the last octet of the host's address.
    device: [Option<u8>; 256],
    links: BTreeMap<(Host, Host), Link>,
    version: u64,
    tap: Option<SyncSender<Datagram>>,
    rng: Rng,
    delayed: BinaryHeap<Delayed>,
    sequence: u64,
    packets: Vec<Vec<u8>>,
    free: Vec<usize>,
}

impl Router {
    fn new(namespaces: &[(String, Vec<Host>)], seed: u64, shared: Arc<Shared>) -> Result<Self> {
        let mut device = [None; 256];
        let mut tuns = Vec::new();
        for (index, (namespace, hosts)) in namespaces.iter().enumerate() {
            let addresses: Vec<Ipv4Addr> = hosts.iter().map(|host| host.address()).collect();
            tuns.push(Tun::open(namespace, &addresses)?);
            for host in hosts {
                device[usize::from(host.0)] = Some(u8::try_from(index)?);
            }
        }
        Ok(Self {
            shared,
            tuns,
            device,
            links: BTreeMap::new(),
            version: 0,
            tap: None,
            rng: Rng(seed),
            delayed: BinaryHeap::new(),
            sequence: 0,
            packets: Vec::new(),
            free: Vec::new(),
        })
    }

    fn run(&mut self) {
        let mut polled: Vec<libc::pollfd> = self
            .tuns
            .iter()
            .map(|tun| libc::pollfd {
                fd: tun.fd(),
                events: libc::POLLIN,
                revents: 0,
            })
            .collect();
        let mut buffer = [0_u8; 2048];
        while !self.shared.stop.load(Ordering::Acquire) {
            self.deliver_due(now_ns());
            let next = self.delayed.peek().map(|Reverse((due, ..))| *due);
            let wait = next.map_or(POLL_TIMEOUT_NS, |due| {
                due.saturating_sub(now_ns()).min(POLL_TIMEOUT_NS)
            });
            tun::wait(&mut polled, wait);
            self.refresh();
            for (index, poll) in polled.iter_mut().enumerate() {
                if poll.revents & libc::POLLIN == 0 {
                    continue;
                }
                for _ in 0..BATCH {
                    let Some(length) = self.tuns[index].read(&mut buffer) else {
                        break;
                    };
                    self.route(&mut buffer[..length]);
                }
            }
        }
    }

    /// Reloads the link impairments and the capture channel if they have changed.
    fn refresh(&mut self) {
        let version = self.shared.version.load(Ordering::Acquire);
        if version == self.version {
            return;
        }
        self.version = version;
        let effects = self.shared.effects.lock().expect("lock is not poisoned");
        let wanted = effects.links();
        drop(effects);
        self.links.retain(|pair, _| wanted.contains_key(pair));
        for (pair, impairment) in wanted {
            self.links.entry(pair).or_default().impairment = impairment;
        }
        self.tap
            .clone_from(&self.shared.tap.lock().expect("lock is not poisoned"));
    }

    fn deliver_due(&mut self, now: u64) {
        while let Some(Reverse((due, _, device, slot))) = self.delayed.peek().copied() {
            if due > now {
                return;
            }
            self.delayed.pop();
            let late = &self.shared.counters.late_max_ns;
            late.fetch_max(now - due, Ordering::Relaxed);
            self.tuns[device].write(&self.packets[slot]);
            self.free.push(slot);
        }
    }

    /// Routes one packet and applies its link's impairment.
    fn route(&mut self, packet: &mut [u8]) {
        let Some((from, to)) = hosts(packet) else {
            return;
        };
        let Some(device) = self.device[usize::from(to.0)].map(usize::from) else {
            return;
        };
        let counters = &self.shared.counters;
        let count = |counter: &AtomicU64| counter.fetch_add(1, Ordering::Relaxed);
        let known = self.links.get(&(from, to));
        if !known.is_some_and(|link| link.impairment.cut) {
            // Capture the packet before it is dropped or corrupted, so that `WireChecker` sees it
            // as sent.
            self.copy(from, to, packet);
        }
        let Some(link) = self.links.get_mut(&(from, to)) else {
            count(&counters.forwarded);
            self.tuns[device].write(packet);
            return;
        };
        let fault = link.impairment;
        if fault.cut {
            count(&counters.cut);
            return;
        }
        if self.rng.hits(fault.loss) {
            count(&counters.lost);
            return;
        }
        let now = now_ns();
        let mut due = now;
        if fault.rate_bps > 0 {
            let backlog_ns = u128::from(link.free_at.saturating_sub(now));
            let backlog_bytes = backlog_ns * u128::from(fault.rate_bps) / 8_000_000_000;
            if backlog_bytes > u128::from(fault.queue_bytes) {
                count(&counters.queue_full);
                return;
            }
            let takes = packet.len() as u64 * 8_000_000_000 / fault.rate_bps;
            link.free_at = link.free_at.max(now) + takes;
            due = link.free_at;
        }
        due += fault.delay_ns;
        if fault.jitter_ns > 0 {
            let shift = self.rng.approximate_normal() * fault.jitter_ns as f64;
            due = due.saturating_add_signed(shift as i64).max(now);
        }
        if self.rng.hits(fault.reorder) {
            count(&counters.reordered);
            due = now;
        } else {
            due = due.max(link.last_due);
            link.last_due = due;
        }
        if self.rng.hits(fault.corrupt) && packet.len() > 28 {
            count(&counters.corrupted);
            let at = 28 + self.rng.below(packet.len() as u64 - 28) as usize;
            packet[at] ^= 1 << self.rng.below(8);
        }
        let copies = if self.rng.hits(fault.duplicate) {
            count(&counters.duplicated);
            2
        } else {
            1
        };
        count(&counters.forwarded);
        for _ in 0..copies {
            self.schedule(due, device, packet);
        }
    }

    fn schedule(&mut self, due: u64, device: usize, packet: &[u8]) {
        if self.delayed.len() >= DELAYED_MAX {
            self.shared
                .counters
                .queue_full
                .fetch_add(1, Ordering::Relaxed);
            return;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.packets.push(Vec::new());
            self.packets.len() - 1
        });
        self.packets[slot].clear();
        self.packets[slot].extend_from_slice(packet);
        self.sequence += 1;
        self.delayed
            .push(Reverse((due, self.sequence, device, slot)));
    }

    /// Copies a UDP datagram between a node and a client to the capture channel. Skips clients that
    /// share an IP address.
    fn copy(&self, from: Host, to: Host, packet: &[u8]) {
        let Some(tap) = &self.tap else {
            return;
        };
        let node = match (from.is_dedicated_client(), to.is_dedicated_client()) {
            (true, false) => to,
            (false, true) => from,
            _ => return,
        };
        if let Some(datagram) = datagram(packet, node)
            && tap.try_send(datagram).is_err()
        {
            self.shared
                .counters
                .untapped
                .fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns the source and destination of an IPv4 packet within 10.79.0.0/24.
fn hosts(packet: &[u8]) -> Option<(Host, Host)> {
    let ours = |at: usize| {
        packet
            .get(at..at + 4)
            .filter(|bytes| bytes[..3] == [10, 79, 0])
    };
    (packet.first()? >> 4 == 4).then_some(())?;
    Some((Host(ours(12)?[3]), Host(ours(16)?[3])))
}

fn datagram(packet: &[u8], node: Host) -> Option<Datagram> {
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    const SYN_AND_ACK: u8 = 0x12;
    const SYN: u8 = 0x02;
    let header = usize::from(packet[0] & 15) * 4;
    let segment = packet.get(header..)?;
    let is_syn = packet[9] == TCP && segment.get(13)? & SYN_AND_ACK == SYN;
    let payload = match packet[9] {
        UDP => segment.get(8..)?,
        _ if is_syn => &[],
        _ => return None,
    };
    let address =
        |at: usize| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]);
    let number = |at: usize| u16::from_be_bytes([segment[at], segment[at + 1]]);
    Some(Datagram {
        at: now_ms() / 1e3,
        mac: MacAddress([2, 0, 0, 0, 0, node.0]),
        from: SocketAddrV4::new(address(12), number(0)),
        to: SocketAddrV4::new(address(16), number(2)),
        length: payload.len(),
        payload: payload.to_vec(),
        is_syn,
    })
}

fn now_ns() -> u64 {
    (now_ms() * 1e6) as u64
}

/// A seeded random generator (SplitMix64).
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    /// Returns the next random number.
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..limit`. `limit` must not be 0.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Returns a uniform number in `0.0..1.0`.
    pub(crate) fn uniform(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns true with the given probability.
    pub(crate) fn hits(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.uniform() < probability
    }

    /// Returns a random number in `-1.0..1.0` with an approximately normal distribution.
    fn approximate_normal(&mut self) -> f64 {
        (self.uniform() + self.uniform() + self.uniform() + self.uniform() - 2.0) / 2.0
    }

    /// Returns a random element.
    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_emulator_ignores_packets_addressed_outside_its_subnet() {
        let mut packet = vec![0; 40];
        packet[0] = 0x45;
        packet[9] = 17;
        packet[12..16].copy_from_slice(&[10, 79, 0, 1]);
        packet[16..20].copy_from_slice(&[10, 79, 0, 101]);
        packet[20..28].copy_from_slice(&[0x1e, 0xca, 0, 80, 0, 20, 0, 0]);
        assert_eq!(hosts(&packet), Some((Host(1), Host(101))));
        let datagram = datagram(&packet, Host(1)).expect("UDP");
        assert_eq!(datagram.from.to_string(), "10.79.0.1:7882");
        assert_eq!((datagram.to.port(), datagram.length), (80, 12));
        packet[17] = 80;
        assert_eq!(hosts(&packet), None);
        assert_eq!(hosts(&packet[..15]), None);
    }

    #[test]
    fn rng_is_deterministic_for_a_seed() {
        let draw = |seed| {
            let mut rng = Rng(seed);
            (0..100).map(|_| rng.next()).collect::<Vec<_>>()
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        let mut rng = Rng(3);
        let hits = (0..10_000).filter(|_| rng.hits(0.05)).count();
        assert!((400..600).contains(&hits), "{hits}");
    }
}
