//! The event loop that simulates a cluster, its clients and its network.
//!
//! `World::step` handles the next queued event, such as a timer, a message arrival or a fault. The
//! observer checks the results against the invariants.
//!
//! The loop is single-threaded. All randomness comes from the seed, and nothing reads a real clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use flotilla_model::id::{BootId, fnv1a};
use flotilla_signal::media;

use crate::bug::Bug;
use crate::client::{Client, Timer};
use crate::message::Message;
use crate::net::{Endpoint, Net, StreamKey};
use crate::node::Node;
use crate::observer::{Fact, Observer, Violation};
use crate::plan::Plan;
use crate::rng::Rng;
use crate::time::{Base, Time, ms};

/// An event in the simulator's queue.
#[derive(Debug)]
pub enum SimEvent {
    /// A node's periodic tick.
    Tick(u64, BootId),
    /// A node's disk has synced the log up to this index.
    Synced(u64, BootId, u64),
    /// A node dispatches its next committed state change to its media engine and local rooms.
    Feed(u64, BootId),
    /// A node's sessions process their queued inputs.
    Sessions(u64, BootId),
    /// A node's media engine delivers an event to a session.
    Engine(u64, BootId, u64, Box<media::Event>),
    /// A node's media engine sends a connectivity check.
    Check(u64, BootId, u64),
    /// A message arrives. Contains the sender, receiver, stream id (`None` for a datagram), send
    /// time and message.
    Arrive(Endpoint, Endpoint, Option<u64>, Time, Box<Message>),
    /// A message arrives through a transit node.
    Detoured(Endpoint, u64, Endpoint, Box<Message>),
    /// A stream that was blocked by a cut link delivers its queued messages.
    Flush(StreamKey),
    /// A timer fires for the client with this index.
    Client(usize, Timer),
    /// The fault with this index in `Plan::faults` begins.
    Fault(usize),
    /// The fault with this index in `Plan::faults` ends.
    Undo(usize),
    /// A repeating fault (a flapping link or a crash loop) switches on or off.
    Flap(usize, bool),
    /// A node's process starts.
    Start(u64),
    /// All faults are healed.
    Heal,
}

impl SimEvent {
    /// Returns the node that handles this event. The event is deferred while that node is paused.
    const fn node(&self) -> Option<u64> {
        match self {
            Self::Tick(node, _)
            | Self::Synced(node, ..)
            | Self::Feed(node, _)
            | Self::Sessions(node, _)
            | Self::Engine(node, ..)
            | Self::Check(node, ..)
            | Self::Arrive(_, Endpoint::Node(node), ..)
            | Self::Detoured(_, _, Endpoint::Node(node), _) => Some(*node),
            _ => None,
        }
    }

    fn digest(&self) -> u64 {
        let (kind, one, other) = match self {
            Self::Tick(node, _) => (1, *node, 0),
            Self::Synced(node, _, index) => (2, *node, *index),
            Self::Feed(node, _) => (3, *node, 0),
            Self::Sessions(node, _) => (4, *node, 0),
            Self::Engine(node, _, key, _) => (5, *node, *key),
            Self::Check(node, _, key) => (6, *node, *key),
            Self::Arrive(from, to, lane, ..) => (7, end(*from) << 8 | end(*to), lane.unwrap_or(0)),
            Self::Flush(lane) => (8, end(lane.0) << 8 | end(lane.1), lane.2),
            Self::Client(client, _) => (9, *client as u64, 0),
            Self::Fault(number) => (10, *number as u64, 0),
            Self::Undo(number) => (11, *number as u64, 0),
            Self::Flap(number, on) => (12, *number as u64, *on as u64),
            Self::Start(node) => (13, *node, 0),
            Self::Heal => (14, 0, 0),
            Self::Detoured(from, via, to, _) => (15, end(*from) << 8 | end(*to), *via),
        };
        kind << 56 ^ one << 32 ^ other
    }
}

const fn end(end: Endpoint) -> u64 {
    match end {
        Endpoint::Node(node) => node,
        Endpoint::Client(client) => 128 + client as u64,
    }
}

struct Queued {
    at: Time,
    serial: u64,
    event: SimEvent,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.serial) == (other.at, other.serial)
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.serial).cmp(&(other.at, other.serial))
    }
}

