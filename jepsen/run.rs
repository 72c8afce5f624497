//! `chaos run`: generates a fault schedule from a seed, executes it on a cluster under load, and
//! checks the operation history.
//!
//! After a fault-free baseline, each phase of the schedule injects faults, heals them and waits for
//! recovery. Then all checkers run and a report is written. The exit code is 1 for a violation and
//! 2 for an inconclusive run.

pub(crate) mod broken;
pub(crate) mod executor;
pub(crate) mod matrix;
pub(crate) mod plan;
pub(crate) mod timeline;
pub(crate) mod workload;
pub(crate) mod world;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;

use crate::doctor::Doctor;
use crate::lab::{self, Names};
use crate::nemesis::FaultClass;
use crate::{Validity, porcupine, print_line, report};
use plan::Plan;

/// Options of `chaos run`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Random seed that determines the fault schedule.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: u64,
    /// Number of phases in the fault schedule. Each phase injects faults and waits for recovery.
    #[arg(long, default_value_t = 8)]
    parts: u32,
    /// Inject only these faults, one at a time. `--parts` sets how often each is injected. By
    /// default, the run uses all faults and lets them overlap.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<FaultClass>,
    /// Run the fault schedule in this JSON file instead of generating a schedule.
    #[arg(long)]
    plan: Option<PathBuf>,
    /// Turn colocation on or off. By default, the seed or the saved plan decides.
    #[arg(long)]
    colocate: Option<bool>,
    #[command(flatten)]
    common: CommonOptions,
}

/// Options shared by the commands that execute fault schedules.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommonOptions {
    /// Output directory for fault schedules, operation histories and reports.
    #[arg(long, default_value = "artifacts/chaos")]
    reports: PathBuf,
    /// RTP packets per second that each test publisher sends.
    #[arg(long, default_value_t = 200)]
    probe_hz: u32,
    /// Reliable data messages per second that each test publisher sends.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    message_hz: u32,
    /// ID of the run's network namespaces. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

/// Options of `chaos smoke`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Smoke {
    /// Random seed that determines the fault schedule.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How often each fault is injected.
    #[arg(long, default_value_t = 3)]
    times: u32,
    #[command(flatten)]
    common: CommonOptions,
}

/// Runs `chaos run`: generates or loads a fault schedule and executes it.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    let mut plan = match (&options.plan, options.faults.is_empty()) {
        (Some(path), _) => Plan::read(path)?,
        (None, true) => {
            let classes = FaultClass::combinable();
            Plan::combined(options.seed, options.nodes, &classes, options.parts)
        }
        (None, false) => Plan::alone(
            &format!("alone-{}", options.seed),
            options.seed,
            options.nodes,
            &options.faults,
            options.parts,
        ),
    };
    plan.colocate = options.colocate.unwrap_or(plan.colocate);
    run_plan(plan, options.common).await
}

/// Runs `chaos smoke`: a short schedule of kills, pauses and partitions.
pub(crate) async fn smoke(options: Smoke) -> Result<Validity> {
    let classes = [FaultClass::Kill, FaultClass::Pause, FaultClass::Halves];
    let plan = Plan {
        colocate: true,
        ..Plan::alone("smoke", options.seed, 3, &classes, options.times)
    };
    run_plan(plan, options.common).await
}

/// Runs a fault plan. The parent process first creates network namespaces and re-executes itself in
/// them.
async fn run_plan(plan: Plan, common: CommonOptions) -> Result<Validity> {
    let Some(lab) = common.lab else {
        porcupine::build()?;
        return lab::reexec_bare(plan.nodes, &[]).await;
    };
    let doctor = Doctor::examine();
    tokio::task::block_in_place(|| {
        let outcome = execute_and_report(plan, Names(lab), &common, &doctor)?;
        Ok(outcome.validity())
    })
}

/// Executes a fault schedule and writes its report.
fn execute_and_report(
    plan: Plan,
    names: Names,
    common: &CommonOptions,
    doctor: &Doctor,
) -> Result<executor::Outcome> {
    let folder = common.reports.join(&plan.name);
    std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
    print_line(&plan.describe());
    plan.write(&folder.join("plan.json"))?;
    let mut outcome = executor::execute(&plan, names, common, doctor, &folder)?;
    let history = folder.join("history.jsonl");
    outcome.history.write(&history)?;
    outcome.results.push(porcupine::check(&history));
    report::write(&folder, &outcome)?;
    report::print(&outcome, &folder);
    Ok(outcome)
}
