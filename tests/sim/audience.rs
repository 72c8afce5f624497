//! Simulates one stream to millions of viewers, on hundreds of nodes in several regions.
//!
//! The state machine, placement, imports, region failure detection and reports are production code.
//! Viewers are counters, each region commits at once, and [`COSTS`] stands for a node's CPU. The
//! audience grows, then 1 % of the nodes fail, and then a region fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use flotilla_control::audience::reports::{INTERVAL, Reports, recipients};
use flotilla_control::audience::{Arrival, IdentityHash};
use flotilla_control::fixture::regions::Site;
use flotilla_control::regions::{EVICTION_GRACE, Observations, RegionDetector};
use flotilla_model::cluster::LossCause;
use flotilla_model::command::Command;
use flotilla_model::id::{NodeId, RoomName, UnixMillis};
use flotilla_model::region::Report;
use flotilla_model::room::{Room, Route};
use flotilla_model::{State, fixture};

use crate::time::{Base, Time};

const ROOM: &str = "show";
const TRACK: &str = "TR_camera";
/// One step of the clock. It is also the delay between two regions.
const STEP: Duration = Duration::from_millis(100);
/// The default of `cluster.region_failure_detection`.
const REGION_DETECTION: Duration = Duration::from_secs(5);
/// The default of `limit.max_connections`.
const CONNECTIONS_MAX: u32 = 10_000;
const CORES: u16 = 16;
/// Size of an arrival in a report, and of the rest of a report's frame, in bytes.
const ARRIVAL_BYTES: u64 = 32;
const REPORT_BYTES: u64 = 100;
/// Time for all counts to settle after the last change.
const SETTLING: Duration = Duration::from_secs(3);

/// What the work of a node costs.
pub struct Costs {
    /// CPU time of one viewer's join or resume.
    pub arrival: Duration,
    /// CPU time per second for one viewer of 2 Mbit/s.
    pub viewer: Duration,
    /// Time from a node's crash until the log declares it lost.
    pub node_detection: Duration,
}

/// The costs that `make bench-scale` has measured on real nodes.
pub const COSTS: Costs = Costs {
    arrival: Duration::from_micros(3_600),
    viewer: Duration::from_micros(700),
    node_detection: Duration::from_millis(300),
};

/// The size of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Number of regions; at least three, so that a majority can declare one lost.
    pub regions: u64,
    /// Number of nodes in each region; at least three.
    pub nodes_per_region: u64,
    /// Number of viewers.
    pub viewers: u32,
    /// Time in which all viewers ask to join.
    pub ramp: Duration,
}

impl Size {
    /// The size of `make sim-audience`.
    pub const FULL: Self = Self {
        regions: 8,
        nodes_per_region: 50,
        viewers: 2_000_000,
        ramp: Duration::from_secs(120),
    };
}

/// The figures of one phase.
#[derive(Clone, Copy, Default, Debug)]
pub struct Phase {
    /// What happens in the phase.
    pub name: &'static str,
    /// Most viewers without media at one time, after a failure.
    pub interrupted: u32,
    /// Time until all viewers have media.
    pub duration: Duration,
    /// Most commands that one region has applied.
    pub commands: u64,
    /// Most viewers on one node.
    pub viewers_per_node: u32,
    /// Most nodes that one node relays to.
    pub fan_out: usize,
    /// Most bytes of reports that one node has received in a second.
    pub report_bytes: u64,
}

impl Phase {
    /// The head of a Markdown table whose rows are phases.
    pub const HEAD: &str = "| simulated phase | viewers interrupted | all have media after | \
        commands per region | viewers per node | relays per node | reports per node |\n\
        |---|---|---|---|---|---|---|";
}

impl fmt::Display for Phase {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "| {} | {} | {:.1} s | {} | {} | {} | {} kB/s |",
            self.name,
            self.interrupted,
            self.duration.as_secs_f64(),
            self.commands,
            self.viewers_per_node,
            self.fan_out,
            self.report_bytes / 1000,
        )
    }
}

