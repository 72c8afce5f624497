//! `chaos regions`: fails one region during a call across three regions of three nodes, with 80 ms
//! RTT between them.
//!
//! The failed region's clients must continue in the next region, and no other client may see them
//! leave. No write acknowledged before the failure may be lost. One client per SDK is in the
//! failing region, and an observer is in another. The load balancer simulates DNS with health
//! checks.

mod counter;
pub(crate) mod latency;
mod report;

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};
use testkit::cluster::{Cluster, NodeSpec, spread, wait};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::clock::{Ms, now_ms};
use crate::failover::checker::FaultScope;
use crate::failover::testbed::{ClientMix, MEDIA_TIMEOUT, ROOM, Testbed, spec};
use crate::lab::{self, Names};
use crate::net::Host;
use crate::net::emulator::{Emulator, ImpairmentGuard};
use crate::net::impairment::{Impairment, between};
use crate::{Validity, print_line};
use counter::CounterWriter;
use report::Round;

/// The regions and their nodes.
const REGIONS: [(&str, RangeInclusive<u64>); 3] =
    [("fra", 1..=3), ("nyc", TARGET_NODES), ("sin", 7..=9)];
const NODES: u64 = 9;
/// The nodes of the region that fails.
const TARGET_NODES: RangeInclusive<u64> = 4..=6;
/// Delay between two regions, in each direction.
const ONE_WAY: Duration = Duration::from_millis(40);
const CLIENTS: ClientMix = ClientMix {
    python: 2,
    node: 1,
    chromium: 1,
    firefox: 0,
    subscriptions: 0,
    pause_ms: 200,
};
/// The initial home node of each client.
const HOMES: [u64; 4] = [1, 4, 5, 6];
/// One client stays outside the failing region, and alternates between these two homes. Node 1 is
/// in the unaffected region, and node 8 is in the region that takes over.
const OBSERVER_HOMES: [u64; 2] = [1, 8];
/// Time for which DNS still points to the dead region in [`Fault::KillLate`].
const DNS_LATE: Duration = Duration::from_secs(2);
/// The same in [`Fault::Silent`].
const DNS_FAILOVER: Duration = Duration::from_secs(30);
/// Time after that in which the SDKs reach their ping timeouts.
const RESUME_TIME: Duration = Duration::from_secs(20);
/// Timeout for a region to be declared lost or to recover.
const STATUS_TIMEOUT: Duration = Duration::from_secs(40);

/// A fault of one region.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    /// All nodes of the region are killed.
    Kill,
    /// All nodes of the region are killed, and DNS is updated late. SDKs built on LiveKit's Rust
    /// SDK then rejoin instead of resuming.
    KillLate,
    /// The region is partitioned from the other regions and from its clients. No connection is reset, and
    /// its URL leads to another region only after 30 s.
    Silent,
    /// The same partition, behind a load balancer that resets the region's connections.
    Cut,
    /// An operator runs `fail-region` on the target region while it is still healthy.
    Fail,
    /// The region is partitioned from the other regions until they declare it lost. Its clients can
    /// still reach it.
    Isolated,
    /// The region is partitioned from one other region.
    Link,
    /// The region has recovered, and DNS directs its clients back to it. This step runs after each
    /// fault that moved the clients.
    #[value(skip)]
    Return,
}

/// Options of `chaos regions`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Faults to inject, in order. `silent` is no default, because the Node SDK still loses messages in it.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "kill,kill-late,cut,fail,isolated,link"
    )]
    faults: Vec<Fault>,
    /// Number of times that each fault is injected.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Subscribing to all nearly
    /// saturates two slow CPUs.
    #[arg(long = "hears", default_value_t = CLIENTS.subscriptions)]
    subscriptions: usize,
    /// The value of `cluster.backup_regions` on all nodes. The clients of `nyc` fail over to `sin`, so `fra,nyc`
    /// makes them resume through a region that is not the backup.
    #[arg(long, value_delimiter = ',', default_value = "sin,fra")]
    backups: Vec<String>,
    /// Sets `rtc.standby_candidate_remote` on all nodes.
    #[arg(long)]
    remote_standby: bool,
    /// Path of the JSON report.
    #[arg(long, default_value = "artifacts/regions.json")]
    json: PathBuf,
    /// ID of the run's network namespaces. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

/// The emulated network between regions. Client links have no added delay.
struct Wan {
    emulator: Emulator,
    _delay: ImpairmentGuard,
}