/// The whole state of a running simulation.
pub struct World {
    /// Current virtual time.
    pub now: Time,
    /// The `Instant` at which virtual time is zero.
    pub base: Base,
    /// The seeded random number generator.
    pub rng: Rng,
    /// The simulated network between all nodes and clients.
    pub net: Net,
    /// All nodes by id, including nodes that are down.
    pub nodes: BTreeMap<u64, Node>,
    /// The simulated clients.
    pub clients: Vec<Client>,
    /// Checks invariants and counts coverage.
    pub observer: Observer,
    /// The seed, cluster size and faults of this run.
    pub plan: Plan,
    /// The deliberate bug that is enabled in this run, if any.
    pub bug: Option<Bug>,
    /// Whether the fault phase has ended.
    pub healed: bool,
    /// Number of process starts, used to give each process incarnation a unique `BootId`.
    pub boots: u64,
    /// Number of signal connections opened, used to allocate their ids.
    pub connections: u64,
    queue: BinaryHeap<Reverse<Queued>>,
    serial: u64,
    trace: u64,
    /// Hash of the replicas' final states.
    pub trace_end: u64,
    /// The action that reverts each active fault, by the fault's index in `Plan::faults`.
    pub undo: BTreeMap<usize, crate::faults::Undo>,
}

impl World {
    /// Creates the cluster that `plan` describes and schedules its initial events.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        let mut world = Self {
            now: Time(0),
            base: Base::new(),
            rng: Rng::new(plan.seed),
            net: Net::default(),
            nodes: BTreeMap::new(),
            clients: Vec::new(),
            observer: Observer::new(),
            bug: plan.bug,
            healed: false,
            boots: 0,
            connections: 0,
            queue: BinaryHeap::new(),
            serial: 0,
            trace: 0xcbf2_9ce4_8422_2325,
            trace_end: 0,
            undo: BTreeMap::new(),
            plan,
        };
        world.bootstrap();
        world
    }

    fn bootstrap(&mut self) {
        let members = crate::raft::Members {
            voters: (1..=self.plan.voters.min(self.plan.nodes)).collect(),
            learners: (self.plan.voters + 1..=self.plan.nodes).collect(),
        };
        for id in 1..=self.plan.nodes {
            self.nodes
                .insert(id, Node::new(id, members.clone(), self.bug));
            let at = self.rng.range(0, ms(100));
            self.at(Time(at), SimEvent::Start(id));
        }
        let mut rng = self.rng.fork(7);
        for number in 0..self.plan.clients {
            let project = if number % 2 == 1 {
                self.plan.second_project()
            } else {
                None
            };
            self.clients
                .push(Client::new(number, &project.unwrap_or_default(), &mut rng));
            let at = Time(ms(1500) + rng.range(0, ms(2500)));
            self.at(at, SimEvent::Client(number, Timer::Join));
            let beat = Time(rng.range(0, ms(400)));
            self.at(beat, SimEvent::Client(number, Timer::Tick));
        }
        for (number, timed) in self.plan.faults.clone().iter().enumerate() {
            self.at(Time(ms(timed.at_ms)), SimEvent::Fault(number));
        }
        let heal = Time(ms(self.plan.heal_ms()));
        self.at(heal, SimEvent::Heal);
    }

    /// Schedules an event at a virtual time.
    pub fn at(&mut self, at: Time, event: SimEvent) {
        self.serial += 1;
        self.queue.push(Reverse(Queued {
            at: at.max(self.now),
            serial: self.serial,
            event,
        }));
    }

    /// Schedules an event after `micros` microseconds.
    pub fn after(&mut self, micros: u64, event: SimEvent) {
        self.at(self.now + micros, event);
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub const fn trace(&self) -> u64 {
        self.trace
    }

    /// Mixes a value into the event hash that is used to check determinism.
    pub fn mark(&mut self, value: u64) {
        self.trace = (self.trace ^ value)
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(5);
    }

    /// Runs until `end` or the first violation.
    pub fn run_until(&mut self, end: Time) -> Result<(), Violation> {
        while let Some(Reverse(next)) = self.queue.peek()
            && next.at <= end
        {
            let Some(Reverse(Queued { at, event, .. })) = self.queue.pop() else {
                break;
            };
            self.now = at;
            self.step(event);
            if let Some(violation) = self.observer.violation() {
                return Err(violation);
            }
        }
        self.now = end;
        Ok(())
    }

    fn step(&mut self, event: SimEvent) {
        if let Some(node) = event.node()
            && let Some(node) = self.nodes.get_mut(&node)
            && let Some(stalled) = &mut node.stalled
        {
            stalled.push(event);
            return;
        }
        self.mark(self.now.0 ^ event.digest());
        match event {
            SimEvent::Tick(node, boot) => self.with(node, boot, |world| world.tick(node)),
            SimEvent::Synced(node, boot, index) => {
                self.with(node, boot, |world| world.disk_synced(node, index));
            }
            SimEvent::Feed(node, boot) => self.with(node, boot, |world| world.follow_feed(node)),
            SimEvent::Sessions(node, boot) => {
                self.with(node, boot, |world| world.run_sessions(node))
            }
            SimEvent::Engine(node, boot, key, event) => {
                self.with(node, boot, |world| world.engine_event(node, key, *event));
            }
            SimEvent::Check(node, boot, key) => {
                self.with(node, boot, |world| world.engine_checks(node, key));
            }
            SimEvent::Arrive(from, to, lane, sent, message) => {
                if lane.is_none() || !self.net.is_lost(self.now, from, sent) {
                    self.arrive(from, to, lane, *message);
                }
            }
            SimEvent::Detoured(from, via, to, message) => self.detoured(from, via, to, *message),
            SimEvent::Flush(lane) => {
                for message in self.net.flush(self.now, lane) {
                    self.arrive(lane.0, lane.1, Some(lane.2), message);
                }
            }
            SimEvent::Client(client, timer) => self.client_timer(client, timer),
            SimEvent::Fault(number) => self.begin_fault(number),
            SimEvent::Undo(number) => self.end_fault(number),
            SimEvent::Flap(number, on) => self.flap(number, on),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Heal => self.heal(),
        }
    }

    /// Calls `act` only if the node still runs the process incarnation `boot`.
    fn with(&mut self, node: u64, boot: BootId, act: impl FnOnce(&mut Self)) {
        let process = self.nodes.get(&node).and_then(|node| node.process.as_ref());
        if process.is_some_and(|process| process.boot == boot) {
            act(self);
        }
    }

    /// Sends a message unreliably.
    pub fn datagram(&mut self, from: Endpoint, to: Endpoint, message: Message) {
        if let Some(via) = self.transit_node(from, to, &message) {
            self.send_via(from, via, to, message);
            return;
        }
        for at in self.net.datagram(self.now, &mut self.rng, from, to) {
            let message = Box::new(message.clone());
            self.at(at, SimEvent::Arrive(from, to, None, self.now, message));
        }
    }

    /// Sends a message on a reliable, ordered stream.
    pub fn stream(&mut self, from: Endpoint, to: Endpoint, lane: u64, message: Message) {
        if let Some(via) = self.transit_node(from, to, &message) {
            self.send_via(from, via, to, message);
            return;
        }
        let stream = (from, to, lane);
        let at = self.net.stream(self.now, &mut self.rng, stream);
        let arrives = SimEvent::Arrive(from, to, Some(lane), self.now, Box::new(message));
        self.at(at, arrives);
    }

    /// Resumes the streams that were blocked by a cut link. Their queued messages arrive after a
    /// retransmission delay.
    pub fn free_streams(&mut self) {
        for lane in self.net.freed(self.now) {
            let wait = self.rng.range(ms(5), ms(300));
            self.after(wait, SimEvent::Flush(lane));
        }
    }

    fn arrive(&mut self, from: Endpoint, to: Endpoint, lane: Option<u64>, message: Message) {
        let message = match lane {
            Some(lane) => match self.net.hold(self.now, (from, to, lane), message) {
                Some(message) => message,
                None => return,
            },
            None if self.net.is_cut(from, to) => return,
            // Drop a Raft message if either direction is cut, because TCP needs both. Raft will
            // retry the message.
            None if matches!(message, Message::Raft(_))
                && self.net.is_stalled(self.now, from, to) =>
            {
                return;
            }
            None => message,
        };
        match to {
            Endpoint::Node(node) => self.node_receives(node, from, message),
            Endpoint::Client(client) => self.client_receives(client, from, message),
        }
    }

    /// Reports an observed event to the invariant checkers.
    pub fn fact(&mut self, fact: &Fact<'_>) {
        self.observer.observe(self.now, fact);
    }

    /// Mixes a string into the event hash that is used to check determinism.
    pub fn mark_text(&mut self, text: &str) {
        self.mark(fnv1a(text.as_bytes()));
    }
}
