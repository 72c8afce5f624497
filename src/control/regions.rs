//! Failure detection between regions, run by each region's Raft leader.
//!
//! Each leader exports a list of the regions that it cannot reach. A region is declared lost when a
//! majority of all regions lists it. That status only affects the routing of new clients; existing
//! calls fail over independently. `node/control/regions.rs` performs the I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::Region;
use flotilla_model::region::{RegionCommand, RegionStatus, Regions, Report};

use crate::backup_region::BackupChooser;

/// Time for an unreachable region's participants to resume in another region before they are
/// removed from their rooms.
pub const EVICTION_GRACE: Duration = Duration::from_secs(60);
/// A longer gap between two ticks means that this process was paused. Such a gap does not count
/// toward any region's failure timeout.
const TICK_GAP_MAX: Duration = Duration::from_secs(2);
/// Minimum interval between updates of the reported RTTs.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a sentence for callers and operators if this region was removed. No other region reads its changes then.
#[must_use]
pub fn removal(regions: &Regions) -> Option<String> {
    let own = regions.own_name()?;
    (regions.own_status()? == RegionStatus::Removed).then(|| format!("region {own} was removed from its cluster: use another region, and stop this one's nodes"))
}

/// Returns a sentence for operators unless this region has the status `serving`.
#[must_use]
pub fn problem(regions: &Regions) -> Option<String> {
    let own = regions.own_name()?;
    match regions.own_status()? {
        RegionStatus::Serving => None,
        RegionStatus::Lost => Some(format!(
            "region {own} is lost: most other regions have not heard it; see `flotilla region list`"
        )),
        RegionStatus::Failed => Some(format!(
            "region {own} is failed: `flotilla region return {own}` lets it serve again"
        )),
        RegionStatus::Removed => removal(regions),
    }
}

/// The last contact time and the RTT of each other region, as measured by this region's Raft
/// leader.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// When this leader last received a batch of exported records from each region.
    pub last_batch_at: BTreeMap<Region, Instant>,
    /// The lowest current RTT to each region.
    pub round_trips: BTreeMap<Region, Duration>,
}

/// Detects the loss and recovery of regions.
#[derive(Debug)]
pub struct RegionDetector {
    detection: Duration,
    /// The fixed part of this region's status report: the URL for clients, and the client networks
    /// closest to this region.
    profile: Report,
    /// When this leader started, or last restarted, monitoring each region.
    monitored_since: BTreeMap<Region, Instant>,
    last_tick: Instant,
    round_trips_at: Instant,
    /// The lowest RTT to each region since the last update. Higher ones include queues.
    lowest: BTreeMap<Region, Duration>,
    /// When this region regained contact after it was declared lost.
    back_since: Option<Instant>,
    backup: BackupChooser,
    /// The regions that this leader has evicted since their last batch, with their status at that time.
    evicted: BTreeMap<Region, RegionStatus>,
}

impl RegionDetector {
    /// Creates the detector for a newly elected Raft leader. A region is considered unreachable if
    /// no replication message arrives from it for `detection`.
    #[must_use]
    pub fn new(now: Instant, detection: Duration, profile: Report) -> Self {
        Self {
            detection,
            profile,
            monitored_since: BTreeMap::new(),
            last_tick: now,
            round_trips_at: now,
            lowest: BTreeMap::new(),
            back_since: None,
            backup: BackupChooser::default(),
            evicted: BTreeMap::new(),
        }
    }

    /// Restricts the choice of a backup region to `cluster.backup_regions`, unless that list is empty.
    #[must_use]
    pub fn with_backups(mut self, configured: Vec<Region>) -> Self {
        self.backup = BackupChooser::new(configured);
        self
    }