impl Wan {
    /// Connects the namespaces and starts the nodes.
    fn start(names: Names, clients: usize, settings: Value) -> Result<(Self, Cluster)> {
        let mut namespaces = vec![(names.switch(), vec![Host::HARNESS])];
        namespaces.extend((1..=NODES).map(|id| (names.node(id), vec![Host::node(id)])));
        namespaces
            .extend((0..clients).map(|index| (names.client(index), vec![Host::client(index)])));
        let emulator = Emulator::start(&namespaces, 0)?;
        let [fra, nyc, sin] = REGIONS.map(|(_, nodes)| hosts(nodes));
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
        let specs = REGIONS.into_iter().flat_map(|(region, nodes)| {
            nodes.map(move |id| NodeSpec {
                region,
                ..spec(names, id)
            })
        });
        let cluster =
            block_in_place(|| Cluster::start_at(&specs.collect::<Vec<_>>(), &spread(settings)))?;
        Ok((Self { emulator, _delay }, cluster))
    }

    /// Partitions the failing region from the given hosts.
    fn cut(&self, from: &[Host]) -> ImpairmentGuard {
        self.emulator
            .control()
            .impair(between(&hosts(TARGET_NODES), from), Impairment::CUT)
    }
}

fn hosts(nodes: impl Iterator<Item = u64>) -> Vec<Host> {
    nodes.map(Host::node).collect()
}

/// Runs the region faults. The parent process first creates network namespaces and re-executes
/// itself in them.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    let Some(names) = options.lab.map(Names) else {
        return lab::reexec_emulated(NODES, CLIENTS.clients()).await;
    };
    let settings = json!({
        "cluster": { "backup_regions": options.backups },
        "rtc": { "standby_candidate_remote": options.remote_standby },
    });
    let (wan, cluster) = Wan::start(names, CLIENTS.clients(), settings)?;
    let client_mix = ClientMix {
        subscriptions: options.subscriptions,
        ..CLIENTS
    };
    let testbed = Testbed::with_cluster(
        (cluster, tempfile::tempdir()?),
        client_mix,
        names,
        HOMES.to_vec(),
    )
    .await?;
    // Use the longer health check timeout, because nine nodes and four clients slow the machine
    // down.
    testbed.balancer.expect_silence(false);
    let mut run = Run {
        testbed,
        wan,
        rounds: Vec::new(),
    };
    let result = run.run_plan(&options).await;
    let violations = report::finish(&run.rounds, &options.json)?;
    if result.is_err() || !violations.is_empty() {
        run.testbed.save_logs(&options.json)?;
    }
    let stopped = run.testbed.shutdown().await;
    result.and(stopped)?;
    Ok(Validity::of(violations, false))
}

struct Run {
    testbed: Testbed,
    wan: Wan,
    rounds: Vec<Round>,
}

impl Run {
    async fn run_plan(&mut self, options: &Options) -> Result<()> {
        for fault in &options.faults {
            for home in OBSERVER_HOMES.into_iter().cycle().take(options.rounds) {
                self.testbed.homes[0] = home;
                self.testbed.place_clients().await?;
                self.testbed.wait_until_live(MEDIA_TIMEOUT).await?;
                block_in_place(|| self.testbed.cluster.check_crossings(ROOM))?;
                self.round(*fault).await?;
            }
        }
        Ok(())
    }

    async fn round(&mut self, fault: Fault) -> Result<()> {
        self.testbed.record_from(now_ms());
        let url = self.testbed.cluster.node(*TARGET_NODES.start()).url.clone();
        let counter = CounterWriter::start(&url, self.rounds.len()).await?;
        let at = now_ms();
        let cut = self.inject(fault).await?;
        let acknowledged = counter.stop_soon();
        let stays = matches!(fault, Fault::Isolated | Fault::Link);
        self.observe(fault, at, stays).await?;
        let acknowledged = acknowledged.await?;
        self.check_counter(&acknowledged, at, 1);

        drop(cut);
        self.testbed.balancer.set_resetting(true);
        self.restore(fault)?;
        if fault == Fault::Silent {
            // A client that has never resumed has no connection that the balancer could reset.
            self.testbed.rejoin_all().await?;
        } else if !stays {
            let at = now_ms();
            self.testbed.record_from(at - 2_000.0);
            self.testbed.balancer.rebalance();
            self.observe(Fault::Return, at, true).await?;
        }
        self.wait_for_status("serving")?;
        for (_, nodes) in REGIONS {
            self.check_counter(&acknowledged, Ms::MAX, *nodes.end());
        }
        Ok(())
    }

