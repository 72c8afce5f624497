//! Observes a simulation run: passes each observed event ([`Fact`]) to every invariant, and counts
//! the events. The counts expose runs that pass only because they exercised nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::cluster::LossCause;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{BootId, Epoch, ParticipantSid, RequestId, TrackSid};
use flotilla_model::participant::LeaveReason;
use flotilla_raft::Change;

use crate::invariants::{self, Invariant};
use crate::plan::Kind;
use crate::raft::{AppliedEntry, LogEntry};
use crate::time::Time;
use crate::world::World;

/// A packet that a node sends to a subscriber.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    /// The sending node.
    pub node: u64,
    /// The receiving participant.
    pub subscriber: &'a ParticipantSid,
    /// The subscriber's epoch according to the sending node.
    pub own_epoch: Option<Epoch>,
    /// The track that the packet belongs to.
    pub track: &'a TrackSid,
    /// Publisher's epoch.
    pub epoch: Epoch,
    /// Sequence number of the packet.
    pub number: u64,
}

/// An observation that the simulator reports to the invariants.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Fact<'a> {
    /// A process started.
    Started { node: u64, boot: BootId },
    /// A process ended.
    Ended { node: u64, boot: BootId },
    /// A replica became the leader.
    Elected { node: u64, term: u64 },
    /// A leader committed an entry.
    Committed { node: u64, entry: &'a Arc<LogEntry> },
    /// A replica applied a log entry. Some entries come with a hash of the resulting state.
    Applied {
        node: u64,
        advance: &'a AppliedEntry,
        hash: Option<u64>,
    },
    /// A replica installed a snapshot.
    Installed {
        node: u64,
        index: u64,
        state: &'a State,
    },
    /// A proposal was acknowledged to its proposer.
    Acknowledged {
        node: u64,
        request: RequestId,
        index: u64,
    },
    /// A proposal was retried under a new request id, so both ids denote the same request.
    SameAs {
        request: RequestId,
        other: RequestId,
    },
    /// A linearizable read completed at log index `applied`. `floor` is the highest index that was
    /// acknowledged before the read began.
    Read { node: u64, applied: u64, floor: u64 },
    /// A node dispatched a committed state change to its media engine and local rooms.
    FeedAdvanced {
        node: u64,
        boot: BootId,
        change: &'a Arc<Change>,
    },
    /// A node resynchronized its media engine and local rooms from the full replicated state.
    FeedRestarted {
        node: u64,
        boot: BootId,
        state: &'a State,
    },
    /// A node acquired its lease.
    LeaseHeld { node: u64, boot: BootId },
    /// A committed Raft entry declared a node lost. Includes whether the node's process was alive
    /// and had a valid lease.
    DeclaredLost {
        node: u64,
        cause: LossCause,
        alive: bool,
        holds: bool,
    },
    /// A node acts as a participant's home in the given epoch.
    Serves {
        node: u64,
        sid: &'a ParticipantSid,
        epoch: Epoch,
    },
    /// A new home continues the connections that a previous home served in the given epoch.
    Proxied {
        sid: &'a ParticipantSid,
        epoch: Epoch,
    },
    /// A node relayed a packet to another node.
    Relayed {
        from: u64,
        to: u64,
        track: &'a TrackSid,
    },
    /// A node sends a packet to a subscriber.
    Sent(&'a Packet<'a>),
    /// A client received a join response.
    Joined {
        client: usize,
        project: &'a flotilla_model::id::ProjectId,
        sid: &'a ParticipantSid,
        instead_of: Option<&'a ParticipantSid>,
    },
    /// A client resumed its session.
    Resumed {
        client: usize,
        node: u64,
        sid: &'a ParticipantSid,
    },
    /// The server asked a client to rejoin.
    RejoinRequested {
        client: usize,
        sid: &'a ParticipantSid,
        disconnected_since: Option<Time>,
    },
    /// A client was notified that another participant left.
    SeenLeaving {
        client: usize,
        sid: &'a ParticipantSid,
    },
    /// A committed Raft entry removed a participant whose client still uses the session. Includes
    /// the length of the client's outage, if any.
    LeftInLog {
        client: usize,
        sid: &'a ParticipantSid,
        reason: LeaveReason,
        outage: Option<u64>,
    },
    /// A client leaves voluntarily.
    Leaves {
        client: usize,
        sid: &'a ParticipantSid,
    },
    /// An administrator is about to remove a client.
    Removes { client: usize },
    /// A client sent a reliable data message with a sequence number.
    SentData {
        client: usize,
        sid: &'a ParticipantSid,
        sequence: u32,
    },
    /// A client resends its messages after a resume, apart from those that the node has, or has acknowledged.
    Resends {
        client: usize,
        last_received: u32,
        acknowledged: u32,
    },
    /// A node received a data message from another node.
    NodeReceivedData {
        node: u64,
        from: u64,
        data: &'a flotilla_node::mesh::proto::Data,
    },
    /// A client received a data message. `last` is the previous sequence number from that sender.
    /// `away` is the length of the client's current or recent outage.
    Received {
        client: usize,
        own: &'a ParticipantSid,
        sender: &'a ParticipantSid,
        sequence: u32,
        last: Option<u32>,
        away: u64,
    },
    /// A periodic sample of how long a connected majority has had no leader, in microseconds.
    LeaderSample { leaderless: u64 },
    /// All faults were healed.
    Healed { at: Time },
}

