//! `chaos rolling-upgrade`: restarts each node with another version during a call on three SDKs,
//! then adds a second region.
//!
//! The call must survive upgrade and rollback without a departure, a lost message or a full
//! reconnect. After each step, all nodes must have the same state. Uses the checks of
//! [`crate::failover`] and the namespaces of a [`crate::lab::Lab`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;
use testkit::cluster::{NodeSpec, binary};
use testkit::token;

use crate::clock::{Ms, now_ms};
use crate::failover::checker::FaultScope;
use crate::failover::report::{self, Report, Round};
use crate::failover::run::check_capture;
use crate::failover::testbed::{ClientMix, MEDIA_TIMEOUT, PRE_FAULT_WINDOW, ROOM, Testbed, specs};
use crate::lab::{self, NODES, Names, SWITCH_ADDRESS};
use crate::wire::capture::Capture;
use crate::{Validity, print_line};

/// Options of `chaos rolling-upgrade`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Binary of the previous version, which the nodes start with. Defaults to the current binary.
    #[arg(long)]
    old: Option<PathBuf>,
    /// Before the full upgrade, upgrade all but the last node and roll back.
    #[arg(long)]
    back: bool,
    /// Number of clients on the Python SDK. Clients of each SDK are spread over the nodes.
    #[arg(long, default_value_t = 4)]
    python: usize,
    /// Number of clients on the Node.js SDK (rtc-node).
    #[arg(long, default_value_t = 4)]
    node: usize,
    /// Number of clients in Chromium.
    #[arg(long, default_value_t = 2)]
    chromium: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Decoding can saturate a
    /// small machine.
    #[arg(long = "hears", default_value_t = 2)]
    subscriptions: usize,
    /// Interval between a client's broadcast messages, in milliseconds.
    #[arg(long, default_value_t = 1000)]
    pause: u64,
    /// Duration of the baseline before the first restart, in seconds.
    #[arg(long, default_value_t = 5.0)]
    quiet: f64,
    /// Report violations, but do not fail.
    #[arg(long)]
    report_only: bool,
    /// Path of the JSON report.
    #[arg(long, default_value = "artifacts/rolling-upgrade.json")]
    json: PathBuf,
    /// Skip the packet capture and its checks.
    #[arg(long)]
    no_capture: bool,
    /// Internal: ID of the run's network namespaces. `chaos` passes this option to the copy of
    /// itself that runs inside them.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

impl Options {
    fn client_mix(&self) -> ClientMix {
        ClientMix {
            python: self.python,
            node: self.node,
            chromium: self.chromium,
            subscriptions: self.subscriptions,
            pause_ms: self.pause,
            ..ClientMix::default()
        }
    }
}

/// Runs the rolling upgrade. The parent process first creates network namespaces and re-executes
/// itself in them.
pub(crate) async fn run(options: Options, out: Option<PathBuf>) -> Result<Validity> {
    let Some(lab) = options.lab else {
        return lab::reexec_bridged(options.client_mix().clients()).await;
    };
    let new = binary()?;
    let old = options.old.clone().unwrap_or_else(|| new.clone());
    for program in [&old, &new] {
        ensure!(program.is_file(), "there is no {}", program.display());
    }
    let names = Names(lab);
    let mut testbed =
        Testbed::start(options.client_mix(), names, &specs(names, Some(&old))).await?;
    testbed.balancer.expect_silence(false);
    let outcome = run_plan(&mut testbed, &options, &old, &new, out.as_deref()).await;
    let outcome = outcome.map(Report::with_violations);
    testbed
        .finish(outcome, &options.json, false, options.report_only)
        .await
}

async fn run_plan(
    testbed: &mut Testbed,
    options: &Options,
    old: &Path,
    new: &Path,
    out: Option<&Path>,
) -> Result<Report> {
    // Capture before the sessions start, so that the checker sees every DTLS handshake.
    let capture = |name: &str, testbed: &Testbed| {
        let file = testbed.folder.path().join(format!("{name}.pcap"));
        let wanted = !options.no_capture;
        wanted
            .then(|| Capture::start(testbed.names, &file))
            .transpose()
    };
    let forward = if options.old.is_some() {
        "upgrade"
    } else {
        "restart"
    };
    let all: Vec<u64> = (1..=NODES).collect();
    let mut phases = vec![(forward, new, all.clone())];
    if options.back {
        // Leave the last node on the old version, so that a rollback is possible. Once all nodes
        // are upgraded, the Raft log may contain entries that the old version cannot read.
        let some: Vec<u64> = (1..NODES).collect();
        let back = some.iter().rev().copied().collect();
        phases = vec![
            ("partial upgrade", new, some),
            ("rollback", old, back),
            (forward, new, all),
        ];
    }
    let mut running = capture("0", testbed)?;
    testbed.place_clients().await?;
    testbed.wait_until_live(MEDIA_TIMEOUT).await?;
    let quiet = testbed.quiet(options.quiet).await?;
    report::print_baseline(&quiet);
    let mut report = Report::new(quiet);
    for (index, (name, program, nodes)) in phases.into_iter().enumerate() {
        if index > 0 {
            running = capture(&index.to_string(), testbed)?;
            testbed.rejoin_all().await?;
        }
        let mut rounds = Vec::new();
        for (number, id) in (0..).zip(nodes) {
            let round = replace(testbed, number, id, program).await?;
            report::print_round(name, &round);
            round.write(out, &format!("rolling-{index}-{id}"))?;
            rounds.push(round);
        }
        let wire = running
            .take()
            .map(|capture| check_capture(capture, &[], out))
            .transpose()?;
        report.add(name, rounds, wire);
    }
    let round = add_region(testbed).await?;
    report::print_round("second region", &round);
    report.add("second region", vec![round], None);
    Ok(report)
}

