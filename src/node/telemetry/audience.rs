//! Metrics about the viewers that this node serves.

use flotilla_model::webhook::Outbox;

use super::{Counters, Gauges, Registrar};

/// Metrics about viewers.
pub struct AudienceMetrics {
    /// Resumes of viewers from other nodes, by the source of their state or the cause of the refusal.
    pub resumes: Counters,
    gauges: Gauges,
    limited: Counters,
}

impl AudienceMetrics {
    pub(super) fn new(make: &Registrar) -> Result<Self, prometheus::Error> {
        Ok(Self {
            resumes: make.counters(
                "flotilla_viewer_resumes_total",
                "Viewers that asked to resume here without a local session",
                &["outcome"],
            )?,
            gauges: make.gauges(
                "flotilla_audience",
                "Viewers on this node, and their webhook events",
                &["stat"],
            )?,
            limited: make.counters(
                "flotilla_audience_messages_limited_total",
                "Data messages that the limits of an audience have delayed, withheld from viewers, or dropped",
                &["outcome"],
            )?,
        })
    }

    /// Records the number of viewers on this node.
    pub fn observe_viewers(&self, count: usize) {
        self.gauges
            .with_label_values(&["viewers"])
            .set(count as i64);
    }

    /// Records the numbers of the viewers' undelivered and dropped webhook events.
    pub fn observe_outbox(&self, outbox: &Outbox) {
        let queued: usize = outbox.queues.values().map(|one| one.events.len()).sum();
        for (what, count) in [
            ("events", queued as u64),
            ("events_dropped", outbox.dropped),
        ] {
            self.gauges.with_label_values(&[what]).set(count as i64);
        }
    }

    /// Adds to the counts of limited data messages.
    pub fn count(&self, limited: [(&'static str, u64); 3]) {
        for (outcome, count) in limited.into_iter().filter(|(_, count)| *count > 0) {
            self.limited.with_label_values(&[outcome]).inc_by(count);
        }
    }
}