/// Runs the three phases.
///
/// # Errors
/// Fails if a viewer stays without media, if a node's count is wrong, or if the relays are no tree.
pub fn run(size: Size) -> Result<[Phase; 3]> {
    let mut world = World::new(size);
    // The first viewer of each region waits for the import of the room.
    world.replicate()?;
    world
        .regions
        .iter_mut()
        .for_each(|region| region.site.hold(ROOM));
    world.replicate()?;
    world.expected = size.viewers;
    let ramp = world.run_phase("the audience joins")?;

    // The worst case: a gateway is among the failed nodes.
    let first = &world.regions[0].site;
    let last = world.regions.len() - 1;
    let gateway = first
        .state
        .gateway(&ROOM.into(), &world.regions[1].site.name);
    let others = world.nodes.keys().rev().step_by(100).skip(1).copied();
    for id in gateway.into_iter().chain(others).collect::<Vec<_>>() {
        world.crash(id);
    }
    let nodes = world.run_phase("1 % of the nodes fail, one of them a gateway")?;

    let ids = world.nodes.values().filter(|node| node.region == last);
    for id in ids.map(|node| node.id).collect::<Vec<_>>() {
        world.crash(id);
    }
    world.regions[last].is_up = false;
    let region = world.run_phase("a region fails")?;

    world.advance(REGION_DETECTION + EVICTION_GRACE)?;
    for region in world.regions.iter().filter(|region| region.is_up) {
        let listed = room(&region.site.state)?.audience_nodes();
        let is_current = listed.iter().all(|id| world.nodes.contains_key(id));
        ensure!(
            is_current,
            "{} lists failed audience nodes",
            region.site.name
        );
    }
    Ok([ramp, nodes, region])
}

struct Region {
    site: Site,
    /// The state that the other regions have imported.
    exported: State,
    detector: RegionDetector,
    seen: Observations,
    is_up: bool,
    /// Viewers that try to join or resume in this region.
    waiting: u32,
}

/// A running node.
struct Node {
    id: NodeId,
    region: usize,
    viewers: u32,
    reports: Reports,
}

struct World {
    size: Size,
    base: Base,
    elapsed: Duration,
    regions: Vec<Region>,
    nodes: BTreeMap<NodeId, Node>,
    /// Crashed nodes with their regions, and the times at which they are declared lost.
    crashed: Vec<(Duration, usize, NodeId)>,
    /// Viewers that have not asked to join yet.
    expected: u32,
    phase: Phase,
}

fn room(state: &State) -> Result<&Room> {
    let room = state.rooms.get(&RoomName::from(ROOM));
    Ok(room.context("the room has closed")?)
}

impl World {
    fn new(size: Size) -> Self {
        let base = Base::new();
        let mut nodes = BTreeMap::new();
        let mut sites = Site::cluster(size.regions);
        for (region, site) in sites.iter_mut().enumerate() {
            for number in 3..size.nodes_per_region {
                let id = NodeId(100 + region as u64 * size.nodes_per_region + number);
                site.done(Command::PutNode(site.node(id)));
            }
            nodes.extend(site.state.nodes.keys().map(|&id| {
                let viewers = 0;
                let reports = Reports::new(id);
                (
                    id,
                    Node {
                        id,
                        region,
                        viewers,
                        reports,
                    },
                )
            }));
        }
        let first = &mut sites[0];
        first.done(fixture::join(ROOM, "host", first.nodes[0].0));
        first.done(fixture::services::activate(ROOM, "host"));
        first.done(fixture::publish(ROOM, "host", fixture::track(TRACK)));
        let regions = sites.into_iter().map(|site| Region {
            site,
            exported: State::default(),
            detector: RegionDetector::new(
                base.instant(Time(0)),
                REGION_DETECTION,
                Report::default(),
            ),
            seen: Observations::default(),
            is_up: true,
            waiting: 0,
        });
        Self {
            size,
            base,
            elapsed: Duration::ZERO,
            regions: regions.collect(),
            nodes,
            crashed: Vec::new(),
            expected: 0,
            phase: Phase::default(),
        }
    }

    fn now(&self) -> Instant {
        self.base.instant(Time(0)) + self.elapsed
    }

    fn crash(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.remove(&id) {
            self.regions[node.region].waiting += node.viewers;
            let lost_at = self.elapsed + COSTS.node_detection;
            self.crashed.push((lost_at, node.region, id));
        }
    }