    /// Returns the commands to propose. Call it several times per second.
    pub fn tick(&mut self, now: Instant, state: &State, seen: &Observations) -> Vec<RegionCommand> {
        let regions = &state.regions;
        let Some(own) = regions.own_name() else {
            return Vec::new();
        };
        if now.saturating_duration_since(std::mem::replace(&mut self.last_tick, now)) > TICK_GAP_MAX
        {
            self.monitored_since.clear();
        }
        self.monitored_since
            .retain(|name, _| state.region(name).is_ok());
        let before = regions.reports.get(own).map(|report| &**report);
        let mut report = Report {
            round_trips_ms: self.round_trips(now, before, seen),
            ..self.profile.clone()
        };
        self.backup.update(now, regions, own, &mut report);
        let mut commands = Vec::new();
        for (name, record) in regions.others() {
            let monitored_since = *self.monitored_since.entry(name.clone()).or_insert(now);
            let last_batch_at = seen
                .last_batch_at
                .get(name)
                .filter(|last_batch_at| **last_batch_at >= monitored_since);
            let silence = now.saturating_duration_since(*last_batch_at.unwrap_or(&monitored_since));
            // If the previous Raft leader reported a region as unreachable, keep that status until
            // a replication message arrives from the region.
            if silence >= self.detection || last_batch_at.is_none() && regions.is_silent(name) {
                report.silent.insert(name.clone());
            }
            if silence < self.detection + EVICTION_GRACE {
                self.evicted.remove(name);
            } else if self.evicted.insert(name.clone(), record.status) != Some(record.status)
                || state.has_clients_in(name)
            {
                commands.push(RegionCommand::Evict(name.clone()));
            }
        }
        if before == Some(&report) {
            commands.extend(self.status_changes(now, regions, own, seen));
        } else {
            commands.push(RegionCommand::Report(report));
        }
        commands
    }

    fn status_changes(
        &mut self,
        now: Instant,
        regions: &Regions,
        own: &Region,
        seen: &Observations,
    ) -> Vec<RegionCommand> {
        // Ignore the status reports of unreachable regions, because they may be stale.
        let is_reachable = |name: &Region| {
            let last_batch_at = seen.last_batch_at.get(name);
            name == own
                || last_batch_at
                    .is_some_and(|at| now.saturating_duration_since(*at) < self.detection)
        };
        let witnesses: Vec<_> = regions
            .reports
            .iter()
            .filter(|(name, _)| is_reachable(name))
            .collect();
        let missing = |name| {
            witnesses
                .iter()
                .filter(|(_, report)| report.silent.contains(name))
                .count()
        };
        let count = regions.present().count();
        let is_in_contact = (witnesses.len() - missing(own)) * 2 >= count;
        let is_lost = regions
            .records
            .get(own)
            .is_some_and(|own| own.status == RegionStatus::Lost);
        self.back_since = (is_lost && is_in_contact).then(|| self.back_since.unwrap_or(now));
        let is_back = self
            .back_since
            .is_some_and(|since| now >= since + self.detection);
        let changes = regions.present().filter_map(|(name, record)| {
            let status = match record.status {
                RegionStatus::Serving if regions.is_silent(name) && missing(name) * 2 > count => {
                    RegionStatus::Lost
                }
                RegionStatus::Lost if name == own && is_back => RegionStatus::Serving,
                _ => return None,
            };
            Some(RegionCommand::SetStatus {
                region: name.clone(),
                term: record.term,
                status,
            })
        });
        changes.collect()
    }

    /// Returns the RTTs to report. A region keeps its previously reported RTT unless the
    /// measurement has changed significantly.
    fn round_trips(
        &mut self,
        now: Instant,
        before: Option<&Report>,
        seen: &Observations,
    ) -> BTreeMap<Region, u32> {
        let mut all = before
            .map(|report| report.round_trips_ms.clone())
            .unwrap_or_default();
        let is_due = now >= self.round_trips_at;
        if is_due {
            self.round_trips_at = now + ROUND_TRIP_INTERVAL;
        }
        for (name, measured) in &seen.round_trips {
            let lowest = self.lowest.entry(name.clone()).or_insert(*measured);
            *lowest = (*lowest).min(*measured);
            let measured = u32::try_from(lowest.as_millis()).unwrap_or(u32::MAX);
            let known = all.entry(name.clone()).or_insert(measured);
            if is_due && known.abs_diff(measured) > 5 + *known / 8 {
                *known = measured;
            }
        }
        if is_due {
            self.lowest.clear();
        }
        all
    }
}
