//! The history's periodic work. Each node bounds its own file. The leader also looks after the region's rows.

use std::time::Duration;

use flotilla_history::feed::end_missing;
use flotilla_history::store::{Store, StoreError};
use flotilla_raft::interval::aligned_interval;
use tokio::time::Instant;

use super::Inner;
use super::copy::{Delivery, within};
use crate::clock::wall_clock_ms;

/// The name of the task that deletes objects, in messages.
pub(super) const OBJECTS_TASK: &str = "delete audio in the default store";
const TICK: Duration = Duration::from_secs(5);
/// Longest interval between two passes of the retention.
const EXPIRY_INTERVAL_MAX: Duration = Duration::from_mins(10);
/// Interval at which a store is searched for rows whose end it has missed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Time from the start until a leader seals. Other regions have told it by then which stays they have taken over.
const SEAL_AFTER: Duration = Duration::from_mins(10);
/// Timeout for one pass. A frozen database must not stop the care of the local file for good.
const PASS_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns whether `interval` has passed since `last`, and then moves that to the present.
fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= interval);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl Inner {
    /// Returns the interval between two passes of the retention.
    pub(super) fn expiry_interval(&self) -> Duration {
        (self.parts.config.retention / 10).min(EXPIRY_INTERVAL_MAX)
    }

    pub(super) async fn upkeep(&self) {
        let Some((local, main)) = self.local.as_ref().zip(self.main()) else {
            return;
        };
        let retention = self.parts.config.retention;
        let mut written = local.watch();
        let mut expired_at = None;
        let mut swept_at = None;
        let mut ticker = aligned_interval(TICK);
        loop {
            ticker.tick().await;
            let now = wall_clock_ms();
            let expires = is_due(&mut expired_at, self.expiry_interval());
            if expires || written.has_changed().unwrap_or(false) {
                written.mark_unchanged();
                self.note("bound its file", self.bound(local, expires).await);
            }
            let has_store = self.is_leader() || self.database.is_none() && self.is_voter();
            if !has_store || self.behind_since().is_some() {
                self.note("look after its rows", Ok(()));
                self.note(OBJECTS_TASK, Ok(()));
                continue;
            }
            let pass = async {
                if is_due(&mut swept_at, SWEEP_INTERVAL) {
                    self.sweep(main, now).await?;
                }
                if !self.is_leader() {
                    return Ok(());
                }
                if expires && self.started.elapsed() > SEAL_AFTER {
                    main.seal(&self.parts.region, now).await?;
                }
                match &self.database {
                    Some(database) if expires => {
                        database.expire(now, retention.as_millis() as u64).await
                    }
                    _ => Ok(()),
                }
            };
            self.note("look after its rows", within(PASS_TIMEOUT, pass).await);
            if expires {
                self.note(
                    OBJECTS_TASK,
                    within(PASS_TIMEOUT, self.delete_objects()).await,
                );
            }
        }
    }

    async fn bound(&self, local: &Store, expires: bool) -> Result<(), StoreError> {
        let config = &self.parts.config;
        let metrics = &self.parts.metrics;
        if let Some(until) = self.delivered() {
            local.trim(until).await?;
        }
        if expires {
            local
                .expire(wall_clock_ms(), config.retention.as_millis() as u64)
                .await?;
        }
        let evicted = local.evict(config.bytes_max).await?;
        if evicted > 0 {
            tracing::warn!(
                sessions = evicted,
                "the history has evicted sessions; raise history.max_disk_mb"
            );
        }
        metrics.history_sessions_evicted.inc_by(evicted);
        metrics.history_bytes.set(local.size().await?.cast_signed());
        local.shrink(config.bytes_max).await
    }

    /// Returns the sequence number up to which the local store is only a buffer that all sinks have emptied.
    fn delivered(&self) -> Option<u64> {
        if self.database.is_none() && self.is_voter() {
            return None;
        }
        let sinks = self.sinks();
        let progress = self.progress();
        let cursor = |sink| match progress.sinks.get(sink) {
            Some(Delivery::Current(until)) => Some(*until),
            _ => None,
        };
        sinks.iter().map(cursor).min()?
    }

    async fn sweep(&self, main: &Store, now: u64) -> Result<(), StoreError> {
        main.drop_stale_meters().await?;
        let open = main.open_rows(&self.parts.region, now).await?;
        if open.is_empty() {
            return Ok(());
        }
        let Ok(state) = self.group().read().await else {
            return Ok(());
        };
        let outage = self.progress().outage.clone();
        self.queue
            .push(end_missing(open, &state, &outage, wall_clock_ms()));
        Ok(())
    }
}