/// Adds a one-node region during the call. A hidden subscriber there must receive every track.
async fn add_region(testbed: &mut Testbed) -> Result<Round> {
    let leader = testbed.leader()?;
    let at = now_ms();
    testbed.record_from(at - PRE_FAULT_WINDOW);
    let spec = NodeSpec {
        region: "second",
        address: SWITCH_ADDRESS.into(),
        ..NodeSpec::here()
    };
    let node = tokio::task::block_in_place(|| testbed.cluster.add(spec, &json!({})))?;
    let token = token::join(ROOM, "far", &json!({ "hidden": true }));
    let mut listener = lab::connect(&testbed.cluster.node(node).url, token).await?;
    let deadline = tokio::time::Instant::now() + MEDIA_TIMEOUT;
    let mut tracks = BTreeSet::new();
    while tracks.len() < 2 * testbed.agents.len() {
        let packet = tokio::time::timeout_at(deadline, listener.packets.recv()).await;
        let packet = packet.ok().flatten();
        tracks.insert(
            packet
                .with_context(|| format!("only {} tracks reach the second region", tracks.len()))?
                .track,
        );
    }
    listener.leave().await;
    let analysis = testbed.observe(FaultScope::None, at, now_ms()).await;
    Ok(Round {
        number: 0,
        hit: None,
        leader,
        detection_ms: None,
        balancer_ms: None,
        analysis,
    })
}

/// Gracefully restarts a node with `program` and waits until the cluster has converged.
async fn replace(testbed: &mut Testbed, number: u32, id: u64, program: &Path) -> Result<Round> {
    testbed.wait_until_live(MEDIA_TIMEOUT).await?;
    testbed.refresh_homes()?;
    let leader = testbed.leader()?;
    tokio::time::sleep(Duration::from_millis(PRE_FAULT_WINDOW as u64)).await;
    testbed.record_from(now_ms() - PRE_FAULT_WINDOW);
    let participants = testbed.homes.iter().filter(|home| **home == id).count();
    let at = now_ms();
    tokio::task::block_in_place(|| testbed.cluster.node(id).terminate())?;
    let stopped = now_ms();
    testbed.cluster.node(id).set_binary(program);
    testbed.cluster.node(id).start()?;
    tokio::task::block_in_place(|| testbed.cluster.wait_until_answers(id))?;
    let responsive = now_ms();
    testbed
        .wait_until_recovered()
        .with_context(|| format!("node {id} runs {} now", program.display()))?;
    let converged = now_ms();
    let analysis = testbed.observe(FaultScope::Node(id), at, converged).await;
    let seconds = |from: Ms, to: Ms| (to - from) / 1e3;
    print_line(&format!(
        "node {id} with {participants} participants: stopped after {:.1} s, responds {:.1} s later, converged {:.1} s after that; {}",
        seconds(at, stopped),
        seconds(stopped, responsive),
        seconds(responsive, converged),
        testbed.versions()?
    ));
    Ok(Round {
        number,
        hit: Some(id),
        leader,
        detection_ms: None,
        balancer_ms: testbed
            .balancer
            .marked_down_since(id, at)
            .map(|marked| marked - at),
        analysis,
    })
}

impl Testbed {
    /// Updates `homes` to the nodes that currently serve the clients.
    fn refresh_homes(&mut self) -> Result<()> {
        for (identity, home) in self.served()? {
            if let Some(agent) = self.agents.iter().find(|agent| agent.identity == identity) {
                self.homes[agent.index] = home;
            }
        }
        Ok(())
    }

    /// Formats the software version that each node has registered with the cluster.
    fn versions(&self) -> Result<String> {
        let listed = tokio::task::block_in_place(|| self.cluster.admin(&["nodes"]))?;
        let nodes = listed["nodes"].as_array().context("nodes are listed")?;
        let versions = nodes.iter().map(|node| {
            format!(
                "node {} runs {}",
                node["id"],
                node["version"].as_str().unwrap_or("an unknown version")
            )
        });
        Ok(versions.collect::<Vec<_>>().join(", "))
    }
}
