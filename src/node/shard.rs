//! A shard: one thread with its sockets on the node's UDP port, its clients' connections and one media engine.
//!
//! Sessions and the relay reconciler send commands through a [`ShardHandle`]. Peer connection
//! events go to the session's inbox, data messages through the hub, and other events to the node. The thread owns the engine, so
//! packet handling needs no lock.
//!
//! After a panic, a new engine reuses the socket and the reconciler restores the relays. Clients
//! resume from their takeover checkpoints, as after a node failure. Only the client whose packet
//! caused the panic must rejoin.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use flotilla_control::liveness::lease::Lease;
use flotilla_control::stats::Subject;
use flotilla_media::command::Command;
use flotilla_media::engine::{Engine, EngineConfig, EngineStats, Output};
use flotilla_media::event::Event;
use flotilla_media::id::PeerId;
use flotilla_media::path::{ConnectionId, Path};
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_media::tick::TICK;
use flotilla_media::transmit::TransmitQueue;
use flotilla_model::id::{NodeId, ParticipantSid, RoomName, TrackSid, UnixMillis};
use flotilla_model::routing::shard_of;
use flotilla_net::priority;
use flotilla_net::udp::{SharedPort, Socket, Waker};
use flotilla_raft::interval::next_aligned_tick;
use flotilla_rooms::{Fanout, Inbox as _, Source};
use flotilla_signal::media::Target;
use rand::Rng as _;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tracing::{error, info};

use crate::fanouts::FanoutQueue;
use crate::hub::{ClientInput, Confirm, Hub};
use crate::inbox::{Inbox, Message};
use crate::peers::{self, SessionKey};
use crate::telemetry::Metrics;
use crate::telemetry::hops::ForwardLatency;
use crate::telemetry::media::Exported;

pub mod closed;
pub mod connection;
mod connections;
mod data;
mod fenced;
mod handoff;
pub mod load;
mod pace;
pub mod paths;
mod receive;
pub mod recorders;
mod relay_health;
mod reports;
pub mod samples;
pub mod turn;

pub use relay_health::RelayHealth;

use connection::Connection;
use connections::Connections;
use fenced::{Fenced, STALL_THRESHOLD, lateness};
use handoff::Handoff;
use load::{Load, SharedLoad};
use pace::ReadPause;
use reports::Reports;
use samples::{Change, Departure, Report};

/// Capacity of the command queue. When it is full, senders wait.
const COMMANDS_MAX: usize = 16 * 1024;
/// Capacity of the node-wide event queue. Overflow drops new events, which are periodic or
/// informational.
const EVENTS_MAX: usize = 4 * 1024;
/// Capacity of the queue of datagrams from the TURN port. Overflow drops new datagrams.
const TURN_DATAGRAMS_MAX: usize = 4 * 1024;
/// Maximum number of commands handled between socket polls.
const COMMAND_BATCH_MAX: usize = 512;
/// Maximum time spent on commands between two socket polls. For scale, answering a large SDP offer
/// takes 1 ms. A higher value delays media while many clients join.
const COMMANDS_TIME: Duration = Duration::from_millis(2);

/// How long before the links' batches an engine ticks, so that its receive logs leave with them.
const TICK_LEAD: Duration = Duration::from_millis(3);

/// A command for a shard thread.
pub enum ShardCommand {
    /// Passes a command to the media engine.
    Engine(Command),
    /// Registers the inbox that receives the events of a session's peer connections.
    Attach(
        SessionKey,
        Box<Subject>,
        Option<Box<flotilla_history::measure::Client>>,
        Inbox,
    ),
    /// Transfers a client's TCP or TURN connection to this shard.
    Connection(Box<Connection>),
    /// Queries whether a peer connection on this shard has this ICE ufrag.
    HasUfrag(String, oneshot::Sender<bool>),
    /// Queries whether the client of a reserved publisher connection reaches this shard as its standby.
    HasStandbyPath(SessionKey, oneshot::Sender<bool>),
    /// Probes the clients of reserved sessions whose region is silent. Replies for each whether it has lost its home.
    ProbeClients(Vec<SessionKey>, oneshot::Sender<Vec<bool>>),
    /// Sets what a recorder gets.
    Record(Box<recorders::Subscriptions>),
    /// Unregisters a session and closes its peer connections.
    Detach(SessionKey, Option<Departure>),
    /// Ends a join's turn, because the shard has handled its first commands.
    EndTurn(OwnedSemaphorePermit),
    /// Reports a sample of each hop.
    Sample,
    /// Closes a session's peer connections and starts forwarding the client's packets to the new
    /// home. Replies with the connection snapshots.
    StartProxy(
        SessionKey,
        NodeId,
        oneshot::Sender<Vec<(Target, ConnectionSnapshot)>>,
    ),
    /// Suspends the peer connections of the session with this inbox.
    Suspend(Inbox),

