//! `chaos matrix`: tests all fault classes on clusters of three and five nodes. It repeats each
//! fault often enough to compute percentiles, and then injects overlapping faults.
//!
//! Related classes run in sequence on one cluster, so each class starts from the state that the
//! earlier ones left. Each run has its own report, and one table summarizes all runs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;

use super::plan::Plan;
use super::{CommonOptions, execute_and_report};
use crate::doctor::Doctor;
use crate::lab::{self, Names};
use crate::nemesis::FaultClass;
use crate::report::table::{self, Row};
use crate::{Validity, porcupine, print_line};

/// Options of `chaos matrix`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Random seed that determines the fault schedules.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of times that each fault class is injected alone, summed over all cluster sizes.
    #[arg(long, default_value_t = 20)]
    times: u32,
    /// Number of runs with overlapping faults, summed over all cluster sizes.
    #[arg(long, default_value_t = 10)]
    combined: u32,
    /// Cluster sizes, in nodes.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 5])]
    sizes: Vec<u64>,
    /// Run only these named groups of related fault classes.
    #[arg(long, value_delimiter = ',')]
    families: Vec<String>,
    /// The cluster size that this child process runs.
    #[arg(long, hide = true)]
    size: Option<u64>,
    #[command(flatten)]
    common: CommonOptions,
}

/// Families of related fault classes. Each family runs on one cluster.
const FAMILIES: [(&str, &[FaultClass]); 9] = [
    (
        "process",
        &[
            FaultClass::Kill,
            FaultClass::Pause,
            FaultClass::RollingRestart,
        ],
    ),
    (
        "partition",
        &[
            FaultClass::Halves,
            FaultClass::Ring,
            FaultClass::Bridge,
            FaultClass::OneWay,
            FaultClass::Link,
            FaultClass::Flapping,
            FaultClass::ClientCut,
        ],
    ),
    (
        "network",
        &[
            FaultClass::Delay,
            FaultClass::Jitter,
            FaultClass::Loss,
            FaultClass::Duplication,
            FaultClass::Reorder,
            FaultClass::Corruption,
            FaultClass::Bandwidth,
        ],
    ),
    ("clock", &[FaultClass::ClockJump, FaultClass::ClockDrift]),
    (
        "power",
        &[
            FaultClass::PowerOne,
            FaultClass::PowerQuorum,
            FaultClass::PowerAll,
            FaultClass::TornTail,
        ],
    ),
    (
        "disk",
        &[
            FaultClass::WriteError,
            FaultClass::SyncError,
            FaultClass::DiskFull,
            FaultClass::SlowDisk,
            FaultClass::StalledDisk,
            FaultClass::FlippedBit,
        ],
    ),
    (
        "starvation",
        &[FaultClass::CpuStarved, FaultClass::MemoryStarved],
    ),
    (
        "overload",
        &[FaultClass::NodeLoss, FaultClass::KillWhenFull],
    ),
    (
        "members",
        &[
            FaultClass::Drain,
            FaultClass::LeaderTransfer,
            FaultClass::Replace,
            FaultClass::SnapshotCatchUp,
        ],
    ),
];

/// Number of inject-and-recover phases in a run with overlapping faults.
const COMBINED_PARTS: u32 = 6;

impl Options {
    /// Divides `all` fault injections among the cluster sizes, and returns the share for `size`.
    /// Sizes that support `class` get equal shares. Rolling restarts are slow on large clusters, so
    /// the first listed size gets more of those.
    fn share(&self, all: u32, size: u64, class: Option<FaultClass>) -> u32 {
        let eligible: Vec<u64> = self
            .sizes
            .iter()
            .copied()
            .filter(|size| class.is_none_or(|class| class.missing_with(*size).is_none()))
            .collect();
        let Some(index) = eligible.iter().position(|eligible| *eligible == size) else {
            return 0;
        };
        let count = u32::try_from(eligible.len()).unwrap_or(1);
        let even = all / count;
        let rest = all % count;
        let share = even + u32::from(index < rest as usize);
        let fewer = match class {
            Some(FaultClass::RollingRestart) => even / 2,
            _ => 0,
        };
        if index == 0 {
            share + fewer * (count - 1)
        } else {
            share - fewer
        }
    }

    fn plans(&self, size: u64) -> Vec<Plan> {
        let mut plans = Vec::new();
        let wanted =
            |name: &str| self.families.is_empty() || self.families.iter().any(|one| one == name);
        for (number, (name, classes)) in (0..).zip(FAMILIES).filter(|(_, (name, _))| wanted(name)) {
            let mut parts = Vec::new();
            for class in classes {
                let times = self.share(self.times, size, Some(*class));
                let seed = self.seed * 1000 + number;
                parts.extend(Plan::alone(name, seed + size, size, &[*class], times).parts);
            }
            if !parts.is_empty() {
                plans.push(Plan::new(
                    format!("{name}-{size}"),
                    self.seed * 1000 + number * 10 + size,
                    size,
                    parts,
                ));
            }
        }
        if wanted("combined") {
            for number in 0..u64::from(self.share(self.combined, size, None)) {
                let seed = self.seed * 100 + size * 10 + number;
                plans.push(Plan::combined(
                    seed,
                    size,
                    &FaultClass::combinable(),
                    COMBINED_PARTS,
                ));
            }
        }
        plans
    }

