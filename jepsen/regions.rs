//! `chaos regions`: fails one region during a call across three regions of three nodes, with 80 ms
//! RTT between them.
//!
//! The failed region's clients must continue in the next region, and no other client may see them
//! leave. No write acknowledged before the failure may be lost. One client per SDK is in the
//! failing region, and an observer is in another. The load balancer simulates DNS with health
//! checks. No two packets to a client may share a nonce.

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
use crate::failover::agents::Kind;
use crate::failover::checker::FaultScope;
use crate::failover::testbed::{ClientMix, MEDIA_TIMEOUT, ROOM, Testbed, spec};
use crate::lab::{self, Names};
use crate::net::Host;
use crate::net::emulator::{Emulator, ImpairmentGuard};
use crate::net::impairment::{Impairment, between};
use crate::wire::checker::WireChecker;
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
/// Milliseconds between two messages of a client.
const PAUSE_MS: u64 = 200;
/// One client stays outside the failing region, and alternates between these two homes. Node 1 is
/// in the unaffected region, and node 8 is in the region that takes over.
const OBSERVER_HOMES: [u64; 2] = [1, 8];
/// Time for which DNS still points to the dead region in [`Fault::KillLate`].
const DNS_LATE: Duration = Duration::from_secs(2);
/// The same in [`Fault::Silent`].
const DNS_FAILOVER: Duration = Duration::from_secs(30);
/// Time for which the local standbys serve in [`Fault::SilentAfterKill`].
const LOCAL_STANDBY_TIME: Duration = Duration::from_secs(2);
/// Time after the failover of DNS in which the SDKs reach their ping timeouts.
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
    /// The region is partitioned from the other regions, and one of its nodes is killed. It then falls silent
    /// for its clients too. So both the local standby and the remote one restore that node's connections.
    SilentAfterKill,
    /// The partition of `silent`, behind a load balancer that resets the region's connections.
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

impl Fault {
    /// Whether the region's connections end without a reset.
    const fn is_silent(self) -> bool {
        matches!(self, Self::Silent | Self::SilentAfterKill)
    }

    /// Returns how much longer than the other regions the clients can reach the failing one.
    const fn delay_for_clients(self) -> Duration {
        match self {
            Self::SilentAfterKill => LOCAL_STANDBY_TIME,
            _ => Duration::ZERO,
        }
    }
}

/// Options of `chaos regions`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Faults to inject, in order.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "silent,silent-after-kill,kill,kill-late,fail,isolated,link"
    )]
    faults: Vec<Fault>,
    /// Number of times that each fault is injected.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Subscribing to all nearly
    /// saturates two slow CPUs.
    #[arg(long = "hears", default_value_t = 0)]
    subscriptions: usize,
    /// The SDKs of the clients in the failing region.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "python,node,chromium"
    )]
    clients: Vec<Kind>,
    /// The value of `cluster.backup_regions` on all nodes. The clients of `nyc` fail over to `sin`, so `fra,nyc`
    /// makes them resume through a region that is not the backup.
    #[arg(long, value_delimiter = ',', default_value = "sin,fra")]
    backups: Vec<String>,
    /// Turns `rtc.standby_candidate_remote` off on all nodes.
    #[arg(long)]
    no_remote_standby: bool,
    /// Path of the JSON report.
    #[arg(long, default_value = "artifacts/regions.json")]
    json: PathBuf,
    /// ID of the run's network namespaces. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

impl Options {
    /// Returns the clients. The first is the observer, on the Python SDK.
    fn client_mix(&self) -> ClientMix {
        let count = |kind| self.clients.iter().filter(|one| **one == kind).count();
        ClientMix {
            python: 1 + count(Kind::Python),
            node: count(Kind::Node),
            chromium: count(Kind::Chromium),
            firefox: count(Kind::Firefox),
            agents: count(Kind::Agents),
            swift: count(Kind::Swift),
            subscriptions: self.subscriptions,
            pause_ms: PAUSE_MS,
            has_unlisted: false,
        }
    }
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