/// The current time and the cluster's recent health, passed to the invariants with each observed
/// event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context {
    /// Current virtual time.
    pub now: Time,
    /// The last time at which no quorum was available.
    pub last_without_quorum: Time,
    /// The last time at which a voter or link was faulty.
    pub last_trouble: Time,
    /// The last time at which each node was cut off from a majority, by node id.
    pub last_isolated: [Option<Time>; 16],
}

impl Context {
    /// Returns true if a quorum was available for the last `micros` microseconds.
    #[must_use]
    pub fn had_quorum_for(&self, micros: u64) -> bool {
        self.now - self.last_without_quorum >= micros
    }
}

/// A violation of an invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Virtual time of the violation.
    pub at: Time,
    /// Name of the invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at.0 as f64 / 1e6;
        write!(f, "{} at {seconds:.3} s: {}", self.invariant, self.text)
    }
}

/// Counts how often each kind of event occurred in one or more simulation runs.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Coverage {
    pub joins: u64,
    pub resumes: u64,
    pub resumed_here: u64,
    /// Ticks in which a resume has waited for its home or for its node's lease.
    pub resume_waits: u64,
    pub adoptions: u64,
    pub ice_restarts: u64,
    pub proxied: u64,
    pub late_sessions: u64,
    pub refused: u64,
    pub takeovers: u64,
    pub nodes_lost: BTreeMap<&'static str, u64>,
    pub campaigns: u64,
    pub detours: u64,
    pub elections: u64,
    pub snapshots: u64,
    pub lease_expiries: u64,
    pub orphans_left: u64,
    pub rebalanced: u64,
    pub fence_drains: u64,
    pub repeats_dropped: u64,
    pub received: u64,
    pub sent: u64,
    pub relayed: u64,
    pub removed: u64,
    pub added: u64,
    pub administered: u64,
    pub revocations: u64,
    pub leaders_hit: u64,
    pub faults: BTreeMap<&'static str, u64>,
    pub commands: u64,
}

impl Coverage {
    /// Counts an injected fault. `leads` is true if it hit a leader.
    pub fn fault(&mut self, kind: Kind, leads: bool) {
        *self.faults.entry(kind.name()).or_default() += 1;
        self.leaders_hit += u64::from(leads);
    }

    /// Counts the commands of an entry that a replica applied.
    pub fn note(&mut self, _now: Time, advance: &AppliedEntry) {
        self.commands += advance.entry.commands.len() as u64;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        let Self {
            joins,
            resumes,
            resumed_here,
            resume_waits,
            adoptions,
            ice_restarts,
            proxied,
            late_sessions,
            refused,
            takeovers,
            nodes_lost,
            campaigns,
            detours,
            elections,
            snapshots,
            lease_expiries,
            orphans_left,
            rebalanced,
            fence_drains,
            repeats_dropped,
            received,
            sent,
            relayed,
            removed,
            added,
            administered,
            revocations,
            leaders_hit,
            faults,
            commands,
        } = other;
        for (own, other) in [
            (&mut self.joins, joins),
            (&mut self.resumes, resumes),
            (&mut self.resumed_here, resumed_here),
            (&mut self.resume_waits, resume_waits),
            (&mut self.adoptions, adoptions),
            (&mut self.ice_restarts, ice_restarts),
            (&mut self.proxied, proxied),
            (&mut self.late_sessions, late_sessions),
            (&mut self.refused, refused),
            (&mut self.takeovers, takeovers),
            (&mut self.campaigns, campaigns),
            (&mut self.detours, detours),
            (&mut self.elections, elections),
            (&mut self.snapshots, snapshots),
            (&mut self.lease_expiries, lease_expiries),
            (&mut self.orphans_left, orphans_left),
            (&mut self.rebalanced, rebalanced),
            (&mut self.fence_drains, fence_drains),
            (&mut self.repeats_dropped, repeats_dropped),
            (&mut self.received, received),
            (&mut self.sent, sent),
            (&mut self.relayed, relayed),
            (&mut self.removed, removed),
            (&mut self.added, added),
            (&mut self.administered, administered),
            (&mut self.revocations, revocations),
            (&mut self.leaders_hit, leaders_hit),
            (&mut self.commands, commands),
        ] {
            *own += other;
        }
        for (name, count) in faults {
            *self.faults.entry(name).or_default() += count;
        }
        for (name, count) in nodes_lost {
            *self.nodes_lost.entry(name).or_default() += count;
        }
    }
}

