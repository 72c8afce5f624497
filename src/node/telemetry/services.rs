//! Webhook and agent metrics. The gauges cover the whole region, so all its nodes report the same
//! values.

use flotilla_model::State;
use flotilla_model::agent::JobPhase;
use flotilla_model::id::UnixMillis;

use super::{Counters, Gauges, Registrar};

/// Webhook and agent metrics.
pub struct ServiceMetrics {
    /// Webhook delivery attempts, by outcome.
    pub webhook_posts: Counters,
    /// Discarded messages from agent workers, by reason.
    pub worker_discards: Counters,
    outbox: Gauges,
    agents: Gauges,
}

impl ServiceMetrics {
    pub(super) fn new(make: &Registrar) -> Result<Self, prometheus::Error> {
        Ok(Self {
            webhook_posts: make.counters(
                "flotilla_webhook_posts_total",
                "Attempts to deliver an event",
                &["outcome"],
            )?,
            worker_discards: make.counters(
                "flotilla_worker_discards_total",
                "Discarded messages from agent workers",
                &["reason"],
            )?,
            outbox: make.gauges(
                "flotilla_webhook_outbox",
                "Undelivered webhook events in this region",
                &["stat"],
            )?,
            agents: make.gauges(
                "flotilla_agents",
                "Workers, dispatches and jobs of this region",
                &["stat"],
            )?,
        })
    }

    /// Updates the gauges from `state`.
    pub fn observe(&self, now: UnixMillis, state: &State) {
        let queues = || state.outbox.queues.values().map(|queue| &queue.events);
        let oldest = queues()
            .filter_map(|events| Some(events.values().next()?.at))
            .min();
        let dispatches = state
            .rooms
            .values()
            .flat_map(|room| room.services.dispatches.values());
        let own: Vec<_> = dispatches
            .filter(|one| one.imported_from.is_none())
            .collect();
        let jobs = |counts: fn(&JobPhase) -> bool| {
            own.iter()
                .flat_map(|one| one.jobs.values())
                .filter(|job| counts(&job.phase))
                .count()
        };
        for (family, what, count) in [
            (
                &self.outbox,
                "events",
                queues().map(|events| events.len()).sum(),
            ),
            (&self.outbox, "bytes", state.outbox.bytes),
            (&self.outbox, "refused", state.outbox.refused().count()),
            (&self.outbox, "dropped", state.outbox.dropped as usize),
            (
                &self.outbox,
                "oldest_seconds",
                oldest.map_or(0, |at| now.0.saturating_sub(at.0) as usize / 1000),
            ),
            (
                &self.agents,
                "workers",
                state
                    .agents
                    .workers
                    .values()
                    .filter(|one| state.nodes.contains_key(&one.node))
                    .count(),
            ),
            (
                &self.agents,
                "dispatches_without_jobs",
                own.iter().filter(|one| one.jobs.is_empty()).count(),
            ),
            (
                &self.agents,
                "jobs_pending",
                jobs(|phase| matches!(phase, JobPhase::Pending | JobPhase::Offered(_))),
            ),
            (
                &self.agents,
                "jobs_running",
                jobs(|phase| matches!(phase, JobPhase::Running(_))),
            ),
            (
                &self.agents,
                "jobs_detached",
                jobs(|phase| matches!(phase, JobPhase::Detached(_))),
            ),
            (
                &self.agents,
                "jobs_failed",
                jobs(|phase| matches!(phase, JobPhase::Failed(_))),
            ),
        ] {
            family.with_label_values(&[what]).set(count as i64);
        }
    }
}
