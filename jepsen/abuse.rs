//! `chaos abuse`: checks that one abusive client cannot disturb the other participants.
//!
//! Three nodes serve a call while a low-priority attacker process runs each scenario. No
//! participant may leave, media must not pause, memory must stay bounded, and no acknowledged write
//! may be lost. All addresses of 10.79.0.0/16 are local in the run's network namespace, so the
//! attacker has many source addresses.
//!
//! [`testbed`] runs the cluster and the call, [`attack`] implements the attacks, and [`scenario`]
//! lists them with their limits. [`settings`], [`replay`] and [`log_injection`] are checks without
//! load.

pub(crate) mod attack;
mod call;
mod log_injection;
mod media;
mod process;
mod replay;
mod report;
mod resources;
mod scenario;
mod settings;
mod stalls;
mod testbed;
mod writer;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::Args;

use crate::{Validity, lab, print_line};
use report::{AbuseReport, Measurements};
use scenario::Scenario;
use testbed::Testbed;

/// Seconds since the Unix epoch, as in pcap records.
type UnixSeconds = f64;

/// Options of `chaos abuse`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Duration of each attack, in seconds.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Run only these scenarios.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Output directory for the report and the node logs.
    #[arg(long, default_value = "artifacts/abuse")]
    reports: PathBuf,
    /// ID of the run's network namespace. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

/// Maximum media gap without an attack. Longer gaps mean that the machine is too busy to test on.
const IDLE_SILENCE_MAX_MS: f64 = 50.0;
/// Maximum number of attempts to measure the baseline, a run with no attack. An attempt is repeated
/// if it has long media gaps.
const BASELINE_ATTEMPTS: u32 = 5;

/// Runs the scenarios, all of them by default.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    if options.lab.is_none() {
        return lab::reexec_local().await;
    }
    process::raise_priority();
    tokio::task::block_in_place(|| run_scenarios(&options))
}

fn run_scenarios(options: &Options) -> Result<Validity> {
    std::fs::create_dir_all(&options.reports)
        .with_context(|| options.reports.display().to_string())?;
    let chosen = match &options.only[..] {
        [] => Scenario::all(),
        only => only.to_vec(),
    };
    let seconds = Duration::from_secs(options.seconds.max(2));
    let mut testbed = None;
    let mut report = AbuseReport::default();
    for scenario in chosen {
        let ready = match testbed.take() {
            Some(ready) => ready,
            None => match start_with_baseline()? {
                Some((ready, idle)) => {
                    report.results.push(idle);
                    ready
                }
                None => return Ok(busy()),
            },
        };
        let (result, ready) = run_scenario(ready, scenario, seconds);
        print_line(&result.line());
        if result.violations.is_empty() {
            testbed = Some(ready);
        } else {
            // Discard the cluster after a failed scenario, so that leftover damage cannot fail the
            // next scenario.
            ready.save_logs(&options.reports.join(scenario.name()))?;
        }
        report.results.push(result);
        // Write after each scenario, so that an interrupted run leaves a partial report.
        report.write(&options.reports.join("report.json"))?;
    }
    print_line(&report.table());
    Ok(Validity::of(report.violations(), false))
}

fn busy() -> Validity {
    Validity::Inconclusive(format!(
        "media pauses for over {IDLE_SILENCE_MAX_MS} ms without any attack: this machine is too busy"
    ))
}

/// Starts a testbed and measures it without an attack. Returns `None` if the machine is too busy in
/// every attempt.
fn start_with_baseline() -> Result<Option<(Testbed, Measurements)>> {
    let mut testbed = Testbed::start()?;
    for _ in 0..BASELINE_ATTEMPTS {
        let idle = testbed.observe(Scenario::Idle, |_| {
            std::thread::sleep(Duration::from_secs(3))
        });
        if idle.violations.is_empty() && idle.silence_ms < IDLE_SILENCE_MAX_MS {
            print_line(&idle.line());
            return Ok(Some((testbed, idle)));
        }
        print_line(&format!("not idle yet: {}", idle.line()));
    }
    Ok(None)
}

/// Runs one abuse scenario. An error in the test harness is also reported as a violation.
fn run_scenario(
    mut testbed: Testbed,
    scenario: Scenario,
    seconds: Duration,
) -> (Measurements, Testbed) {
    let mut failure = None;
    let mut summary = Vec::new();
    let mut result = testbed.observe(scenario, |testbed| {
        let done = match scenario {
            Scenario::OpenSettings => settings::check(testbed),
            Scenario::Replay => replay::check(testbed),
            Scenario::LogLines => log_injection::check(testbed),
            _ => testbed.run_attack(scenario, seconds),
        };
        match done {
            Ok(done) => summary = done,
            Err(error) => failure = Some(format!("{error:#}")),
        }
    });
    result.summary = summary;
    result.violations.extend(failure);
    (result, testbed)
}

fn now() -> UnixSeconds {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}

fn node_address(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 0, u8::try_from(id).unwrap_or(u8::MAX))
}

/// Returns the IP address of a legitimate (non-attacking) participant.
fn caller_address(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 1, u8::try_from(id).unwrap_or(u8::MAX))
}

/// Source address of a participant that joins during an attack.
fn newcomer_address(number: u32) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 2, 1 + (number % 200) as u8)
}

/// Returns the attacker's source IP address with index `number`.
fn attacker_address(number: u32) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 9, 1 + (number % 200) as u8)
}
