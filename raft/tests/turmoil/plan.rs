//! The fault schedule, generated from the seed before the run.
//!
//! All times are simulated. Faults may break the quorum, but all heal before the final phase.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The node that a fault targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The node with this id.
    Node(u64),
    /// The leader at the time of the fault.
    Leader,
}

/// A fault to inject.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// Kills the process. Unsynced writes survive.
    Kill(Target),
    /// Cuts the machine's power. Unsynced writes may be lost.
    PowerCut(Target),
    /// Cuts the machine's power after this many more disk operations.
    PowerCutInside(Target, u64),
    /// Cuts the power of all machines at once.
    PowerCutAll,
    /// Makes one `fsync` fail, after the given number of successful ones.
    BadSector(Target, u64),
    /// Sets the disk's commit latency to this range, in milliseconds.
    SlowDisk(Target, Range<u64>),
    /// Partitions these nodes from the rest.
    Partition(Vec<u64>),
    /// Partitions one node from all others.
    Isolate(Target),
    /// Drops a node's outbound traffic only.
    DropOutbound(Target),
    /// Cuts the link between two nodes.
    Link(u64, u64),
    /// Delays all messages between two nodes until the fault ends.
    Hold(u64, u64),
    /// Drops messages at this rate, in thousandths. Simulated TCP does not retransmit, so a loss
    /// breaks the connection.
    Loss(u32),
    /// Raises the maximum message latency to this many milliseconds.
    Latency(u64),
    /// Offsets the wall clock by this many milliseconds.
    Clock(Target, i64),
    /// Requests a leadership transfer.
    Transfer,
    /// Makes this node start an election as if the leader were dead.
    Campaign(u64),
    /// Adds the simulation's spare node to the cluster and removes an existing member.
    Replace,
    /// Triggers a Raft snapshot on this node.
    Snapshot(u64),
    /// Triggers a Raft snapshot on this node, whose encoding lasts until the fault ends.
    SlowSnapshot(u64),
    /// No fault: requires that the log's time is this many milliseconds ahead of the true time on every node.
    ExpectLogTime(i64),
}

/// A fixed schedule for a case that random faults hardly reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Script {
    /// A follower ends its own snapshot after it has installed the leader's, and restarts.
    LateSnapshot,
    /// The leader's clock steps, then all clocks step forward, and then back.
    ClockStep,
}

/// A scheduled fault with its start time and duration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Event {
    pub(crate) at: Duration,
    pub(crate) duration: Duration,
    pub(crate) fault: Fault,
}

/// The parameters and fault schedule of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// Simulated duration of the run.
    pub(crate) length: Duration,
    /// The time at which all faults heal.
    pub(crate) heal: Duration,
    /// Initial number of members, excluding one spare node.
    pub(crate) nodes: u64,
    pub(crate) voters: usize,
    pub(crate) snapshot_entries: u64,
    pub(crate) retained_entries: u64,
    /// Latency of the network, milliseconds.
    pub(crate) latency: Range<u64>,
    pub(crate) registers: u64,
    /// Range of the delay between writes, in milliseconds.
    pub(crate) pause: Range<u64>,
    pub(crate) events: Vec<Event>,
}

/// Maximum forward clock jump. Request ids are deduplicated for five minutes, so a longer jump
/// could let a retried request apply twice.
const CLOCK_AHEAD_MS: i64 = 200_000;

/// Initial fault-free period in which the cluster forms.
pub(crate) const WARMUP: Duration = Duration::from_secs(4);
/// Final fault-free period for recovery and checks. Capped at a third of the run.
const RECOVERY: Duration = Duration::from_secs(14);

