//! The nemesis: fault classes, target selection, injection and healing.
//!
//! [`FaultClass::inject`] returns an [`Injected`] with drop guards, so a fault ends even if the run
//! fails. [`Injected::heal`] also restarts stopped nodes. Faults may overlap: link impairments
//! combine, and signals use pidfds.

mod clock;
mod disk;
mod members;
mod network;
mod process;

pub(crate) use disk::available as disk_available;
pub(crate) use process::{Controllers, controllers};

use std::any::Any;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::net::emulator::Rng;
use crate::run::world::World;

/// A kind of fault that `chaos run` can inject into a cluster.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FaultClass {
    /// A node is killed with SIGKILL.
    Kill,
    /// A node is paused with SIGSTOP and later resumed with SIGCONT.
    Pause,
    /// Partition into a majority and a minority.
    Halves,
    /// Partition in which each node reaches a different majority. Needs five nodes.
    Ring,
    /// Partition into two halves that both reach one bridge node.
    Bridge,
    /// One node can send to its peers but receives nothing from them.
    OneWay,
    /// Partition between two nodes.
    Link,
    /// One node is partitioned and healed several times a second.
    Flapping,
    /// One node is partitioned from the clients, but not from its peers.
    ClientCut,
    /// Constant packet delay.
    Delay,
    /// Variable packet delay.
    Jitter,
    /// Packets are lost.
    Loss,
    /// Packets arrive twice.
    Duplication,
    /// Packets are reordered.
    Reorder,
    /// Bits in packets are flipped.
    Corruption,
    /// The link is slow, and its queue fills.
    Bandwidth,
    /// The wall clock jumps.
    ClockJump,
    /// The wall clock is too fast or too slow.
    ClockDrift,
    /// One node loses its power.
    PowerOne,
    /// A majority loses its power.
    PowerQuorum,
    /// All nodes lose their power.
    PowerAll,
    /// A node loses its power while it writes: the last sectors are torn.
    TornTail,
    /// A bit on a stopped node's disk flips.
    FlippedBit,
    /// Some disk writes fail.
    WriteError,
    /// `fsync` fails.
    SyncError,
    /// The disk is full.
    DiskFull,
    /// Every `fsync` is delayed.
    SlowDisk,
    /// `fsync` blocks until the fault is healed.
    StalledDisk,
    /// A node is limited to a few percent of a CPU.
    CpuStarved,
    /// The OOM killer kills a node.
    MemoryStarved,
    /// A node is removed and rejoins with an empty disk.
    Replace,
    /// A node stays down until the log entries it missed are purged, so it needs a Raft snapshot.
    SnapshotCatchUp,
    /// Each node is restarted in turn.
    RollingRestart,
    /// A node is drained and then resumed.
    Drain,
    /// Raft leadership is transferred to another node.
    LeaderTransfer,
    /// One node loses packets on all its links, and must drain itself.
    NodeLoss,
    /// A node is killed while the others have no CPU time to spare.
    KillWhenFull,
}

/// The role by which a fault selects its target node.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Role {
    /// The Raft leader.
    Leader,
    /// A Raft follower.
    Standby,
    /// The node with the most participants.
    Home,
    /// A node that relays a track to another node.
    Relay,
}

impl Role {
    /// Every node role that a fault can target.
    pub(crate) const ALL: [Self; 4] = [Self::Leader, Self::Standby, Self::Home, Self::Relay];
}

/// The guarantee that the cluster must keep during a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Guarantee {
    /// A majority is healthy and connected, so writes must succeed again within this time.
    AvailableWithin(Duration),
    /// Safety only: the cluster may be unavailable, but must not return wrong results.
    SafetyOnly,
}

/// An active fault, with the state needed to undo it.
#[derive(Default)]
pub(crate) struct Injected {
    /// The affected nodes.
    pub(crate) hit: Vec<u64>,
    /// Description for reports.
    pub(crate) description: String,
    /// Guards that end the fault when dropped.
    guards: Vec<Box<dyn Any>>,
    /// Nodes to restart when healing.
    stopped: Vec<u64>,
    /// Nodes whose disks must be remounted before they restart.
    unpowered: Vec<u64>,
    /// Additional steps that undo the fault, such as rejoining a removed node.
    undo: Vec<Undo>,
}

/// A step needed to heal a fault.
pub(crate) enum Undo {
    /// Resume a drained node.
    Resume(u64),
    /// Rejoin a removed node with an empty disk.
    Rejoin(u64),
    /// Check that a node has survived.
    ExpectRunning(u64),
    /// Check that a node has moved its participants.
    ExpectEmpty(u64),
    /// Start a node. Replace the node if corrupted data prevents it from starting.
    StartOrReplace(u64),
}

impl Injected {
    fn of(hit: Vec<u64>, description: String) -> Self {
        Self {
            hit,
            description,
            ..Self::default()
        }
    }

    fn with_guard(mut self, guard: impl Any) -> Self {
        self.guards.push(Box::new(guard));
        self
    }

    /// Heals the fault and returns remarks for the report.
    ///
    /// # Errors
    /// Fails if a disk or node cannot be restored.
    pub(crate) fn heal(mut self, world: &mut World) -> Result<Vec<String>> {
        self.guards.clear();
        let mut remarks = Vec::new();
        for id in &self.unpowered {
            world
                .remount(*id)
                .context("cannot remount a disk after a power loss")?;
        }
        for id in &self.stopped {
            world.start(*id)?;
        }
        for undo in std::mem::take(&mut self.undo) {
            remarks.extend(members::undo(undo, world)?);
        }
        Ok(remarks)
    }
}

