//! The workload of `chaos run`: starts and stops all test clients, and collects their observations.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use testkit::cluster::wait;

use super::CommonOptions;
use super::plan::Plan;
use super::timeline::{Fault, Outcome as Installation};
use super::world::World;
use crate::api::{Api, CallOutcome};
use crate::check::coverage::Requirement;
use crate::check::feed::{self, Feed};
use crate::check::leak::{self, ResourceUsage};
use crate::check::media;
use crate::check::owner::{self, HomeAssignment};
use crate::check::revocation::{self, LastDelivered};
use crate::check::sets::{self, Scan};
use crate::check::{CheckResult, data};
use crate::history::{History, Operation};
use crate::nemesis::FaultClass;
use crate::wire::checker::{CutOff, Findings, WireChecker};
use crate::workers::registers::{self, Registers};
use crate::workers::stream::{self, ProbeConfig, ProbeResult, Progress};
use crate::workers::{WorkerContext, churn, revoke, watch};

/// Number of API clients per node that read and write room and participant metadata.
const REGISTERS_PER_NODE: u64 = 2;
/// Maximum wait for all participants to leave their rooms. It allows for LiveKit's departure
/// timeout.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for the test clients to finish their last join or leave when the workload stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for in-flight requests after the workload stops.
const DRAIN: Duration = Duration::from_secs(2);
/// Timeout for media to flow again before the next fault. On expiry the run continues, and the
/// media checker reports the gap.
const MEDIA_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the delivery of messages that a publisher buffered while its node was unreachable.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The running test clients that load the cluster while faults are injected.
pub(crate) struct Workload {
    context: WorkerContext,
    seed: u64,
    registers: Arc<Registers>,
    writers: Vec<JoinHandle<()>>,
    churns: Vec<churn::Churn>,
    revokers: Vec<revoke::Revoker>,
    has_viewers: bool,
    probes: Vec<stream::Probe>,
    progress: Vec<Arc<Progress>>,
    watchers: Vec<watch::Watcher>,
    wire: JoinHandle<(Findings, String)>,
    before: Vec<ResourceUsage>,
}

/// Workload results other than the operation history, such as received media and `admin watch`
/// output.
pub(crate) struct Observations {
    pub(crate) probes: Vec<ProbeResult>,
    /// A description of each data message stream that never resumed after a fault.
    unread: Vec<String>,
    stayed: BTreeSet<String>,
    scans: Vec<Scan>,
    feeds: Vec<Feed>,
    served: Vec<HomeAssignment>,
    forwarded: Vec<LastDelivered>,
    wire: Findings,
    /// A text dump of the captured datagrams between nodes and clients, one per line.
    pub(crate) datagrams: String,
    untapped: u64,
    before: Vec<ResourceUsage>,
    after: Vec<ResourceUsage>,
    left: Option<String>,
    /// The number of viewers' sessions, if the plan has viewers.
    viewers: Option<u64>,
}

