//! The `sim` binary: simulates clusters from random seeds or a saved fault schedule. Reports
//! coverage and minimizes failing schedules.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Parser;
use sim::audience::{self, Phase, Size};
use sim::bug::Bug;
use sim::plan::Plan;
use sim::planted::{catch, hunt, plan_of};
use sim::regions::{self, RegionBug};
use sim::run::{Record, run, run_seeds, run_with_trace, shrink};

/// Runs simulated clusters and checks their invariants.
#[derive(Parser)]
struct Options {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed of the range to run.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Runs the multi-region simulation, then checks that it detects each deliberately injected
    /// bug.
    #[arg(long)]
    regions: bool,
    /// Simulates two million viewers on 400 nodes in eight regions.
    #[arg(long)]
    audience: bool,
    /// Number of worker threads.
    #[arg(long, default_value_t = 2)]
    threads: u64,
    /// Runs batches of a thousand seeds until this many cluster-hours are simulated.
    #[arg(long)]
    hours: Option<f64>,
    /// Replays this plan file (seed, cluster size and faults) instead of generating random runs.
    #[arg(long)]
    plan: Option<PathBuf>,
    /// Number of seeds to try with `--plan`, stopping at the first invariant violation. If the plan
    /// injects a bug, violations with other causes are ignored.
    #[arg(long, default_value_t = 0)]
    vary: u64,
    /// Prints a trace of the run to standard error.
    #[arg(long)]
    trace: bool,
    /// Directory with one simulation plan for each deliberately injected bug. Runs each plan and
    /// prints a table of the results.
    #[arg(long)]
    bugs: Option<PathBuf>,
    /// Directory of simulation plans for the deliberately injected bugs. If no saved plan exposes a
    /// bug, searches for a new plan and saves it there.
    #[arg(long)]
    hunt: Option<PathBuf>,
    /// Maximum number of runs spent minimizing a failing fault schedule. 0 disables minimization.
    #[arg(long, default_value_t = 150)]
    shrink: u32,
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if options.regions {
        return run_regions(&options);
    }
    if options.audience {
        println!("{}", Phase::HEAD);
        for phase in audience::run(Size::FULL)? {
            println!("{phase}");
        }
        return Ok(());
    }
    if let Some(path) = &options.plan {
        let plan: Plan = std::fs::read_to_string(path)?
            .parse()
            .map_err(anyhow::Error::msg)?;
        if options.vary > 0 {
            return vary_plan(&plan, options.from, options.vary, options.shrink);
        }
        let outcome = run_with_trace(&plan, options.trace);
        println!("trace {:016x}", outcome.trace);
        return match outcome.violation {
            Some(violation) => Err(anyhow::anyhow!("{violation}")),
            None => Ok(()),
        };
    }
    if let Some(folder) = &options.bugs {
        return print_bugs(folder);
    }
    if let Some(folder) = &options.hunt {
        return hunt_bugs(folder, options.from, options.seeds);
    }
    let began = Instant::now();
    let mut record = Record::default();
    let mut from = options.from;
    loop {
        let count = if options.hours.is_some() {
            1000
        } else {
            options.seeds
        };
        record.merge(run_seeds(from, count, options.threads, 5));
        from += count;
        println!("seeds {}..{from}: {}", options.from, record.line());
        let hours = record.simulated as f64 / 3.6e9;
        if options.hours.is_none_or(|most| hours >= most) || record.failed.len() >= 5 {
            break;
        }
    }
    println!(
        "{:.0} s; coverage: {:#?}",
        began.elapsed().as_secs_f64(),
        record.coverage
    );
    for (plan, violation) in &record.failed {
        println!("\nseed {}: {violation}", plan.seed);
        if options.shrink > 0 {
            let (plan, violation) = shrink(plan, violation, options.shrink);
            println!("shrunk: {violation}\n{plan}");
        }
        println!("reproduce: sim --from {} --seeds 1", plan.seed);
    }
    anyhow::ensure!(
        record.failed.is_empty(),
        "{} violations",
        record.failed.len()
    );
    Ok(())
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn vary_plan(plan: &Plan, from: u64, seeds: u64, tries: u32) -> anyhow::Result<()> {
    for seed in from..from + seeds {
        let plan = Plan {
            seed,
            ..plan.clone()
        };
        let Some(violation) = run(&plan).violation else {
            continue;
        };
        let passes_without = |plan: &Plan| {
            let clean = Plan {
                bug: None,
                ..plan.clone()
            };
            plan.bug.is_none() || run(&clean).violation.is_none()
        };
        if !passes_without(&plan) {
            println!("# seed {seed} breaks without the bug as well");
            continue;
        }
        let (short, found) = shrink(&plan, &violation, tries);
        let (plan, violation) = if passes_without(&short) {
            (short, found)
        } else {
            (plan, violation)
        };
        println!("# {violation}\n{plan}");
        anyhow::bail!("{violation}");
    }
    println!("no violation under {seeds} seeds");
    Ok(())
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn print_bugs(folder: &Path) -> anyhow::Result<()> {
    println!("| planted bug | caught by | after simulated | seeds | runs for |");
    println!("|---|---|---|---|---|");
    let mut missed = Vec::new();
    let mut planless = 0;
    for bug in Bug::ALL {
        if plan_of(folder, *bug).is_err() {
            planless += 1;
            println!("| {bug} | no plan yet | | | |");
            continue;
        }
        match catch(folder, *bug) {
            Ok(caught) => println!(
                "| {bug} | {} | {:.1} s | {} | {} ms |",
                caught.violation.invariant,
                caught.violation.at.0 as f64 / 1e6,
                caught.seeds,
                caught.took.as_millis(),
            ),
            Err(reason) => missed.push(reason),
        }
    }
    println!(
        "\n{} of {} caught",
        Bug::ALL.len() - missed.len() - planless,
        Bug::ALL.len()
    );
    anyhow::ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn hunt_bugs(folder: &Path, from: u64, seeds: u64) -> anyhow::Result<()> {
    for bug in Bug::ALL {
        if plan_of(folder, *bug).is_ok() && catch(folder, *bug).is_ok() {
            continue;
        }
        match hunt(*bug, from, seeds) {
            Some((plan, violation, tried)) => {
                println!("{bug}: seed {} ({tried} tried): {violation}", plan.seed);
                let text = format!(
                    "# Caught by {}: {}\n{plan}",
                    violation.invariant, violation.text
                );
                std::fs::write(folder.join(format!("{bug}.plan")), text)?;
            }
            None => println!("{bug}: not caught by {seeds} seeds"),
        }
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn run_regions(options: &Options) -> anyhow::Result<()> {
    let seeds = options.from..options.from + options.seeds;
    let (coverage, failed) = regions::run_seeds(seeds.clone(), usize::try_from(options.threads)?);
    println!(
        "seeds {seeds:?}: {} violations; coverage: {coverage:?}",
        failed.len()
    );
    for (seed, violation) in &failed {
        println!("seed {seed}: {violation}");
    }
    anyhow::ensure!(
        failed.is_empty(),
        "reproduce: sim --regions --seeds 1 --from SEED"
    );
    println!("\n| planted bug | first seed | invariant |\n|---|---|---|");
    for bug in RegionBug::ALL {
        let (seed, violation) = bug
            .catch(0..200)
            .ok_or_else(|| anyhow::anyhow!("{bug:?} was not caught"))?;
        println!("| {bug:?} | {seed} | {} |", violation.invariant);
    }
    Ok(())
}
