//! `chaos broken`: verifies that the checkers detect deliberately injected server bugs.
//!
//! The server is built with the `planted-bugs` feature, and `FLOTILLA_PLANTED` selects the bug. The
//! run fails unless one of the expected checkers reports a violation.

use std::time::Instant;

use anyhow::Result;
use clap::{Args, ValueEnum};

use super::plan::Plan;
use super::{CommonOptions, execute_and_report};
use crate::doctor::Doctor;
use crate::lab::{self, Names};
use crate::nemesis::FaultClass;
use crate::{Validity, porcupine, print_line};

/// A deliberately injected server bug that the checkers must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum PlantedBug {
    /// Changes are acknowledged before they are on the disk.
    NoFsync,
    /// A node keeps sending media after its participants were taken over.
    NoFence,
    /// A token revocation is lost, so a removed participant can join again.
    LostRevocation,
}

impl PlantedBug {
    fn name(self) -> String {
        self.to_possible_value()
            .map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Returns the fault schedule that must expose this bug.
    fn plan(self, seed: u64) -> Plan {
        let name = format!("broken-{}", self.name());
        match self {
            Self::NoFsync => Plan::alone(&name, seed, 3, &[FaultClass::PowerAll], 3),
            Self::NoFence => {
                let mut plan =
                    Plan::alone(&name, seed, 3, &[FaultClass::OneWay, FaultClass::Pause], 4);
                for step in plan.parts.iter_mut().flat_map(|part| &mut part.steps) {
                    step.lasts_ms = 4000;
                }
                plan
            }
            Self::LostRevocation => Plan::alone(&name, seed, 3, &[FaultClass::Kill], 2),
        }
    }

    /// Returns the checkers that can detect this bug. At least one of them must report it.
    fn checkers(self) -> &'static [&'static str] {
        match self {
            Self::NoFsync => &[
                "registers by version",
                "Porcupine",
                "convergence",
                "membership",
                "recovery",
                "panics",
                "feeds",
            ],
            Self::NoFence => &["wire", "ownership", "media integrity"],
            Self::LostRevocation => &["revocation"],
        }
    }
}

/// Options of `chaos broken`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Random seed that determines the fault schedules.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Bugs to test. Defaults to all.
    #[arg(long, value_delimiter = ',')]
    plants: Vec<PlantedBug>,
    /// The bug that this child process tests.
    #[arg(long, hide = true)]
    plant: Option<PlantedBug>,
    #[command(flatten)]
    common: CommonOptions,
}

/// Tests that each selected bug is detected. The parent process starts one child process per bug.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    if let (Some(lab), Some(plant)) = (options.common.lab, options.plant) {
        return tokio::task::block_in_place(|| test_bug(&options, plant, Names(lab)));
    }
    porcupine::build()?;
    let plants = if options.plants.is_empty() {
        PlantedBug::value_variants().to_vec()
    } else {
        options.plants.clone()
    };
    let mut escaped = Vec::new();
    for plant in &plants {
        let begun = Instant::now();
        let more = ["--plant".to_owned(), plant.name()];
        let environment = [("FLOTILLA_PLANTED", plant.name())];
        let validity = lab::reexec_bare_with(3, &more, &environment).await?;
        let found = matches!(validity, Validity::Exit(Some(0)));
        let status = if found { "FOUND" } else { "ESCAPED" };
        print_line(&format!(
            "{status}: {} within {:.0} s",
            plant.name(),
            begun.elapsed().as_secs_f64()
        ));
        if !found {
            escaped.push(format!("the planted defect {} was not found", plant.name()));
        }
    }
    print_line(&format!(
        "planted defects found: {}/{}",
        plants.len() - escaped.len(),
        plants.len()
    ));
    Ok(if escaped.is_empty() {
        Validity::Passed
    } else {
        Validity::Violated(escaped)
    })
}

fn test_bug(options: &Options, plant: PlantedBug, names: Names) -> Result<Validity> {
    let doctor = Doctor::examine();
    let outcome = execute_and_report(plant.plan(options.seed), names, &options.common, &doctor)?;
    let found: Vec<&str> = outcome
        .results
        .iter()
        .filter(|result| result.count > 0)
        .map(|result| result.checker)
        .collect();
    print_line(&format!("{}: found by {found:?}", plant.name()));
    if found
        .iter()
        .any(|checker| plant.checkers().contains(checker))
    {
        Ok(Validity::Passed)
    } else {
        Ok(Validity::Violated(vec![format!(
            "{} escaped",
            plant.name()
        )]))
    }
}
