//! Collects the facts about this node's health, and passes the result to the mesh.
//!
//! [`flotilla_control::liveness::health`] decides.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::liveness::health::{Checkup, Vitals};
use flotilla_control::liveness::table::Ailment;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::NodeId;
use flotilla_model::participant::{LeaveReason, ParticipantState};
use flotilla_raft::Group;
use flotilla_raft::beat::beat;
use tracing::{info, warn};

use crate::mesh::Ailing;

/// How often the node looks at itself.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Joins are judged by those of this time.
const WINDOW: Duration = Duration::from_secs(60);
/// Outcomes kept.
const OUTCOMES_MAX: usize = 4096;

/// How joins at this node came out lately. Cheap to clone.
#[derive(Clone, Default)]
pub struct Outcomes {
    /// Written by the feed task, read by the checkup.
    recent: Arc<Mutex<VecDeque<(Instant, bool)>>>,
}

impl Outcomes {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, bool)>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes whose joins came out by a change.
    pub fn note(&self, now: Instant, node: NodeId, events: &[Event]) {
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

    /// Joins of the window, and how many of them never connected.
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

/// Looks at this node until the task is dropped.
pub async fn watch(group: Group, outcomes: Outcomes, ailing: Ailing) {
    let mut checkup = Checkup::default();
    let mut look = beat(LOOK_INTERVAL);
    loop {
        look.tick().await;
        let now = Instant::now();
        let status = group.status();
        let vitals = Vitals {
            writing: group.health().pending,
            committed: status.committed.map(|committed| committed.index),
            applied: status.applied.map(|applied| applied.index),
            joins: outcomes.count(now),
        };
        let ailment = checkup.judge(now, vitals);
        if ailment != ailing.get() {
            match ailment {
                Ailment::None => info!("this node works again"),
                ailment => warn!(?ailment, ?vitals, "this node is unwell"),
            }
            ailing.set(ailment);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_control::liveness::health::JOINS_MIN;

    use super::*;

    #[test]
    fn sessions_are_judged_by_outcome() {
        let outcomes = Outcomes::default();
        let start = Instant::now();
        let mut checkup = Checkup::default();
        let mut judge = |now: Instant| {
            let joins = outcomes.count(now);
            checkup.judge(
                now,
                Vitals {
                    joins,
                    writing: None,
                    committed: None,
                    applied: None,
                },
            )
        };
        for count in 1..JOINS_MIN {
            outcomes.push(start, false);
            assert_eq!(judge(start), Ailment::None, "{count} say nothing");
        }
        outcomes.push(start, false);
        assert_eq!(judge(start), Ailment::Sessions);
        for _ in 0..JOINS_MIN {
            outcomes.push(start, true);
        }
        assert_eq!(judge(start), Ailment::None, "half of them connect");
        outcomes.push(start + WINDOW, false);
        assert_eq!(judge(start + WINDOW), Ailment::Sessions);
        assert_eq!(judge(start + WINDOW * 2), Ailment::None);
        for _ in 0..OUTCOMES_MAX * 2 {
            outcomes.push(start, true);
        }
        assert_eq!(outcomes.lock().len(), OUTCOMES_MAX);
    }
}
