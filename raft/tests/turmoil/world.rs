//! The simulation loop: steps hosts and network by one millisecond, and injects the planned faults.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::State;
use flotilla_raft::{Clock, Role};
use flotilla_storage::simulation::{DiskStats, SimulatedDisk};

use crate::checker::{Checker, Stats};
use crate::entropy;
use crate::network::host;
use crate::node::{self, Shared};
use crate::plan::{Event, Fault, Plan, Target, WARMUP};
use crate::trace::Trace;
use crate::workload::Change;

const TICK: Duration = Duration::from_millis(1);
/// Range of the delay before a process restarts, in milliseconds.
const RESTART_DELAY_MS: std::ops::Range<u64> = 20..1500;

/// The result of one simulation run.
pub(crate) struct Outcome {
    pub(crate) violations: Vec<String>,
    pub(crate) stats: Stats,
    pub(crate) disk: DiskStats,
    pub(crate) digest: u64,
    pub(crate) lines: u64,
    pub(crate) simulated: Duration,
}

struct World<'a> {
    sim: turmoil::Sim<'a>,
    shared: Arc<Shared>,
    events: Vec<Event>,
    /// Scheduled repairs of active faults.
    undo: Vec<(Duration, Undo)>,
    /// Stopped nodes and their restart times.
    off: Vec<(u64, Duration)>,
    /// The time from which all disks ignore syncs, if enabled.
    ignore_syncs_from: Option<Duration>,
}

enum Undo {
    Repair(Vec<(u64, u64)>),
    Release(u64, u64),
    Loss,
    Latency,
    Disk(u64),
}

/// Simulates a fault schedule until it completes or an invariant is violated.
pub(crate) fn run(plan: Plan, trace: &Trace, lying_disks: bool) -> Outcome {
    let checker = Checker::new(trace.clone());
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(plan.seed)
        .tick_duration(TICK)
        .simulation_duration(plan.length + Duration::from_secs(3600))
        .min_message_latency(Duration::from_millis(plan.latency.start))
        .max_message_latency(Duration::from_millis(plan.latency.end))
        .tcp_capacity(4096)
        // Use a wide port range, because a run makes many connection attempts.
        .ephemeral_ports(10_000..=u16::MAX)
        .enable_random_order();
    let mut events = plan.events.clone();
    events.reverse();
    let shared = Arc::new(Shared::new(plan, checker));
    let mut world = World {
        sim: builder.build(),
        shared: Arc::clone(&shared),
        events,
        undo: Vec::new(),
        off: Vec::new(),
        ignore_syncs_from: lying_disks.then_some(WARMUP),
    };
    for node in 1..=shared.plan.nodes + 1 {
        let shared = Arc::clone(&shared);
        world
            .sim
            .host(host(node), move || node::run(Arc::clone(&shared), node));
    }
    world.run();
    world.outcome(trace)
}

