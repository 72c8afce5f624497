//! A simulated node: its persistent state, and its process with the production components.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::detours::Detours;
use flotilla_control::liveness::detector::{FailureConfig, FailureDetector};
use flotilla_control::liveness::fence::{Guard, GuardConfig};
use flotilla_control::liveness::lease::Lease;
use flotilla_control::liveness::quorum::Suspicion;
use flotilla_control::liveness::table::{IndirectPing, LivenessTable};
use flotilla_control::orphans::Orphans;
use flotilla_control::reconcile::Reconciler;
use flotilla_control::takeover::claim::Claimant;
use flotilla_control::{drain, rebalance};
use flotilla_model::State;
use flotilla_model::cluster::{Node as Record, NodeState};
use flotilla_model::command::{Command, Origin, Rejection, Reply};
use flotilla_model::id::{BootId, NodeId, RequestId};
use flotilla_node::hub::Rooms;
use flotilla_node::mesh::{Body, FORMATS, proto};
use flotilla_node::takeover::store::Store;
use flotilla_raft::Change;
use flotilla_rooms::receipt::Delivery;
use flotilla_signal::config::SessionConfig;
use flotilla_signal::token::Keys;

use crate::bug::Bug;
use crate::claims::ClaimCall;
use crate::detours::DetourSearch;
use crate::engine::Engine;
use crate::net::Endpoint;
use crate::observer::Fact;
use crate::raft::{Members, Replica};
use crate::resumes::PendingResume;
use crate::sessions::Task;
use crate::time::{Time, WallClock, ms};
use crate::world::{SimEvent, World};

/// Failure detection timeout, equal to the production default.
pub const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which the leader declares a partially failed node lost. This covers unhealthy nodes
/// and nodes that only the leader cannot reach. Equal to the production default.
pub const LOST_AFTER: Duration = Duration::from_secs(10);
/// Interval at which a simulated node runs its periodic work.
pub const TICK: u64 = ms(25);
/// Minimum and maximum sync latency of a healthy disk, in microseconds.
pub const DISK: (u64, u64) = (200, 2_500);
/// Minimum and maximum delay between applying a state change and dispatching it on a healthy node,
/// in microseconds.
pub const FEED: (u64, u64) = (20, 800);

/// A simulated machine, with the state that outlives its server process.
pub struct Node {
    /// The node's id, which stays the same across restarts.
    pub id: u64,
    /// Raft log and state machine.
    pub replica: Replica,
    /// The process, or `None` while the node is down.
    pub process: Option<Process>,
    /// Events deferred while the process is paused. `None` if it is not paused.
    pub stalled: Option<Vec<SimEvent>>,
    /// Whether the machine has power. If only the process is down, the kernel still resets incoming
    /// connections.
    pub powered: bool,
    /// The machine's wall clock.
    pub wall: WallClock,
    /// Minimum and maximum disk sync latency, in microseconds.
    pub disk: (u64, u64),
    /// Minimum and maximum delay between applying a state change and dispatching it, in
    /// microseconds.
    pub feed: (u64, u64),
    /// Whether the node was removed from the cluster.
    pub removed: bool,
    /// Whether a restart of the process is already scheduled.
    pub restart_scheduled: bool,
}

/// The operation that waits for a proposal's result.
#[derive(Clone, Debug)]
pub enum Waiter {
    /// A session that proposed a command. Holds the session's key.
    Session(u64),
    /// The node's registration at startup.
    Register,
    /// The creation of the second project, which each starting node repeats.
    Project,
    /// The registration that a node repeats to regain its expired lease.
    Recovery,
    /// The barrier write of a node that is regaining its lease. Its completion proves that all
    /// earlier log entries are applied.
    Barrier,
    /// The leader's proposal to declare the given node lost.
    NodeLoss(NodeId),
    /// The removal of a participant that has no session.
    Orphan,
    /// The proposal that moves participants off a draining node.
    Moves,
    /// The leader's `Expire` command, which processes the due deadlines in the replicated state.
    Expire,
    /// An administrator's command, with its operation id.
    Admin(u64),
}

