//! Checks this node's health. Other nodes receive the result in ping responses.
//!
//! The decision logic is in [`flotilla_control::liveness::health`].

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::liveness::health::{HealthCheck, HealthSample};
use flotilla_control::liveness::table::HealthFault;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::NodeId;
use flotilla_model::participant::{LeaveReason, ParticipantState};
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use tracing::{info, warn};

use crate::mesh::LocalHealth;

/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Sliding window over which the health check counts successful and failed joins.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of stored join outcomes.
const OUTCOMES_MAX: usize = 4096;

/// Tracks whether the clients that recently joined on this node managed to connect. Cheap to clone.
#[derive(Clone, Default)]
pub struct JoinOutcomes {
    /// The time of each join outcome, and whether the client connected. Written by the `Follower`
    /// task, read by the health check.
    recent: Arc<Mutex<VecDeque<(Instant, bool)>>>,
}

impl JoinOutcomes {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, bool)>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the successful and failed joins on `node` among `events`.
    pub fn record(&self, now: Instant, node: NodeId, events: &[Event]) {
        for event in events {
            let Event::Room { change, .. } = event else {
                continue;
            };
            let connected = match change {
                RoomEvent::ParticipantUpdated {
                    participant,
                    before,
                } if participant.home == node
                    && participant.state == ParticipantState::Active
                    && before.state != ParticipantState::Active =>
                {
                    true
                }
                RoomEvent::ParticipantLeft {
                    participant,
                    reason: LeaveReason::JoinFailure,
                } if participant.home == node => false,
                _ => continue,
            };
            self.push(now, connected);
        }
    }

    fn push(&self, now: Instant, connected: bool) {
        let mut recent = self.lock();
        if recent.len() >= OUTCOMES_MAX {
            recent.pop_front();
        }
        recent.push_back((now, connected));
    }

    /// Returns the number of joins within [`WINDOW`], and how many of them never connected.
    fn count(&self, now: Instant) -> (usize, usize) {
        let mut recent = self.lock();
        while recent
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) > WINDOW)
        {
            recent.pop_front();
        }
        let failed = recent.iter().filter(|(_, connected)| !connected).count();
        (recent.len(), failed)
    }
}

/// Checks this node's health periodically until the task is dropped.
pub async fn watch(group: Group, outcomes: JoinOutcomes, local_health: LocalHealth) {
    let mut check = HealthCheck::default();
    let mut interval = aligned_interval(CHECK_INTERVAL);
    loop {
        interval.tick().await;
        let now = Instant::now();
        let status = group.status();
        let sample = HealthSample {
            writing: group.health().pending,
            committed: status.committed.map(|committed| committed.index),
            applied: status.applied.map(|applied| applied.index),
            joins: outcomes.count(now),
        };
        let health_fault = check.evaluate(now, sample);
        if health_fault != local_health.get() {
            match health_fault {
                HealthFault::None => info!("this node is healthy again"),
                health_fault => warn!(
                    ?health_fault,
                    ?sample,
                    "this node is unhealthy, and the others take its participants over if that lasts cluster.node_lost_after"
                ),
            }
            local_health.set(health_fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_control::liveness::health::JOINS_MIN;

    use super::*;

    #[test]
    fn node_is_unhealthy_when_over_half_of_recent_client_joins_fail() {
        let outcomes = JoinOutcomes::default();
        let start = Instant::now();
        let mut check = HealthCheck::default();
        let mut evaluate = |now: Instant| {
            let joins = outcomes.count(now);
            check.evaluate(
                now,
                HealthSample {
                    joins,
                    writing: None,
                    committed: None,
                    applied: None,
                },
            )
        };
        for count in 1..JOINS_MIN {
            outcomes.push(start, false);
            assert_eq!(
                evaluate(start),
                HealthFault::None,
                "{count} joins are too few"
            );
        }
        outcomes.push(start, false);
        assert_eq!(evaluate(start), HealthFault::Sessions);
        for _ in 0..JOINS_MIN {
            outcomes.push(start, true);
        }
        assert_eq!(evaluate(start), HealthFault::None, "half of them connect");
        outcomes.push(start + WINDOW, false);
        assert_eq!(evaluate(start + WINDOW), HealthFault::Sessions);
        assert_eq!(evaluate(start + WINDOW * 2), HealthFault::None);
        for _ in 0..OUTCOMES_MAX * 2 {
            outcomes.push(start, true);
        }
        assert_eq!(outcomes.lock().len(), OUTCOMES_MAX);
    }
}
