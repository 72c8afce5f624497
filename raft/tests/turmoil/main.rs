//! Deterministic simulation of real openraft, tonic, groups and storage under turmoil.
//!
//! ```text
//! make turmoil                                         all checks
//! make turmoil SEEDS=1000..2000                        more seeds
//! make turmoil SEEDS=1234 TURMOIL_ARGS="--trace FILE"  one seed, with its trace
//! ```
//! Each seed runs in its own process, because randomness and time are process-wide ([`entropy`]).
//! `make test` runs two seeds and the fixed schedules. `make test-system` checks determinism, checks that disks which
//! ignore syncs are detected, and runs 50 seeds.

mod checker;
mod entropy;
mod network;
mod node;
mod plan;
mod sessions;
mod sweep;
mod trace;
mod workload;
mod world;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::plan::{Plan, Script};
use crate::trace::Trace;

/// Runs one deterministic cluster simulation per random seed.
#[derive(Parser)]
struct Options {
    /// The random seed or range of seeds to simulate, such as `7` or `1..200`.
    #[arg(long, value_parser = seeds)]
    seeds: Option<std::ops::Range<u64>>,
    /// Simulated seconds per seed.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Number of parallel processes. Defaults to the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
    /// Writes the trace to a file. Use with a single seed.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Makes every log line part of the trace.
    #[arg(long)]
    logs: bool,
    /// Makes all disks acknowledge syncs without persisting data.
    #[arg(long)]
    lying_disks: bool,
    /// Runs a fixed schedule instead of random faults.
    #[arg(long)]
    script: Option<Script>,
    /// Runs one seed in this process.
    #[arg(long, hide = true)]
    child: Option<u64>,
    /// Name filters that select tests, as in libtest.
    #[arg(hide = true)]
    filters: Vec<String>,
    /// Name filters that exclude tests, as in libtest.
    #[arg(long, hide = true)]
    skip: Vec<String>,
    /// Ignored. Accepted for compatibility with libtest.
    #[arg(long, hide = true)]
    nocapture: bool,
    /// Ignored. Accepted for compatibility with libtest.
    #[arg(long, hide = true)]
    test_threads: Option<usize>,
}

impl Options {
    /// Returns whether the name filters select the check with this name.
    fn selects(&self, check: &str) -> bool {
        let matches = |filters: &[String]| filters.iter().any(|name| check.contains(name));
        (self.filters.is_empty() || matches(&self.filters)) && !matches(&self.skip)
    }
}

fn seeds(text: &str) -> Result<std::ops::Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|seed| seed..seed + 1),
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    if !cfg!(target_os = "linux") {
        eprintln!("this simulation replaces functions of libc, and runs only on Linux");
        return ExitCode::SUCCESS;
    }
    match options.child {
        Some(seed) => simulate(seed, &options),
        None => sweep::run(&options),
    }
}

/// Runs one seed in this process and prints a report for [`sweep`] to parse.
fn simulate(seed: u64, options: &Options) -> ExitCode {
    entropy::end_with_parent();
    entropy::limit_cpu_time(sweep::CPU_TIME_MAX);
    entropy::begin(seed);
    let trace = match Trace::new(options.trace.as_deref()) {
        Ok(trace) => trace,
        Err(error) => {
            eprintln!("the trace cannot be written: {error}");
            return ExitCode::from(2);
        }
    };
    if options.logs {
        trace.follow_logs();
    }
    let plan = match options.script {
        Some(script) => Plan::scripted(seed, script),
        None => Plan::new(seed, Duration::from_secs(options.seconds)),
    };
    let outcome = world::run(plan, &trace, options.lying_disks);
    let report = sweep::Report::new(seed, &outcome, entropy::cpu_time());
    sweep::print_line(&report.to_line());
    if outcome.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