    /// Runs until all viewers have media, and then checks the counts and the tree.
    fn run_phase(&mut self, name: &'static str) -> Result<Phase> {
        let revisions = |world: &Self| -> Vec<_> {
            let all = world.regions.iter();
            all.map(|region| region.site.state.revision.0).collect()
        };
        let began = self.elapsed;
        let before = revisions(self);
        let is_failure = self.expected == 0;
        self.phase = Phase {
            name,
            ..Phase::default()
        };
        loop {
            let missing = self.size.viewers - self.viewers_with_media();
            self.phase.interrupted = self.phase.interrupted.max(missing * u32::from(is_failure));
            self.phase.duration = self.elapsed - began;
            if missing == 0 {
                break;
            }
            let is_in_time = self.phase.duration < self.size.ramp + Duration::from_secs(60);
            ensure!(is_in_time, "{name}: {missing} viewers have no media");
            self.step()?;
        }
        self.advance(REGION_DETECTION + SETTLING)?;
        for node in self.nodes.values() {
            let count = node.reports.viewers();
            ensure!(
                count == self.size.viewers,
                "{name}: node {} counts {count}",
                node.id
            );
            self.phase.viewers_per_node = self.phase.viewers_per_node.max(node.viewers);
        }
        for Region { site, .. } in self.regions.iter().filter(|region| region.is_up) {
            let relays = |room: &Room, track: &_| site.state.relays(room, track).into_owned();
            site.check_routes(relays).map_err(anyhow::Error::msg)?;
        }
        let commands = revisions(self).into_iter().zip(before);
        self.phase.commands = commands
            .map(|(now, before)| now - before)
            .max()
            .unwrap_or(0);
        Ok(self.phase)
    }

    fn advance(&mut self, by: Duration) -> Result<()> {
        (0..by.div_duration_f64(STEP) as u64).try_for_each(|_| self.step())
    }

    fn step(&mut self) -> Result<()> {
        self.elapsed += STEP;
        self.replicate()?;
        self.detect_failures();
        self.admit_viewers();
        if self
            .elapsed
            .as_millis()
            .is_multiple_of(INTERVAL.as_millis())
        {
            self.exchange_reports()?;
        }
        Ok(())
    }

    /// Imports what each region has changed in the last step.
    fn replicate(&mut self) -> Result<()> {
        let now = self.now();
        let mut batches = Vec::new();
        for region in self.regions.iter_mut().filter(|region| region.is_up) {
            let Region { site, exported, .. } = region;
            site.clock.0 += STEP.as_millis() as u64;
            site.events.clear();
            batches.push((
                site.name.clone(),
                std::mem::replace(exported, site.state.clone()),
                site.state.clone(),
            ));
        }
        for region in self.regions.iter_mut().filter(|region| region.is_up) {
            // The first region knows all others, so its batch comes first.
            let own = region.site.name.clone();
            for (from, before, after) in batches.iter().filter(|(from, ..)| *from != own) {
                let batch = after.export_since(before, &own).context("one region")?;
                let imported = region.site.import(now, from, batch);
                imported.map_err(|error| anyhow::anyhow!("import from {from}: {error:?}"))?;
                region.seen.last_batch_at.insert(from.clone(), now);
            }
        }
        Ok(())
    }

    fn detect_failures(&mut self) {
        let now = self.now();
        for (_, region, id) in self.crashed.extract_if(.., |(at, ..)| *at <= self.elapsed) {
            if let Region {
                site, is_up: true, ..
            } = &mut self.regions[region]
            {
                let boot = site.state.nodes[&id].boot;
                site.done(Command::node_lost(id, boot, LossCause::Crashed));
            }
        }
        for region in self.regions.iter_mut().filter(|region| region.is_up) {
            for command in region.detector.tick(now, &region.site.state, &region.seen) {
                region.site.apply(command);
            }
        }
    }