/// A proposal in flight.
#[derive(Debug)]
pub struct Pending {
    /// The proposed command.
    pub command: Command,
    /// The session that proposed the command, if any.
    pub origin: Option<Origin>,
    /// The operation that waits for the proposal's result.
    pub waiter: Waiter,
    /// Time at which the request times out.
    pub deadline: Time,
    /// Time at which the proposal was last sent to the current leader.
    pub sent: Option<Time>,
    /// If set, the proposal fails unless this node is still the leader in this Raft term.
    pub only_in: Option<u64>,
}

/// The operation that waits for a linearizable read.
#[derive(Debug)]
pub enum Reader {
    /// The node's attempt to regain its expired lease.
    Recovery,
    /// The removal of participants that have had no session for the whole resume timeout.
    Orphans(Vec<flotilla_control::orphans::Orphan>),
    /// The `SendData` call that a client's backend began at this time.
    SendData(usize, Time),
    /// A client's resume, when this node's replica does not contain the participant.
    Resume(Box<PendingResume>),
}

/// A linearizable read in flight.
#[derive(Debug)]
pub struct Read {
    /// The operation that waits for the read to complete.
    pub reader: Reader,
    /// Time at which the request times out.
    pub deadline: Time,
    /// The read index, once the leader has returned it.
    pub index: Option<u64>,
    /// Time of the last ReadIndex request.
    pub sent: Option<Time>,
    /// Highest log index that was acknowledged before the read began.
    pub floor: u64,
}

/// The progress of a node's attempt to regain its expired lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecoveryState {
    /// The node is not trying to regain its lease.
    No,
    /// A linearizable read or a Raft proposal is in flight.
    InFlight,
    /// Waiting, since the given time, for local sessions to stop because their participants have
    /// moved to other nodes.
    StoppingSessions(Time),
    /// The last attempt failed. The next one starts at this time.
    Pause(Time),
}

/// A pending failure check, in which this node has asked other nodes to ping a suspected node.
#[derive(Debug)]
pub struct PendingProbe {
    /// The suspected node, and the other nodes' reports on it so far.
    pub suspicion: Suspicion,
    /// Nodes that have not responded.
    pub open: BTreeSet<u64>,
    /// Time at which the request times out.
    pub deadline: Time,
}

/// An indirect ping request that this node has received but not answered yet.
#[derive(Debug)]
pub struct IncomingProbe {
    /// The requesting node.
    pub from: u64,
    /// Request id, echoed in the reply.
    pub id: u64,
    /// The request, which names the suspected node and the timeouts.
    pub ping: IndirectPing,
}

/// The sending end of an inter-node link.
#[derive(Debug, Default)]
pub struct Link {
    /// Process incarnation of the receiving node, learned in the handshake.
    pub boot: Option<BootId>,
    /// Identifies the inter-node link's connection. Increases with each reconnect.
    pub stream: u64,
    /// Whether the handshake has completed.
    pub connected: bool,
    /// Arrival time of the last response.
    pub last_response_at: Time,
    /// Time of the next connection attempt.
    pub retry: Time,
    /// Unacknowledged frames in order: sequence number, target process incarnation and payload.
    pub unacked: VecDeque<(u64, Option<BootId>, Body)>,
    /// The receipts that wait for frames, by sequence number.
    pub deliveries: VecDeque<(u64, Delivery)>,
    /// Sequence number of the last frame queued.
    pub sequence: u64,
}

impl Link {
    /// Whether the other node has been silent for so long that no receipt waits for it.
    #[must_use]
    pub fn has_failed(&self, now: Time) -> bool {
        !self.connected && now - self.last_response_at > ms(5000)
    }

    /// Drops the frames up to `sequence`, and completes their deliveries.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.unacked.retain(|(number, ..)| *number > sequence);
        while let Some((_, delivery)) = self
            .deliveries
            .pop_front_if(|(number, _)| *number <= sequence)
        {
            delivery.complete();
        }
    }
}

/// The receiving end of an inter-node link: the state kept about one sending node.
#[derive(Debug, Default)]
pub struct Sender {
    /// Process incarnation of the sending node, which changes on each restart.
    pub boot: BootId,
    /// Highest frame sequence number received on this link.
    pub sequence: u64,
    /// Id of the sending node's most recent connection.
    pub stream: u64,
    /// Whether the stream has lost a frame. All its later frames are then dropped.
    pub broken: bool,
}

