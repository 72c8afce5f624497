//! Checks that the simulator detects deliberately injected bugs. Each bug has a saved fault
//! schedule that violates an invariant with the bug and passes without it.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::bug::Bug;
use crate::observer::Violation;
use crate::plan::Plan;
use crate::run::{run, shrink};

/// Maximum number of seeds to try per injected bug. One fixed seed would not do, because any timing
/// change can stop it from triggering the bug.
const SEEDS_MAX: u64 = 400;

/// A deliberately injected bug that the simulator has detected.
#[derive(Clone, Debug)]
pub struct Caught {
    /// The bug that was injected.
    pub bug: Bug,
    /// The violation that exposed the bug.
    pub violation: Violation,
    /// How many seeds were tried.
    pub seeds: u64,
    /// Real time spent on all tried seeds.
    pub took: Duration,
}

/// Loads the simulation plan that exposes the injected bug `bug`.
///
/// # Errors
/// Fails if the file is missing, invalid or written for another bug.
pub fn plan_of(folder: &Path, bug: Bug) -> Result<Plan, String> {
    let path = folder.join(format!("{bug}.plan"));
    let text =
        std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let plan: Plan = text.parse()?;
    if plan.bug == Some(bug) {
        Ok(plan)
    } else {
        Err(format!("{} is not a plan for {bug}", path.display()))
    }
}

/// Searches for a seed that exposes an injected bug, using the bug's fault schedule. The run must
/// violate an invariant with the bug and pass without it.
///
/// # Errors
/// Fails if no such seed is found.
pub fn catch(folder: &Path, bug: Bug) -> Result<Caught, String> {
    let plan = plan_of(folder, bug)?;
    let began = Instant::now();
    for tried in 0..SEEDS_MAX {
        let plan = Plan {
            seed: plan.seed + tried,
            ..plan.clone()
        };
        let Some(violation) = run(&plan).violation else {
            continue;
        };
        let took = began.elapsed();
        let clean = Plan { bug: None, ..plan };
        if run(&clean).violation.is_none() {
            return Ok(Caught {
                bug,
                violation,
                seeds: tried + 1,
                took,
            });
        }
    }
    Err(format!(
        "{bug} is not caught by its plan under {SEEDS_MAX} seeds"
    ))
}

/// Searches for a seed that fails only when `bug` is injected. Returns the minimized simulation
/// plan, its invariant violation and the number of seeds tried.
#[must_use]
pub fn hunt(bug: Bug, from: u64, seeds: u64) -> Option<(Plan, Violation, u64)> {
    for seed in from..from + seeds {
        let plan = Plan {
            bug: Some(bug),
            ..Plan::of_seed(seed)
        };
        let Some(violation) = run(&plan).violation else {
            continue;
        };
        let (plan, violation) = shrink(&plan, &violation, 60);
        let clean = Plan {
            bug: None,
            ..plan.clone()
        };
        if run(&clean).violation.is_none() {
            return Some((plan, violation, seed - from + 1));
        }
    }
    None
}