impl Workload {
    /// Starts all test clients, and the `WireChecker` that inspects their packets.
    pub(crate) fn start(
        world: &World,
        history: &History,
        common: &CommonOptions,
        plan: &Plan,
    ) -> Result<Self> {
        let before = resource_usage(world)?;
        let context = WorkerContext::new(history.clone());
        let seed = plan.seed;
        let urls = world.urls();
        let tap = world.control.tap();
        // The faults' times count from the history's start.
        let origin = crate::clock::now_ms() / 1e3 - history.now() as f64 / 1e9;
        let wire = std::thread::Builder::new()
            .name("wire".to_owned())
            .spawn(move || {
                let mut checker = WireChecker::new(|address| address.octets()[3] < 100);
                let mut lines = String::new();
                for mut datagram in tap {
                    datagram.at -= origin;
                    checker.handle(&datagram);
                    let _ = writeln!(lines, "{datagram}");
                }
                (checker.findings(), lines)
            })?;
        let registers = Arc::new(Registers::new(&format!("r{seed}")));
        let watchers: Result<Vec<_>> = world
            .cluster
            .nodes
            .iter()
            .map(|node| watch::start(&context, node))
            .collect();
        let progress: Vec<Arc<Progress>> = world.ids().map(|_| Arc::default()).collect();
        let probes: std::io::Result<Vec<_>> = (0_u32..)
            .zip(world.ids())
            .zip(&progress)
            .map(|((number, from), progress)| {
                stream::start(ProbeConfig {
                    progress: progress.clone(),
                    context: context.clone(),
                    registers: registers.clone(),
                    urls: urls.clone(),
                    number,
                    from,
                    to: stream::reader_of(from, world.count()),
                    seed,
                    hz: common.probe_hz,
                    message_hz: common.message_hz,
                    has_viewer: plan.viewers && from == world.count(),
                })
            })
            .collect();
        let churns: std::io::Result<Vec<_>> = world
            .ids()
            .map(|node| churn::start(&context, node, &urls, seed))
            .collect();
        let mut revokers = vec![revoke::start(&context, &urls, seed, false)?];
        if plan.viewers {
            revokers.push(revoke::start(&context, &urls, seed, true)?);
        }
        Ok(Self {
            writers: registers::start(&context, &registers, &urls, REGISTERS_PER_NODE, seed)?,
            revokers,
            has_viewers: plan.viewers,
            churns: churns?,
            probes: probes?,
            progress,
            watchers: watchers?,
            context,
            seed,
            registers,
            wire,
            before,
        })
    }

    /// Waits until every test subscriber receives media, so that the next fault affects active
    /// streams.
    pub(crate) fn await_media(&self) {
        let since = self.context.history.now();
        let _ = wait(MEDIA_TIMEOUT, "every probe receives media", || {
            Ok(self.progress.iter().all(|one| one.has_media_since(since)))
        });
    }

    /// Stops the writes, takes the final reads, disconnects all clients, and collects the
    /// observations.
    pub(crate) fn end(self, world: &mut World) -> Result<Observations> {
        self.context.stop();
        for writer in self.writers {
            writer.join().map_err(|_| anyhow!("a writer panicked"))?;
        }
        wait(STOP_TIMEOUT, "all workers have stopped", || {
            Ok(self.context.is_quiet())
        })?;
        std::thread::sleep(DRAIN);
        for progress in &self.progress {
            progress.close();
        }
        // Ignore a timeout, because the data checker reports missing messages.
        let _ = wait(DELIVERY_TIMEOUT, "every message has been read", || {
            Ok(self.progress.iter().all(|one| one.is_all_read()))
        });
        let unread = world.ids().zip(&self.progress);
        let unread = unread.filter(|(_, one)| !one.is_all_read());
        let unread = unread
            .map(|(from, one)| {
                let to = stream::reader_of(from, world.count());
                let description = one.describe();
                format!("{from} to {to}: {description}")
            })
            .collect();
        self.registers.read_all(&self.context, &world.urls());
        let room = churn::room(self.seed);
        let scans: Vec<Scan> = world
            .urls()
            .iter()
            .filter_map(|(node, url)| scan(*node, url, &room))
            .collect();
        self.context.release();
        let mut stayed = BTreeSet::new();
        for churn in self.churns {
            stayed.extend(churn.join().map_err(|_| anyhow!("a churn panicked"))??);
        }
        let mut forwarded = Vec::new();
        for revoker in self.revokers {
            forwarded.extend(
                revoker
                    .join()
                    .map_err(|_| anyhow!("a revoker panicked"))??,
            );
        }
        let mut probes = Vec::new();
        for probe in self.probes {
            probes.push(probe.join().map_err(|_| anyhow!("a probe panicked"))??);
        }
        let (after, left) = wait_until_empty(world)?;
        let mut feeds = Vec::new();
        let mut served = Vec::new();
        for watcher in self.watchers {
            let (feed, homes) = watcher.end()?;
            feeds.push(feed);
            served.extend(homes);
        }
        world.control.untap();
        let (wire, datagrams) = self
            .wire
            .join()
            .map_err(|_| anyhow!("the wire checker panicked"))?;
        Ok(Observations {
            probes,
            unread,
            stayed,
            scans,
            feeds,
            served,
            forwarded,
            wire,
            datagrams,
            untapped: world.control.stats().untapped,
            before: self.before,
            after,
            left,
            viewers: self.has_viewers.then(|| self.context.viewers()),
        })
    }
}

