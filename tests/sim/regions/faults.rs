//! Fault injection for regions. Faults may overlap, and all end before the final fault-free phase.

use flotilla_model::cluster::LossCause;
use flotilla_model::command::Command;
use flotilla_model::encoding::{decode_snapshot, encode_snapshot};
use flotilla_model::id::NodeId;
use flotilla_model::region::{RegionCommand, RegionStatus};

use super::{FAULTS_END, Ms, Region, Simulation, Violation};

impl Simulation {
    pub(super) fn step_faults(&mut self) -> Result<(), Violation> {
        for at in 0..self.regions.len() {
            if self.regions[at]
                .down_until
                .is_some_and(|until| until <= self.now)
            {
                let site = &mut self.regions[at].site;
                site.state = decode_snapshot(&encode_snapshot(&site.state)).expect("decodes");
                site.restart();
                self.change_leader(at);
                self.feeds[at]
                    .iter_mut()
                    .for_each(|feed| feed.restart(self.now));
            }
            if self.now == FAULTS_END + 10_000 {
                self.set_status(at, at, RegionStatus::Failed, RegionStatus::Serving);
            }
        }
        if self.now < FAULTS_END && self.rng.per_mille(4) {
            self.inject()?;
        }
        Ok(())
    }

    fn inject(&mut self) -> Result<(), Violation> {
        let at = self.any_region();
        let other = self.any_region();
        let longest = if self.rng.per_mille(300) {
            110_000
        } else {
            15_000
        };
        let until = FAULTS_END.min(self.now + self.rng.range(200, longest));
        if !self.regions[at].is_up() {
            return Ok(());
        }
        let site = &self.regions[at].site;
        let backup = site
            .state
            .regions
            .backup(&site.name)
            .map_or(other, |backup| self.index_of(backup));
        let site = &mut self.regions[at].site;
        let fault = match self.rng.below(14) {
            12 => self.stop(&[backup], until, "backup gone"),
            13 => self.stop(&[at, backup], until, "region and backup gone"),
            0 | 1 => self.stop(&[at], until, "region gone"),
            2 | 3 => {
                for other in 0..self.regions.len() {
                    self.feeds[at][other].cut_until = until;
                    self.feeds[other][at].cut_until = until;
                }
                self.disconnect(at, 400);
                "isolated"
            }
            4 => {
                self.feeds[at][other].cut_until = until;
                if self.rng.per_mille(500) {
                    self.feeds[other][at].cut_until = until;
                }
                "bad link"
            }
            5 => {
                // Advance this region's clock. The skew is permanent, because log timestamps never
                // decrease.
                site.clock.0 += self.rng.range(100, 15_000);
                "wrong clock"
            }
            6 => {
                self.change_leader(at);
                "new leader"
            }
            7 | 8 => {
                self.feeds[at].iter_mut().for_each(|feed| feed.skips = true);
                "lost batch"
            }
            9 => {
                let node = site.nodes[other % 3];
                let boot = site.state.nodes[&node].boot;
                site.done(Command::node_lost(node, boot, LossCause::Crashed));
                site.done(Command::PutNode(site.node(node)));
                "node lost"
            }
            10 => {
                self.set_status(at, other, RegionStatus::Serving, RegionStatus::Failed);
                self.set_status(other, at, RegionStatus::Serving, RegionStatus::Failed);
                "operators fail each other"
            }
            _ => {
                let mut old = site.node(NodeId(999));
                old.formats.log -= 1;
                let is_refused = site.apply(Command::PutNode(old)).result.is_err();
                self.check("versions", is_refused, || {
                    "a node that cannot read the log was admitted".to_owned()
                })?;
                "node of the version before"
            }
        };
        self.cover(fault);
        Ok(())
    }

    /// Stops `regions` until the given time, and returns `fault`.
    fn stop(&mut self, regions: &[usize], until: Ms, fault: &'static str) -> &'static str {
        for at in regions {
            self.regions[*at].down_until = Some(until);
            self.disconnect(*at, 1000);
        }
        fault
    }

    /// Simulates a leader change, which discards the leader's in-memory state.
    fn change_leader(&mut self, at: usize) {
        let before = self.regions.remove(at);
        let was_up = before.is_up();
        let mut region = Region::new(self.instant(), before.site);
        region.site.mirrors.clear();
        if was_up {
            region.orphans = before.orphans;
        }
        self.regions.insert(at, region);
        self.feeds
            .iter_mut()
            .for_each(|feeds| feeds[at].restart(self.now));
    }

    /// Makes the region with index `at` commit a status change for the region with index `of`. The
    /// status changes only if it currently equals `from`.
    fn set_status(&mut self, at: usize, of: usize, from: RegionStatus, status: RegionStatus) {
        let region = self.regions[of].site.name.clone();
        let asked = &mut self.regions[at];
        if let Ok(record) = asked.site.state.region(&region)
            && record.status == from
            && asked.is_up()
        {
            asked.site.apply(RegionCommand::SetStatus {
                term: record.term,
                region,
                status,
            });
        }
    }
}