impl FaultClass {
    /// Returns the name used on the command line and in reports.
    pub(crate) fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns all fault classes in report order.
    pub(crate) fn all() -> Vec<Self> {
        Self::value_variants().to_vec()
    }

    /// Returns the classes that may overlap. The others check how the whole cluster responds, so they run alone.
    pub(crate) fn combinable() -> Vec<Self> {
        let mut all = Self::all();
        all.retain(|class| !matches!(class, Self::NodeLoss | Self::KillWhenFull));
        all
    }

    /// Returns the fault's default duration in milliseconds.
    pub(crate) fn lasts_ms(self) -> u64 {
        match self {
            Self::Kill | Self::ClockDrift | Self::Flapping | Self::SlowDisk | Self::CpuStarved => {
                2000
            }
            Self::Pause | Self::StalledDisk | Self::SnapshotCatchUp => 2500,
            Self::PowerOne | Self::PowerQuorum | Self::PowerAll | Self::TornTail => 1000,
            Self::FlippedBit | Self::Replace => 1000,
            Self::RollingRestart | Self::Drain | Self::LeaderTransfer => 500,
            Self::MemoryStarved => 700,
            Self::NodeLoss => 25_000,
            Self::KillWhenFull => 10_000,
            _ => 1800,
        }
    }

    /// Returns the roles that this fault can target.
    pub(crate) fn roles(self) -> &'static [Role] {
        match self {
            Self::Halves
            | Self::Ring
            | Self::Bridge
            | Self::Delay
            | Self::Jitter
            | Self::Loss
            | Self::Duplication
            | Self::Reorder
            | Self::Corruption
            | Self::PowerQuorum
            | Self::PowerAll
            | Self::RollingRestart
            | Self::LeaderTransfer => &[Role::Leader],
            Self::TornTail | Self::FlippedBit | Self::Replace | Self::SnapshotCatchUp => {
                &[Role::Standby, Role::Leader]
            }
            _ => &Role::ALL,
        }
    }

    /// Returns true if the fault partitions a running node from the majority.
    pub(crate) fn cuts_off(self) -> bool {
        matches!(self, Self::Halves | Self::OneWay | Self::Flapping)
    }

    /// Returns the guarantee that must hold during this fault.
    pub(crate) fn guarantee(self) -> Guarantee {
        match self {
            Self::PowerQuorum | Self::PowerAll => Guarantee::SafetyOnly,
            // Allow more time for these faults, because a slow node takes longer to detect than a
            // dead node.
            Self::CpuStarved
            | Self::KillWhenFull
            | Self::Bandwidth
            | Self::SlowDisk
            | Self::StalledDisk => Guarantee::AvailableWithin(Duration::from_secs(15)),
            Self::Loss
            | Self::NodeLoss
            | Self::Corruption
            | Self::Delay
            | Self::Jitter
            | Self::Flapping => Guarantee::AvailableWithin(Duration::from_secs(10)),
            _ => Guarantee::AvailableWithin(Duration::from_secs(5)),
        }
    }

    /// Returns the reason why this fault is impossible with this number of nodes, if any.
    pub(crate) fn missing_with(self, nodes: u64) -> Option<String> {
        match self {
            Self::Ring if nodes < 5 => Some("a majority ring needs five nodes".to_owned()),
            Self::Bridge if nodes < 5 => {
                Some("a bridge between halves needs five nodes".to_owned())
            }
            _ => None,
        }
    }

    /// Injects the fault at a node with the given role.
    ///
    /// # Errors
    /// Fails if the fault cannot be injected or confirmed.
    pub(crate) fn inject(self, role: Role, world: &mut World, rng: &mut Rng) -> Result<Injected> {
        let target = world.find(role, rng)?;
        match self {
            Self::Kill => process::kill(world, target),
            Self::KillWhenFull => process::kill_when_full(world, target),
            Self::Pause => process::pause(world, target),
            Self::CpuStarved => process::starve_cpu(world, target, rng),
            Self::MemoryStarved => process::starve_memory(world, target),
            Self::ClockJump => clock::jump(world, target, rng),
            Self::ClockDrift => clock::drift(world, target, rng),
            Self::PowerOne => disk::power(world, &[target]),
            Self::PowerQuorum => {
                let quorum = world.count() / 2 + 1;
                let hit: Vec<u64> = (0..quorum)
                    .map(|step| (target - 1 + step) % world.count() + 1)
                    .collect();
                disk::power(world, &hit)
            }
            Self::PowerAll => {
                let all: Vec<u64> = world.ids().collect();
                disk::power(world, &all)
            }
            Self::TornTail => disk::torn_tail(world, target, rng),
            Self::FlippedBit => disk::flipped_bit(world, target, rng),
            Self::WriteError | Self::SyncError | Self::SlowDisk | Self::StalledDisk => {
                disk::failing(world, target, self)
            }
            Self::DiskFull => disk::full(world, target),
            Self::Replace => members::replace(world, target),
            Self::SnapshotCatchUp => members::force_snapshot(world, target),
            Self::RollingRestart => members::rolling_restart(world),
            Self::Drain => members::drain(world, target),
            Self::LeaderTransfer => members::transfer(world, target),
            _ => network::inject(self, world, target, rng),
        }
    }
}