impl Observations {
    /// Runs the checkers that use these observations.
    pub(crate) fn check(&self, operations: &[Operation], faults: &[Fault]) -> Vec<CheckResult> {
        let streams: Vec<media::Stream> =
            self.probes.iter().map(|one| one.stream.clone()).collect();
        let received: Vec<data::Received> = self
            .probes
            .iter()
            .flat_map(|probe| probe.data.clone())
            .collect();
        let span = |fault: &Fault| (fault.at, fault.recovered);
        // Calls continue during a rolling restart, so its length excuses no silence.
        let is_outage = |fault: &&Fault| fault.class != FaultClass::RollingRestart;
        let outages: Vec<(u64, u64)> = faults.iter().filter(is_outage).map(span).collect();
        let loses_power =
            |fault: &&Fault| matches!(fault.class, FaultClass::PowerAll | FaultClass::PowerQuorum);
        let power: Vec<(u64, u64)> = faults.iter().filter(loses_power).map(span).collect();
        let cuts_off = |fault: &&Fault| fault.class.cuts_off();
        let cuts: Vec<(u64, u64)> = faults.iter().filter(cuts_off).map(span).collect();
        let mut results = vec![
            sets::check(operations, &self.stayed, &self.scans),
            owner::check(&self.served),
            feed::check(&self.feeds),
            media::check(&streams),
            data::check(&received, &power, &self.unread),
            revocation::check(operations, &self.forwarded, &cuts),
            leak::check(&self.before, &self.after),
            self.wire(faults),
            media::check_silence(&streams, &outages),
        ];
        if let Some(left) = &self.left {
            results[6].violated(left.clone());
        }
        results
    }

    fn wire(&self, faults: &[Fault]) -> CheckResult {
        let mut result = CheckResult::new("wire");
        let cuts: Vec<CutOff> = faults.iter().flat_map(Fault::cut_offs).collect();
        let found = self.wire.clone().with_faults(&cuts);
        result.summary = format!(
            "{} protected packets, {} handshakes, {} connections that moved with their keys, {} moves",
            found.packets, found.generations, found.continued, found.moves
        );
        result.extend(found.violations.iter().cloned());
        let more = (found.index_reused + found.older_after_newer) as usize;
        result.count = result.count.max(more);
        if self.untapped > 0 {
            result
                .undecided
                .push(format!("{} packets were not checked", self.untapped));
        }
        result
    }

    /// Returns the minimum event counts that the workload must reach for a conclusive run.
    pub(crate) fn requirements(&self, faults: &[Fault]) -> Vec<Requirement> {
        let requirement = |what: &str, minimum: u64, seen: usize| Requirement {
            what: what.to_owned(),
            minimum,
            seen: seen as u64,
        };
        let packets: usize = self
            .probes
            .iter()
            .map(|probe| probe.stream.arrivals.len())
            .sum();
        let resumes: u64 = self.probes.iter().map(|probe| probe.resumes).sum();
        let mut requirements = vec![
            requirement("media packets", 1000, packets),
            requirement(
                "changes watched",
                20,
                self.feeds.iter().map(|feed| feed.messages.len()).sum(),
            ),
        ];
        requirements.extend(
            self.viewers
                .map(|seen| requirement("viewers joined", 3, seen as usize)),
        );
        let moves_participants = faults.iter().any(|fault| {
            fault.outcome == Installation::Installed
                && matches!(fault.class, FaultClass::Kill | FaultClass::Drain)
        });
        let is_loss = |fault: &&Fault| fault.class == FaultClass::NodeLoss;
        if faults.iter().any(|fault| is_loss(&fault)) {
            let drains = faults
                .iter()
                .filter(is_loss)
                .filter(|fault| !fault.remarks.is_empty());
            requirements.push(requirement("drains of a sick node", 1, drains.count()));
        }
        if moves_participants {
            requirements.push(requirement("sessions resumed", 1, resumes as usize));
        }
        requirements
    }

