//! Checks this node's health. Other nodes receive the result in ping responses.
//!
//! The decision logic is in [`flotilla_control::liveness::health`].

use std::time::{Duration, Instant};

use flotilla_control::liveness::health::{HealthCheck, HealthSample};
use flotilla_control::liveness::table::HealthFault;
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use tracing::{info, warn};

use crate::mesh::SharedLiveness;

/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Checks this node's health periodically until the task is dropped.
pub async fn watch(group: Group, liveness: SharedLiveness) {
    let mut check = HealthCheck::default();
    let mut interval = aligned_interval(CHECK_INTERVAL);
    loop {
        interval.tick().await;
        let now = Instant::now();
        let status = group.status();
        let disk = group.health();
        let sample = HealthSample {
            writing: disk.pending.max(disk.error.map(|(_, lasted)| lasted)),
            committed: status.committed.map(|committed| committed.index),
            applied: status.applied.map(|applied| applied.index),
        };
        let health_fault = check.evaluate(now, sample);
        if health_fault != liveness.own_fault() {
            match health_fault {
                HealthFault::None => info!("this node is healthy again"),
                health_fault => warn!(
                    ?health_fault,
                    ?sample,
                    "this node is unhealthy, and the others take its participants over if that lasts cluster.node_lost_after"
                ),
            }
            liveness.set_own_fault(health_fault);
        }
    }
}
