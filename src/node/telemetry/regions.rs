//! Per-region metrics. Operators choose the region names, so label cardinality is bounded.

use flotilla_model::State;
use flotilla_model::holders::BackupState;
use flotilla_model::region::RegionStatus;

use super::Metrics;

impl Metrics {
    /// Updates the region gauges from `state`.
    pub fn observe_regions(&self, state: &State) {
        let regions = &state.regions;
        let own = regions.own_name().and_then(|own| regions.reports.get(own));
        for (name, record) in &regions.records {
            let round_trip = own.and_then(|own| own.round_trips_ms.get(name));
            let revision = if regions.own_name() == Some(name) {
                state.revision
            } else {
                regions.imported(name)
            };
            for (what, value) in [
                ("serving", i64::from(record.status == RegionStatus::Serving)),
                ("silent", regions.is_silent(name).into()),
                ("term", record.term.into()),
                (
                    "backed_up",
                    (regions.backup_state(name) == BackupState::Complete).into(),
                ),
                (
                    "rooms",
                    regions
                        .index
                        .get(name)
                        .map_or(0, |rooms| rooms.len() as i64),
                ),
                ("participants", state.participants_in(name).into()),
                ("round_trip_ms", round_trip.copied().unwrap_or(0).into()),
                ("revision", i64::try_from(revision.0).unwrap_or(i64::MAX)),
            ] {
                let labels = [name.as_str(), what];
                if record.status == RegionStatus::Removed {
                    let _ = self.regions.0.remove_label_values(&labels);
                } else {
                    self.regions.0.with_label_values(&labels).set(value);
                }
            }
        }
        let silent = regions.others().map(|(name, _)| regions.is_silent(name));
        self.isolated.set(silent.min().unwrap_or(false).into());
    }
}
