//! Measures voice calls and meetings with `flotilla-load`: on one node, on three, and on LiveKit.
//!
//! All nodes share the server's core, so the figure is that of the whole cluster.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::cluster::{Ports, node_config, server_config};
use testkit::process::cpu_time;

use crate::Arguments;
use crate::calibration::Calibration;
use crate::network::{End, Network, SERVER_ADDRESS, SERVER_CORE};
use crate::runner::{BEFORE, Kind, LIVEKIT, OURS, Server};

/// The profiles and their numbers of rooms. LiveKit's server delivers them on one slow core.
const LOADS: [(&str, u32); 2] = [("voice", 40), ("meeting", 3)];
const SECONDS: u32 = 8;
/// Time for the servers to start and form a cluster.
const START: Duration = Duration::from_secs(3);

/// The result of one server under one load.
struct Run {
    packets_per_core_second: f64,
    report: Value,
}

/// Prints one row per load and set-up. The set-ups take turns, and each row is the median round.
pub(crate) fn measure(arguments: &Arguments) -> Result<()> {
    let binary = testkit::cluster::binary()?;
    let mut setups = vec![(OURS, &binary, 1), (OURS, &binary, 3)];
    setups.extend(arguments.against.iter().map(|binary| (BEFORE, binary, 3)));
    setups.extend(arguments.livekit.iter().map(|binary| (LIVEKIT, binary, 1)));
    println!(
        "| load | server | nodes | packets per core-second | against LiveKit | delivered, % | latency p50 / p99, ms | outcome |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for load @ (profile, rooms) in LOADS {
        let mut runs: Vec<Vec<Run>> = setups.iter().map(|_| Vec::new()).collect();
        for _ in 0..arguments.room_rounds {
            for ((name, binary, nodes), runs) in setups.iter().zip(&mut runs) {
                runs.push(run(arguments, (name, binary), *nodes, load)?);
                runs.sort_by(|a, b| {
                    a.packets_per_core_second
                        .total_cmp(&b.packets_per_core_second)
                });
            }
        }
        let medians: Vec<&Run> = runs.iter().map(|runs| &runs[runs.len() / 2]).collect();
        let livekit = arguments.livekit.as_ref().and(medians.last());
        for (
            (name, _, nodes),
            Run {
                packets_per_core_second: rate,
                report,
            },
        ) in setups.iter().zip(&medians)
        {
            let ratio = livekit.map(|other| format!("{:.1}", rate / other.packets_per_core_second));
            let number = |path| report.pointer(path).and_then(Value::as_f64).unwrap_or(0.0);
            println!(
                "| {profile}, {rooms} rooms | {name} | {nodes} | {rate:.0} | {} | {:.1} | {:.1} / {:.1} | {} |",
                ratio.unwrap_or_default(),
                number("/delivered_percent"),
                number("/latency_ms/p50"),
                number("/latency_ms/p99"),
                report["outcome"]["name"].as_str().unwrap_or_default(),
            );
        }
    }
    Ok(())
}

fn ports(node: u16) -> Ports {
    Ports::from(7000 + 100 * node)
}

fn kind((name, binary): (&'static str, &Path), node: u16, nodes: u16, folder: &Path) -> Kind {
    let address = SERVER_ADDRESS.parse().expect("an address");
    let mut config = server_config(address, ports(node));
    let mut arguments = Vec::new();
    if name != LIVEKIT {
        arguments.push("start".to_owned());
        let seeds =
            Vec::from_iter((0..nodes).map(|one| format!("{address}:{}", ports(one).cluster)));
        let data = folder.join(node.to_string());
        config = node_config(u64::from(node) + 1, (address, ports(node)), &data, &seeds);
        config["development"] = json!(true);
        config["cluster"]["bootstrap_expect"] = json!(nodes);
    }
    config["rtc"]["tcp_port"] = json!(ports(node).http + 1);
    arguments.extend(["--config-body".to_owned(), config.to_string()]);
    Kind {
        name,
        binary: binary.to_owned(),
        arguments,
        certificate: folder.to_owned(),
    }
}

fn run(
    arguments: &Arguments,
    server: (&'static str, &Path),
    nodes: u16,
    (profile, rooms): (&str, u32),
) -> Result<Run> {
    let folder = tempfile::tempdir()?;
    let network = Network::new(0, arguments.realtime)?;
    let start = |node| Server::start(&network, &kind(server, node, nodes, folder.path()));
    let servers: Vec<Server> = (0..nodes).map(start).collect::<Result<_>>()?;
    let cpu = || -> Result<Duration> { servers.iter().map(|one| cpu_time(one.process.id())).sum() };
    std::thread::sleep(START);
    let urls = (0..nodes).map(|node| format!("--url=ws://{SERVER_ADDRESS}:{}", ports(node).http));
    let mut generator = network
        .command(
            End::Client,
            &std::env::current_exe()?.with_file_name("flotilla-load"),
        )
        .args([
            profile,
            &format!("--rooms={rooms}"),
            &format!("--seconds={SECONDS}"),
        ])
        .args(urls)
        .arg("--output")
        .arg(folder.path().join("report"))
        .stdout(Stdio::piped())
        .spawn()?;
    let awake = Calibration::start(SERVER_CORE)?;
    let mut marks = Vec::new();
    for line in BufReader::new(generator.stdout.take().context("piped")?).lines() {
        if line?.contains("measuring") {
            marks.push((Instant::now(), cpu()?));
        }
    }
    awake.finish()?;
    generator.wait()?;
    ensure!(
        marks.len() == SECONDS as usize,
        "flotilla-load failed on {}",
        server.0
    );
    let report: Value = serde_json::from_slice(&std::fs::read(folder.path().join("report.json"))?)?;
    let first = marks[0];
    let last = marks[marks.len() - 1];
    let cores = (last.1 - first.1).div_duration_f64(last.0 - first.0);
    let received = report["received_per_second"].as_f64().context("a rate")?;
    Ok(Run {
        packets_per_core_second: received / cores,
        report,
    })
}
