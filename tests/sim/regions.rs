//! Simulates five to ten regions on a virtual clock, with seeded delays, clients and faults.
//!
//! The state machine, exports and failure handling run production code. Clients and the streams
//! between regions are simulated, and each region commits commands immediately. Replication never
//! detours around a failed link, unlike in a real cluster.
//!
//! [`crate::world`] simulates the nodes within one region.

mod clients;
mod faults;
mod feed;
mod invariants;
mod restrictions;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_control::fixture::regions::Site;
use flotilla_control::orphans::Orphans;
use flotilla_control::regions::{Observations, RegionDetector};
use flotilla_model::command::Command;
use flotilla_model::participant::LeaveReason;
use flotilla_model::region::{RegionCommand, RegionStatus, Report};

use crate::rng::Rng;
use crate::time::{Base, Time, ms};
use clients::Client;
use feed::Feed;
use invariants::History;
pub use invariants::Violation;

/// Milliseconds since the start of a run.
type Ms = u64;

const STEP: Ms = 20;
/// Time at which faults and client actions stop.
const FAULTS_END: Ms = 120_000;
/// End time of a run. The extra 50 s let participants without a client expire and the regions
/// converge.
const END: Ms = FAULTS_END + 50_000;
const DETECTION: Duration = Duration::from_secs(5);
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);

/// A deliberately injected bug that the multi-region simulation must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionBug {
    /// A region's leader keeps applying a cross-region replication stream after it has missed a
    /// batch.
    GapIgnored,
    /// A region does not export the tombstones that record deletions.
    NoTombstones,
    /// After a restart, a region exports participants as connected although they have no session.
    OrphansExported,
    /// A participant is removed as soon as its previous region stops exporting it.
    WithdrawnLeaves,
    /// A region declares another region lost without a majority.
    LossWithoutQuorum,
    /// The participants of an unreachable region are removed without a grace period.
    EvictsEarly,
    /// A region never retries the import of a record that it rejected because of a conflict.
    ConflictsNotRetried,
    /// A takeover by another region does not increment the participant's `term`, its cross-region
    /// fencing token.
    TermNotRaised,
    /// Changes are sent to other regions only with the next heartbeat, instead of immediately.
    LateBatches,
    /// Tracks are relayed directly to each node of another region, bypassing its gateway.
    NoGateway,
    /// A region withdraws its rooms from its former backup region before the new one has them.
    FormerBackupDropped,
    /// A region never withdraws its index records.
    IndexKept,
    /// A region that cannot reach a room stores neither a revocation nor a deletion.
    RestrictionNotStored,
}

impl RegionBug {
    /// All bugs that can be injected into the multi-region simulation.
    pub const ALL: [Self; 13] = [
        Self::GapIgnored,
        Self::NoTombstones,
        Self::OrphansExported,
        Self::WithdrawnLeaves,
        Self::LossWithoutQuorum,
        Self::EvictsEarly,
        Self::ConflictsNotRetried,
        Self::TermNotRaised,
        Self::LateBatches,
        Self::NoGateway,
        Self::FormerBackupDropped,
        Self::IndexKept,
        Self::RestrictionNotStored,
    ];

    /// Returns the first seed that violates an invariant with this bug and passes without it.
    #[must_use]
    pub fn catch(self, seeds: impl Iterator<Item = u64>) -> Option<(u64, Violation)> {
        let mut found = seeds.filter_map(|seed| Some((seed, run(seed, Some(self)).err()?)));
        found.find(|(seed, _)| run(*seed, None).is_ok())
    }
}

/// Event counts by name.
pub type Coverage = BTreeMap<&'static str, u64>;

/// Runs the multi-region simulation with one seed.
///
/// # Errors
/// Returns the first invariant violation.
pub fn run(seed: u64, bug: Option<RegionBug>) -> Result<Coverage, Violation> {
    let mut simulation = Simulation::new(seed, bug);
    while simulation.now < END {
        simulation.step()?;
    }
    // Holds expire and backup regions improve at any time, so a change may be on its way.
    while simulation.check_agreement().is_err() && simulation.now < END + 3_000 {
        simulation.step()?;
    }
    simulation.check_agreement()?;
    Ok(simulation.coverage)
}

/// Runs seeds on several threads. Returns the combined event counts and the seeds that failed.
#[must_use]
pub fn run_seeds(seeds: std::ops::Range<u64>, threads: usize) -> (Coverage, Vec<(u64, Violation)>) {
    let mut coverage = Coverage::new();
    let mut failed = Vec::new();
    let (done, outcomes) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let mut own = seeds.clone().skip(thread).step_by(threads);
            let done = done.clone();
            scope.spawn(move || own.try_for_each(|seed| done.send((seed, run(seed, None)))));
        }
    });
    for (seed, outcome) in outcomes.try_iter() {
        match outcome {
            Ok(counts) => counts
                .into_iter()
                .for_each(|(what, count)| *coverage.entry(what).or_default() += count),
            Err(violation) => failed.push((seed, violation)),
        }
    }
    (coverage, failed)
}