impl Plan {
    /// Generates the simulation parameters and fault schedule for `seed`. The number of faults
    /// grows with `length`.
    pub(crate) fn new(seed: u64, length: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let nodes = [3, 3, 4, 5, 5][rng.random_range(0..5)];
        let most = [3, 6, 12][rng.random_range(0..3)];
        let heal = (length - RECOVERY.min(length / 3)).max(WARMUP);
        // Each run omits some fault kinds, to exercise the remaining kinds more often.
        let kinds: Vec<u32> = (0..18).filter(|_| rng.random_bool(0.6)).collect();
        let gap = [400..1200, 800..3000, 2000..6000][rng.random_range(0..3)].clone();
        let mut events = Vec::new();
        let mut at = WARMUP;
        while !kinds.is_empty() {
            at += Duration::from_millis(rng.random_range(gap.clone()));
            if at >= heal {
                break;
            }
            let kind = kinds[rng.random_range(0..kinds.len())];
            let duration = match rng.random_range(0..4) {
                0 => rng.random_range(50..400),
                1 | 2 => rng.random_range(400..3000),
                _ => rng.random_range(3000..9000),
            };
            events.push(Event {
                at,
                duration: Duration::from_millis(duration),
                fault: fault(&mut rng, kind, nodes),
            });
        }
        Self {
            seed,
            length,
            heal,
            nodes,
            voters: if nodes == 5 && rng.random_bool(0.5) {
                5
            } else {
                3
            },
            snapshot_entries: rng.random_range(40..400),
            retained_entries: rng.random_range(0..60),
            latency: 1..most,
            registers: rng.random_range(1..5),
            pause: [20..120, 60..400][rng.random_range(0..2)].clone(),
            events,
        }
    }

    /// Returns the plan of `script`. The seed varies the workload and the network.
    pub(crate) fn scripted(seed: u64, script: Script) -> Self {
        const HOUR_MS: i64 = 3_600_000;
        let clock = |node, hours| Fault::Clock(Target::Node(node), hours * HOUR_MS);
        let steps = match script {
            Script::LateSnapshot => vec![
                (5, 4, Fault::Isolate(Target::Node(3))),
                (6, 8, Fault::SlowSnapshot(3)),
                (7, 0, Fault::Snapshot(1)),
                (7, 0, Fault::Snapshot(2)),
                (15, 1, Fault::Kill(Target::Node(3))),
            ],
            Script::ClockStep => vec![
                (5, 0, clock(1, -2)),
                (13, 0, Fault::ExpectLogTime(0)),
                (13, 0, clock(1, 2)),
                (13, 0, clock(2, 2)),
                (13, 0, clock(3, 2)),
                (21, 0, Fault::ExpectLogTime(2 * HOUR_MS)),
                (21, 0, clock(1, 1)),
                (21, 0, clock(2, 1)),
                (21, 0, clock(3, 1)),
                (29, 0, Fault::ExpectLogTime(HOUR_MS)),
            ],
        };
        let events: Vec<_> = steps
            .into_iter()
            .map(|(at, duration, fault)| Event {
                at: Duration::from_secs(at),
                duration: Duration::from_secs(duration),
                fault,
            })
            .collect();
        let heal = events.last().map_or(WARMUP, |last| last.at) + Duration::from_secs(2);
        Self {
            seed,
            length: heal + Duration::from_secs(4),
            heal,
            nodes: 3,
            voters: 3,
            snapshot_entries: 400,
            retained_entries: 0,
            latency: 1..3,
            registers: 2,
            pause: 60..400,
            events,
        }
    }
}

fn fault(rng: &mut StdRng, kind: u32, nodes: u64) -> Fault {
    let target = if rng.random_bool(0.4) {
        Target::Leader
    } else {
        Target::Node(rng.random_range(1..=nodes))
    };
    let one = rng.random_range(1..=nodes);
    let other = one % nodes + 1;
    match kind {
        0 => Fault::Kill(target),
        1 => Fault::PowerCut(target),
        2 | 3 => Fault::PowerCutInside(target, rng.random_range(0..60)),
        4 => Fault::PowerCutAll,
        5 => Fault::BadSector(target, rng.random_range(0..20)),
        6 => Fault::SlowDisk(target, 20..rng.random_range(60..900)),
        7 | 8 => {
            let side = (1..=nodes).filter(|_| rng.random_bool(0.5)).collect();
            Fault::Partition(side)
        }
        9 => Fault::Isolate(target),
        10 => Fault::DropOutbound(target),
        11 => Fault::Link(one, other),
        12 => Fault::Hold(one, other),
        13 => Fault::Loss(rng.random_range(2..60)),
        14 => Fault::Latency(rng.random_range(20..400)),
        15 => Fault::Clock(target, rng.random_range(-3_600_000..CLOCK_AHEAD_MS)),
        16 => match rng.random_range(0..3) {
            0 => Fault::Transfer,
            1 => Fault::Campaign(one),
            _ => Fault::Replace,
        },
        _ => Fault::Snapshot(one),
    }
}
