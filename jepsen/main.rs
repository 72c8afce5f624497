//! `chaos`: Jepsen-style fault injection on real clusters, checked through clients and the admin
//! API.
//!
//! A run starts a cluster and a workload, injects faults, waits for recovery, reads the final state
//! and checks the history. Exit codes: 0 if all checks pass, 1 for a violation, 2 if the run is
//! inconclusive.

mod abuse;
mod api;
mod balancer;
mod check;
mod clock;
mod doctor;
mod export;
mod failover;
mod history;
mod lab;
mod nemesis;
mod net;
mod porcupine;
mod power;
mod regions;
mod report;
mod rolling;
mod run;
mod shim;
mod wire;
mod workers;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Fault injection tests for Flotilla clusters.
#[derive(Parser)]
#[command(name = "chaos")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Output directory for the operation histories. By default they are not written.
    #[arg(long, global = true)]
    out: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Kill, pause, partition or drain nodes during a call on three SDKs (needs root).
    Failover(failover::Options),
    /// Upgrade one node at a time during a call on three SDKs (needs root).
    RollingUpgrade(rolling::Options),
    /// Cut the power of all nodes at once during a call on three SDKs (needs root).
    PowerLoss(power::Options),
    /// Fail one of three regions during a call on three SDKs (needs root).
    Regions(regions::Options),
    /// Measure the latency that nodes add between regions (needs root).
    RegionLatency(regions::latency::Options),
    /// Show which faults this machine can inject.
    Doctor,
    /// Generate a fault schedule from a seed, run it and check the results (needs root).
    Run(run::Options),
    /// Run a short schedule of kills, pauses and partitions (needs root).
    Smoke(run::Smoke),
    /// Run every kind of fault, alone and overlapping, on three and five nodes (needs root).
    Matrix(run::matrix::Options),
    /// Verify that the checkers detect deliberately injected server bugs (needs root).
    Broken(run::broken::Options),
    /// Check that one abusive client cannot disturb a call (needs root).
    Abuse(abuse::Options),
    /// Run the attacker process of `abuse`.
    #[command(hide = true)]
    Attack(abuse::attack::Options),
    /// Export histories for external checkers.
    Export(export::Options),
}

/// Result of a run.
enum Validity {
    /// All checks passed, and the run had enough operations and faults to be conclusive.
    Passed,
    /// The run found these violations.
    Violated(Vec<String>),
    /// The run found these violations, but `--report-only` is set.
    Reported(Vec<String>),
    /// The run is inconclusive for this reason.
    Inconclusive(String),
    /// The result is already printed, for example by a child process. Holds the exit code.
    Exit(Option<i32>),
}

impl Validity {
    /// Returns the result for a run with these violations.
    fn of(violations: Vec<String>, report_only: bool) -> Self {
        match (violations.is_empty(), report_only) {
            (true, _) => Self::Passed,
            (false, true) => Self::Reported(violations),
            (false, false) => Self::Violated(violations),
        }
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> anyhow::Result<ExitCode> {
    let result = execute(Arguments::parse()).await;
    // A child process that ends with `Exit` has printed the load itself.
    if !matches!(result, Ok(Validity::Passed | Validity::Exit(Some(_)))) {
        print_load_average();
    }
    Ok(print(&result?))
}

async fn execute(arguments: Arguments) -> anyhow::Result<Validity> {
    Ok(match arguments.command {
        Command::Failover(options) => failover::run(options, arguments.out).await?,
        Command::RollingUpgrade(options) => rolling::run(options, arguments.out).await?,
        Command::PowerLoss(options) => power::run(options, arguments.out).await?,
        Command::Regions(options) => regions::run(options).await?,
        Command::RegionLatency(options) => regions::latency::run(options).await?,
        Command::Doctor => examine(),
        Command::Run(options) => run::run(options).await?,
        Command::Smoke(options) => run::smoke(options).await?,
        Command::Matrix(options) => run::matrix::run(options).await?,
        Command::Broken(options) => run::broken::run(options).await?,
        Command::Abuse(options) => abuse::run(options).await?,
        Command::Attack(options) => abuse::attack::run(options).await?,
        Command::Export(options) => export::run(&options)?,
    })
}

/// Prints the machine's load, because overload and a real fault cause the same violations.
fn print_load_average() {
    if let Ok(text) = std::fs::read_to_string("/proc/loadavg")
        && let Ok(cores) = std::thread::available_parallelism()
    {
        let averages: Vec<_> = text.split(' ').take(3).collect();
        print_line(&format!(
            "load average: {} on {cores} cores",
            averages.join(" ")
        ));
    }
}

/// Runs `chaos doctor`.
fn examine() -> Validity {
    let doctor = doctor::Doctor::examine();
    print_line(&doctor.describe());
    if doctor.all_available() {
        Validity::Exit(Some(0))
    } else {
        Validity::Inconclusive("some faults cannot be injected on this machine".to_owned())
    }
}

#[expect(clippy::print_stdout, reason = "this is a command-line tool")]
fn print(validity: &Validity) -> ExitCode {
    match validity {
        Validity::Passed => {
            println!("result: all checks passed");
            ExitCode::SUCCESS
        }
        Validity::Violated(violations) => {
            for violation in violations {
                println!("violated: {violation}");
            }
            ExitCode::from(1)
        }
        Validity::Reported(violations) => {
            for violation in violations {
                println!("violated: {violation}");
            }
            println!("result: reported only");
            ExitCode::SUCCESS
        }
        Validity::Inconclusive(why) => {
            println!("result: inconclusive: {why}");
            ExitCode::from(2)
        }
        Validity::Exit(code) => {
            ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(2))
        }
    }
}

#[expect(clippy::print_stdout, reason = "progress of a command-line tool")]
pub(crate) fn print_line(line: &str) {
    println!("{line}");
}
