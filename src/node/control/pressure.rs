//! Measures this node's health and pressure. Other nodes receive both in ping replies.
//!
//! The decision logic is in [`flotilla_control::pressure`] and [`flotilla_control::liveness::health`].

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::liveness::health::{HealthCheck, HealthSample};
use flotilla_control::pressure::sickness::{Sickness, Signs};
use flotilla_control::pressure::{
    CORES_MIN, Cause, FULL, MAX, OVERLOADED, Pressure, Resources, SPARE, Sample,
};
use flotilla_model::cluster::NodeState;
use flotilla_raft::interval::aligned_interval;
use futures_util::FutureExt as _;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::session::Sessions;

mod resources;

/// Interval between two samples.
const INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two readings of the cgroups and the disk, with and without sessions.
const RESOURCES_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// Time below [`SPARE`] after which the recovery is logged. A limited rate of calls fills a node several times a second.
const RECOVERED_AFTER: Duration = Duration::from_secs(3);

/// Samples the node until the task is dropped. `data_dir` names the disk to watch. `configured_budget` is
/// `limit.max_state_size`.
pub async fn watch(node: Arc<Sessions>, data_dir: Arc<Path>, configured_budget: usize) {
    let mut check = HealthCheck::default();
    let mut sickness = Sickness::default();
    let mut session_wait = SessionWait::default();
    let mut reading: Option<JoinHandle<Resources>> = None;
    let mut read_at = None;
    let mut logged = (0, Instant::now());
    let mut has_warned = false;
    let mut interval = aligned_interval(INTERVAL);
    loop {
        interval.tick().await;
        let now = Instant::now();
        let sessions = node.shards.session_count();
        let signs = signs(&node, &mut check, now);
        let fault = signs.fault;
        let shards = node.shards.handles().iter();
        let sample = Sample {
            sessions,
            shard_percent: shards
                .map(|shard| shard.load().percent())
                .max()
                .unwrap_or(0),
            session_wait: session_wait.sample(&node, sessions),
            commits_percent: node.backlog().percent(now),
            sickness: sickness.update(now, signs),
            cpu_time: resources::cpu_time(),
        };
        let mut gauge = node.gauge();
        if let Some(Ok(resources)) = reading
            .take_if(|task| task.is_finished())
            .and_then(|task| task.now_or_never())
        {
            node.group
                .set_state_budget(state_budget(configured_budget, &resources));
            gauge.sample_resources(resources);
            if let Some(cores) = resources.cores.filter(|cores| *cores < CORES_MIN)
                && !std::mem::replace(&mut has_warned, true)
            {
                warn!(
                    cores,
                    "the CPU limit is below half a core, so this node may refuse or lose calls; raise or remove it"
                );
            }
        }
        gauge.sample(now, sample);
        for shard in node.shards.handles() {
            shard.load().set_saves_cpu(gauge.saves_cpu());
        }
        let pressure = gauge.pressure(sessions);
        for cause in Cause::ALL {
            let metric = node
                .metrics
                .pressure_by_cause
                .with_label_values(&[cause.name()]);
            metric.set(gauge.of(cause).percent.into());
        }
        drop(gauge);
        node.metrics.pressure.set(pressure.percent.into());
        node.hub
            .mesh()
            .liveness()
            .set_own_condition(fault, pressure);
        log_change(now, &mut logged, pressure);

        let pause = if sessions > 0 {
            RESOURCES_INTERVAL.0
        } else {
            RESOURCES_INTERVAL.1
        };
        if reading.is_none() && read_at.is_none_or(|at| now >= at + pause) {
            read_at = Some(now);
            let data_dir = data_dir.clone();
            // A network file system that hangs must not stop this task.
            reading = Some(tokio::task::spawn_blocking(move || {
                resources::read(&data_dir)
            }));
        }
    }
}

/// Returns the node's budget for the replicated state, unless one is `configured`.
fn state_budget(configured: usize, resources: &Resources) -> u64 {
    if configured > 0 {
        return configured as u64;
    }
    let limit = resources.memory.map(|(_, limit)| limit);
    let memory = limit.into_iter().chain(resources::physical_memory()).min();
    memory.map_or(0, flotilla_model::size::budget_for)
}

fn signs(node: &Sessions, check: &mut HealthCheck, now: Instant) -> Signs {
    let status = node.group.status();
    let disk = node.group.health();
    let health = HealthSample {
        writing: disk.pending.max(disk.error.map(|(_, lasted)| lasted)),
        committed: status.committed.map(|committed| committed.index),
        applied: status.applied.map(|applied| applied.index),
    };
    let mut signs = Signs {
        fault: check.evaluate(now, health),
        ..Signs::default()
    };
    for shard in node.shards.handles() {
        let report = shard.load().report();
        signs.probes.extend(&report.probes);
        signs.overflows = signs.overflows.wrapping_add(report.overflows);
        signs.client_datagrams += report.client_datagrams;
        signs.silent_rooms += report.silent_rooms.len();
        signs.unconnected_rooms += report.unconnected_rooms;
    }
    let state = node.group.state();
    // A flooded peer loses probes in its own socket.
    let is_witness = |peer: Pressure| peer.percent < OVERLOADED || peer.cause.is_fault();
    signs.probes.retain(|link| {
        state
            .nodes
            .get(&link.node)
            .is_some_and(|peer| peer.state == NodeState::Serving)
            && node
                .hub
                .mesh()
                .reported_pressure(link.node)
                .is_none_or(is_witness)
    });
    signs
}

/// Logs each higher threshold that the pressure reaches, and its lasting return below [`SPARE`].
fn log_change(now: Instant, (logged, high_at): &mut (u32, Instant), pressure: Pressure) {
    let Pressure { percent, cause } = pressure;
    if percent >= SPARE {
        *high_at = now;
    }
    let level = match percent {
        _ if pressure.is_sick() => MAX + 1,
        MAX.. => MAX,
        OVERLOADED.. => OVERLOADED,
        FULL.. => FULL,
        _ => 0,
    };
    if level > *logged {
        *logged = level;
        let state = match level {
            FULL => "full",
            OVERLOADED | MAX => "overloaded",
            _ => "sick",
        };
        warn!(
            pressure = percent,
            cause = cause.name(),
            "this node is {state}: {cause}; see docs/overload.md"
        );
    } else if now >= *high_at + RECOVERED_AFTER && std::mem::take(logged) > 0 {
        info!(pressure = percent, "this node has room again");
    }
}

/// Measures how long a task waits for the sessions' threads.
#[derive(Default)]
struct SessionWait(Option<(Instant, JoinHandle<Duration>)>);

impl SessionWait {
    fn sample(&mut self, node: &Sessions, sessions: usize) -> Duration {
        if let Some((since, task)) = &self.0
            && !task.is_finished()
        {
            return since.elapsed();
        }
        let waited = self
            .0
            .take()
            .and_then(|(_, task)| task.now_or_never()?.ok());
        // An idle node saves the wakeup.
        if sessions > 0
            && let Some(runtime) = node.runtime.get()
        {
            let since = Instant::now();
            self.0 = Some((since, runtime.spawn(async move { since.elapsed() })));
        }
        waited.unwrap_or_default()
    }
}