    /// Updates the media metrics, and responds with the shard's statistics and its clients' ICE
    /// candidate pairs.
    Inspect(oneshot::Sender<ShardView>),
    /// Stops the thread.
    Stop,
    /// Makes the engine panic.
    #[cfg(test)]
    Panic,
}

/// A shard event for the node as a whole, rather than for one session.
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
    /// The media engine restarted, so its inter-node links and relays must be configured again.
    Restarted {
        /// Index of the shard.
        shard: usize,
    },
}

/// A shard's current statistics and its clients' ICE candidate pairs.
#[derive(Clone, Debug, Default)]
pub struct ShardView {
    /// The media engine's gauges and counters.
    pub stats: EngineStats,
    /// The selected ICE candidate pair of each established peer connection.
    pub paths: Vec<(ParticipantSid, Path)>,
}

/// Sends commands to one shard. Cheap to clone.
#[derive(Clone)]
pub struct ShardHandle {
    commands: mpsc::Sender<ShardCommand>,
    datagrams: mpsc::Sender<(ConnectionId, Vec<u8>)>,
    waker: Waker,
    load: Arc<SharedLoad>,
    /// The data messages that wait for the shard.
    pub fanouts: Arc<FanoutQueue>,
    /// Index of the shard on this node.
    pub index: usize,
    /// The address of the node's UDP port.
    pub address: SocketAddr,
}

impl ShardHandle {
    /// Returns the shard's load.
    #[must_use]
    pub fn load(&self) -> &SharedLoad {
        &self.load
    }

    /// Queues a command, waiting for capacity. Commands to a stopped shard are dropped.
    pub async fn send(&self, command: ShardCommand) {
        let _ = self.commands.send(command).await;
        self.waker.wake();
    }

    /// Queues an engine command, waiting for capacity.
    pub async fn command(&self, command: Command) {
        self.send(ShardCommand::Engine(command)).await;
    }

