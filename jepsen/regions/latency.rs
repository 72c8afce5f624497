//! Benchmarks the latency that nodes add between two regions, and the CPU use of nine idle nodes.
//!
//! One publisher has a subscriber on each node of another region, including the gateway. Latency is
//! measured end to end, so it includes both clients and the emulator.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde_json::json;
use testkit::client::Client;
use testkit::cluster::Cluster;
use testkit::token;
use tokio::time::sleep;

use super::{NODES, ONE_WAY, TARGET_NODES, Wan};
use crate::failover::checker::Percentiles;
use crate::lab::{self, Names};
use crate::{Validity, print_line};

const PACKET_INTERVAL: Duration = Duration::from_millis(20);

/// Options of the benchmark.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Duration of the CPU measurement and of the latency measurement, in seconds each.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// ID of the run's network namespaces. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

pub(crate) async fn run(options: Options) -> Result<Validity> {
    let Some(names) = options.lab.map(Names) else {
        return lab::reexec_emulated(NODES, 0).await;
    };
    let (_wan, cluster) = Wan::start(names, 0, serde_json::json!({}))?;
    let duration = Duration::from_secs(options.seconds.into());
    let before = cpu_time(&cluster)?;
    sleep(duration).await;
    let idle = (cpu_time(&cluster)? - before).div_duration_f64(duration) * 100.0 / NODES as f64;
    print_line(&format!(
        "\nAn idle node, of nine in three regions, takes {idle:.2} % of a core.\n"
    ));

    let publisher = connect(&cluster, 1, "publisher").await?;
    let mut listeners = Vec::new();
    for node in [1].into_iter().chain(TARGET_NODES) {
        listeners.push((
            node,
            connect(&cluster, node, &format!("listener-{node}")).await?,
        ));
    }
    let (_, sender) = publisher.publish("tone", "audio/opus").await?;
    let mut sent = Vec::new();
    for number in 0..duration.div_duration_f64(PACKET_INTERVAL) as u32 {
        sleep(PACKET_INTERVAL).await;
        let payload = [&[0xf8][..], &number.to_be_bytes()].concat();
        sent.push(Instant::now());
        sender.write(number * 960, false, payload.into()).await?;
    }
    let routes = cluster.admin(&["routes"])?;
    let mut routes = routes["routes"].as_array().into_iter().flatten();
    let gateway = &routes
        .find(|route| route["from"] == 1)
        .context("no route leaves the region")?["to"];

    print_line(
        "| listener | network | added, median | added, p99 | packets |\n|---|---|---|---|---|",
    );
    for (node, mut listener) in listeners {
        let (location, network) = match node {
            1 => ("on the publisher's node", Duration::ZERO),
            _ if *gateway == node => ("other region, on the gateway", ONE_WAY),
            _ => ("other region, behind the gateway", ONE_WAY),
        };
        let packets = std::iter::from_fn(|| listener.packets.try_recv().ok());
        let added = packets.filter_map(|packet| {
            let number = u32::from_be_bytes(*packet.payload.last_chunk()?);
            let took = packet.at - *sent.get(number as usize)?;
            Some((took.as_secs_f64() - network.as_secs_f64()) * 1e3)
        });
        let added = Percentiles::of(added).context("no packet arrived")?;
        ensure!(
            added.n > sent.len() / 2,
            "only {} of {} packets arrived",
            added.n,
            sent.len()
        );
        print_line(&format!(
            "| {location} | {network:?} | {:.2} ms | {:.2} ms | {} |",
            added.p50, added.p99, added.n
        ));
    }
    Ok(Validity::Exit(Some(0)))
}

async fn connect(cluster: &Cluster, node: u64, identity: &str) -> Result<Client> {
    let token = token::join("latency", identity, &json!({}));
    lab::connect(&cluster.nodes[node as usize - 1].url, token).await
}

fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    let nodes = cluster.nodes.iter();
    nodes
        .map(|node| testkit::process::cpu_time(node.pid().context("a node has ended")?))
        .sum()
}