/// The state of the connection that carries liveness pings to another node.
#[derive(Debug)]
pub enum PingStream {
    /// Connected. Contains the remote node's process incarnation and the time of the next ping.
    Open(BootId, Time),
    /// Disconnected. Contains the backoff, the time of the next connection attempt, and the start
    /// time of the pending attempt, if any.
    Probing(u64, Time, Option<Time>),
}

/// The in-memory state of a simulated server process, which is lost when the process exits.
pub struct Process {
    /// Identifies this process incarnation. Each restart gets a new value.
    pub boot: BootId,
    /// Virtual time at which the process started.
    pub started: Time,
    /// The description of this node that the process registers in the replicated state.
    pub record: Record,
    /// Whether the node's registration is committed through Raft.
    pub registered: bool,
    /// Whether the node accepts joins.
    pub open: bool,
    /// The configuration shared by all sessions on this node.
    pub config: Arc<SessionConfig>,
    /// The node's local rooms, which route events and data messages to sessions.
    pub rooms: Rooms,
    /// The takeover checkpoints that this node stores.
    pub checkpoints: Store,
    /// Session tasks by key.
    pub sessions: BTreeMap<u64, Task>,
    /// Counter that allocates the keys of `sessions`.
    pub next_key: u64,
    /// Whether an event is scheduled that lets the sessions process their queued inputs.
    pub sessions_due: bool,
    /// The sessions handle no input before this time.
    pub sessions_stalled_until: Time,
    /// State changes that Raft has applied, queued for dispatch to the media engine and local
    /// rooms.
    pub feed: VecDeque<Arc<Change>>,
    /// Whether the media engine and local rooms must resynchronize from the full state instead of
    /// incremental changes.
    pub feed_restart: bool,
    /// Whether the dispatch of the next committed state change is scheduled.
    pub feed_due: bool,
    /// Last state revision dispatched to the media engine and local rooms.
    pub fed: u64,
    /// The replicated state as last dispatched to the media engine and local rooms.
    pub fed_state: Arc<State>,
    /// Derives engine commands from the replicated state.
    pub reconciler: Reconciler,
    /// The modelled media engine.
    pub engine: Engine,
    /// The node's lease, which must be valid for the node to send media and data.
    pub lease: Lease,
    /// The state machine that renews the node's lease.
    pub guard: Guard,
    /// Whether the lease is valid, as last reported to the sessions.
    pub holds: bool,
    /// Progress of the attempt to regain an expired lease.
    pub recovery: RecoveryState,
    /// Decides when to declare other nodes lost.
    pub detector: FailureDetector,
    /// Liveness of the other nodes.
    pub liveness: LivenessTable,
    /// The connections that carry liveness pings, by remote node id.
    pub ping_streams: BTreeMap<u64, PingStream>,
    /// Pending requests for other nodes to ping a suspected node, by request id.
    pub probes: BTreeMap<u64, PendingProbe>,
    /// Nodes suspected of failure, each with the earliest time of its next indirect ping.
    pub pauses: Vec<(Time, NodeId)>,
    /// Incoming indirect pings that wait for a response.
    pub incoming_probes: Vec<IncomingProbe>,
    /// Chooses detours around cut links.
    pub detours: Detours,
    /// Pending searches for a node to detour through, by request id.
    pub detour_search: BTreeMap<u64, DetourSearch>,
    /// Transit node of detoured connections, by destination node.
    pub connection_detours: BTreeMap<u64, u64>,
    /// For each destination node, the intermediate node through which media packets are detoured.
    pub packet_detours: BTreeMap<u64, u64>,
    /// Pending session claims that this node has sent, by request id, each with its session's key.
    pub claiming: BTreeMap<u64, (u64, Claimant<proto::ClaimReply>)>,
    /// Takeover claims from other nodes. Each waits until the claimed local session has stopped.
    pub incoming_claims: Vec<ClaimCall>,
    /// The resumes that wait.
    pub resumes: Vec<PendingResume>,
    /// Outbound inter-node links, by remote node id.
    pub links: BTreeMap<u64, Link>,
    /// Inbound inter-node links, by remote node id.
    pub senders: BTreeMap<u64, Sender>,
    /// Proposals in flight.
    pub pending: BTreeMap<RequestId, Pending>,
    /// The leader to which the pending proposals were last sent.
    pub leader: Option<u64>,
    /// Linearizable reads in flight, by request id.
    pub reads: BTreeMap<u64, Read>,
    /// Tracks participants of this node that have no session.
    pub orphans: Orphans,
    /// Picks the participants to move while the node drains.
    pub drain: drain::Plan,
    /// Picks the participants to move for load balancing.
    pub rebalance: rebalance::Plan,
    /// Number of periodic ticks since the process started.
    pub ticks: u64,
    /// Last request id allocated.
    pub numbers: u64,
    /// Whether an `Expire` proposal is in flight.
    pub expiring: bool,
    /// Start time of the oldest unfinished disk sync.
    pub syncing: Option<Time>,
}