    fn rows_file(&self, size: u64) -> PathBuf {
        self.common.reports.join(format!("rows-{size}.json"))
    }
}

/// Runs the fault matrix. The parent process starts one child process per cluster size.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    if let (Some(lab), Some(size)) = (options.common.lab, options.size) {
        return tokio::task::block_in_place(|| one_size(&options, size, Names(lab)));
    }
    porcupine::build()?;
    std::fs::create_dir_all(&options.common.reports)?;
    let mut worst = Validity::Passed;
    for size in &options.sizes {
        let more = ["--size".to_owned(), size.to_string()];
        let validity = lab::reexec_bare(*size, &more).await?;
        // A signal has ended the child, so the other sizes must not start.
        if matches!(validity, Validity::Inconclusive(_)) {
            return Ok(validity);
        }
        let code = |validity: &Validity| match validity {
            Validity::Exit(Some(0)) | Validity::Passed => 0,
            Validity::Exit(Some(1)) => 2,
            _ => 1,
        };
        if code(&validity) > code(&worst) {
            worst = validity;
        }
    }
    let mut rows: Vec<Row> = Vec::new();
    for size in &options.sizes {
        let path = options.rows_file(*size);
        let bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
        rows.extend(serde_json::from_slice::<Vec<Row>>(&bytes)?);
    }
    rows.sort_by(|one, other| (&one.fault, one.nodes).cmp(&(&other.fault, other.nodes)));
    print_line(&table::text(&rows));
    let path = options.common.reports.join("matrix.md");
    std::fs::write(&path, table::markdown(&rows))?;
    print_line(&format!("table: {}", path.display()));
    Ok(worst)
}

fn one_size(options: &Options, size: u64, names: Names) -> Result<Validity> {
    let doctor = Doctor::examine();
    let mut outcomes = Vec::new();
    let mut violations = Vec::new();
    let mut undecided = Vec::new();
    for plan in options.plans(size) {
        let name = plan.name.clone();
        match execute_and_report(plan, names, &options.common, &doctor) {
            Ok(mut outcome) => {
                match outcome.validity() {
                    Validity::Violated(found) => {
                        violations.extend(found.iter().map(|what| format!("{name}: {what}")));
                    }
                    Validity::Inconclusive(why) => undecided.push(format!("{name}: {why}")),
                    _ => {}
                }
                outcome.forget_details();
                outcomes.push(outcome);
            }
            Err(failure) => {
                print_line(&format!("{name} failed: {failure:#}"));
                undecided.push(format!("{name} failed: {failure:#}"));
            }
        }
        write_rows(&options.rows_file(size), &outcomes)?;
    }
    for what in &undecided {
        print_line(&format!("undecided: {what}"));
    }
    Ok(if !violations.is_empty() {
        Validity::Violated(violations)
    } else if undecided.is_empty() && !outcomes.is_empty() {
        Validity::Passed
    } else {
        Validity::Inconclusive(undecided.join("; "))
    })
}

fn write_rows(path: &Path, outcomes: &[super::executor::Outcome]) -> Result<()> {
    let all: Vec<_> = outcomes.iter().collect();
    std::fs::write(path, serde_json::to_vec_pretty(&table::rows(&all))?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::collections::BTreeMap;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn fault_matrix_lists_every_fault_class_exactly_once() {
        let mut in_families: Vec<FaultClass> =
            FAMILIES.iter().flat_map(|(_, all)| all.to_vec()).collect();
        in_families.sort_unstable();
        let mut all = FaultClass::all();
        all.sort_unstable();
        assert_eq!(in_families, all);
    }

    #[test]
    fn default_jepsen_test_plan_injects_every_kind_of_fault_at_least_20_times() {
        let options = CommandLine::parse_from(["matrix"]).options;
        let plans: Vec<Plan> = options
            .sizes
            .iter()
            .flat_map(|size| options.plans(*size))
            .collect();
        let mut times: BTreeMap<FaultClass, usize> = BTreeMap::new();
        let (alone, combined): (Vec<_>, Vec<_>) = plans
            .iter()
            .partition(|plan| !plan.name.starts_with("combined"));
        for step in alone.iter().flat_map(|plan| plan.steps()) {
            *times.entry(step.class).or_default() += 1;
        }
        assert_eq!(times.len(), FaultClass::all().len());
        assert!(times.values().all(|times| *times >= 20), "{times:?}");
        assert_eq!(combined.len(), 10);
    }
}