    /// Injects a region fault. Returns a guard if a partition must stay active during the
    /// measurement.
    async fn inject(&mut self, fault: Fault) -> Result<Option<ImpairmentGuard>> {
        let mut others = hosts((1..=NODES).filter(|id| !TARGET_NODES.contains(id)));
        match fault {
            Fault::Kill => self.testbed.cluster.kill_together(TARGET_NODES)?,
            Fault::KillLate => {
                self.testbed.balancer.set_refusing(true);
                self.testbed.cluster.kill_together(TARGET_NODES)?;
                sleep(DNS_LATE).await;
                self.testbed.balancer.set_refusing(false);
            }
            Fault::Cut | Fault::Silent => {
                others.extend(
                    (0..CLIENTS.clients())
                        .map(Host::client)
                        .chain([Host::HARNESS]),
                );
                let cut = self.wan.cut(&others);
                if fault == Fault::Silent {
                    self.testbed.balancer.set_resetting(false);
                    self.testbed.balancer.set_refusing(true);
                    sleep(DNS_FAILOVER).await;
                    self.testbed.balancer.set_refusing(false);
                    sleep(RESUME_TIME).await;
                }
                return Ok(Some(cut));
            }
            Fault::Fail => drop(block_in_place(|| {
                self.testbed.cluster.admin(&["fail-region", "nyc"])
            })?),
            Fault::Isolated => {
                let _cut = self.wan.cut(&others);
                self.wait_for_status("lost")?;
            }
            Fault::Link => return Ok(Some(self.wan.cut(&hosts(1..=3)))),
            Fault::Return => unreachable!("no argument names it"),
        }
        Ok(None)
    }

    fn restore(&mut self, fault: Fault) -> Result<()> {
        block_in_place(|| {
            if fault == Fault::Fail {
                self.testbed.cluster.admin(&["return-region", "nyc"])?;
            }
            for id in TARGET_NODES {
                let node = self.testbed.cluster.node(id);
                if !node.is_running() {
                    node.start()?;
                }
            }
            wait(
                STATUS_TIMEOUT,
                "the region passes its health checks",
                || {
                    Ok(TARGET_NODES
                        .into_iter()
                        .all(|id| self.testbed.balancer.is_up(id)))
                },
            )
        })
    }

    /// Checks the clients' observations. `at_home` says whether the clients of the region hit by
    /// the fault should end up in that region.
    async fn observe(&mut self, fault: Fault, at: Ms, at_home: bool) -> Result<()> {
        let movers = HOMES
            .iter()
            .filter(|home| TARGET_NODES.contains(home))
            .count();
        let deadline = now_ms() + MEDIA_TIMEOUT.as_secs_f64() * 1e3;
        loop {
            // Poll rarely, because the query competes with the takeover for CPU.
            sleep(Duration::from_secs(1)).await;
            let served = self.testbed.served()?;
            let inside = served
                .iter()
                .filter(|(_, home)| TARGET_NODES.contains(home));
            if inside.count() == if at_home { movers } else { 0 } {
                break;
            }
            ensure!(
                now_ms() < deadline,
                "after {fault:?} clients are in the wrong region: {served:?}"
            );
        }
        let scope = FaultScope::Nodes(*TARGET_NODES.start(), *TARGET_NODES.end());
        let analysis = self.testbed.observe(scope, at, now_ms() - 1_000.0).await;
        let round = Round::of(fault, analysis);
        print_line(&round.line());
        self.rounds.push(round);
        Ok(())
    }

    /// Checks that `node` has the last counter write that was acknowledged before the time `by`.
    /// Records a violation if it does not.
    fn check_counter(&mut self, acknowledged: &counter::Acknowledged, by: Ms, node: u64) {
        let url = &self.testbed.cluster.node(node).url;
        if let (Err(lost), Some(round)) = (
            block_in_place(|| acknowledged.check(url, by)),
            self.rounds.last_mut(),
        ) {
            round.violations.push(format!("node {node}: {lost}"));
        }
    }

    fn wait_for_status(&self, status: &str) -> Result<()> {
        let has_it = || Ok(self.testbed.cluster.region_at(1, "nyc")?["status"] == status);
        block_in_place(|| wait(STATUS_TIMEOUT, &format!("the region is {status}"), has_it))
    }
}