impl Node {
    /// Creates a stopped node with an empty disk.
    #[must_use]
    pub fn new(id: u64, members: Members, bug: Option<Bug>) -> Self {
        Self {
            id,
            replica: Replica::new(id, members, bug),
            process: None,
            stalled: None,
            powered: true,
            wall: WallClock::default(),
            disk: DISK,
            feed: FEED,
            removed: false,
            restart_scheduled: false,
        }
    }

    /// Returns true if the process exists and is not paused.
    #[must_use]
    pub const fn runs(&self) -> bool {
        self.process.is_some() && self.stalled.is_none()
    }
}

impl Process {
    /// Creates the initial state of a newly started process.
    #[must_use]
    pub fn new(
        id: u64,
        boot: BootId,
        now: Time,
        instant: Instant,
        state: &Arc<State>,
        bug: Option<Bug>,
    ) -> Self {
        let node = NodeId(id);
        let config = Arc::new(session_config(node));
        let lease = Lease::new(instant);
        let guarded = GuardConfig {
            node,
            boot,
            failure_timeout: FAILURE_TIMEOUT,
            lost_after: LOST_AFTER,
        };
        let failure = FailureConfig {
            failure_timeout: FAILURE_TIMEOUT,
            lost_after: LOST_AFTER,
        };
        let orphaned = if bug == Some(Bug::OrphansLeaveAtOnce) {
            Duration::ZERO
        } else {
            config.resume_timeout
        };
        Self {
            boot,
            started: now,
            record: record(id, boot),
            registered: false,
            open: true,
            rooms: Rooms::new(node),
            checkpoints: Store::new(node),
            sessions: BTreeMap::new(),
            next_key: 1,
            sessions_due: false,
            sessions_stalled_until: now,
            feed: VecDeque::new(),
            feed_restart: true,
            feed_due: false,
            fed: 0,
            fed_state: Arc::clone(state),
            reconciler: Reconciler::new(node, 1),
            engine: Engine::default(),
            guard: Guard::new(guarded, lease.clone(), instant),
            lease,
            holds: false,
            recovery: RecoveryState::No,
            detector: FailureDetector::new(node, failure),
            liveness: LivenessTable::default(),
            ping_streams: BTreeMap::new(),
            probes: BTreeMap::new(),
            pauses: Vec::new(),
            incoming_probes: Vec::new(),
            detours: Detours::new(FAILURE_TIMEOUT),
            detour_search: BTreeMap::new(),
            connection_detours: BTreeMap::new(),
            packet_detours: BTreeMap::new(),
            claiming: BTreeMap::new(),
            incoming_claims: Vec::new(),
            resumes: Vec::new(),
            links: BTreeMap::new(),
            senders: BTreeMap::new(),
            pending: BTreeMap::new(),
            leader: None,
            reads: BTreeMap::new(),
            orphans: Orphans::new(node, orphaned),
            drain: drain::Plan::new(node, 20, Duration::from_millis(500)),
            rebalance: rebalance::Plan::new(
                node,
                rebalance::Pace {
                    per_second: 2,
                    after: Duration::from_secs(10),
                    drain_per_second: 2,
                },
            ),
            ticks: 0,
            numbers: 0,
            expiring: false,
            syncing: None,
            config,
        }
    }

    /// Allocates a request id that is unique within the process.
    pub const fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }
}

/// Returns the default session configuration.
fn session_config(node: NodeId) -> SessionConfig {
    SessionConfig::new(node, Keys::new(Vec::new()))
}

