//! A shard: one thread with one UDP port, its clients' connections and one media engine.
//!
//! Sessions and the reconciler send commands through a [`ShardHandle`]. Peer events go to the
//! session's inbox, and other events to the node. The thread owns the engine, so no packet waits
//! for a lock.
//!
//! After a panic, a new engine reuses the socket and the reconciler restores the relays. Clients
//! resume from their checkpoints, as after a node failure. Only the client whose packet caused the
//! panic must rejoin.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use flotilla_control::liveness::lease::Lease;
use flotilla_media::command::{Channel, Command};
use flotilla_media::engine::{Engine, EngineConfig, EngineStats};
use flotilla_media::event::Event;
use flotilla_media::path::{ConnectionId, Local, Path, PathKind};
use flotilla_media::peer::ice::Candidate;
use flotilla_media::takeover::snapshot::ConnectionSnapshot;
use flotilla_model::id::{NodeId, ParticipantSid, TrackSid};
use flotilla_net::priority;
use flotilla_net::udp::{Socket, Waker};
use flotilla_signal::media::Target;
use rand::RngCore as _;
use tokio::sync::{mpsc, oneshot};
use tracing::{error, info};

use crate::inbox::{Inbox, Message};
use crate::peers::{self, SessionKey};
use crate::telemetry::Metrics;
use crate::telemetry::media::Exported;

pub mod closed;
pub mod connection;
mod connections;
mod fenced;
pub mod paths;
mod reports;
pub mod turn;

use connection::Connection;
use connections::Connections;
use fenced::{Lapsed, STOPPED, lateness};
use reports::Reports;

/// Capacity of the command queue. When it is full, senders wait and lossy data is dropped.
const ORDERS_MAX: usize = 16 * 1024;
/// Capacity of the node-wide event queue. Overflow drops new events, which are periodic or
/// informational.
const EVENTS_MAX: usize = 4 * 1024;
/// Capacity of the queue of datagrams from the TURN port. Overflow drops new datagrams.
const TURN_DATAGRAMS_MAX: usize = 4 * 1024;
/// Maximum number of commands handled between socket polls.
const ORDERS_PER_TURN: usize = 512;
/// Time budget for commands between socket polls. Answering a large SDP offer takes a millisecond.
/// A higher value delays media while many clients join.
const ORDERS_TIME: Duration = Duration::from_millis(2);
/// Time budget for TCP and TURN connections between UDP polls. One read can yield thousands of
/// frames.
const CONNECTIONS_TIME: Duration = Duration::from_millis(1);
/// Queued datagrams from which the shard waits for the rest of a video frame, to batch its packets
/// per receiver. Fewer are sent at once.
const GATHER_MIN: usize = 48;
/// Time to wait for the rest of a video frame. Chromium sends a frame's packets within 0.3 ms.
const GATHER: Duration = Duration::from_micros(500);
/// Maximum queuing delay between the engine and the socket.
const WINDOW: Duration = Duration::from_millis(2);

/// A command for a shard thread.
pub enum Order {
    /// Passes a command to the media engine.
    Engine(Command),
    /// Registers the inbox that receives a session's peer events.
    Attach(SessionKey, ParticipantSid, Inbox),
    /// Transfers a client's TCP or TURN connection to this shard.
    Connection(Box<Connection>),
    /// Queries whether a peer of this shard has this ICE ufrag.
    HasUfrag(String, oneshot::Sender<bool>),
    /// Unregisters a session and closes its peers.
    Detach(SessionKey),
    /// Closes a session's connections and proxies their paths for the new home. Replies with their snapshots.
    StartProxy(
        SessionKey,
        NodeId,
        oneshot::Sender<Vec<(Target, ConnectionSnapshot)>>,
    ),
    /// Adds a socket for another local address.
    Open(Box<Socket>),
    /// Closes the socket of a floating IP that moves to another node.
    Close(Local),
    /// Updates the media metrics and responds with a view of the engine.
    Inspect(oneshot::Sender<ShardView>),
    /// Stops the thread.
    Stop,
    /// Makes the engine panic.
    #[cfg(test)]
    Panic,
}

/// Events that concern no single session.
#[derive(Debug)]
pub enum ShardEvent {
    /// Audio levels of locally published tracks.
    AudioLevels(Vec<(TrackSid, f32)>),
    /// A relay began to carry packets.
    RelayStarted {
        /// The relayed track.
        track: TrackSid,
        /// The sending node.
        from: NodeId,
    },
    /// The engine was replaced, so the reconciler must configure it again.
    Restarted {
        /// Index of the shard.
        shard: usize,
    },
}

