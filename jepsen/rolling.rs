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
use testkit::cluster::{Place, binary};
use testkit::token;

use crate::clock::{Ms, now_ms};
use crate::failover::judge::Touched;
use crate::failover::report::{self, Report, Round};
use crate::failover::run::prove;
use crate::failover::stage::{BEFORE, Cast, LIVE_MAX, ROOM, Stage, places};
use crate::lab::{self, NODES, Names, SWITCH_ADDRESS};
use crate::wire::capture::Capture;
use crate::{Verdict, say};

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
    /// Number of clients on rtc-node.
    #[arg(long, default_value_t = 4)]
    node: usize,
    /// Number of clients in Chromium.
    #[arg(long, default_value_t = 2)]
    chromium: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Decoding can saturate a
    /// small machine.
    #[arg(long, default_value_t = 2)]
    hears: usize,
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
    /// ID of the network namespaces, set by the parent process.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

impl Options {
    fn cast(&self) -> Cast {
        Cast {
            python: self.python,
            node: self.node,
            chromium: self.chromium,
            hears: self.hears,
            pause_ms: self.pause,
        }
    }
}

/// Creates the namespaces and re-executes in them. Inside the namespaces, runs the upgrade.
pub(crate) async fn run(options: Options, out: Option<PathBuf>) -> Result<Verdict> {
    let Some(lab) = options.lab else {
        return lab::play_in(options.cast().clients()).await;
    };
    let new = binary()?;
    let old = options.old.clone().unwrap_or_else(|| new.clone());
    for program in [&old, &new] {
        ensure!(program.is_file(), "there is no {}", program.display());
    }
    let names = Names(lab);
    let mut stage = Stage::start(options.cast(), names, &places(names, Some(&old), false)).await?;
    stage.fronts.expect_silence(false);
    let outcome = play(&mut stage, &options, &old, &new, out.as_deref()).await;
    let outcome = outcome.map(Report::judged);
    stage
        .conclude(outcome, &options.json, false, options.report_only)
        .await
}

async fn play(
    stage: &mut Stage,
    options: &Options,
    old: &Path,
    new: &Path,
    out: Option<&Path>,
) -> Result<Report> {
    // Capture before the sessions start, so that the checker sees every DTLS handshake.
    let capture = |name: &str, stage: &Stage| {
        let file = stage.folder.path().join(format!("{name}.pcap"));
        let wanted = !options.no_capture;
        wanted
            .then(|| Capture::start(stage.names, &file))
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
        // Once the last node is upgraded, the log may hold entries that the previous version cannot
        // read.
        let some: Vec<u64> = (1..NODES).collect();
        let back = some.iter().rev().copied().collect();
        phases = vec![
            ("partial upgrade", new, some),
            ("rollback", old, back),
            (forward, new, all),
        ];
    }
    let mut running = capture("0", stage)?;
    stage.gather().await?;
    stage.wait_until_live(LIVE_MAX).await?;
    let quiet = stage.quiet(options.quiet).await?;
    report::print_quiet(&quiet);
    let mut report = Report::new(quiet);
    for (index, (name, program, nodes)) in phases.into_iter().enumerate() {
        if index > 0 {
            running = capture(&index.to_string(), stage)?;
            stage.everybody_anew().await?;
        }
        let mut rounds = Vec::new();
        for (number, id) in (0..).zip(nodes) {
            let round = replace(stage, number, id, program).await?;
            report::print_round(name, &round);
            round.write(out, &format!("rolling-{index}-{id}"))?;
            rounds.push(round);
        }
        let wire = running
            .take()
            .map(|capture| prove(capture, out))
            .transpose()?;
        report.add(name, rounds, wire);
    }
    let round = add_region(stage).await?;
    report::print_round("second region", &round);
    report.add("second region", vec![round], None);
    Ok(report)
}

/// Adds a one-node region during the call. A hidden subscriber there must receive every track.
async fn add_region(stage: &mut Stage) -> Result<Round> {
    let leader = stage.leader()?;
    let at = now_ms();
    stage.record_from(at - BEFORE);
    let place = Place {
        region: "second",
        address: SWITCH_ADDRESS.into(),
        ..Place::here()
    };
    let node = tokio::task::block_in_place(|| stage.cluster.add(place, &json!({})))?;
    let token = token::join(ROOM, "far", &json!({ "hidden": true }));
    let mut listener = lab::connect(&stage.cluster.node(node).url, token).await?;
    let deadline = tokio::time::Instant::now() + LIVE_MAX;
    let mut tracks = BTreeSet::new();
    while tracks.len() < 2 * stage.agents.len() {
        let packet = tokio::time::timeout_at(deadline, listener.packets.recv()).await;
        let packet = packet.ok().flatten();
        tracks.insert(
            packet
                .with_context(|| format!("only {} tracks reach the second region", tracks.len()))?
                .track,
        );
    }
    listener.leave().await;
    let judgement = stage.observe(Touched::None, at, now_ms()).await;
    Ok(Round {
        number: 0,
        hit: None,
        leader,
        detection_ms: None,
        front_ms: None,
        judgement,
    })
}

/// Gracefully restarts a node with `program` and waits until the cluster has converged.
async fn replace(stage: &mut Stage, number: u32, id: u64, program: &Path) -> Result<Round> {
    stage.wait_until_live(LIVE_MAX).await?;
    stage.refresh_homes()?;
    let leader = stage.leader()?;
    tokio::time::sleep(Duration::from_millis(BEFORE as u64)).await;
    stage.record_from(now_ms() - BEFORE);
    let people = stage.homes.iter().filter(|home| **home == id).count();
    let at = now_ms();
    tokio::task::block_in_place(|| stage.cluster.node(id).terminate())?;
    let stopped = now_ms();
    stage.cluster.node(id).set_binary(program);
    stage.cluster.node(id).start()?;
    tokio::task::block_in_place(|| stage.cluster.wait_until_answers(id))?;
    let responsive = now_ms();
    stage
        .wait_until_whole()
        .with_context(|| format!("node {id} runs {} now", program.display()))?;
    let converged = now_ms();
    let judgement = stage.observe(Touched::Node(id), at, converged).await;
    let seconds = |from: Ms, to: Ms| (to - from) / 1e3;
    say(&format!(
        "node {id} with {people} participants: stopped after {:.1} s, responds {:.1} s later, converged {:.1} s after that; {}",
        seconds(at, stopped),
        seconds(stopped, responsive),
        seconds(responsive, converged),
        stage.versions()?
    ));
    Ok(Round {
        number,
        hit: Some(id),
        leader,
        detection_ms: None,
        front_ms: stage
            .fronts
            .marked_down_since(id, at)
            .map(|marked| marked - at),
        judgement,
    })
}

impl Stage {
    /// Updates `homes` to the nodes that currently serve the clients.
    fn refresh_homes(&mut self) -> Result<()> {
        for (identity, home) in self.served()? {
            if let Some(agent) = self.agents.iter().find(|agent| agent.identity == identity) {
                self.homes[agent.index] = home;
            }
        }
        Ok(())
    }

    /// Formats the version that each node has registered.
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