    /// Returns each stream's longest gap during a fault and its recovery, in milliseconds.
    pub(crate) fn gaps_ms(&self, fault: &Fault) -> Vec<f64> {
        self.probes
            .iter()
            .filter(|probe| !probe.stream.arrivals.is_empty())
            .map(|probe| probe.stream.gap(fault.at, fault.recovered) as f64 / 1e6)
            .collect()
    }
}

/// Reads a room's participants at one node.
fn scan(node: u64, url: &str, room: &str) -> Option<Scan> {
    let body = json!({ "room": room });
    let CallOutcome::Done(listed) = Api::new(url).call("ListParticipants", room, &body) else {
        return None;
    };
    let mut scan = Scan {
        node,
        ..Scan::default()
    };
    for participant in listed["participants"].as_array()? {
        let identity = participant["identity"].as_str()?.to_owned();
        if participant["tracks"]
            .as_array()
            .is_some_and(|tracks| !tracks.is_empty())
        {
            scan.publishing.insert(identity.clone());
        }
        scan.present.insert(identity);
    }
    Some(scan)
}

/// Waits until all rooms are empty. Returns each node's resource usage, and on timeout the
/// remaining participants.
fn wait_until_empty(world: &World) -> Result<(Vec<ResourceUsage>, Option<String>)> {
    let deadline = Instant::now() + EMPTY_TIMEOUT;
    loop {
        let after = resource_usage(world)?;
        let count = |one: &ResourceUsage| one.participants + one.tracks + one.routes;
        let is_empty = after.iter().all(|one| count(one) == 0);
        if is_empty || Instant::now() > deadline {
            let left = (!is_empty).then(|| remaining_participants(world));
            return Ok((after, left));
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn remaining_participants(world: &World) -> String {
    let rooms = world.cluster.admin(&["rooms"]).unwrap_or_default();
    let rooms = rooms["rooms"].as_array().cloned().unwrap_or_default();
    let mut description = Vec::new();
    for room in rooms {
        let name = room["name"].as_str().unwrap_or_default();
        if room["participants"] == 0 || description.len() > 10 {
            continue;
        }
        let participants = world
            .cluster
            .admin(&["participants", name])
            .unwrap_or_default();
        for one in participants["participants"]
            .as_array()
            .into_iter()
            .flatten()
        {
            description.push(format!(
                "{} in {name} at node {} ({}, epoch {})",
                one["identity"], one["home"], one["state"], one["epoch"]
            ));
        }
    }
    format!(
        "participants remain after all clients left: {}",
        description.join(", ")
    )
}

fn resource_usage(world: &World) -> Result<Vec<ResourceUsage>> {
    let nodes = world.cluster.admin(&["nodes"])?;
    let routes = world.cluster.admin(&["routes"])?;
    let rooms = world.cluster.admin(&["rooms"])?;
    let sum = |list: &Value, field: &str| -> u64 {
        let list = list["rooms"].as_array().into_iter().flatten();
        list.filter_map(|room| room[field].as_u64()).sum()
    };
    world
        .ids()
        .map(|id| {
            let own = nodes["nodes"].as_array().context("a list")?;
            let own = own.iter().find(|node| node["id"] == id);
            let of_node = |route: &&Value| route["from"] == id;
            let all = routes["routes"].as_array().into_iter().flatten();
            let process = world.pid(id).unwrap_or(0);
            Ok(ResourceUsage {
                node: id,
                process,
                descriptors: count_of(process, "fd"),
                threads: count_of(process, "task"),
                memory: resident(process),
                participants: own
                    .and_then(|node| node["participants"].as_u64())
                    .unwrap_or(0),
                // The admin API counts tracks per room, not per node. Report the total once, under
                // node 1.
                tracks: if id == 1 { sum(&rooms, "tracks") } else { 0 },
                routes: all.filter(of_node).count() as u64,
            })
        })
        .collect()
}

fn count_of(process: u32, what: &str) -> u64 {
    std::fs::read_dir(format!("/proc/{process}/{what}")).map_or(0, |all| all.count() as u64)
}

fn resident(process: u32) -> u64 {
    const PAGE: u64 = 4096;
    let text = std::fs::read_to_string(format!("/proc/{process}/statm")).unwrap_or_default();
    let pages = text
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * PAGE
}
