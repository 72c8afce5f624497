//! Background maintenance of a Raft group.
//!
//! Every node builds its own snapshots. The leader also promotes and replaces voters, and proposes
//! `Command::Expire` when a deadline passes. Expiry goes through the Raft log, so a deposed leader
//! cannot evict participants.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::command::Command;
use flotilla_model::id::{NodeId, RequestId};
use openraft::{ChangeMembers, Instant as _};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::ProposeError;
use crate::group::Group;
use crate::interval::aligned_interval;
use crate::membership::ChangeOutcome;
use crate::stop::stopped;
use crate::timers;
use crate::types::Metrics;

/// Interval between checks for expired deadlines.
const EXPIRE_TICK: Duration = Duration::from_millis(100);
/// Interval between checks of the voter set.
const VOTERS_TICK: Duration = Duration::from_millis(200);
/// A longer gap between timer ticks means that this process was suspended. That time does not count
/// towards how long a voter has been unreachable.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);

pub(crate) struct Maintenance {
    group: Group,
}

impl Maintenance {
    pub(crate) fn new(group: Group) -> Self {
        Self { group }
    }

    /// Runs until the Raft group stops.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let voters = VoterManager {
            group: self.group.clone(),
            leadership: None,
        };
        tokio::select! {
            () = stopped(&mut stop) => {}
            () = timers::run(&self.group.core) => {}
            () = self.announce() => {}
            () = self.expire() => {}
            () = self.snapshots() => {}
            () = voters.run() => {}
        }
    }

    async fn announce(&self) {
        self.group.announce().await;
        std::future::pending().await
    }

    async fn expire(&self) {
        let core = &self.group.core;
        let mut tick = aligned_interval(EXPIRE_TICK);
        loop {
            tick.tick().await;
            let due = core.history.state().next_deadline();
            if due.is_none_or(|due| due > core.config.clock.steady()) || !core.raft.is_leader() {
                continue;
            }
            let request = RequestId(rand::random());
            match self.group.propose(request, Command::Expire).await {
                Ok(_) => {}
                Err(ProposeError::Stopped) => return,
                Err(error) => {
                    tracing::warn!(%error, "cannot commit the expiry of rooms and participants; retrying")
                }
            }
        }
    }

    async fn snapshots(&self) {
        let core = &self.group.core;
        let mut tick = aligned_interval(Duration::from_secs(1));
        loop {
            tick.tick().await;
            let bytes = core.progress.bytes_since_snapshot.load(Ordering::Relaxed);
            if bytes >= core.config.snapshot_bytes
                && let Err(error) = self.group.trigger_snapshot().await
            {
                tracing::debug!(%error, "cannot trigger snapshot");
                return;
            }
            self.purge_by_size().await;
        }
    }

    /// Trims the Raft log to `retained_bytes`. Only entries included in a snapshot are purged.
    async fn purge_by_size(&self) {
        let core = &self.group.core;
        let metrics = core.metrics();
        let Some(purge_index) = core.progress.purge_index(core.config.retained_bytes) else {
            return;
        };
        let in_snapshot = metrics.snapshot.map_or(0, |last| last.index);
        let up_to = purge_index.min(in_snapshot);
        if up_to > metrics.purged.map_or(0, |last| last.index)
            && let Err(error) = self.group.purge_log(up_to).await
        {
            tracing::debug!(%error, "cannot purge log");
        }
    }
}

/// Promotes learners and replaces dead voters while this node is leader.
struct VoterManager {
    group: Group,
    /// The current uninterrupted period of leadership, if any.
    leadership: Option<Leadership>,
}

#[derive(Clone, Copy)]
struct Leadership {
    term: u64,
    since: Instant,
    last_tick: Instant,
}

/// A required change to the voter set.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    /// Complete an interrupted joint-consensus change.
    Finish,
    Promote(NodeId),
    Replace {
        dead: NodeId,
        by: NodeId,
    },
}

impl VoterManager {
    async fn run(mut self) {
        let mut tick = aligned_interval(VOTERS_TICK);
        loop {
            tick.tick().await;
            let Some((metrics, since)) = self.track_leadership() else {
                continue;
            };
            if let Some(step) = self.step(&metrics, since) {
                self.execute(step).await;
            }
        }
    }

    /// Returns the metrics and the start of uninterrupted leadership, or `None` if not leader.
    fn track_leadership(&mut self) -> Option<(Metrics, Instant)> {
        let core = &self.group.core;
        if !core.raft.is_leader() {
            self.leadership = None;
            return None;
        }
        let metrics = core.metrics();
        let now = Instant::now();
        let leadership = match self.leadership {
            Some(leadership)
                if leadership.term == metrics.current_term
                    && now.duration_since(leadership.last_tick) < PAUSE_THRESHOLD =>
            {
                Leadership {
                    last_tick: now,
                    ..leadership
                }
            }
            _ => Leadership {
                term: metrics.current_term,
                since: now,
                last_tick: now,
            },
        };
        self.leadership = Some(leadership);
        Some((metrics, leadership.since))
    }

    fn step(&self, metrics: &Metrics, since: Instant) -> Option<Step> {
        let core = &self.group.core;
        let config = metrics.membership_config.membership();
        if metrics.membership_config.log_id() != metrics.committed_membership_config.log_id() {
            // Wait until the pending membership change is committed.
            return None;
        }
        if config.get_joint_config().len() > 1 {
            return Some(Step::Finish);
        }
        let voters: BTreeSet<NodeId> = config.voter_ids().collect();
        let ready = core.ready_learners(metrics).into_iter().next()?;
        if voters.len() < core.config.voters_target {
            return Some(Step::Promote(ready));
        }
        let silent = |id: &NodeId| {
            let confirmed = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeat| heartbeat.get(id)?.as_ref())
                .map(|confirmed| confirmed.elapsed());
            let led = since.elapsed();
            confirmed.map_or(led, |silent| silent.min(led)) > core.config.replace_dead_after
        };
        let dead = voters
            .into_iter()
            .find(|id| *id != core.config.node && silent(id))?;
        Some(Step::Replace { dead, by: ready })
    }

    async fn execute(&self, step: Step) {
        let core = &self.group.core;
        // Skip this tick if an administrator's membership change is in progress.
        let Ok(_one_at_a_time) = core.changing.try_lock() else {
            return;
        };
        let change = match &step {
            Step::Finish => ChangeMembers::AddVoterIds(BTreeSet::new()),
            Step::Promote(node) => ChangeMembers::AddVoterIds(BTreeSet::from([*node])),
            Step::Replace { dead, by } => ChangeMembers::Batch(vec![
                ChangeMembers::AddVoterIds(BTreeSet::from([*by])),
                ChangeMembers::RemoveVoters(BTreeSet::from([*dead])),
            ]),
        };
        // Keep a replaced voter as a learner, because it may recover.
        match core.commit(change, true).await {
            ChangeOutcome::Done => tracing::info!(?step, "voters changed"),
            ChangeOutcome::NotLeader => {}
            ChangeOutcome::Refused(reason) => tracing::warn!(
                ?step,
                reason,
                "Raft refused a change of the voters; see `flotilla cluster status`"
            ),
            ChangeOutcome::Busy(reason) => tracing::debug!(?step, reason, "voter change deferred"),
        }
    }
}