/// Builds the node description that a process registers in the replicated state.
fn record(id: u64, boot: BootId) -> Record {
    let relay = std::net::SocketAddr::from(([10, 0, 0, id as u8], 7882));
    Record {
        id: NodeId(id),
        region: "here".into(),
        boot,
        cluster_address: format!("n{id}:7890"),
        admin_address: format!("n{id}:7891"),
        client_url: format!("http://n{id}:7880"),
        relay_addresses: vec![relay],
        capacity: 0,
        state: NodeState::Serving,
        version: String::new(),
        formats: FORMATS,
        returns: 0,
        standby_addresses: Vec::new(),
        zone: None,
        voting: None,
    }
}

impl World {
    /// Returns a node. Panics if the id is unknown.
    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    /// Returns a node's process. Panics if the node is down.
    pub fn process(&mut self, id: u64) -> &mut Process {
        let process = self.node(id).process.as_mut();
        process.expect("the node is running")
    }

    /// Returns the current virtual time as an `Instant`.
    #[must_use]
    pub fn instant(&self) -> Instant {
        self.base.instant(self.now)
    }

    /// Starts a node's process, unless it is running or the node was removed.
    pub fn start(&mut self, id: u64) {
        self.boots += 1;
        let boot = BootId(self.boots * 1000 + id);
        let now = self.now;
        let instant = self.instant();
        let bug = self.bug;
        let mut rng = self.rng.fork(boot.0);
        let node = self.node(id);
        if node.process.is_some() || node.removed {
            return;
        }
        node.powered = true;
        node.stalled = None;
        node.restart_scheduled = false;
        node.replica.restart(now, &mut rng);
        let state = Arc::clone(node.replica.state());
        node.process = Some(Process::new(id, boot, now, instant, &state, bug));
        let phase = self.rng.below(TICK);
        self.after(phase, SimEvent::Tick(id, boot));
        self.feed_soon(id);
        self.fact(&Fact::Started { node: id, boot });
    }

    /// Kills a node's process. With `power`, the machine loses power and sends no TCP resets.
    pub fn kill(&mut self, id: u64, power: bool) {
        let node = self.node(id);
        node.stalled = None;
        node.powered = !power;
        let Some(process) = node.process.take() else {
            return;
        };
        self.fact(&Fact::Ended {
            node: id,
            boot: process.boot,
        });
        if power {
            self.net.power_off(self.now, Endpoint::Node(id));
            return;
        }
        // Simulate the TCP resets that the kernel sends on the killed process's open connections.
        let others: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        for other in others {
            self.send_reset(id, other);
        }
        for task in process.sessions.values() {
            if let Some(connection) = task.connection {
                self.close_connection(id, task.client, connection);
            }
        }
    }

    fn send_reset(&mut self, from: u64, to: u64) {
        use crate::message::Message;
        use crate::net::Endpoint;
        let message = Message::Refused { broke: true };
        self.datagram(Endpoint::Node(from), Endpoint::Node(to), message);
    }

    /// Delivers a Raft proposal's result to the operation that waits for it.
    pub fn decided(
        &mut self,
        id: u64,
        request: RequestId,
        waiter: Waiter,
        result: Result<Reply, Failure>,
    ) {
        if result.is_ok() {
            let index = self.node(id).replica.applied();
            self.fact(&Fact::Acknowledged {
                node: id,
                request,
                index,
            });
        }
        match waiter {
            Waiter::Session(key) => self.session_decided(id, key, request, result),
            Waiter::Register => self.process(id).registered = result.is_ok(),
            Waiter::Recovery => self.recovery_registered(id, result.is_ok()),
            Waiter::Barrier => self.recovery_written(id, result.is_ok()),
            Waiter::NodeLoss(suspect) => self.process(id).detector.allow_recheck(suspect),
            Waiter::Expire => self.process(id).expiring = false,
            Waiter::Admin(operation) => self.admin_decided(operation, &result),
            Waiter::Orphan | Waiter::Moves | Waiter::Project => {}
        }
    }
}

/// The reason why a proposal failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// Refused by the state machine.
    Rejected(Rejection),
    /// The proposal timed out. A proposal that only the leader may make also fails when that
    /// leader's term ends.
    Unavailable,
}
