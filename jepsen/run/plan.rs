//! Generates a run's fault schedule (`Plan`) from a seed. A schedule can be printed, saved and
//! replayed.

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::nemesis::{FaultClass, Role};
use crate::net::emulator::Rng;

/// One scheduled fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Step {
    /// Injection time, relative to the start of the enclosing `Part`.
    pub(crate) at_ms: u64,
    pub(crate) class: FaultClass,
    pub(crate) role: Role,
    pub(crate) lasts_ms: u64,
    /// Seed for the fault's random parameters.
    pub(crate) seed: u64,
}

/// A group of faults, followed by a wait for recovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The faults, in order of start time. They may overlap.
    pub(crate) steps: Vec<Step>,
}

/// The fault schedule of a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) name: String,
    pub(crate) seed: u64,
    pub(crate) nodes: u64,
    /// Whether small rooms stay on one node, as by default.
    #[serde(default)]
    pub(crate) colocate: bool,
    /// Whether some of the workload's clients are viewers.
    #[serde(default)]
    pub(crate) viewers: bool,
    pub(crate) parts: Vec<Part>,
}

/// Returns true for faults that must not overlap with others, because they break the quorum or need
/// every node.
fn is_exclusive(class: FaultClass) -> bool {
    matches!(
        class,
        FaultClass::PowerQuorum
            | FaultClass::PowerAll
            | FaultClass::RollingRestart
            | FaultClass::Replace
            | FaultClass::FlippedBit
            | FaultClass::SnapshotCatchUp
            | FaultClass::Drain
            | FaultClass::TornTail
            | FaultClass::LeaderTransfer
    )
}

impl Plan {
    /// Creates a plan with viewers. Three of four seeds have colocation.
    pub(crate) fn new(name: String, seed: u64, nodes: u64, parts: Vec<Part>) -> Self {
        // A generator of its own keeps the faults of each seed as they were.
        Self {
            name,
            seed,
            nodes,
            colocate: Rng(!seed).below(4) > 0,
            viewers: true,
            parts,
        }
    }

    /// Generates a schedule that injects each fault class `times` times, without overlap.
    pub(crate) fn alone(
        name: &str,
        seed: u64,
        nodes: u64,
        classes: &[FaultClass],
        times: u32,
    ) -> Self {
        let mut rng = Rng(seed);
        let mut parts = Vec::new();
        for class in classes {
            let roles = class.roles();
            for round in 0..times as usize {
                let step = Step {
                    at_ms: 0,
                    class: *class,
                    // Target the next node role, such as leader or follower, on each repetition.
                    role: roles[round % roles.len()],
                    lasts_ms: class.lasts_ms() * 3 / 4 + rng.below(class.lasts_ms() / 2),
                    seed: rng.next(),
                };
                parts.push(Part { steps: vec![step] });
            }
        }
        Self::new(name.to_owned(), seed, nodes, parts)
    }

    /// Generates a schedule of `parts` phases with two or three faults each, from a random subset
    /// of `classes` (swarm testing).
    pub(crate) fn combined(seed: u64, nodes: u64, classes: &[FaultClass], parts: u32) -> Self {
        let mut rng = Rng(seed);
        let eligible: Vec<FaultClass> = classes
            .iter()
            .copied()
            .filter(|class| !is_exclusive(*class) && class.missing_with(nodes).is_none())
            .collect();
        let mut swarm = eligible.clone();
        swarm.retain(|_| rng.below(3) > 0);
        if swarm.len() < 2 {
            swarm = eligible;
        }
        let parts = (0..parts)
            .map(|_| {
                let count = 2 + rng.below(2);
                let mut steps: Vec<Step> = (0..count)
                    .map(|_| {
                        let class = *rng.pick(&swarm);
                        Step {
                            at_ms: rng.below(1500),
                            class,
                            role: *rng.pick(&Role::ALL),
                            lasts_ms: 500 + rng.below(3000),
                            seed: rng.next(),
                        }
                    })
                    .collect();
                steps.sort_by_key(|step| step.at_ms);
                Part { steps }
            })
            .collect();
        Self::new(format!("combined-{seed}"), seed, nodes, parts)
    }

    /// Returns all scheduled faults.
    pub(crate) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.parts.iter().flat_map(|part| &part.steps)
    }

    /// Formats the fault schedule for the terminal.
    pub(crate) fn describe(&self) -> String {
        let mut text = format!(
            "plan {}: seed {}, {} nodes, colocation {}, viewers {}, {} faults in {} parts\n",
            self.name,
            self.seed,
            self.nodes,
            self.colocate,
            self.viewers,
            self.steps().count(),
            self.parts.len()
        );
        for (number, part) in self.parts.iter().enumerate() {
            let steps: Vec<String> = part
                .steps
                .iter()
                .map(|step| {
                    format!(
                        "{} of {:?} at {:.1} s for {:.1} s",
                        step.class.name(),
                        step.role,
                        step.at_ms as f64 / 1e3,
                        step.lasts_ms as f64 / 1e3
                    )
                })
                .collect();
            text.push_str(&format!("  {number:3}  {}\n", steps.join(", ")));
        }
        text
    }

    /// Saves the fault schedule as JSON.
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        std::fs::write(path, serde_json::to_vec_pretty(self)?)
            .with_context(|| path.display().to_string())
    }

    /// Loads a fault schedule from JSON.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
        serde_json::from_slice(&bytes).with_context(|| path.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_generates_the_same_fault_schedule() {
        let plan = |seed| Plan::combined(seed, 5, &FaultClass::combinable(), 10);
        assert_eq!(plan(1), plan(1));
        assert_ne!(plan(1).parts, plan(2).parts);
        assert!(plan(1).steps().all(|step| !is_exclusive(step.class)));
        assert!(plan(1).parts.iter().all(|part| part.steps.len() >= 2));
    }

    #[test]
    fn sequential_fault_schedule_targets_each_node_role_equally_often() {
        let plan = Plan::alone("x", 3, 3, &[FaultClass::Kill, FaultClass::Pause], 8);
        assert_eq!(plan.parts.len(), 16);
        for role in Role::ALL {
            let hits = plan.steps().filter(|step| step.role == role).count();
            assert_eq!(hits, 4);
        }
    }

    #[test]
    fn fault_schedule_round_trips_through_json() -> Result<()> {
        let folder = tempfile::TempDir::new()?;
        let file = folder.path().join("plan.json");
        let plan = Plan::combined(9, 3, &FaultClass::combinable(), 4);
        plan.write(&file)?;
        assert_eq!(Plan::read(&file)?, plan);
        assert!(plan.describe().lines().count() == 5);
        Ok(())
    }

    #[test]
    fn seeds_give_both_placements_and_a_saved_plan_without_one_keeps_its_meaning() {
        let colocated =
            (0..100).filter(|seed| Plan::new(String::new(), *seed, 3, Vec::new()).colocate);
        assert!((60..90).contains(&colocated.count()));
        let saved: Plan =
            serde_json::from_str(include_str!("../regress/partition.json")).expect("a plan");
        assert!(!saved.colocate && !saved.viewers);
    }
}