    /// Partitions the failing region from the given hosts. Unlike a cut, a total loss lets the
    /// wire checker see what the region still sends.
    fn cut(&self, from: &[Host]) -> ImpairmentGuard {
        let loss = Impairment {
            loss: 1.0,
            ..Impairment::default()
        };
        self.emulator
            .control()
            .impair(between(&hosts(TARGET_NODES), from), loss)
    }
}

fn hosts(nodes: impl Iterator<Item = u64>) -> Vec<Host> {
    nodes.map(Host::node).collect()
}

/// Runs the region faults. The parent process first creates network namespaces and re-executes
/// itself in them.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    let client_mix = options.client_mix();
    let Some(names) = options.lab.map(Names) else {
        return lab::reexec_emulated(NODES, client_mix.clients()).await;
    };
    let settings = json!({
        "cluster": { "backup_regions": options.backups },
        "rtc": { "standby_candidate_remote": !options.no_remote_standby },
    });
    let (wan, cluster) = Wan::start(names, client_mix.clients(), settings)?;
    let network = wan.emulator.control();
    let tap = network.tap();
    let wire = tokio::task::spawn_blocking(move || {
        let mut checker = WireChecker::new(|address| address.octets()[3] < 100);
        tap.iter().for_each(|datagram| checker.handle(&datagram));
        checker.findings()
    });
    let homes = [OBSERVER_HOMES[0]].into_iter().chain(TARGET_NODES.cycle());
    let testbed = Testbed::with_cluster(
        (cluster, tempfile::tempdir()?),
        client_mix,
        names,
        homes.take(client_mix.clients()).collect(),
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
    let mut violations = report::finish(&run.rounds, &options.json)?;
    network.untap();
    let wire = wire.await?;
    let untapped = network.stats().untapped;
    print_line(&format!(
        "\n{} packets to clients, {} repeated nonces, {untapped} packets not checked",
        wire.packets, wire.index_reused
    ));
    if wire.index_reused > 0 {
        violations.extend(wire.violations);
    }
    if untapped > 0 {
        violations.push("the wire checker has missed packets".to_owned());
    }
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
        if fault.is_silent() {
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

    /// Injects a region fault. Returns the guards of partitions that must stay active during the
    /// measurement.
    async fn inject(&mut self, fault: Fault) -> Result<Vec<ImpairmentGuard>> {
        let others = hosts((1..=NODES).filter(|id| !TARGET_NODES.contains(id)));
        match fault {
            Fault::Kill => self.testbed.cluster.kill_together(TARGET_NODES)?,
            Fault::KillLate => {
                self.testbed.balancer.set_refusing(true);
                self.testbed.cluster.kill_together(TARGET_NODES)?;
                sleep(DNS_LATE).await;
                self.testbed.balancer.set_refusing(false);
            }
            Fault::Cut | Fault::Silent | Fault::SilentAfterKill => {
                let from_regions = self.wan.cut(&others);
                let clients = (0..self.testbed.agents.len()).map(Host::client);
                // Without the harness, the balancer passes on no end of a killed node's connections.
                let from_balancer = self.wan.cut(&[Host::HARNESS]);
                if fault.is_silent() {
                    self.testbed.balancer.set_resetting(false);
                    self.testbed.balancer.set_refusing(true);
                }
                if fault == Fault::SilentAfterKill {
                    let home = self.testbed.homes[1];
                    self.testbed.cluster.kill_together(home..=home)?;
                    sleep(LOCAL_STANDBY_TIME).await;
                }
                let from_clients = self.wan.cut(&clients.collect::<Vec<_>>());
                if fault.is_silent() {
                    sleep(DNS_FAILOVER).await;
                    self.testbed.balancer.set_refusing(false);
                    sleep(RESUME_TIME).await;
                }
                return Ok(vec![from_regions, from_balancer, from_clients]);
            }
            Fault::Fail => drop(block_in_place(|| {
                self.testbed.cluster.admin(&["fail-region", "nyc"])
            })?),
            Fault::Isolated => {
                let _cut = self.wan.cut(&others);
                self.wait_for_status("lost")?;
            }
            Fault::Link => return Ok(vec![self.wan.cut(&hosts(1..=3))]),
            Fault::Return => unreachable!("no argument names it"),
        }
        Ok(Vec::new())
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
        let movers = self.testbed.agents.len() - 1;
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