    /// Spreads each region's waiting viewers evenly over its nodes, as a load balancer does. The
    /// viewers of a full or lost region try the next one.
    fn admit_viewers(&mut self) {
        let count = self.regions.len();
        let per_step = f64::from(self.size.viewers) * STEP.div_duration_f64(self.size.ramp);
        for at in 0..count {
            let new = self.expected.min((per_step / count as f64).ceil() as u32);
            self.expected -= new;
            let name = &self.regions[at].site.name;
            let is_lost = self.regions[0].site.state.regions.is_unreachable(name);
            let region = &mut self.regions[at];
            region.waiting += new;
            let nodes = self.nodes.values_mut().filter(|node| node.region == at);
            let mut nodes: Vec<_> = nodes
                .filter(|node| node.viewers < CONNECTIONS_MAX)
                .collect();
            nodes.sort_by_key(|node| node.viewers);
            if nodes.is_empty() && (region.is_up || is_lost) {
                let refused = std::mem::take(&mut region.waiting);
                self.regions[(at + 1) % count].waiting += refused;
                continue;
            }
            let share = region.waiting.div_ceil(nodes.len().max(1) as u32);
            for node in nodes {
                region.waiting -= node.admit(&mut region.site, share.min(region.waiting));
            }
        }
    }

    fn exchange_reports(&mut self) -> Result<()> {
        let now = self.now();
        let mut received = BTreeMap::<NodeId, u64>::new();
        let mut reports = Vec::new();
        for node in self.nodes.values_mut() {
            let state = &self.regions[node.region].site.state;
            let report = node.reports.tick(now, state, room(state)?);
            reports.extend(report.map(|report| (node.id, state, report)));
        }
        for (from, state, report) in reports {
            let bytes = REPORT_BYTES + ARRIVAL_BYTES * report.arrivals.len() as u64;
            for to in recipients(state, &ROOM.into(), from) {
                if let Some(node) = self.nodes.get_mut(&to) {
                    node.reports
                        .handle_report(now, from, &report.viewers, report.broadcasts);
                    *received.entry(to).or_default() += bytes;
                }
            }
        }
        self.phase.report_bytes = received
            .into_values()
            .fold(self.phase.report_bytes, u64::max);
        Ok(())
    }

    /// Counts the viewers whose node gets the track. A relay works if both its ends run and agree
    /// on it.
    fn viewers_with_media(&mut self) -> u32 {
        let relays_of = |Region { site, .. }: &Region| {
            let relays = room(&site.state).map(|room| site.state.relays(room, &TRACK.into()));
            relays.map(|relays| relays.into_owned()).unwrap_or_default()
        };
        let relays: Vec<BTreeSet<Route>> = self.regions.iter().map(relays_of).collect();
        let mut senders = vec![&self.nodes[&self.regions[0].site.nodes[0]]];
        let mut viewers = 0;
        while let Some(sender) = senders.pop() {
            viewers += sender.viewers;
            let own = relays[sender.region]
                .iter()
                .filter(|relay| relay.from == sender.id);
            let fed = own.filter_map(|relay| {
                let to = self.nodes.get(&relay.to);
                to.filter(|to| relays[to.region].contains(relay))
            });
            let before = senders.len();
            senders.extend(fed);
            self.phase.fan_out = self.phase.fan_out.max(senders.len() - before);
        }
        viewers
    }
}

impl Node {
    /// Admits up to `count` viewers within one step, and returns their number.
    fn admit(&mut self, site: &mut Site, count: u32) -> u32 {
        let busy = COSTS.viewer.mul_f64(STEP.as_secs_f64()) * self.viewers;
        let spare = (STEP * CORES.into()).saturating_sub(busy);
        let count = count
            .min(spare.div_duration_f64(COSTS.arrival) as u32)
            .min(CONNECTIONS_MAX - self.viewers);
        if count > 0 && self.viewers == 0 {
            let room = ROOM.into();
            let node = self.id;
            let has_viewers = true;
            site.done(Command::SetAudienceNode {
                room,
                node,
                has_viewers,
            });
        }
        for number in self.viewers..self.viewers + count {
            let arrival = Arrival {
                identity: IdentityHash(self.id.0 << 32 | u64::from(number)),
                joined_at: UnixMillis(0),
                session: 0,
                arrived_at: site.clock,
            };
            self.reports
                .add((number % u32::from(CORES)) as u16, arrival);
        }
        self.viewers += count;
        count
    }
}
