//! Chooses a region's backup region, and confirms the copies that it keeps for others.
//!
//! [`crate::regions::RegionDetector`] runs it on the Raft leader. The result is part of the region's report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::holders::BackupState;
use flotilla_model::id::{Region, fnv1a};
use flotilla_model::region::{Regions, Report};
use flotilla_model::routing::mix;

/// How long a replacement must be available for an unusable backup region. The regions' reports of an outage
/// and of its end do not arrive together.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// How long another region must be better than a working backup region. Each change copies all rooms.
const IMPROVE_AFTER: Duration = Duration::from_secs(30);
/// A better region has at most two thirds of the round trip, and saves at least this many milliseconds.
const GAIN_MS_MIN: u32 = 20;

/// The leader's choice of a backup region.
#[derive(Debug, Default)]
pub struct BackupChooser {
    configured: Vec<Region>,
    /// Since when a change has been wanted.
    wanted_since: Option<Instant>,
}

impl BackupChooser {
    /// `configured` is `cluster.backup_regions`, best first. If it is empty, the nearest region is best.
    #[must_use]
    pub const fn new(configured: Vec<Region>) -> Self {
        Self {
            configured,
            wanted_since: None,
        }
    }

    /// Sets the fields of `report` that concern backup regions.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        regions: &Regions,
        own: &Region,
        report: &mut Report,
    ) {
        let before = regions.reports.get(own).cloned().unwrap_or_default();
        let is_allowed = |region: &&Region| {
            regions.others().any(|(other, _)| other == *region)
                && (self.configured.is_empty() || self.configured.contains(region))
        };
        let present = before.backup.as_ref().filter(is_allowed);
        let wanted = self.wanted(regions, own, present, &report.round_trips_ms);
        self.wanted_since = wanted.map(|_| self.wanted_since.unwrap_or(now));
        let due = wanted
            .zip(self.wanted_since)
            .filter(|((_, delay), since)| now >= *since + *delay);
        report.backup = due.map(|((region, _), _)| region).or(present).cloned();
        report.backup_term = before
            .backup_term
            .wrapping_add((report.backup != before.backup).into());
        let complete = if regions.is_copied(own) {
            &before.backup
        } else {
            &before.former_backup
        };
        if *complete != report.backup && report.backup.is_some() {
            report.former_backup.clone_from(complete);
        }
        report.copies = copies(regions, own, &before);
    }

    /// Returns the region that should replace `present`, and for how long that must be so.
    fn wanted<'a>(
        &self,
        regions: &'a Regions,
        own: &Region,
        present: Option<&Region>,
        round_trips_ms: &BTreeMap<Region, u32>,
    ) -> Option<(&'a Region, Duration)> {
        let position = |region: &Region| self.configured.iter().position(|one| one == region);
        let round_trip = |region: &Region| round_trips_ms.get(region).copied().unwrap_or(u32::MAX);
        let hash = |region: &Region| fnv1a(region.as_str().as_bytes());
        let allowed = || {
            regions.serving().filter(|region| {
                *region != own && (self.configured.is_empty() || position(region).is_some())
            })
        };
        let is_usable = |region: &Region| regions.can_back_up(region, own);
        // Regions at equal distance share the load.
        let best = allowed()
            .filter(|region| is_usable(region))
            .min_by_key(|region| {
                (
                    position(region),
                    round_trip(region),
                    mix(mix(hash(own)) ^ hash(region)),
                )
            })?;
        let delay = match present {
            None if allowed()
                .all(|region| is_usable(region) && round_trips_ms.contains_key(region)) =>
            {
                Duration::ZERO
            }
            Some(present) if is_usable(present) && self.configured.is_empty() => {
                let gain = round_trip(present).saturating_sub(round_trip(best));
                (gain >= GAIN_MS_MIN.max(round_trip(present) / 3)).then_some(IMPROVE_AFTER)?
            }
            _ => REPLACE_AFTER,
        };
        (Some(best) != present).then_some((best, delay))
    }
}

/// Returns the value of [`Report::copies`]. The batch that names a backup region also has all rooms.
fn copies(regions: &Regions, own: &Region, before: &Report) -> BTreeMap<Region, u32> {
    let complete = regions.reports.iter().filter(|(region, report)| {
        let is_imported = regions
            .cursors
            .get(*region)
            .is_some_and(|cursor| cursor.begun == cursor.complete);
        report.backup.as_ref() == Some(own)
            && (is_imported || before.copies.get(region) == Some(&report.backup_term))
    });
    complete
        .map(|(region, report)| (region.clone(), report.backup_term))
        .collect()
}

/// Returns a sentence for operators about each name in `configured` that is no region.
pub fn unknown_names<'a>(
    regions: &'a Regions,
    configured: &'a [Region],
) -> impl Iterator<Item = String> {
    let unknown = configured
        .iter()
        .filter(|name| regions.present().all(|(region, _)| region != *name));
    unknown.map(|name| format!("cluster.backup_regions names `{name}`, which is no region of this cluster: correct it, or add that region"))
}

/// Returns a sentence for operators if this region should have a backup region, and has none that works.
#[must_use]
pub fn problem(regions: &Regions) -> Option<String> {
    let own = regions.own_name()?;
    regions.others().next()?;
    (regions.backup_state(own) == BackupState::Degraded).then(|| format!(
        "region {own} has no working backup region, so its loss would end its calls: see `flotilla region list` and cluster.backup_regions"
    ))
}
