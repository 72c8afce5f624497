//! A simulated node: the real storage, Raft group and gRPC server on a simulated disk and network.
//!
//! On each process start, [`run`] opens the storage, starts the server, and bootstraps or joins. It
//! then runs the workload ([`crate::workload`]) until the group stops or the host crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_control::autopilot::{Autopilot, AutopilotConfig};
use flotilla_model::id::{NodeId, Revision, UnixMillis};
use flotilla_raft::{Channels, Clock, FeedError, Group, GroupConfig, Groups, JoinError};
use flotilla_storage::simulation::SimulatedDisk;
use flotilla_storage::{Identity, Storage};

use crate::checker::Checker;
use crate::network::{address, dialer, incoming};
use crate::plan::Plan;
use crate::workload::{self, Workload};

/// Interval between samples of a node's Raft status.
const STATUS_INTERVAL: Duration = Duration::from_millis(25);
/// Delay before a join or bootstrap is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// State shared by the nodes and the simulation loop. The simulation is single-threaded and never
/// holds a lock across an await.
pub(crate) struct Shared {
    pub(crate) plan: Plan,
    pub(crate) checker: Checker,
    pub(crate) disks: BTreeMap<u64, SimulatedDisk>,
    pub(crate) clocks: BTreeMap<u64, Clock>,
    pub(crate) workload: Workload,
    bootstrapped: AtomicBool,
    nodes: Mutex<Nodes>,
}

/// The current membership and process state of all nodes.
#[derive(Default)]
pub(crate) struct Nodes {
    /// Running Raft groups by node id.
    pub(crate) groups: BTreeMap<u64, Group>,
    /// Nodes that are Raft members or are expected to join.
    pub(crate) members: BTreeSet<u64>,
    /// Permanently removed nodes.
    pub(crate) removed: BTreeSet<u64>,
    /// Nodes whose Raft group has stopped and that need a restart.
    pub(crate) stopped: BTreeSet<u64>,
    /// Nodes with an injected disk error, which are allowed to stop.
    pub(crate) faulty_disks: BTreeSet<u64>,
}

impl Shared {
    pub(crate) fn new(plan: Plan, checker: Checker) -> Self {
        let all = 1..=plan.nodes + 1;
        let disks = all
            .clone()
            .map(|node| (node, SimulatedDisk::new(plan.seed ^ (node << 32))));
        let clocks = all.map(|node| (node, Clock::default()));
        let nodes = Nodes {
            members: (1..=plan.nodes).collect(),
            ..Nodes::default()
        };
        Self {
            disks: disks.collect(),
            clocks: clocks.collect(),
            workload: Workload::new(&plan),
            bootstrapped: AtomicBool::new(false),
            nodes: Mutex::new(nodes),
            plan,
            checker,
        }
    }

    pub(crate) fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the log's time has followed a step that several clocks share.
    fn has_stepped_back(&self, from: UnixMillis, to: UnixMillis) -> bool {
        let members = self.nodes().members.clone();
        let agrees = |node: &&u64| self.clocks[*node].now().0.abs_diff(to.0) < 30_000;
        from > to.after(2000) && members.iter().filter(agrees).count() > self.plan.voters / 2
    }

    fn config(&self, node: u64) -> GroupConfig {
        let mut config = GroupConfig::new(NodeId(node), address(node), "data");
        config.snapshot_entries = self.plan.snapshot_entries;
        config.retained_entries = self.plan.retained_entries;
        config.snapshot_timeout = Duration::from_secs(10);
        config.propose_timeout = Duration::from_secs(2);
        config.read_timeout = Duration::from_secs(2);
        // Disable the skew check, because clock faults shift clocks by up to an hour.
        config.clock_skew_max = Duration::from_secs(1_000_000);
        config.clock = self.clocks[&node].clone();
        config
    }
}

/// Runs a node from boot until its host crashes.
pub(crate) async fn run(shared: Arc<Shared>, node: u64) -> turmoil::Result {
    let disk = &shared.disks[&node];
    match start(&shared, node).await {
        Ok(group) => {
            shared.nodes().groups.insert(node, group.clone());
            let reason = group.stopped().await;
            let may_stop = shared.nodes().faulty_disks.contains(&node);
            if disk.is_on() && !may_stop {
                let text = format!("the group of node {node} stopped by itself: {reason}");
                shared.checker.violation(text);
            }
            shared.checker.note(format_args!("node {node} stopped"));
            shared.nodes().stopped.insert(node);
        }
        Err(error) => {
            let may_stop = shared.nodes().faulty_disks.contains(&node);
            if disk.is_on() && !may_stop {
                let text = format!("node {node} does not start: {error:#}");
                shared.checker.violation(text);
            }
            shared.nodes().stopped.insert(node);
        }
    }
    std::future::pending().await
}