/// Checks the invariants and counts the coverage of a run.
pub struct Observer {
    invariants: Vec<Box<dyn Invariant>>,
    violation: Option<Violation>,
    context: Context,
    led: Time,
    acknowledged: u64,
    applied: u64,
    /// Whether observed events are printed to standard error.
    pub prints_trace: bool,
    /// Event counts so far.
    pub coverage: Coverage,
}

impl Observer {
    /// Creates an observer that checks all invariants.
    #[must_use]
    pub fn new() -> Self {
        Self {
            invariants: invariants::all(),
            violation: None,
            context: Context::default(),
            led: Time::default(),
            acknowledged: 0,
            applied: 0,
            prints_trace: false,
            coverage: Coverage::default(),
        }
    }

    /// Returns the run's first invariant violation, if any.
    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.violation.clone()
    }

    /// Returns the highest log index acknowledged to any proposer.
    #[must_use]
    pub const fn acknowledged_index(&self) -> u64 {
        self.acknowledged
    }

    /// Returns true if no replica has applied `index` before.
    #[must_use]
    pub const fn is_first(&self, index: u64) -> bool {
        index > self.applied
    }

    /// Records whether a quorum is available and whether all voters and links are healthy.
    pub fn quorum(&mut self, now: Time, can: bool, well: bool) {
        if !can {
            self.context.last_without_quorum = now;
        }
        if !well {
            self.context.last_trouble = now;
        }
    }

    /// Records whether a connected majority lacks a leader. Returns the time spent without a leader
    /// so far, in microseconds.
    pub fn leaderless(&mut self, now: Time, is_so: bool) -> u64 {
        if !is_so {
            self.led = now;
        }
        now - self.led
    }

    /// Records the nodes that cut links keep from a majority of the voters.
    pub fn isolated(&mut self, now: Time, nodes: &[u64]) {
        for node in nodes {
            self.context.last_isolated[*node as usize] = Some(now);
        }
    }

    /// Adds an observed event to the coverage counts and checks it against all invariants.
    pub fn observe(&mut self, now: Time, fact: &Fact<'_>) {
        self.context.now = now;
        if self.prints_trace
            && let Some(line) = crate::trace::line(now, fact)
        {
            eprintln!("{line}");
        }
        self.count(fact);
        if self.violation.is_some() {
            return;
        }
        for invariant in &mut self.invariants {
            if let Err(text) = invariant.observe(&self.context, fact) {
                self.violation = Some(Violation {
                    at: now,
                    invariant: invariant.name(),
                    text,
                });
                break;
            }
        }
        match fact {
            Fact::Acknowledged { index, .. } => self.acknowledged = self.acknowledged.max(*index),
            Fact::Applied { advance, .. } => self.applied = self.applied.max(advance.entry.index),
            _ => {}
        }
    }

    fn count(&mut self, fact: &Fact<'_>) {
        let coverage = &mut self.coverage;
        match fact {
            Fact::Elected { .. } => coverage.elections += 1,
            Fact::Installed { .. } => coverage.snapshots += 1,
            Fact::DeclaredLost { cause, .. } => {
                *coverage.nodes_lost.entry(cause.name()).or_default() += 1
            }
            Fact::Relayed { .. } => coverage.relayed += 1,
            Fact::Sent(_) => coverage.sent += 1,
            Fact::Received { .. } => coverage.received += 1,
            Fact::Removes { .. } => coverage.revocations += 1,
            Fact::Applied { advance, .. } if advance.entry.index > self.applied => {
                for change in &advance.changes {
                    for event in &change.events {
                        let moved = matches!(
                            event,
                            Event::Room {
                                change: RoomEvent::ParticipantMoved { .. },
                                ..
                            }
                        );
                        coverage.takeovers += u64::from(moved);
                    }
                }
            }
            _ => {}
        }
    }

    /// Runs the final checks and returns the first violation.
    pub fn end(&mut self, world: &World) -> Option<Violation> {
        for invariant in &mut self.invariants {
            if let Err(text) = invariant.end(world) {
                return Some(Violation {
                    at: world.now,
                    invariant: invariant.name(),
                    text,
                });
            }
        }
        None
    }
}

impl Default for Observer {
    fn default() -> Self {
        Self::new()
    }
}
