//! Plan: a call spans three regions of three nodes, 80 ms apart, and one region fails.
//!
//! Promise: its clients go on in the next region, and no other client sees them leave. No change is lost
//! that the server API acknowledged before the failure. One client of each SDK is in the failing region,
//! and a witness is in another. The fronts play DNS with health checks.

pub(crate) mod latency;
mod ledger;
mod report;

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;
use testkit::cluster::{Cluster, Place, wait};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::clock::{Ms, now_ms};
use crate::failover::judge::Touched;
use crate::failover::stage::{Cast, LIVE_MAX, ROOM, Stage, place};
use crate::lab::{self, Names};
use crate::net::End;
use crate::net::emulator::{Emulator, InForce};
use crate::net::impairment::{Impairment, between};
use crate::{Verdict, say};
use ledger::Ledger;
use report::Round;

/// The regions and their nodes.
const REGIONS: [(&str, RangeInclusive<u64>); 3] = [("fra", 1..=3), ("nyc", HIT), ("sin", 7..=9)];
const NODES: u64 = 9;
/// The nodes of the region that fails.
const HIT: RangeInclusive<u64> = 4..=6;
/// Delay between two regions, in each direction.
const ONE_WAY: Duration = Duration::from_millis(40);
const CAST: Cast = Cast {
    python: 2,
    node: 1,
    chromium: 1,
    hears: 0,
    pause_ms: 200,
};
/// The node of each client of the cast.
const HOMES: [u64; 4] = [1, 4, 5, 6];
/// The nodes of the first client, in turns: in the third region, and in the one that takes over.
const WITNESS_HOMES: [u64; 2] = [1, 8];
/// How long DNS still names a dead region, in [`Fault::KillLate`].
const DNS_LATE: Duration = Duration::from_secs(2);
/// How long the cluster may take for a verdict, or for a return.
const STATUS_MAX: Duration = Duration::from_secs(40);

/// What happens to the region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    /// All its processes are killed.
    Kill,
    /// The same, and DNS notices late: SDKs on the Rust core fail to resume, and join anew.
    KillLate,
    /// It is cut off from the other regions and from its clients.
    Cut,
    /// An operator fails it while it runs.
    Fail,
    /// It is cut off from the other regions only, until they declare it lost.
    Island,
    /// Its links to one other region are cut.
    Link,
    /// It is back, and DNS sends its clients there again. Follows each fault that moved them.
    #[value(skip)]
    Return,
}

/// Options of the plan.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Which faults, in this order.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    faults: Vec<Fault>,
    /// How many of each.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// To how many others each client subscribes; 0: to all. With all, the call nearly fills two slow cores.
    #[arg(long, default_value_t = CAST.hears)]
    hears: usize,
    /// Where the report goes as JSON.
    #[arg(long, default_value = "artifacts/regions.json")]
    json: PathBuf,
    /// Number of the namespaces; given by the process that made them.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

/// The network between the regions. Clients are near to all of them.
struct Wan {
    emulator: Emulator,
    _delay: InForce,
}

impl Wan {
    /// Connects the namespaces and starts the nodes.
    fn start(names: Names, clients: usize) -> Result<(Self, Cluster)> {
        let mut namespaces = vec![(names.switch(), vec![End::JUDGE])];
        namespaces.extend((1..=NODES).map(|id| (names.node(id), vec![End::node(id)])));
        namespaces
            .extend((0..clients).map(|index| (names.client(index), vec![End::client(index)])));
        let emulator = Emulator::start(&namespaces, 0)?;
        let [fra, nyc, sin] = REGIONS.map(|(_, nodes)| ends(nodes));
        let pairs = [
            between(&fra, &nyc),
            between(&nyc, &sin),
            between(&sin, &fra),
        ];
        let delay = Impairment {
            delay_ns: ONE_WAY.as_nanos() as u64,
            ..Impairment::default()
        };
        let _delay = emulator.control().impair(pairs.concat(), delay);
        let places = REGIONS.into_iter().flat_map(|(region, nodes)| {
            nodes.map(move |id| Place {
                region,
                ..place(names, id)
            })
        });
        let cluster =
            block_in_place(|| Cluster::start_at(&places.collect::<Vec<_>>(), &json!({})))?;
        Ok((Self { emulator, _delay }, cluster))
    }

    /// Cuts the failing region off from these ends.
    fn cut(&self, from: &[End]) -> InForce {
        self.emulator
            .control()
            .impair(between(&ends(HIT), from), Impairment::CUT)
    }
}

fn ends(nodes: impl Iterator<Item = u64>) -> Vec<End> {
    nodes.map(End::node).collect()
}

/// Runs the plan: makes namespaces and starts itself in them, or does the rounds.
pub(crate) async fn run(options: Options) -> Result<Verdict> {
    let Some(names) = options.lab.map(Names) else {
        return lab::play_apart(NODES, CAST.clients()).await;
    };
    let (wan, cluster) = Wan::start(names, CAST.clients())?;
    let cast = Cast {
        hears: options.hears,
        ..CAST
    };
    let stage = Stage::around((cluster, tempfile::tempdir()?), cast, names, HOMES.to_vec()).await?;
    // Nine nodes and four clients share the machine: a slow answer is no fault.
    stage.fronts.expect_silence(false);
    let mut run = Run {
        stage,
        wan,
        rounds: Vec::new(),
    };
    let played = run.play(&options).await;
    let violations = report::conclude(&run.rounds, &options.json)?;
    if played.is_err() || !violations.is_empty() {
        run.stage.keep_logs(&options.json)?;
    }
    let stopped = run.stage.strike().await;
    played.and(stopped)?;
    Ok(Verdict::of(violations, false))
}