    /// Queues a command without waiting. Returns false if the queue is full or closed.
    pub fn offer(&self, command: ShardCommand) -> bool {
        let taken = self.commands.try_send(command).is_ok();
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

    /// Returns whether a peer connection on this shard has this ICE ufrag.
    pub async fn has_ufrag(&self, ufrag: &str) -> bool {
        let (answer, has) = oneshot::channel();
        self.send(ShardCommand::HasUfrag(ufrag.to_owned(), answer))
            .await;
        has.await == Ok(true)
    }

    /// Returns the shard's statistics and ICE candidate pairs, or `None` if the shard does not
    /// respond within a second.
    pub async fn inspect(&self) -> Option<ShardView> {
        let (answer, view) = oneshot::channel();
        self.send(ShardCommand::Inspect(answer)).await;
        tokio::time::timeout(Duration::from_secs(1), view)
            .await
            .ok()?
            .ok()
    }
}

/// A session's shard. It counts toward that shard's load until it is dropped.
pub struct Assignment {
    /// The shard.
    pub handle: ShardHandle,
    _load: Arc<()>,
}

impl Assignment {
    /// Stops counting the session as load of its shard.
    pub fn release(&mut self) {
        self._load = Arc::default();
    }
}

/// All shards of a node.
pub struct Shards {
    lease: Lease,
    handles: Vec<ShardHandle>,
    /// One reference per [`Assignment`] of each shard, and one more.
    loads: Vec<Arc<()>>,
    threads: Vec<JoinHandle<()>>,
    next_key: AtomicU64,
    relay_health: RelayHealth,
}

impl Shards {
    /// Allocates a key that no other session of this process has.
    pub fn new_session_key(&self) -> SessionKey {
        SessionKey(self.next_key.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts a thread for each shard of `port`. A busy thread reads at most once per `read_interval`.
    /// `busy_max` is `limit.shard_load_percent`.
    ///
    /// # Errors
    /// Returns the OS error if a thread cannot be started.
    pub fn start(
        port: SharedPort,
        engine: &EngineConfig,
        (read_interval, busy_max): (Duration, u32),
        (lease, hub): (&Lease, &Hub),
        metrics: &Arc<Metrics>,
        statistics: &mpsc::Sender<Report>,
    ) -> io::Result<(Self, mpsc::Receiver<ShardEvent>)> {
        let (events, events_out) = mpsc::channel(EVENTS_MAX);
        let mut shards = Self {
            lease: lease.clone(),
            handles: Vec::new(),
            loads: port.shards.iter().map(|_| Arc::new(())).collect(),
            threads: Vec::new(),
            next_key: AtomicU64::new(1),
            relay_health: RelayHealth::default(),
        };
        let wakers = port.shards.iter().map(|one| one.waker.clone()).collect();
        let handoffs = Handoff::connect(wakers, port.steering, metrics)?;
        for (index, (sockets, handoff)) in port.shards.into_iter().zip(handoffs).enumerate() {
            let (commands, commands_out) = mpsc::channel(COMMANDS_MAX);

            let mut config = engine.clone();
            config.shard = index as u16;

            let (datagrams, datagrams_out) = mpsc::channel(TURN_DATAGRAMS_MAX);
            let connections =
                Connections::new((config.node, index), datagrams_out, metrics.clone())?;
            let load = Arc::<SharedLoad>::default();
            let fanouts = Arc::new(FanoutQueue::new(sockets.waker.clone()));
            let shard = Shard {
                index,
                pause: ReadPause::new(read_interval, Instant::now()),
                load: Load::new(Instant::now(), busy_max, load.clone()),
                reports: sockets.reports.map(Reports::new),
                socket: sockets.main,
                extra_sockets: sockets.secondary,
                handoff,
                kernel_drops: 0,
                connections,
                commands: commands_out,
                events: events.clone(),
                sessions: HashMap::new(),
                recorders: HashMap::new(),
                config,
                metrics: metrics.clone(),
                exported: Exported::default(),
                statistics: statistics.clone(),
                stalled_until: UnixMillis(0),
                sampled_at: UnixMillis(crate::clock::wall_clock_ms()),
                latency: metrics.hops.forward_latency(),
                poll_at: None,
                hub: hub.clone(),
                fanouts: fanouts.clone(),
                inputs: Vec::new(),
                forwarding: Default::default(),
                own_commands: (commands.downgrade(), sockets.waker.clone()),
                media_datagrams: 0,
                lease: lease.clone(),
                fenced: None,
                iteration_start: Instant::now(),
                drained_at: Instant::now(),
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
                commands,
                datagrams,
                waker: sockets.waker,
                load,
                fanouts,
                index,
                address: port.address,
            });
        }
        Ok((shards, events_out))
    }

    /// Returns a room's own shard, which serves its first participants and its relays to other nodes.
    #[must_use]
    pub fn of_room(&self, room: &RoomName) -> &ShardHandle {
        &self.handles[shard_of(room, self.handles.len())]
    }

    /// Assigns a session to the shard with this index.
    #[must_use]
    pub fn assign(&self, index: usize) -> Assignment {
        let handle = self.handles[index].clone();
        let _load = Arc::clone(&self.loads[handle.index]);
        Assignment { handle, _load }
    }

    /// Assigns a viewer to the shard with the fewest sessions. The room's own shard loses a tie,
    /// because it also feeds the others.
    #[must_use]
    pub fn assign_viewer(&self, room: &RoomName) -> Assignment {
        let own = self.of_room(room).index;
        let load = |index: &usize| (Arc::strong_count(&self.loads[*index]), *index == own);
        let least = (0..self.handles.len()).min_by_key(load);
        self.assign(least.unwrap_or(own))
    }

    /// Returns the number of sessions, including those that are joining.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.loads
            .iter()
            .map(|load| Arc::strong_count(load) - 1)
            .sum()
    }

