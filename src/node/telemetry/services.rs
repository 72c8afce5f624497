//! Webhook and agent metrics. The gauges cover the whole region, so all its nodes report the same
//! values.

use flotilla_model::State;
use flotilla_model::agent::JobPhase;
use flotilla_model::id::UnixMillis;
use flotilla_model::map::changes;
use flotilla_model::room::Room;

use super::{Counters, Gauges, Registrar};

const JOB_STATS: [&str; 5] = [
    "dispatches_without_jobs",
    "jobs_pending",
    "jobs_running",
    "jobs_detached",
    "jobs_failed",
];

/// Webhook and agent metrics.
pub struct ServiceMetrics {
    /// Webhook delivery attempts, by outcome.
    pub webhook_posts: Counters,
    /// The same with LiveKit's labels.
    pub webhook_dispatches: Counters,
    webhook_queue: prometheus::Histogram,
    /// Discarded messages from agent workers, by reason.
    pub worker_discards: Counters,
    /// Messages and connections of the workers' bus that this node has dropped, by reason.
    pub bus_discards: Counters,
    /// Calls to LiveKit's workers, by service and outcome.
    pub bus_calls: Counters,
    /// 1 while this node is connected to Redis. Absent without `redis`.
    pub bus_up: Gauges,
    /// Packets that are missing from this node's recordings, by reason.
    pub recording_discards: Counters,
    /// Free bytes above the reserve on the disk of `recording.directory`.
    pub recording_disk: Gauges,
    /// Admin calls without the right token, by reason.
    pub admin_refused: Counters,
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
            webhook_dispatches: make.counters(
                "livekit_webhook_dispatch_total",
                "Attempts to deliver an event",
                &["status", "reason"],
            )?,
            webhook_queue: make.histogram(
                "livekit_webhook_queue_length",
                "Events in the longest queue of this region, every two seconds",
                &[1.0, 2.0, 3.0, 4.0, 5.0, 10.0, 20.0, 40.0, 80.0],
            )?,
            worker_discards: make.counters(
                "flotilla_worker_discards_total",
                "Discarded messages from agent workers",
                &["reason"],
            )?,
            bus_discards: make.counters(
                "flotilla_bus_discards_total",
                "Dropped messages and connections of the workers' bus",
                &["reason"],
            )?,
            bus_calls: make.counters(
                "flotilla_bus_calls_total",
                "Calls to egress, ingress and SIP workers",
                &["service", "outcome"],
            )?,
            recording_discards: make.counters(
                "flotilla_recording_discards_total",
                "Packets that a recording has left out",
                &["reason"],
            )?,
            recording_disk: make.gauges(
                "flotilla_recording_disk_bytes",
                "Space that recordings may still use in `recording.directory`",
                &["stat"],
            )?,
            admin_refused: make.counters(
                "flotilla_admin_refused_total",
                "Admin calls with a wrong token, or after too many",
                &["reason"],
            )?,
            bus_up: make.gauges(
                "flotilla_bus_up",
                "Whether this node is connected to the workers' bus",
                &["bus"],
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

    /// Updates the gauges from `state`. `before` is the state of the previous call, or an empty one.
    pub fn observe(&self, now: UnixMillis, before: &State, state: &State) {
        let mut differences = [0; JOB_STATS.len()];
        for (_, old, new) in changes(&before.rooms, &state.rooms) {
            old.inspect(|room| count_jobs(room, -1, &mut differences));
            new.inspect(|room| count_jobs(room, 1, &mut differences));
        }
        for (what, difference) in JOB_STATS.into_iter().zip(differences) {
            self.agents.with_label_values(&[what]).add(difference);
        }
        let queues = || state.outbox.queues.values().map(|queue| &queue.events);
        self.webhook_queue
            .observe(queues().map(|events| events.len()).max().unwrap_or(0) as f64);
        let oldest = queues()
            .filter_map(|events| Some(events.values().next()?.at))
            .min();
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
        ] {
            family.with_label_values(&[what]).set(count as i64);
        }
    }
}

/// Adds `step` to a count of [`JOB_STATS`] for each dispatch and job that this region schedules in a room.
fn count_jobs(room: &Room, step: i64, counts: &mut [i64; JOB_STATS.len()]) {
    let [without_jobs, pending, running, detached, failed] = counts;
    for dispatch in room
        .services
        .dispatches
        .values()
        .filter(|one| one.imported_from.is_none())
    {
        if dispatch.jobs.is_empty() {
            *without_jobs += step;
        }
        for job in dispatch.jobs.values() {
            match job.phase {
                JobPhase::Pending | JobPhase::Offered(_) => *pending += step,
                JobPhase::Running(_) => *running += step,
                JobPhase::Detached(_) => *detached += step,
                JobPhase::Failed(_) => *failed += step,
                JobPhase::Succeeded => {}
            }
        }
    }
}
