//! Background maintenance of a Raft group.
//!
//! Every node builds its own snapshots. The leader also proposes `Command::Expire` when a deadline
//! passes. Expiry goes through the Raft log, so a deposed leader cannot evict participants.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_model::command::Command;
use flotilla_model::id::RequestId;
use tokio::sync::watch;

use crate::error::ProposeError;
use crate::group::Group;
use crate::interval::aligned_interval;
use crate::stop::stopped;
use crate::{budget, clock_step, expedite, timers};

/// Interval between checks for expired deadlines.
const EXPIRE_TICK: Duration = Duration::from_millis(100);

pub(crate) struct Maintenance {
    group: Group,
}

impl Maintenance {
    pub(crate) fn new(group: Group) -> Self {
        Self { group }
    }

    /// Runs until the Raft group stops.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            () = stopped(&mut stop) => {}
            () = timers::run(&self.group.core) => {}
            () = expedite::run(&self.group.core) => {}
            () = clock_step::run(&self.group) => {}
            () = budget::announce(&self.group) => {}
            () = self.announce() => {}
            () = self.expire() => {}
            () = self.snapshots() => {}
        }
    }

    async fn announce(&self) {
        self.group.announce().await;
        std::future::pending().await
    }

    async fn expire(&self) {
        let core = &self.group.core;
        let mut tick = aligned_interval(EXPIRE_TICK);
        // A leader with a failed disk refuses each attempt at once, and would log ten lines a second.
        let mut is_failing = false;
        loop {
            self.group
                .watch_until(|state| state.next_deadline().is_some())
                .await;
            tick.tick().await;
            let due = core.history.state().next_deadline();
            if due.is_none_or(|due| due > core.config.clock.steady()) || !core.raft.is_leader() {
                continue;
            }
            let request = RequestId(rand::random());
            match self.group.propose(request, Command::Expire).await {
                Ok(_) => is_failing = false,
                Err(ProposeError::Stopped) => return,
                Err(_) if is_failing => {}
                Err(error) => {
                    is_failing = true;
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