    /// Returns the state of the relay links to the region's other nodes.
    #[must_use]
    pub const fn relay_health(&self) -> &RelayHealth {
        &self.relay_health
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
            handle.send(ShardCommand::Stop).await;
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

/// A session whose peer connections are on this shard.
struct Attached {
    source: Arc<Source>,
    inbox: Inbox,
    confirm: Confirm,
}

struct Shard {
    index: usize,
    socket: Socket,
    reports: Option<Reports>,
    pause: ReadPause,
    load: Load,
    /// Sockets for the host's additional addresses.
    extra_sockets: Vec<Socket>,
    handoff: Handoff,
    /// The sum of the sockets' drop counters, as last exported.
    kernel_drops: u32,
    connections: Connections,
    commands: mpsc::Receiver<ShardCommand>,
    events: mpsc::Sender<ShardEvent>,
    sessions: HashMap<SessionKey, Attached>,
    recorders: HashMap<PeerId, recorders::PacketQueue>,
    config: EngineConfig,
    metrics: Arc<Metrics>,
    exported: Exported,
    statistics: mpsc::Sender<Report>,
    sampled_at: UnixMillis,
    stalled_until: UnixMillis,
    latency: ForwardLatency,
    /// When the engine must be polled again.
    poll_at: Option<Instant>,
    hub: Hub,
    fanouts: Arc<FanoutQueue>,
    /// The data events of this iteration, which the hub takes together.
    inputs: Vec<ClientInput>,
    /// The lossy and the reliable message that have not reached all their recipients yet.
    forwarding: [Option<Fanout>; 2],
    /// Lets other threads answer this shard's receive logs.
    own_commands: (mpsc::WeakSender<ShardCommand>, Waker),
    /// Number of datagrams with RTP in the current read.
    media_datagrams: usize,
    lease: Lease,
    fenced: Option<Fenced>,
    /// Start of the current event loop iteration.
    iteration_start: Instant,
    /// When the sockets were last empty. All unread datagrams have arrived since.
    drained_at: Instant,
    /// Network path of the datagram being processed. After a panic, it identifies the responsible
    /// client.
    handling: Option<Path>,
}

impl Shard {
    fn run(mut self) {
        let span = tracing::info_span!("shard", shard = self.index);
        let _entered = span.enter();
        // Start the nonce counter at a random value, so that nonces do not repeat even if a key is
        // derived twice. Using the lowest quarter of the range rules out overflow.
        let first_counter = rand::random::<u64>() >> 2;
        let started = Instant::now();
        loop {
            rand::rng().fill_bytes(&mut self.config.seed);
            let age = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.config.counters_from = first_counter.saturating_add(age);
            // The engine counts its ticks from this time.
            let tick = next_aligned_tick(TICK).into_std() - TICK - TICK_LEAD;
            let mut engine = Engine::new(tick, self.config.clone());
            self.poll_at = None;
            self.inputs.clear();
            let result =
                std::panic::catch_unwind(AssertUnwindSafe(|| self.event_loop(&mut engine)));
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
        for (session, Attached { inbox, .. }) in self.sessions.drain() {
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

    fn event_loop(&mut self, engine: &mut Engine) -> io::Result<()> {
        let mut paused = Duration::ZERO;
        loop {
            let wait = self.wait_time();
            self.socket.watch_connections(self.connections.descriptor());
            // Without a lease, the shard sends only to clients that it recently heard from. It must
            // then read RTCP receiver reports at once instead of batching them.
            let reports = self.reports.as_ref();
            // An idle shard has no tick, but may get the reports of another shard's clients.
            let is_idle = !self.handoff.is_alone()
                && wait.is_none_or(|wait| wait > 2 * reports::INTERVAL_MAX);
            let watched = reports.filter(|reports| {
                self.fenced.is_some() || is_idle || reports.schedule.is_urgent(self.iteration_start)
            });
            self.socket
                .watch_reports(watched.map(|reports| &reports.socket));
            self.socket.wait(&self.extra_sockets, wait)?;
            let now = Instant::now();
            let late = lateness(self.iteration_start + paused, wait, now);
            if wait.is_some() {
                self.record_lateness(late);
            }
            self.check_lease(now, late);
            if !self.load.meter.take_command_turn(now) {
                self.socket.wake_self();
            } else if !self.handle_commands(now, engine) {
                return Ok(());
            }
            let count = self.receive_datagrams(now, engine)?;
            self.connections.handle_timeout(now, engine);
            self.flush(engine);
            self.dispatch_events(engine);
            self.forward_data(engine);
            let has = || [engine.has_video(), engine.has_relays()];
            let media = std::mem::take(&mut self.media_datagrams);
            self.pause.is_longest = self.load.saves_cpu();
            let read_at = self.pause.next_read(now, (count, media), has);
            let until = read_at.min(self.poll_at.unwrap_or(read_at));
            let done = Instant::now();
            self.record_load(now, done, count, engine);
            if count > 0 {
                self.latency.record(done - now);
            }
            paused = until.saturating_duration_since(done);
            std::thread::sleep(paused);
        }
    }

    fn wait_time(&self) -> Option<Duration> {
        let wake = [
            self.poll_at,
            self.reports
                .as_ref()
                .and_then(|reports| reports.schedule.deadline()),
            self.connections.deadline(self.iteration_start),
        ]
        .into_iter()
        .flatten()
        .min();
        wake.map(|wake| wake.saturating_duration_since(Instant::now()))
    }

    /// Handles queued commands. Returns false if the shard must stop.
    fn handle_commands(&mut self, now: Instant, engine: &mut Engine) -> bool {
        for _ in 0..COMMAND_BATCH_MAX {
            match self.commands.try_recv() {
                Ok(ShardCommand::Engine(command)) => {
                    engine.handle_command(now, command);
                    self.send_if_nearly_full(engine);
                    if now.elapsed() > COMMANDS_TIME {
                        break;
                    }
                }
                Ok(ShardCommand::Attach(session, subject, client, inbox)) => {
                    let attached = self.attached(session, &subject, inbox);
                    self.sessions.insert(session, attached);
                    self.report(Change::Began(session, subject, client));
                }
                Ok(ShardCommand::Connection(connection)) => self.connections.add(now, connection),
                Ok(ShardCommand::HasUfrag(ufrag, answer)) => {
                    _ = answer.send(engine.has_ufrag(&ufrag))
                }
                Ok(ShardCommand::HasStandbyPath(session, answer)) => {
                    _ = answer.send(engine.has_standby_path(session.peer(Target::Publisher)))
                }
                Ok(ShardCommand::ProbeClients(sessions, answer)) => {
                    let mut probe = |peers: [_; 2]| {
                        peers
                            .map(|peer| engine.probe_client(now, peer))
                            .contains(&true)
                    };
                    _ = answer.send(
                        sessions
                            .iter()
                            .map(|session| probe(session.peers()))
                            .collect(),
                    );
                }
                Ok(ShardCommand::Record(given)) => self.set_recorder(now, engine, *given),
                Ok(ShardCommand::Detach(session, departure)) => {
                    self.detach(now, engine, session, departure)
                }
                Ok(ShardCommand::Suspend(inbox)) => {
                    let session = self
                        .sessions
                        .iter()
                        .find(|(_, one)| one.inbox.is_same(&inbox));
                    let suspended = true;
                    for peer in session.into_iter().flat_map(|(key, _)| key.peers()) {
                        engine.handle_command(now, Command::SetSuspended { peer, suspended });
                    }
                }
                Ok(ShardCommand::EndTurn(turn)) => drop(turn),
                Ok(ShardCommand::Sample) => self.sample(now, engine),
                Ok(ShardCommand::StartProxy(session, to, answer)) => {
                    // Flush first, so that queued datagrams leave before the new home starts
                    // sending. Also deliver pending events while the local session still exists.
                    self.flush(engine);
                    self.dispatch_events(engine);
                    let peers = session.peers().into_iter();
                    let proxied = peers.filter_map(|peer| {
                        let proxied = engine.start_proxy(now, peer, to);
                        let proxied = proxied.inspect_err(|reason| {
                            tracing::debug!(
                                peer = peer.0,
                                reason,
                                "cannot proxy a path; its media waits for the ICE restart"
                            );
                        });
                        Some((peers::target(peer), proxied.ok()?))
                    });
                    let _ = answer.send(proxied.collect());
                }

                #[cfg(test)]
                Ok(ShardCommand::Panic) => panic!("injected by a test"),
                Ok(ShardCommand::Inspect(answer)) => {
                    self.count_kernel_drops();
                    let paths = engine.paths().filter_map(|(peer, path)| {
                        let Attached { source, .. } = self.sessions.get(&SessionKey::of(peer))?;
                        Some((source.sid.clone(), path))
                    });
                    let stats = engine.stats(now);
                    self.metrics.media.observe(&mut self.exported, &stats);
                    let _ = answer.send(ShardView {
                        paths: paths.collect(),
                        stats,
                    });
                }
                Ok(ShardCommand::Stop) | Err(mpsc::error::TryRecvError::Disconnected) => {
                    self.flush(engine);
                    self.dispatch_events(engine);
                    return false;
                }
                Err(mpsc::error::TryRecvError::Empty) => return true,
            }
        }
        // More commands may be queued, so poll the socket without sleeping.
        self.socket.wake_self();
        true
    }

    /// Checks the node's lease, and restricts sending if it has expired. Runs before any I/O, so
    /// that a process stall is detected first. `late` is the scheduling delay of this event loop
    /// iteration.
    fn check_lease(&mut self, now: Instant, late: Duration) {
        self.iteration_start = now;
        if self.lease.holds(now) {
            self.fenced = None;
            return;
        }
        self.fenced
            .get_or_insert_with(|| Fenced::new(now))
            .record_delay(now, late);
    }

    fn dispatch_events(&mut self, engine: &mut Engine) {
        self.dispatch_recorded(engine);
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
                    urgency,
                } => {
                    self.queue_checkpoint(peer, engine);
                    if let Some(Attached { inbox, .. }) = self.sessions.get(&SessionKey::of(peer)) {
                        // Later checkpoints replace this one, but do not repeat its descriptions.
                        let may_be_lost = snapshot.descriptions.is_none();
                        let message = Message::Checkpoint {
                            target: peers::target(peer),
                            snapshot,
                            credit,
                            urgency,
                        };
                        if may_be_lost {
                            inbox.offer(message);
                        } else {
                            inbox.deliver(message);
                        }
                    }
                }
                Event::Data { .. } | Event::Log { .. } | Event::Sent { .. } => {
                    self.queue_input(event)
                }
                Event::Echo { peer } => {
                    if let Some(Attached { inbox, .. }) = self.sessions.get(&SessionKey::of(peer)) {
                        inbox.deliver(Message::Echo(peer));
                    }
                }
                Event::Connected { peer } => {
                    self.report(Change::Paths(Vec::from_iter(
                        Some(peer).zip(engine.path(peer)),
                    )));
                    self.dispatch_to_session(event);
                }
                event => self.dispatch_to_session(event),
            }
        }
        if !self.inputs.is_empty() {
            self.hub.submit(self.index, &mut self.inputs);
        }
    }

    fn dispatch_to_session(&mut self, event: Event) {
        let Some((peer, event)) = peers::event(event) else {
            return;
        };
        let Some(Attached { inbox, .. }) = self.sessions.get(&SessionKey::of(peer)) else {
            return;
        };
        inbox.deliver(Message::Media(event));
    }

    fn offer(&self, event: ShardEvent) {
        if self.events.try_send(event).is_err() {
            self.metrics.shard_events_dropped.inc();
        }
    }

    fn send_if_nearly_full(&mut self, engine: &mut Engine) {
        if engine.is_backed_up() {
            self.flush(engine);
        }
    }

    /// Sends what the engine has to send now.
    fn flush(&mut self, engine: &mut Engine) {
        self.poll_at = loop {
            // Read the clock for each batch, because bandwidth estimation needs the send times.
            match engine.poll_output(Instant::now()) {
                Output::Send(queue) => self.send(queue),
                Output::Wait(until) => break until,
            }
        };
    }

    fn send(&mut self, queue: &mut TransmitQueue) {
        // Check the lease again: the process may have stalled since this event loop iteration
        // began.
        let now = Instant::now();
        let is_held = self.lease.holds(now);
        if !is_held {
            let stopped = now.saturating_duration_since(self.iteration_start);
            self.check_lease(now, stopped);
            let fenced = self.fenced.as_ref();
            let held_back = queue
                .retain(|to| fenced.is_some_and(|fenced| fenced.may_send_to(now, to.remote())));
            self.metrics.datagrams_fenced.inc_by(held_back as u64);
        }
        let lease = &self.lease;
        let iteration_start = self.iteration_start;
        let may_send = || {
            let now = Instant::now();
            lease.holds(now) || !is_held && lateness(iteration_start, None, now) <= STALL_THRESHOLD
        };
        let sockets = std::iter::once(&mut self.socket).chain(&mut self.extra_sockets);
        let by_udp = sockets.map(|socket| socket.send_while(queue, &may_send));
        let by_connections =
            std::iter::once_with(|| self.connections.send_while(now, queue, &may_send));
        for sent in by_udp.chain(by_connections) {
            self.load.datagrams += sent.sent as u64;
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
pub(crate) mod tests;