struct Run {
    stage: Stage,
    wan: Wan,
    rounds: Vec<Round>,
}

impl Run {
    async fn play(&mut self, options: &Options) -> Result<()> {
        for fault in &options.faults {
            for home in WITNESS_HOMES.into_iter().cycle().take(options.rounds) {
                self.stage.homes[0] = home;
                self.stage.gather().await?;
                self.stage.wait_until_live(LIVE_MAX).await?;
                block_in_place(|| self.stage.cluster.check_crossings(ROOM))?;
                self.round(*fault).await?;
            }
        }
        Ok(())
    }

    async fn round(&mut self, fault: Fault) -> Result<()> {
        self.stage.record_from(now_ms());
        let url = self.stage.cluster.node(*HIT.start()).url.clone();
        let ledger = Ledger::start(&url, self.rounds.len()).await?;
        let at = now_ms();
        let cut = self.inject(fault).await?;
        let acknowledged = ledger.stop_soon();
        let stays = matches!(fault, Fault::Island | Fault::Link);
        self.observe(fault, at, stays).await?;
        let acknowledged = acknowledged.await?;
        self.check_ledger(&acknowledged, at, 1);

        drop(cut);
        self.restore(fault)?;
        if !stays {
            let at = now_ms();
            self.stage.record_from(at - 2_000.0);
            self.stage.fronts.reset_strays();
            self.observe(Fault::Return, at, true).await?;
        }
        self.wait_for_status("serving")?;
        for (_, nodes) in REGIONS {
            self.check_ledger(&acknowledged, Ms::MAX, *nodes.end());
        }
        Ok(())
    }

    /// Returns the cut that stays in force during the observation.
    async fn inject(&mut self, fault: Fault) -> Result<Option<InForce>> {
        let mut others = ends((1..=NODES).filter(|id| !HIT.contains(id)));
        match fault {
            Fault::Kill => self.stage.cluster.kill_together(HIT)?,
            Fault::KillLate => {
                self.stage.fronts.set_refusing(true);
                self.stage.cluster.kill_together(HIT)?;
                sleep(DNS_LATE).await;
                self.stage.fronts.set_refusing(false);
            }
            Fault::Cut => {
                others.extend((0..CAST.clients()).map(End::client).chain([End::JUDGE]));
                return Ok(Some(self.wan.cut(&others)));
            }
            Fault::Fail => drop(block_in_place(|| {
                self.stage.cluster.admin(&["fail-region", "nyc"])
            })?),
            Fault::Island => {
                let _cut = self.wan.cut(&others);
                self.wait_for_status("lost")?;
            }
            Fault::Link => return Ok(Some(self.wan.cut(&ends(1..=3)))),
            Fault::Return => unreachable!("no argument names it"),
        }
        Ok(None)
    }

    fn restore(&mut self, fault: Fault) -> Result<()> {
        block_in_place(|| {
            if fault == Fault::Fail {
                self.stage.cluster.admin(&["return-region", "nyc"])?;
            }
            for id in HIT {
                let node = self.stage.cluster.node(id);
                if !node.is_running() {
                    node.start()?;
                }
            }
            wait(STATUS_MAX, "the region passes its health checks", || {
                Ok(HIT.into_iter().all(|id| self.stage.fronts.is_up(id)))
            })
        })
    }

    /// Judges what the clients saw. `at_home`: the failing region should serve its clients at the end.
    async fn observe(&mut self, fault: Fault, at: Ms, at_home: bool) -> Result<()> {
        let movers = HOMES.iter().filter(|home| HIT.contains(home)).count();
        let deadline = now_ms() + LIVE_MAX.as_secs_f64() * 1e3;
        loop {
            // Asking takes processor time from the takeover, so it is rare.
            sleep(Duration::from_secs(1)).await;
            let served = self.stage.served()?;
            let inside = served.iter().filter(|(_, home)| HIT.contains(home));
            if inside.count() == if at_home { movers } else { 0 } {
                break;
            }
            ensure!(
                now_ms() < deadline,
                "after {fault:?} clients are in the wrong region: {served:?}"
            );
        }
        let touched = Touched::Nodes(*HIT.start(), *HIT.end());
        let judgement = self.stage.observe(touched, at, now_ms() - 1_000.0).await;
        let round = Round::of(fault, judgement);
        say(&round.line());
        self.rounds.push(round);
        Ok(())
    }

    /// A node must have the last write that was acknowledged before `by`.
    fn check_ledger(&mut self, acknowledged: &ledger::Acknowledged, by: Ms, node: u64) {
        let url = &self.stage.cluster.node(node).url;
        if let (Err(lost), Some(round)) = (
            block_in_place(|| acknowledged.check(url, by)),
            self.rounds.last_mut(),
        ) {
            round.violations.push(format!("node {node}: {lost}"));
        }
    }

    fn wait_for_status(&self, status: &str) -> Result<()> {
        let has_it = || Ok(self.stage.cluster.region_at(1, "nyc")?["status"] == status);
        block_in_place(|| wait(STATUS_MAX, &format!("the region is {status}"), has_it))
    }
}
