//! `bench-commits`: compares the commit throughput and latency of Flotilla and etcd.
//!
//! Starts three nodes of each system on loopback. All use the same disk and sync before they
//! acknowledge. One client writes 200 bytes per request with etcd's `KV.Put` (see [`kv`]). Rounds
//! alternate between the two leaders, with 1, 64 and 512 concurrent writers.
//!
//! The report shows throughput, p50 and p99 latency, and Flotilla's median and worst ratio to etcd.

#[path = "../../src/cli/allocator.rs"]
mod allocator;
mod cluster;
mod kv;
mod measure;
mod node;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use crate::allocator::Allocator;
use crate::cluster::{Cluster, Kind};
use crate::measure::{Figures, Ratios, median, run};

/// The same allocator as in the `flotilla` binary.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

#[derive(Parser)]
#[command(about = "Commits per second of three nodes, beside etcd's")]
struct Arguments {
    #[command(subcommand)]
    role: Option<Role>,
    /// Numbers of concurrent writers. Each number is benchmarked separately.
    #[arg(long, value_delimiter = ',', default_value = "1,64,512")]
    writers: Vec<usize>,
    /// Nodes of each system. Flotilla makes three of them voters, and etcd all.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..))]
    nodes: u64,
    /// Writes through this many followers, and not through the leader.
    #[arg(long, default_value_t = 0)]
    through: usize,
    /// Duration of each measurement round, in seconds.
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Number of measurement rounds for each system and writer count. The median round is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Size of each written value, in bytes.
    #[arg(long, default_value_t = 200)]
    bytes: usize,
    /// Data directory for all benchmarked nodes. It is removed afterwards.
    #[arg(long)]
    data: Option<PathBuf>,
    /// The `bench-commits` binary of another build, to measure as a baseline.
    #[arg(long)]
    against: Option<PathBuf>,
    /// Measures only this system.
    #[arg(long, value_enum)]
    only: Option<Kind>,
    /// Also writes the results to this JSON file.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Role {
    /// Internal: runs one Flotilla node as a child process of the benchmark.
    Node(node::Arguments),
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // mimalloc disables huge pages for the process, and etcd would inherit that setting.
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "std has no call for this setting")]
    if arguments.role.is_none() {
        let no: libc::c_ulong = 0;
        // SAFETY: this `prctl` call takes no pointers and only changes the page size policy.
        unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, no, no, no, no) };
    }
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    match arguments.role {
        Some(Role::Node(node)) => runtime.block_on(node::serve(node)),
        None => runtime.block_on(bench(&arguments)),
    }
}

#[expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
async fn bench(arguments: &Arguments) -> Result<()> {
    let folder = match &arguments.data {
        Some(path) => {
            std::fs::create_dir_all(path)?;
            tempfile::tempdir_in(path)?
        }
        None => tempfile::tempdir()?,
    };
    let mut sides = Vec::new();
    let mut programs = vec![
        (Kind::Flotilla, std::env::current_exe()?),
        (Kind::Etcd, "etcd".into()),
    ];
    programs.extend(
        arguments
            .against
            .clone()
            .map(|program| (Kind::Before, program)),
    );
    for (kind, program) in programs {
        if arguments.only.is_none_or(|only| only == kind) {
            let path = folder.path().join(kind.name());
            let cluster = Cluster::start(kind, &program, &path, arguments.nodes).await;
            sides.push(cluster.with_context(|| format!("starting {}", kind.name()))?);
        }
    }
    println!(
        "{} nodes on loopback, fsync, values of {} bytes",
        arguments.nodes, arguments.bytes
    );
    println!(
        "{:>8} {:>10} {:>10} {:>10} {:>10} {:>13}",
        "writers", "side", "ops/s", "p50 µs", "p99 µs", "writes/entry"
    );
    let mut rows = Vec::new();
    let mut ratios: Vec<_> = sides
        .iter()
        .skip(1)
        .map(|side| (side.kind, Vec::new()))
        .collect();
    let round = Duration::from_secs(arguments.seconds);
    for &writers in &arguments.writers {
        let mut figures: Vec<Vec<Figures>> = vec![Vec::new(); sides.len()];
        for turn in 0..=arguments.rounds {
            for (side, figures) in sides.iter().zip(&mut figures) {
                // The first round is a warm-up and is not counted.
                let length = if turn == 0 { round / 4 } else { round };
                let measured =
                    run(side, writers, arguments.bytes, length, arguments.through).await?;
                if turn > 0 {
                    figures.push(measured);
                }
            }
        }
        let medians: Vec<Figures> = figures.iter().map(|rounds| median(rounds)).collect();
        for (side, figures) in sides.iter().zip(&medians) {
            println!(
                "{writers:>8} {:>10} {:>10.0} {:>10} {:>10} {:>13.1}",
                side.kind.name(),
                figures.per_second,
                figures.p50.as_micros(),
                figures.p99.as_micros(),
                figures.writes_per_entry,
            );
            rows.push(serde_json::json!({
                "writers": writers,
                "side": side.kind.name(),
                "per_second": figures.per_second,
                "p50_us": figures.p50.as_micros() as u64,
                "p99_us": figures.p99.as_micros() as u64,
            }));
        }
        for ((_, ratios), theirs) in ratios.iter_mut().zip(figures.iter().skip(1)) {
            ratios.push((writers, Ratios::of(&figures[0], theirs)));
        }
    }
    for (other, ratios) in ratios {
        rows.extend(print_ratios(other, &ratios, arguments.rounds));
    }
    if let Some(path) = &arguments.json {
        std::fs::write(path, serde_json::to_vec_pretty(&rows)?)?;
    }
    Ok(())
}

/// Prints this build's throughput and latency relative to the system `other`, for each number of
/// writers. Returns the ratios as JSON.
#[expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
fn print_ratios(other: Kind, ratios: &[(usize, Ratios)], rounds: usize) -> Vec<serde_json::Value> {
    println!("\nours divided by {}, over {rounds} rounds", other.name());
    println!("{:>8} {:>17} {:>17} {:>17}", "", "throughput", "p50", "p99");
    println!(
        "{:>8} {:>8} {:>8} {:>8} {:>8} {:>8} {:>8}",
        "writers", "min", "median", "median", "max", "median", "max"
    );
    let mut rows = Vec::new();
    for (writers, ratios) in ratios {
        let [throughput, p50, p99] = [&ratios.throughput, &ratios.p50, &ratios.p99];
        println!(
            "{writers:>8} {:>8.2} {:>8.2} {:>8.2} {:>8.2} {:>8.2} {:>8.2}",
            throughput.min, throughput.median, p50.median, p50.max, p99.median, p99.max,
        );
        rows.push(serde_json::json!({
            "writers": writers,
            "side": "ratio",
            "to": other.name(),
            "throughput_min": throughput.min,
            "throughput_median": throughput.median,
            "p50_median": p50.median,
            "p50_max": p50.max,
            "p99_median": p99.median,
            "p99_max": p99.max,
        }));
    }
    rows
}