impl World<'_> {
    fn run(&mut self) {
        let plan = self.shared.plan.clone();
        let mut healed = false;
        // Allow extra time for in-flight operations to finish.
        let deadline = plan.length + Duration::from_secs(10);
        while self.shared.checker.violations().is_empty() {
            let now = self.sim.elapsed();
            if now >= deadline || (now >= plan.length && self.has_converged()) {
                break;
            }
            entropy::set_elapsed(now);
            if self
                .ignore_syncs_from
                .take_if(|from| *from <= now)
                .is_some()
            {
                self.shared
                    .disks
                    .values()
                    .for_each(SimulatedDisk::ignore_syncs);
            }
            if now >= plan.heal && !healed {
                healed = true;
                self.heal();
            }
            if !healed {
                self.faults(now);
            }
            self.machines(now);
            if let Err(error) = self.sim.step() {
                self.shared
                    .checker
                    .violation(format!("a node failed: {error}"));
            }
        }
        if self.shared.checker.violations().is_empty() {
            self.check_convergence();
            self.check_clients();
        }
    }

    /// Compares the clients' view with the replicated state. Sessions lag slightly, so only
    /// mismatches that persist for 500 ms are violations.
    fn check_clients(&mut self) {
        let first = self.mismatches();
        for _ in 0..500 {
            entropy::set_elapsed(self.sim.elapsed());
            if let Err(error) = self.sim.step() {
                let text = format!("a node failed: {error}");
                self.shared.checker.violation(text);
                return;
            }
        }
        for text in self.mismatches().intersection(&first) {
            self.shared.checker.violation(text.clone());
        }
    }

    fn mismatches(&self) -> BTreeSet<String> {
        let group = self.shared.nodes().groups.values().next().cloned();
        group.map_or_else(BTreeSet::new, |group| {
            self.shared
                .workload
                .mismatches(&group.state())
                .into_iter()
                .collect()
        })
    }

    /// Applies the repairs and faults that are due.
    fn faults(&mut self, now: Duration) {
        let mut index = 0;
        while index < self.undo.len() {
            if self.undo[index].0 <= now {
                let (_, undo) = self.undo.swap_remove(index);
                self.undo(undo);
            } else {
                index += 1;
            }
        }
        while self.events.last().is_some_and(|event| event.at <= now) {
            if let Some(event) = self.events.pop() {
                self.inject(&event, now);
            }
        }
    }

    fn inject(&mut self, event: &Event, now: Duration) {
        let checker = self.shared.checker.clone();
        checker.note(format_args!("{:?}", event.fault));
        let until = now + event.duration;
        let kind = match &event.fault {
            Fault::Kill(target) => {
                let node = self.resolve(*target);
                self.shared.disks[&node].halt();
                self.take_down(node, until);
                "kill"
            }
            Fault::PowerCut(target) => {
                let node = self.resolve(*target);
                self.shared.disks[&node].cut();
                self.take_down(node, until);
                "power cut"
            }
            Fault::PowerCutInside(target, operations) => {
                let node = self.resolve(*target);
                self.shared.disks[&node].cut_after(*operations);
                "power cut inside"
            }
            Fault::PowerCutAll => {
                for node in self.machines_on() {
                    self.shared.disks[&node].cut();
                    self.take_down(node, until);
                }
                "power cut of all"
            }
            Fault::BadSector(target, syncs) => {
                let node = self.resolve(*target);
                self.shared.nodes().faulty_disks.insert(node);
                self.shared.disks[&node].fail_sync_after(*syncs);
                "bad sector"
            }
            Fault::SlowDisk(target, millis) => {
                let node = self.resolve(*target);
                let least = millis.start;
                let most = millis.end;
                self.shared.disks[&node]
                    .set_latency(Duration::from_millis(least), Duration::from_millis(most));
                self.undo.push((until, Undo::Disk(node)));
                "slow disk"
            }
            Fault::Partition(side) => {
                let others = self.all().into_iter().filter(|node| !side.contains(node));
                let others: Vec<u64> = others.collect();
                let pairs = side
                    .iter()
                    .flat_map(|one| others.iter().map(|other| (*one, *other)));
                self.cut(pairs.collect(), until);
                "partition"
            }
            Fault::Isolate(target) => {
                let node = self.resolve(*target);
                let others = self.all().into_iter().filter(|other| *other != node);
                self.cut(others.map(|other| (node, other)).collect(), until);
                "isolation"
            }
            Fault::DropOutbound(target) => {
                let node = self.resolve(*target);
                let others: Vec<u64> = self.all().into_iter().filter(|n| *n != node).collect();
                for other in &others {
                    self.sim.partition_oneway(host(node), host(*other));
                }
                let pairs = others.into_iter().map(|other| (node, other)).collect();
                self.undo.push((until, Undo::Repair(pairs)));
                "outbound partition"
            }
            Fault::Link(one, other) => {
                self.cut(vec![(*one, *other)], until);
                "link"
            }
            Fault::Hold(one, other) => {
                self.sim.hold(host(*one), host(*other));
                self.undo.push((until, Undo::Release(*one, *other)));
                "hold"
            }
            Fault::Loss(rate) => {
                self.sim.set_fail_rate(f64::from(*rate) / 1000.0);
                self.undo.push((until, Undo::Loss));
                "loss"
            }
            Fault::Latency(most) => {
                self.sim
                    .set_max_message_latency(Duration::from_millis(*most));
                self.undo.push((until, Undo::Latency));
                "latency"
            }
            Fault::Clock(target, offset) => {
                let node = self.resolve(*target);
                self.shared.clocks[&node].set_offset(*offset);
                "clock"
            }
            Fault::Transfer => {
                let members: Vec<u64> = self.shared.nodes().members.iter().copied().collect();
                let to = members[usize::try_from(now.as_millis()).unwrap_or(0) % members.len()];
                self.shared.workload.queue_change(Change::Transfer(to));
                "transfer"
            }
            Fault::Campaign(node) => {
                self.campaign(*node);
                "campaign"
            }
            Fault::Replace => {
                self.replace();
                "replace"
            }
            Fault::Snapshot(node) => {
                self.snapshot(*node);
                "snapshot"
            }
            Fault::SlowSnapshot(node) => {
                self.shared.disks[node].stall_next_call(event.duration);
                self.snapshot(*node);
                "slow snapshot"
            }
            Fault::ExpectLogTime(offset) => return self.check_log_time(*offset),
        };
        checker.history().fault(kind);
    }

    fn snapshot(&mut self, node: u64) {
        let group = self.shared.nodes().groups.get(&node).cloned();
        if let Some(group) = group {
            self.on(node, async move {
                // Ignore the error from a stopped Raft group.
                let _ = group.trigger_snapshot().await;
            });
        }
    }

    fn check_log_time(&self, offset_ms: i64) {
        let expected = Clock::default().now().0.saturating_add_signed(offset_ms);
        let nodes = self.shared.nodes();
        for node in &nodes.members {
            let at = nodes
                .groups
                .get(node)
                .map_or(0, |group| group.applied().at.0);
            if at.abs_diff(expected) > 2000 {
                let text = format!("the log's time on node {node} is {at}, not {expected}");
                self.shared.checker.violation(text);
            }
        }
    }

    /// Queues a task for a node's runtime.
    fn on(&mut self, node: u64, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.workload.queue_task(node, Box::pin(task));
    }

    fn campaign(&mut self, node: u64) {
        let group = self.shared.nodes().groups.get(&node).cloned();
        if let Some(group) = group
            && let Some(leader) = group.status().leader
        {
            self.on(node, async move {
                // Ignore the error from a stopped Raft group.
                let _ = group.campaign(leader).await;
            });
        }
    }

    /// Adds the spare node and permanently removes another member.
    fn replace(&mut self) {
        let spare = self.shared.plan.nodes + 1;
        let mut nodes = self.shared.nodes();
        if nodes.members.contains(&spare) || nodes.members.len() < 3 {
            return;
        }
        nodes.members.insert(spare);
        let gone = nodes.members.iter().copied().find(|node| *node != 1);
        drop(nodes);
        if let Some(gone) = gone {
            self.shared.workload.queue_change(Change::Remove(gone));
        }
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Repair(pairs) => {
                for (one, other) in pairs {
                    self.sim.repair(host(one), host(other));
                }
            }
            Undo::Release(one, other) => self.sim.release(host(one), host(other)),
            Undo::Loss => self.sim.set_fail_rate(0.0),
            Undo::Latency => {
                let most = self.shared.plan.latency.end;
                self.sim
                    .set_max_message_latency(Duration::from_millis(most));
            }
            Undo::Disk(node) => self.shared.disks[&node]
                .set_latency(Duration::from_micros(200), Duration::from_millis(2)),
        }
    }

    fn heal(&mut self) {
        self.shared.checker.note(format_args!("heal"));
        self.events.clear();
        for (_, undo) in std::mem::take(&mut self.undo) {
            self.undo(undo);
        }
        let now = self.sim.elapsed();
        for (node, on) in &mut self.off {
            if !self.shared.nodes().removed.contains(node) {
                *on = now;
            }
        }
        self.shared.workload.end();
    }

    fn cut(&mut self, pairs: Vec<(u64, u64)>, until: Duration) {
        for (one, other) in &pairs {
            self.sim.partition(host(*one), host(*other));
        }
        self.undo.push((until, Undo::Repair(pairs)));
    }

    fn resolve(&self, target: Target) -> u64 {
        match target {
            Target::Node(node) => node,
            Target::Leader => {
                let nodes = self.shared.nodes();
                let leads = |(node, group): (&u64, &flotilla_raft::Group)| {
                    (group.status().role == Role::Leader).then_some(*node)
                };
                nodes.groups.iter().find_map(leads).unwrap_or(1)
            }
        }
    }

    fn all(&self) -> Vec<u64> {
        (1..=self.shared.plan.nodes + 1).collect()
    }

    fn machines_on(&self) -> Vec<u64> {
        let off: BTreeSet<u64> = self.off.iter().map(|(node, _)| *node).collect();
        let all = self.all().into_iter();
        all.filter(|node| !off.contains(node)).collect()
    }

    /// Crashes a node and schedules its restart for `until`. The caller must stop its disk first.
    fn take_down(&mut self, node: u64, until: Duration) {
        if self.off.iter().any(|(off, _)| *off == node) {
            return;
        }
        {
            let mut nodes = self.shared.nodes();
            nodes.groups.remove(&node);
            nodes.stopped.remove(&node);
            nodes.faulty_disks.remove(&node);
        }
        self.sim.crash(host(node));
        self.shared.workload.died(node);
        self.off.push((node, until));
        self.shared
            .checker
            .note(format_args!("node {node} is down"));
    }

    /// Takes down nodes that lost power, stopped or were removed, and restarts nodes that are due.
    fn machines(&mut self, now: Duration) {
        for node in self.machines_on() {
            if self.shared.nodes().removed.contains(&node) {
                self.shared.disks[&node].halt();
                self.take_down(node, Duration::MAX);
                continue;
            }
            let stopped = self.shared.nodes().stopped.contains(&node);
            let powered_off = !self.shared.disks[&node].is_on();
            if stopped || powered_off {
                self.shared.disks[&node].halt();
                let millis = self.shared.disks[&node].stats().operations;
                let spread = RESTART_DELAY_MS.end - RESTART_DELAY_MS.start;
                let pause = Duration::from_millis(RESTART_DELAY_MS.start + millis % spread);
                self.take_down(node, now + pause);
            }
        }
        let due = |(_, on): &(u64, Duration)| *on <= now;
        let (due, later) = self.off.drain(..).partition::<Vec<_>, _>(due);
        self.off = later;
        for (node, _) in due {
            self.shared.disks[&node].power_on();
            self.sim.bounce(host(node));
        }
    }

    /// Returns whether all members have the same revision and no operation is pending.
    fn has_converged(&self) -> bool {
        let nodes = self.shared.nodes();
        let revisions: BTreeSet<_> = nodes
            .members
            .iter()
            .map(|node| Some(nodes.groups.get(node)?.state().revision))
            .collect();
        revisions.len() == 1 && !revisions.contains(&None) && self.shared.workload.left() == 0
    }

    /// Checks, after all faults are repaired, that the members have the same state and no write is
    /// missing.
    fn check_convergence(&mut self) {
        let checker = &self.shared.checker;
        let left = self.shared.workload.left();
        if left > 0 {
            let length = self.shared.plan.length;
            checker.violation(format!(
                "{left} writes are not answered at {length:?}, {:?} after everything healed",
                length.saturating_sub(self.shared.plan.heal)
            ));
        }
        let nodes = self.shared.nodes();
        let applied = self.shared.workload.applied();
        let mut same: Option<(u64, Arc<State>)> = None;
        for node in &nodes.members {
            let Some(group) = nodes.groups.get(node) else {
                checker.violation(format!("node {node} did not restart"));
                continue;
            };
            let state = group.state();
            for (register, count) in &applied {
                checker.finish(*node, register, *count, &state);
            }
            match &same {
                None => same = Some((*node, state)),
                Some((other, first)) if first.revision != state.revision => {
                    checker.violation(format!(
                        "node {node} is at revision {}, node {other} at {}",
                        state.revision, first.revision
                    ));
                }
                Some(_) => {}
            }
        }
    }

    fn outcome(self, trace: &Trace) -> Outcome {
        let simulated = self.sim.elapsed();
        let mut disk = DiskStats::default();
        for other in self.shared.disks.values() {
            let stats = other.stats();
            disk.operations += stats.operations;
            disk.cuts += stats.cuts;
            disk.cuts_inside += stats.cuts_inside;
            disk.sectors_lost += stats.sectors_lost;
            disk.sectors_kept += stats.sectors_kept;
            disk.names_lost += stats.names_lost;
            disk.records_lost += stats.records_lost;
        }
        for other in self.shared.disks.values() {
            other.halt();
        }
        self.shared.nodes().groups.clear();
        let (digest, lines) = trace.digest();
        let violations = self.shared.checker.violations();
        let stats = self.shared.checker.history().stats.clone();
        drop(self.sim);
        Outcome {
            violations,
            stats,
            disk,
            digest,
            lines,
            simulated,
        }
    }
}
