//! The metrics that have a project's id as a label. The number of such labels is bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use flotilla_media::stats::{Hop, HopSample};
use flotilla_model::id::ProjectId;

use super::{Counters, Gauges, Registrar, status_label};

/// Number of projects with their own label. All that a node serves later share [`OTHERS`].
const LABELS_MAX: usize = 100;
const OTHERS: &str = "others";

/// Metrics by project.
pub struct ProjectMetrics {
    participants: Gauges,
    rooms: Gauges,
    bytes: Counters,
    refusals: Counters,
    labels: Mutex<BTreeSet<&'static str>>,
}

impl ProjectMetrics {
    pub(super) fn new(make: &Registrar) -> Result<Self, prometheus::Error> {
        Ok(Self {
            participants: make.gauges(
                "flotilla_project_participants",
                "Participants and viewers of a project on this node",
                &["project"],
            )?,
            rooms: make.gauges(
                "flotilla_project_rooms",
                "Rooms of a project with a client on this node",
                &["project"],
            )?,
            bytes: make.counters(
                "flotilla_project_bytes_total",
                "RTP bytes from and to a project's clients",
                &["project", "direction"],
            )?,
            refusals: make.counters(
                "flotilla_project_refusals_total",
                "A project's joins and API calls that met a limit (429) or a full node (503)",
                &["project", "request", "status"],
            )?,
            labels: Mutex::new([ProjectId::DEFAULT_NAME].into()),
        })
    }

    fn label(&self, project: &ProjectId) -> &'static str {
        let mut labels = self.labels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(label) = labels.get(project.as_str()) {
            return label;
        }
        if labels.len() >= LABELS_MAX {
            return OTHERS;
        }
        let label = &*project.as_str().to_owned().leak();
        labels.insert(label);
        label
    }

    /// Sets the gauges from this node's rooms, each with its project and its number of clients here.
    pub fn observe(&self, rooms: impl Iterator<Item = (ProjectId, u32)>) {
        let known = self
            .labels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let mut sums = BTreeMap::from_iter(
            known
                .into_iter()
                .chain([OTHERS])
                .map(|label| (label, [0; 2])),
        );
        for (project, clients) in rooms {
            let [rooms, participants] = sums.entry(self.label(&project)).or_default();
            *rooms += 1;
            *participants += i64::from(clients);
        }
        for (label, [rooms, participants]) in sums {
            self.rooms.with_label_values(&[label]).set(rooms);
            self.participants
                .with_label_values(&[label])
                .set(participants);
        }
    }

    /// Counts the sample of a client's hop.
    pub fn count_bytes(&self, project: &ProjectId, hop: Hop, sample: &HopSample) {
        let direction = if matches!(hop, Hop::Uplink(_)) {
            "incoming"
        } else {
            "outgoing"
        };
        let counts = sample.measured.counts;
        (self.bytes).add(
            &[self.label(project), direction],
            counts.bytes + counts.retransmitted_bytes,
        );
    }

    /// Counts a failed `request`, if its HTTP status is for a lack of capacity.
    pub fn count_refusal(&self, project: &ProjectId, request: &'static str, status: u16) {
        if matches!(status, 429 | 503) {
            (self.refusals).add(&[self.label(project), request, status_label(status)], 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::NodeId;

    use super::*;
    use crate::telemetry::Metrics;

    #[test]
    fn projects_beyond_the_bound_share_one_label() {
        let metrics = Metrics::new(NodeId(1)).expect("no clash");
        let projects = &metrics.projects;
        projects.observe((0..300).map(|number| (ProjectId::generate(number << 16), 2)));
        let participants = |label| projects.participants.with_label_values(&[label]).get();
        assert_eq!(
            [participants("p_000000000062"), participants(OTHERS)],
            [2, 402]
        );
        projects.observe(std::iter::empty());
        assert_eq!(
            [participants("p_000000000062"), participants(OTHERS)],
            [0, 0]
        );
    }
}