/// A snapshot of a shard's statistics and client paths.
#[derive(Clone, Debug, Default)]
pub struct ShardView {
    /// The engine's states and counters.
    pub stats: EngineStats,
    /// The path of each peer connection that is up.
    pub paths: Vec<(ParticipantSid, Path)>,
}

/// Sends commands to one shard. Cheap to clone.
#[derive(Clone)]
pub struct ShardHandle {
    orders: mpsc::Sender<Order>,
    datagrams: mpsc::Sender<(ConnectionId, Vec<u8>)>,
    waker: Waker,
    /// Index of the shard on this node.
    pub index: usize,
    /// The socket's address.
    pub address: SocketAddr,
}

impl ShardHandle {
    /// Queues a command, waiting for capacity. Commands to a stopped shard are dropped.
    pub async fn send(&self, order: Order) {
        let _ = self.orders.send(order).await;
        self.waker.wake();
    }

    /// Queues an engine command, waiting for capacity.
    pub async fn command(&self, command: Command) {
        self.send(Order::Engine(command)).await;
    }

    /// Queues a command without waiting. Returns false if the queue is full or closed.
    pub fn offer(&self, order: Order) -> bool {
        let taken = self.orders.try_send(order).is_ok();
        self.waker.wake();
        taken
    }

    /// Queues a datagram that the TURN port received for a connection. Returns false if the queue
    /// is full.
    pub fn offer_datagram(&self, connection: ConnectionId, datagram: &[u8]) -> bool {
        let taken = self
            .datagrams
            .try_send((connection, datagram.to_vec()))
            .is_ok();
        self.waker.wake();
        taken
    }

    /// Returns whether a peer of this shard has this ICE ufrag.
    pub async fn has_ufrag(&self, ufrag: &str) -> bool {
        let (answer, has) = oneshot::channel();
        self.send(Order::HasUfrag(ufrag.to_owned(), answer)).await;
        has.await == Ok(true)
    }

    /// Returns the shard's statistics and paths, or `None` if it does not respond within a second.
    pub async fn inspect(&self) -> Option<ShardView> {
        let (answer, view) = oneshot::channel();
        self.send(Order::Inspect(answer)).await;
        tokio::time::timeout(Duration::from_secs(1), view)
            .await
            .ok()?
            .ok()
    }
}

/// All shards of a node.
pub struct Shards {
    lease: Lease,
    handles: Vec<ShardHandle>,
    threads: Vec<JoinHandle<()>>,
    next_key: AtomicU64,
}