async fn start(shared: &Arc<Shared>, node: u64) -> anyhow::Result<Group> {
    shared.checker.note(format_args!("node {node} starts"));
    shared.checker.history().stats.starts += 1;
    let identity = Identity {
        cluster: None,
        node,
    };
    let storage = Storage::open_simulated("data", &shared.disks[&node], identity)
        .context("cannot open storage")?;
    let channels = Channels::with_dialer(dialer());
    let group = Group::start_in(storage, shared.config(node), channels.clone()).await?;
    let routes = Groups::from(group.clone()).routes();
    let connections = incoming().await?;
    tokio::spawn(async move {
        let never = std::future::pending();
        let served = channels.serve_connections(connections, routes, never);
        if let Err(error) = served.await {
            panic!("the cluster port is not served: {error}");
        }
    });
    let mut autopilot = Autopilot::new(AutopilotConfig {
        voters: shared.plan.voters,
        replace_after: Duration::from_secs(3),
        remove_after: None,
    });
    let decide = move |now, members: &_, state: &_| autopilot.decide(now, members, state);
    tokio::spawn(group.clone().run_autopilot(decide));
    tokio::spawn(join_cluster(Arc::clone(shared), node, group.clone()));
    Ok(group)
}

/// Bootstraps or joins the cluster with retries, then starts the workload.
async fn join_cluster(shared: Arc<Shared>, node: u64, group: Group) {
    tokio::spawn(watch(Arc::clone(&shared), node, group.clone()));
    tokio::spawn(report_status(Arc::clone(&shared), node, group.clone()));
    while !group.is_member() {
        if !shared.nodes().members.contains(&node) {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        if node == 1 && !shared.bootstrapped.load(Ordering::Relaxed) {
            let bootstrapped = group.bootstrap().await;
            shared
                .checker
                .note(format_args!("bootstrap: {bootstrapped:?}"));
            continue;
        }
        let seeds: Vec<String> = (1..=shared.plan.nodes)
            .filter(|seed| *seed != node)
            .map(address)
            .collect();
        match group.join(&seeds).await {
            Ok(()) => break,
            Err(error @ (JoinError::DuplicateNode(_) | JoinError::OtherCluster { .. })) => {
                let text = format!("node {node} cannot join: {error}");
                shared.checker.violation(text);
                return;
            }
            Err(error) => {
                shared.checker.note(format_args!("node {node}: {error}"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    if node == 1 {
        shared.bootstrapped.store(true, Ordering::Relaxed);
    }
    shared.checker.note(format_args!("node {node} joined"));
    workload::begin(&shared, node, &group);
}

/// Checks that the node's change feed has no gaps, duplicates or reordering.
async fn watch(shared: Arc<Shared>, node: u64, group: Group) {
    let checker = &shared.checker;
    let applied = group.applied();
    if let Some(index) = applied.log_index {
        checker.state(node, index, &applied.state);
    }
    let mut feed = group.feed();
    let mut last = feed.start().revision;
    let mut index = applied.log_index;
    let mut at = applied.at;
    loop {
        match feed.next().await {
            Ok(change) => {
                if change.revision != Revision(last.0 + 1) {
                    checker.violation(format!(
                        "the feed of node {node} goes from revision {last} to {}",
                        change.revision
                    ));
                }
                let goes_back = change.at < at && !shared.has_stepped_back(at, change.at);
                if Some(change.log_index) < index || goes_back {
                    checker.violation(format!(
                        "the feed of node {node} goes back at revision {}",
                        change.revision
                    ));
                }
                last = change.revision;
                index = Some(change.log_index);
                at = change.at;
                checker.state(node, change.log_index, &change.state);
                checker.note(format_args!(
                    "{node}: {} {}",
                    change.log_index, change.revision
                ));
                checker.history().stats.changes += 1;
            }
            Err(FeedError::Lagged(_)) => {
                feed = group.feed();
                let start = feed.start().revision;
                if start <= last {
                    checker.violation(format!(
                        "node {node} was at revision {last}, lagged, and begins again at {start}"
                    ));
                }
                last = start;
                checker.history().stats.lags += 1;
            }
            Err(FeedError::Stopped) => return,
        }
    }
}

/// Periodically reports the node's Raft status to the checker.
async fn report_status(shared: Arc<Shared>, node: u64, group: Group) {
    loop {
        tokio::time::sleep(STATUS_INTERVAL).await;
        shared.checker.status(node, &group.status());
    }
}