/// A simulated region: its replicated state and its leader's in-memory state.
struct Region {
    site: Site,
    /// The restart time, while the region is down.
    down_until: Option<Ms>,
    detector: RegionDetector,
    seen: Observations,
    orphans: [Orphans; 3],
}

impl Region {
    fn new(now: Instant, site: Site) -> Self {
        Self {
            orphans: site.nodes.map(|node| Orphans::new(node, RESUME_TIMEOUT)),
            site,
            down_until: None,
            detector: RegionDetector::new(now, DETECTION, Report::default()),
            seen: Observations::default(),
        }
    }

    const fn is_up(&self) -> bool {
        self.down_until.is_none()
    }
}

struct Simulation {
    base: Base,
    now: Ms,
    rng: Rng,
    bug: Option<RegionBug>,
    regions: Vec<Region>,
    /// The cross-region replication streams, indexed by source region and then by destination
    /// region.
    feeds: Vec<Vec<Feed>>,
    clients: Vec<Client>,
    history: History,
    coverage: Coverage,
}

impl Simulation {
    fn new(seed: u64, bug: Option<RegionBug>) -> Self {
        let mut rng = Rng::new(seed);
        let base = Base::new();
        let count = rng.range(5, 10);
        let regions = Site::cluster(count)
            .into_iter()
            .map(|site| Region::new(base.instant(Time(0)), site));
        Self {
            base,
            now: 0,
            bug,
            regions: regions.collect(),
            // One-way delays range from 5 ms (neighbouring cities) to 160 ms (opposite sides of the
            // earth).
            feeds: (0..count)
                .map(|_| (0..count).map(|_| Feed::new(rng.range(5, 160))).collect())
                .collect(),
            clients: (0..clients::COUNT).map(Client::new).collect(),
            history: History::default(),
            coverage: Coverage::new(),
            rng,
        }
    }

    fn instant(&self) -> Instant {
        self.base.instant(Time(ms(self.now)))
    }

    fn has(&self, bug: RegionBug) -> bool {
        self.bug == Some(bug)
    }

    fn cover(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }

    fn any_region(&mut self) -> usize {
        self.rng.below(self.regions.len() as u64) as usize
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.now += STEP;
        self.step_faults()?;
        self.step_clients();
        for at in 0..self.regions.len() {
            self.regions[at].site.clock.0 += STEP;
            for from in (0..self.regions.len()).filter(|from| *from != at) {
                self.step_feed(from, at);
            }
            if self.regions[at].is_up() && self.now.is_multiple_of(200) {
                self.detect_failures(at)?;
                self.expire(at);
                self.check_backup(at)?;
            }
            self.follow_events(at)?;
        }
        self.check_lag()
    }

    fn detect_failures(&mut self, at: usize) -> Result<(), Violation> {
        let now = self.instant();
        let Region {
            site,
            detector,
            seen,
            ..
        } = &mut self.regions[at];
        let mut commands = detector.tick(now, &site.state, seen);
        let regions = &site.state.regions;
        for (name, record) in regions.others().filter(|(name, _)| regions.is_silent(name)) {
            let region = name.clone();
            let term = record.term;
            match self.bug {
                Some(RegionBug::LossWithoutQuorum) => commands.push(RegionCommand::SetStatus {
                    region,
                    term,
                    status: RegionStatus::Lost,
                }),
                Some(RegionBug::EvictsEarly) => commands.push(RegionCommand::Evict(region)),
                _ => {}
            }
        }
        for mut command in commands {
            if let RegionCommand::Report(report) = &mut command
                && self.has(RegionBug::FormerBackupDropped)
            {
                report.former_backup = None;
            }
            self.check_decision(at, &command)?;
            self.regions[at].site.apply(command);
        }
        Ok(())
    }

    /// Processes the expired deadlines of region `at`, and removes its participants whose clients
    /// did not resume in time.
    fn expire(&mut self, at: usize) {
        let now = self.instant();
        let Region { site, orphans, .. } = &mut self.regions[at];
        if site
            .state
            .next_deadline()
            .is_some_and(|due| due <= site.clock)
        {
            site.done(Command::Expire);
        }
        for orphans in orphans {
            let has_client =
                |_: &_, sid: &_| self.clients.iter().any(|client| client.is_at(at, sid));
            for orphan in orphans.tick(now, &site.state, has_client) {
                site.done(Command::Leave {
                    room: orphan.room,
                    identity: orphan.identity,
                    sid: Some(orphan.sid),
                    epoch: Some(orphan.epoch),
                    reason: LeaveReason::SignalClose,
                    revoke_before: None,
                });
            }
        }
    }
}