impl Shards {
    /// Allocates a key that no other session of this process has.
    pub fn new_session_key(&self) -> SessionKey {
        SessionKey(self.next_key.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts one thread per socket.
    ///
    /// # Errors
    /// Returns the OS error if a thread cannot be started.
    pub fn start(
        sockets: Vec<(Socket, Waker)>,
        engine: &EngineConfig,
        lease: &Lease,
        metrics: &Arc<Metrics>,
    ) -> io::Result<(Self, mpsc::Receiver<ShardEvent>)> {
        let (events, events_out) = mpsc::channel(EVENTS_MAX);
        let mut shards = Self {
            lease: lease.clone(),
            handles: Vec::new(),
            threads: Vec::new(),
            next_key: AtomicU64::new(1),
        };
        for (index, (socket, waker)) in sockets.into_iter().enumerate() {
            let (orders, orders_out) = mpsc::channel(ORDERS_MAX);
            let address = socket.local_address()?;
            let mut config = engine.clone();
            config.shard = index as u16;
            for candidate in &mut config.candidates {
                if let Candidate::Udp(candidate) = candidate {
                    candidate.set_port(address.port());
                }
            }
            let (datagrams, datagrams_out) = mpsc::channel(TURN_DATAGRAMS_MAX);
            let connections =
                Connections::new((config.node, index), datagrams_out, metrics.clone())?;
            let shard = Shard {
                index,
                reports: Reports::open(&socket),
                socket,
                beside: Vec::new(),
                connections,
                orders: orders_out,
                events: events.clone(),
                sessions: HashMap::new(),
                config,
                metrics: metrics.clone(),
                exported: Exported::default(),
                queued_since: None,
                lease: lease.clone(),
                lapsed: None,
                turned: Instant::now(),
                handling: None,
            };
            let thread = std::thread::Builder::new()
                .name(format!("shard-{index}"))
                .spawn(move || {
                    priority::raise_priority();
                    shard.run();
                })?;
            shards.threads.push(thread);
            shards.handles.push(ShardHandle {
                orders,
                datagrams,
                waker,
                index,
                address,
            });
        }
        Ok((shards, events_out))
    }

    /// Returns the shard that hosts a room. The index is the same on every node.
    #[must_use]
    pub fn of_room(&self, room: &str) -> &ShardHandle {
        let hash = flotilla_model::id::fnv1a(room.as_bytes());
        &self.handles[(hash % self.handles.len() as u64) as usize]
    }

    /// Returns the lease that shards check before sending.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns the handles of all shards, by index.
    #[must_use]
    pub fn handles(&self) -> &[ShardHandle] {
        &self.handles
    }

    /// Stops and joins all shard threads.
    pub async fn stop(self) {
        for handle in &self.handles {
            handle.send(Order::Stop).await;
        }
        let threads = self.threads;
        let _ = tokio::task::spawn_blocking(move || {
            for thread in threads {
                let _ = thread.join();
            }
        })
        .await;
    }
}

struct Shard {
    index: usize,
    socket: Socket,
    reports: Option<Reports>,
    /// Sockets for the host's additional addresses and for floating IPs.
    beside: Vec<Socket>,
    connections: Connections,
    orders: mpsc::Receiver<Order>,
    events: mpsc::Sender<ShardEvent>,
    sessions: HashMap<SessionKey, (ParticipantSid, Inbox)>,
    config: EngineConfig,
    metrics: Arc<Metrics>,
    exported: Exported,
    /// When the oldest unsent datagram was queued.
    queued_since: Option<Instant>,
    lease: Lease,
    lapsed: Option<Lapsed>,
    /// Start of the current event loop iteration.
    turned: Instant,
    /// Source of the datagram being processed, for attributing a panic.
    handling: Option<Path>,
}

impl Shard {
    fn run(mut self) {
        let span = tracing::info_span!("shard", shard = self.index);
        let _entered = span.enter();
        // Start at a random counter, so that even a key derived twice repeats no nonce. Using the
        // lowest quarter of the range rules out overflow.
        let (first_counter, started) = (rand::random::<u64>() >> 2, Instant::now());
        loop {
            rand::rng().fill_bytes(&mut self.config.seed);
            let age = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.config.counters_from = first_counter.saturating_add(age);
            let mut engine = Engine::new(Instant::now(), self.config.clone());
            self.queued_since = None;
            let result = std::panic::catch_unwind(AssertUnwindSafe(|| self.turns(&mut engine)));
            match result {
                Ok(Ok(())) => return,
                Ok(Err(error)) => {
                    error!(%error, "the media socket failed; opening the engine again");
                    std::thread::sleep(Duration::from_millis(100));
                }
                Err(_) => {
                    error!("the media engine panicked; its sessions resume on a new one");
                    self.metrics.shard_panics.inc();
                }
            }
            self.metrics
                .media
                .observe(&mut self.exported, &EngineStats::default());
            let cause = self.handling.take().and_then(|from| engine.peer_at(from));
            self.restarted(cause.map(SessionKey::of));
        }
    }

    /// Notifies the sessions and the node that the engine was replaced. `cause` is the session
    /// whose packet caused the failure.
    fn restarted(&mut self, cause: Option<SessionKey>) {
        self.connections.close_all();
        for (session, (_, inbox)) in self.sessions.drain() {
            let is_cause = cause == Some(session);
            inbox.deliver(Message::EngineLost { is_cause });
        }
        let shard = self.index;
        let events = self.events.clone();
        // Unlike other events, `Restarted` must not be dropped, so block if the queue is full.
        if events
            .blocking_send(ShardEvent::Restarted { shard })
            .is_err()
        {
            info!("shard event channel closed");
        }
    }

    fn turns(&mut self, engine: &mut Engine) -> io::Result<()> {
        loop {
            let wait = self.wait_time(engine);
            self.socket.watch_connections(self.connections.descriptor());
            // Without a lease, each report tells that its client is still served here.
            let reports = self.reports.as_ref();
            let watched = reports
                .filter(|reports| self.lapsed.is_some() || reports.pace.is_in_haste(self.turned));
            self.socket
                .watch_reports(watched.map(|reports| &reports.socket));
            self.socket.wait(&self.beside, wait)?;
            let now = Instant::now();
            self.check_lease(now, lateness(self.turned, wait, now));
            if !self.take_orders(now, engine) {
                return Ok(());
            }
            self.take_datagrams(now, engine)?;
            if engine.deadline().is_some_and(|deadline| deadline <= now) {
                engine.handle_timeout(now);
            }
            self.connections.handle_timeout(now, engine);
            let has_media = engine.has_media_waiting();
            if self.flush_if_due(now, engine) && has_media && engine.is_near_tick(now) {
                self.tick_early(engine)?;
            }
            self.give_events(engine);
        }
    }

    /// Does the periodic work right after a frame: waking up for it would cost more than the work.
    fn tick_early(&mut self, engine: &mut Engine) -> io::Result<()> {
        // Sender reports carry this time, and the frame has taken a while.
        let now = Instant::now();
        self.take_reports(now, engine, true)?;
        engine.tick_early(now);
        self.flush(engine);
        Ok(())
    }

    fn wait_time(&self, engine: &Engine) -> Option<Duration> {
        let gather = self.queued_since.map(|since| since + GATHER);
        let wake = [
            engine.deadline(),
            gather,
            self.reports
                .as_ref()
                .and_then(|reports| reports.pace.deadline()),
            self.connections.deadline(self.turned),
        ]
        .into_iter()
        .flatten()
        .min();
        wake.map(|wake| wake.saturating_duration_since(Instant::now()))
    }

    /// Returns `false` when the shard is to stop.
    fn take_orders(&mut self, now: Instant, engine: &mut Engine) -> bool {
        for _ in 0..ORDERS_PER_TURN {
            match self.orders.try_recv() {
                Ok(Order::Engine(command)) => {
                    engine.handle_command(now, command);
                    self.send_if_nearly_full(engine);
                    if now.elapsed() > ORDERS_TIME {
                        break;
                    }
                }
                Ok(Order::Attach(session, sid, inbox)) => {
                    self.sessions.insert(session, (sid, inbox));
                }
                Ok(Order::Connection(connection)) => self.connections.add(now, connection),
                Ok(Order::HasUfrag(ufrag, answer)) => _ = answer.send(engine.has_ufrag(&ufrag)),
                Ok(Order::Detach(session)) => {
                    self.sessions.remove(&session);
                    for peer in session.peers() {
                        engine.handle_command(now, Command::ClosePeer { peer });
                    }
                }
                Ok(Order::StartProxy(session, to, answer)) => {
                    // Queued datagrams must leave before the new home sends. Pending events belong to the local session.
                    self.flush(engine);
                    self.give_events(engine);
                    let was_cut_off = !self.lease.holds(now);
                    let peers = session.peers().into_iter();
                    let proxied = peers.filter_map(|peer| {
                        let proxied = engine.start_proxy(now, peer, to, was_cut_off);
                        let proxied = proxied.inspect_err(|reason| {
                            info!(peer = peer.0, reason, "cannot proxy a path");
                        });
                        Some((peers::target(peer), proxied.ok()?))
                    });
                    let proxied = proxied.collect();
                    // The client hears that its last messages arrived.
                    self.flush(engine);
                    let _ = answer.send(proxied);
                }
                Ok(Order::Open(socket)) => {
                    self.beside.retain(|known| known.local() != socket.local());
                    self.beside.push(*socket);
                }
                Ok(Order::Close(local)) => self.beside.retain(|known| known.local() != local),
                #[cfg(test)]
                Ok(Order::Panic) => panic!("as a test asked"),
                Ok(Order::Inspect(answer)) => {
                    let paths = engine.paths().filter_map(|(peer, path)| {
                        let (sid, _) = self.sessions.get(&SessionKey::of(peer))?;
                        Some((sid.clone(), path))
                    });
                    let stats = engine.stats(now);
                    self.metrics.media.observe(&mut self.exported, &stats);
                    let _ = answer.send(ShardView {
                        paths: paths.collect(),
                        stats,
                    });
                }
                Ok(Order::Stop) | Err(mpsc::error::TryRecvError::Disconnected) => {
                    self.flush(engine);
                    self.give_events(engine);
                    return false;
                }
                Err(mpsc::error::TryRecvError::Empty) => return true,
            }
        }
        // More orders wait: look at the socket, then come back without sleeping.
        self.socket.wake_self();
        true
    }

    /// Looked at before anything is received or sent, so that a process that was stopped knows.
    /// `late`: how much later this is than it should be.
    fn check_lease(&mut self, now: Instant, late: Duration) {
        self.turned = now;
        if self.lease.holds(now) {
            self.lapsed = None;
            return;
        }
        self.lapsed
            .get_or_insert_with(|| Lapsed::new(now))
            .turn(now, late);
    }

    fn take_datagrams(&mut self, now: Instant, engine: &mut Engine) -> io::Result<()> {
        // A process that was stopped since its wait has more to read than that has seen.
        let reads_all = self.lapsed.is_some();
        if reads_all || self.socket.saw_connections() {
            self.connections.poll();
        }
        let mut taken = self.take_from_connections(now, engine);
        for at in 0..self.beside.len() {
            if !reads_all && !self.socket.saw_datagram(&self.beside, at) {
                continue;
            }
            match self.take_datagrams_at(now, engine, Some(at)) {
                Ok(count) => taken += count,
                Err(error) => tracing::debug!(%error, "a socket of an address that moves"),
            }
        }
        taken += self.take_reports(now, engine, reads_all)?;
        taken += self.take_datagrams_at(now, engine, None)?;
        if taken == 0
            && let Some(lapsed) = &mut self.lapsed
        {
            lapsed.drained();
        }
        Ok(())
    }

    fn take_from_connections(&mut self, now: Instant, engine: &mut Engine) -> usize {
        let mut taken = 0;
        let mut begun = None;
        for _ in 0..self.connections.readable() {
            if begun.get_or_insert_with(Instant::now).elapsed() > CONNECTIONS_TIME {
                break;
            }
            self.connections.read_next(now, &mut |from, node, bytes| {
                taken += 1;
                self.handling = Some(from);
                if let Some(lapsed) = &mut self.lapsed {
                    lapsed.hear(now, from.remote());
                }
                match node {
                    None => engine.handle_datagram(now, from, bytes),
                    Some(node) => engine.handle_datagram_for(now, node, from, bytes),
                }
            });
            self.handling = None;
            self.send_if_nearly_full(engine);
        }
        self.metrics.datagrams_received.inc_by(taken as u64);
        taken
    }

    fn take_reports(
        &mut self,
        now: Instant,
        engine: &mut Engine,
        reads_all: bool,
    ) -> io::Result<usize> {
        let is_asked = reads_all || self.socket.saw_reports();
        let mut taken = 0;
        while let Some(reports) = &mut self.reports
            && (is_asked || taken > 0 || reports.pace.is_due(now))
        {
            let mut was_urgent = false;
            let count = reports.read(now, |from, arrived, bytes| {
                self.handling = Some(from);
                if let Some(lapsed) = &mut self.lapsed {
                    lapsed.hear(now, from.remote());
                }
                was_urgent |= engine.handle_report(now, arrived, from, bytes);
                !engine.is_backed_up()
            })?;
            if was_urgent {
                reports.pace.hasten(now);
            }
            taken += count;
            if !self.end_read(engine, count) {
                break;
            }
        }
        Ok(taken)
    }

    fn take_datagrams_at(
        &mut self,
        now: Instant,
        engine: &mut Engine,
        beside: Option<usize>,
    ) -> io::Result<usize> {
        let mut taken = 0;
        loop {
            let (lapsed, handling) = (&mut self.lapsed, &mut self.handling);
            let socket = match beside {
                None => &mut self.socket,
                Some(at) => &mut self.beside[at],
            };
            let local = socket.local();
            let count = socket.receive(|from, bytes| {
                let from = Path::new(from, PathKind::Udp(local));
                *handling = Some(from);
                if let Some(lapsed) = lapsed {
                    lapsed.hear(now, from.remote());
                }
                engine.handle_datagram(now, from, bytes);
                !engine.is_backed_up()
            })?;
            taken += count;
            if !self.end_read(engine, count) {
                return Ok(taken);
            }
        }
    }

    /// Counts a read. Returns whether a full send queue cut it short; the queue is then sent.
    fn end_read(&mut self, engine: &mut Engine, count: usize) -> bool {
        self.handling = None;
        self.metrics.datagrams_received.inc_by(count as u64);
        let was_cut = engine.is_backed_up();
        if was_cut {
            self.flush(engine);
        }
        was_cut
    }

    fn give_events(&mut self, engine: &mut Engine) {
        while let Some(event) = engine.poll_event() {
            match event {
                Event::AudioLevels { levels } => self.offer(ShardEvent::AudioLevels(levels)),
                Event::RelayStarted { track, from } => {
                    self.offer(ShardEvent::RelayStarted { track, from });
                }
                Event::Checkpoint {
                    peer,
                    snapshot,
                    credit,
                } => {
                    if let Some((_, inbox)) = self.sessions.get(&SessionKey::of(peer)) {
                        inbox.offer(Message::Checkpoint(peers::target(peer), snapshot, credit));
                    }
                }
                Event::Data {
                    peer,
                    channel,
                    payload,
                    number,
                    share,
                } => {
                    let Some((_, inbox)) = self.sessions.get(&SessionKey::of(peer)) else {
                        continue;
                    };
                    let message = Message::Sent {
                        target: peers::target(peer),
                        channel,
                        payload,
                        number,
                        share,
                    };
                    match channel {
                        Channel::Reliable | Channel::Custom => inbox.deliver(message),
                        Channel::Lossy | Channel::DataTrack => {
                            if !inbox.offer(message) {
                                self.metrics.lossy_dropped.inc();
                            }
                        }
                    }
                }
                event => self.give_session(event),
            }
        }
    }

    fn give_session(&mut self, event: Event) {
        let Some((peer, event)) = peers::event(event) else {
            return;
        };
        let Some((_, inbox)) = self.sessions.get(&SessionKey::of(peer)) else {
            return;
        };
        inbox.deliver(Message::Media(event));
    }

    fn offer(&self, event: ShardEvent) {
        if self.events.try_send(event).is_err() {
            self.metrics.shard_events_dropped.inc();
        }
    }

    /// Sends at once, unless so much is going out that gathering a frame saves system calls. Returns whether it sent.
    fn flush_if_due(&mut self, now: Instant, engine: &mut Engine) -> bool {
        let queued = engine.outgoing();
        if queued == 0 {
            self.queued_since = None;
            return false;
        }
        let since = *self.queued_since.get_or_insert(now);
        let waited = now.saturating_duration_since(since);
        debug_assert!(GATHER < WINDOW);
        let is_due = queued < GATHER_MIN || waited >= GATHER || !engine.awaits_end_of_frame();
        if is_due {
            self.flush(engine);
        }
        is_due
    }

    fn send_if_nearly_full(&mut self, engine: &mut Engine) {
        if engine.is_backed_up() {
            self.flush(engine);
        }
    }

    fn flush(&mut self, engine: &mut Engine) {
        self.queued_since = None;
        while !engine.forward() {
            self.send(engine);
        }
        self.send(engine);
    }

    fn send(&mut self, engine: &mut Engine) {
        let queue = engine.transmits();
        if queue.is_empty() {
            return;
        }
        // The process may have been stopped since the turn began.
        let now = Instant::now();
        let is_held = self.lease.holds(now);
        if !is_held {
            let stopped = now.saturating_duration_since(self.turned);
            self.check_lease(now, stopped);
            let lapsed = self.lapsed.as_ref();
            let held_back =
                queue.retain(|to| lapsed.is_some_and(|lapsed| lapsed.serves(now, to.remote())));
            self.metrics.datagrams_fenced.inc_by(held_back as u64);
        }
        let (lease, turned) = (&self.lease, self.turned);
        let may_send = || {
            let now = Instant::now();
            lease.holds(now) || !is_held && lateness(turned, None, now) <= STOPPED
        };
        let sockets = std::iter::once(&mut self.socket).chain(&mut self.beside);
        let by_udp = sockets.map(|socket| socket.send_while(queue, &may_send));
        let by_connections =
            std::iter::once_with(|| self.connections.send_while(now, queue, &may_send));
        for sent in by_udp.chain(by_connections) {
            self.metrics.datagrams_sent.inc_by(sent.sent as u64);
            self.metrics.send_calls.inc_by(sent.calls as u64);
            if sent.dropped > 0 {
                self.metrics.datagrams_unsent.inc_by(sent.dropped as u64);
                tracing::debug!(dropped = sent.dropped, "the kernel refused datagrams");
            }
        }
        queue.clear();
    }
}

#[cfg(test)]
mod tests;
