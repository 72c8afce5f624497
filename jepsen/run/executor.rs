//! Executes a fault schedule: starts the cluster and the workload, injects the faults, and runs the
//! checkers.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;

use super::CommonOptions;
use super::plan::{Part, Plan, Step};
use super::timeline::{Fault, Outcome as Installation};
use super::workload::{Observations, Workload};
use super::world::{RECOVERY_TIMEOUT, World};
use crate::check::CheckResult;
use crate::check::convergence::{self, HashSample};
use crate::check::coverage::{self, Requirement};
use crate::check::data;
use crate::check::registers;
use crate::doctor::Doctor;
use crate::history::{Action, History, Kind, Operation};
use crate::lab::Names;
use crate::nemesis::{FaultClass, Guarantee, Injected, Role};
use crate::net::emulator::{Rng, Stats};
use crate::workers::stream::ProbeResult;
use crate::{Validity, print_line};

/// Duration of the baseline before the first fault.
const BASELINE: Duration = Duration::from_secs(3);
/// Minimum baseline rate of acknowledged operations per second. A lower rate indicates a broken
/// harness.
const BASELINE_RATE_MIN: f64 = 10.0;
/// Fault-free delay before each group of faults in the schedule.
const PART_INTERVAL: Duration = Duration::from_millis(250);
/// The node logs are saved if a media gap is longer than this.
const SILENCE_MS: f64 = 10_000.0;

/// Results of a run.
#[derive(Serialize)]
pub(crate) struct Outcome {
    pub(crate) plan: Plan,
    pub(crate) faults: Vec<Fault>,
    pub(crate) results: Vec<CheckResult>,
    pub(crate) network: Stats,
    /// Acknowledged operations per second before the first fault.
    pub(crate) baseline_rate: f64,
    pub(crate) lasted_s: f64,
    /// The longest gap in each test RTP stream, for each entry of `faults`.
    pub(crate) gaps_ms: Vec<Vec<f64>>,
    /// Number of session resumes by the clients that measure media gaps.
    pub(crate) resumes: u64,
    pub(crate) rejoins: u64,
    #[serde(skip)]
    pub(crate) probes: Vec<ProbeResult>,
    #[serde(skip)]
    pub(crate) history: History,
    #[serde(skip)]
    pub(crate) operations: Vec<Operation>,
    /// Distinct error messages in the node logs, with counts. Injected disk faults are expected to
    /// cause errors.
    pub(crate) errors: Vec<(String, usize)>,
    /// Faults that this machine cannot inject.
    pub(crate) not_covered: Vec<String>,
}

impl Outcome {
    /// Frees the data that the summary table of `chaos matrix` does not need.
    pub(crate) fn forget_details(&mut self) {
        self.probes.clear();
        self.history = History::new();
        // Keep the acknowledged writes. The summary table uses them to compute downtime.
        self.operations
            .retain(|one| one.kind == Kind::Ok && one.f == "write");
    }

    /// Combines the results of all checkers into the run's overall result.
    pub(crate) fn validity(&self) -> Validity {
        let describe = |checker: &str, what: &String| format!("{checker}: {what}");
        let violations: Vec<String> = self
            .results
            .iter()
            .flat_map(|one| {
                one.violations
                    .iter()
                    .map(|what| describe(one.checker, what))
            })
            .collect();
        if !violations.is_empty() {
            return Validity::Violated(violations);
        }
        let undecided: Vec<String> = self
            .results
            .iter()
            .flat_map(|one| one.undecided.iter().map(|what| describe(one.checker, what)))
            .collect();
        if undecided.is_empty() {
            Validity::Passed
        } else {
            Validity::Inconclusive(undecided.join("; "))
        }
    }
}

/// Executes a fault schedule and runs the checkers.
///
/// # Errors
///
/// Fails on harness errors only. Violations are part of the outcome.
pub(crate) fn execute(
    plan: &Plan,
    names: Names,
    common: &CommonOptions,
    doctor: &Doctor,
    folder: &Path,
) -> Result<Outcome> {
    let begun = Instant::now();
    let history = History::new();
    let mut world = World::new(names, plan).context("setup")?;
    let work = Workload::start(&world, &history, common, plan).context("the workload")?;
    let mut executor = Executor {
        history: history.clone(),
        faults: Vec::new(),
        samples: Vec::new(),
        liveness: CheckResult::new("recovery"),
    };
    let baseline_rate = executor.baseline()?;
    for (number, part) in plan.parts.iter().enumerate() {
        let progress = format!("{}/{}", number + 1, plan.parts.len());
        work.await_media();
        if !executor.part(&mut world, part, doctor, &progress)? {
            print_line("the cluster did not recover: the rest of the plan is skipped");
            break;
        }
    }
    let seen = match work.end(&mut world) {
        Ok(seen) => seen,
        Err(failure) => {
            world.save_logs(&folder.join("logs"))?;
            return Err(failure.context("the end of the workload"));
        }
    };
    let network = world.control.stats();
    let operations = history.operations();
    let planned: BTreeSet<FaultClass> = plan.steps().map(|step| step.class).collect();
    let mut results = executor.check(&operations, &seen, &planned, baseline_rate);
    let mut panics = CheckResult::new("panics");
    let errors = world.errors();
    panics.summary = format!("the nodes' logs; {} kinds of errors in them", errors.len());
    panics.extend(world.panics());
    results.push(panics);
    let gaps_ms: Vec<Vec<f64>> = executor
        .faults
        .iter()
        .map(|fault| seen.gaps_ms(fault))
        .collect();
    let is_silent = gaps_ms.iter().flatten().any(|gap| *gap > SILENCE_MS);
    // Save the logs whenever data messages were lost, even if the fault (such as a power cut)
    // permits the loss.
    let mut streams = seen.probes.iter().flat_map(|probe| &probe.data);
    let has_losses = streams.any(data::has_losses);
    if is_silent || has_losses || results.iter().any(|one| one.count > 0) {
        let logs = folder.join("logs");
        world.save_logs(&logs)?;
        std::fs::write(logs.join("datagrams.txt"), &seen.datagrams)?;
    }
    if let Err(failure) = world.stop() {
        print_line(&format!("stopping: {failure:#}"));
    }
    Ok(Outcome {
        gaps_ms,
        resumes: seen.probes.iter().map(|probe| probe.resumes).sum(),
        rejoins: seen.probes.iter().map(|probe| probe.rejoins).sum(),
        probes: seen.probes,
        plan: plan.clone(),
        faults: executor.faults,
        results,
        network,
        baseline_rate,
        lasted_s: begun.elapsed().as_secs_f64(),
        history,
        operations,
        not_covered: doctor.not_covered(),
        errors,
    })
}

/// An active fault and the time to heal it.
struct ActiveFault {
    until: Instant,
    injected: Injected,
    fault: Fault,
}

struct Executor {
    history: History,
    faults: Vec<Fault>,
    samples: Vec<HashSample>,
    liveness: CheckResult,
}

impl Executor {
    fn baseline(&self) -> Result<f64> {
        let before = self.history.len();
        let begun = Instant::now();
        std::thread::sleep(BASELINE);
        let done = self.history.since(before);
        let acknowledged = done.iter().filter(|one| one.kind == Kind::Ok).count();
        let rate = acknowledged as f64 / begun.elapsed().as_secs_f64();
        print_line(&format!(
            "baseline: {rate:.0} operations per second acknowledged"
        ));
        Ok(rate)
    }

    /// Injects and heals one group of faults. Returns false if the cluster did not recover.
    fn part(
        &mut self,
        world: &mut World,
        part: &Part,
        doctor: &Doctor,
        progress: &str,
    ) -> Result<bool> {
        std::thread::sleep(PART_INTERVAL);
        let begun = Instant::now();
        let mut waiting = part.steps.iter().peekable();
        let mut running: Vec<ActiveFault> = Vec::new();
        let mut done: Vec<Fault> = Vec::new();
        let combined = part.steps.len() > 1;
        while waiting.peek().is_some() || !running.is_empty() {
            let now = Instant::now();
            if let Some(step) =
                waiting.next_if(|step| begun + Duration::from_millis(step.at_ms) <= now)
            {
                match self.inject(world, step, doctor, combined) {
                    Ok(one) => running.push(one),
                    Err(fault) => done.push(*fault),
                }
                continue;
            }
            if let Some(over) = running.iter().position(|one| one.until <= now) {
                let one = running.remove(over);
                done.push(self.heal(world, one)?);
                continue;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let recovered = world.wait_until_recovered(RECOVERY_TIMEOUT);
        let at = self.history.now();
        for fault in &mut done {
            fault.recovered = at;
        }
        if let Err(failure) = &recovered {
            let description: Vec<&str> = done
                .iter()
                .map(|fault| fault.description.as_str())
                .collect();
            self.liveness
                .violated(format!("after {}: {failure:#}", description.join(" + ")));
        } else {
            self.sample_hashes(world, &done);
            let left = world.leftovers()?;
            self.liveness.undecided.extend(left);
        }
        for fault in &done {
            print_line(&describe(fault, progress));
        }
        self.faults.extend(done);
        Ok(recovered.is_ok())
    }

    fn sample_hashes(&mut self, world: &World, done: &[Fault]) {
        let description: Vec<&str> = done
            .iter()
            .map(|fault| fault.description.as_str())
            .collect();
        let when = format!("after {}", description.join(" + "));
        match world.hashes() {
            Ok((index, hashes)) => self.samples.push(HashSample {
                when,
                index,
                hashes,
            }),
            Err(failure) => self.liveness.violated(format!("{when}: {failure:#}")),
        }
    }

    fn note(&self, step: &Step, value: &str) {
        let action = Action {
            process: "nemesis".to_owned(),
            f: "fault",
            key: step.class.name(),
            value: value.to_owned(),
            node: 0,
        };
        self.history.add(&action, Kind::Info, None, None);
    }

    fn inject(
        &mut self,
        world: &mut World,
        step: &Step,
        doctor: &Doctor,
        combined: bool,
    ) -> Result<ActiveFault, Box<Fault>> {
        let mut fault = Fault {
            class: step.class,
            role: step.role,
            hit: Vec::new(),
            leader: world.leader().unwrap_or(0),
            description: step.class.name(),
            outcome: Installation::Installed,
            at: self.history.now(),
            healed: self.history.now(),
            recovered: 0,
            combined,
            remarks: Vec::new(),
        };
        let missing = step
            .class
            .missing_with(world.count())
            .or_else(|| doctor.missing(step.class));
        if let Some(why) = missing {
            fault.outcome = Installation::Missing(why);
            return Err(Box::new(fault));
        }
        self.note(step, "begins");
        fault.at = self.history.now();
        match step.class.inject(step.role, world, &mut Rng(step.seed)) {
            Ok(injected) => {
                fault.hit.clone_from(&injected.hit);
                fault.description = format!("{}: {}", step.class.name(), injected.description);
                Ok(ActiveFault {
                    until: Instant::now() + Duration::from_millis(step.lasts_ms),
                    injected,
                    fault,
                })
            }
            Err(failure) => {
                fault.outcome = Installation::Indeterminate(format!("{failure:#}"));
                for id in world.ids() {
                    // Restart the node, in case the failed injection stopped it.
                    if let Err(failure) = world.start(id) {
                        fault.remarks.push(format!("{failure:#}"));
                    }
                }
                fault.healed = self.history.now();
                Err(Box::new(fault))
            }
        }
    }

    fn heal(&mut self, world: &mut World, one: ActiveFault) -> Result<Fault> {
        let ActiveFault {
            injected,
            mut fault,
            ..
        } = one;
        fault.healed = self.history.now();
        match injected.heal(world) {
            Ok(remarks) => fault.remarks.extend(remarks),
            Err(failure) => {
                self.liveness.violated(format!(
                    "{} could not be healed: {failure:#}",
                    fault.description
                ));
            }
        }
        let action = Action {
            process: "nemesis".to_owned(),
            f: "heal",
            key: fault.class.name(),
            value: fault.description.clone(),
            node: 0,
        };
        self.history.add(&action, Kind::Info, None, None);
        Ok(fault)
    }

    fn check(
        &mut self,
        operations: &[Operation],
        seen: &Observations,
        planned: &BTreeSet<FaultClass>,
        rate: f64,
    ) -> Vec<CheckResult> {
        let mut results = Vec::new();
        results.push(registers::check(operations));
        results.push(convergence::check(&self.samples));
        self.check_availability(operations);
        self.liveness.summary = format!("{} faults", self.faults.len());
        results.push(self.liveness.clone());
        results.extend(seen.check(operations, &self.faults));
        results.push(self.coverage(operations, seen, planned, rate));
        results
    }

    /// Checks that writes resumed in time during each fault that leaves a healthy majority. Skips
    /// faults that were combined with others.
    fn check_availability(&mut self, operations: &[Operation]) {
        let mut found = Vec::new();
        for fault in &self.faults {
            let Guarantee::AvailableWithin(bound) = fault.class.guarantee() else {
                continue;
            };
            let longest = Duration::from_nanos(fault.unavailable_during_ns(operations));
            if fault.outcome == Installation::Installed && !fault.combined && longest > bound {
                found.push(format!(
                    "{}: no write was acknowledged for {longest:?}, the bound is {bound:?}",
                    fault.description
                ));
            }
        }
        self.liveness.extend(found);
    }

    fn coverage(
        &self,
        operations: &[Operation],
        seen: &Observations,
        planned: &BTreeSet<FaultClass>,
        rate: f64,
    ) -> CheckResult {
        let installed = self
            .faults
            .iter()
            .filter(|fault| fault.outcome == Installation::Installed);
        let during: usize = installed
            .clone()
            .map(|fault| fault.acknowledged_during(operations))
            .sum();
        let on_leader = installed
            .clone()
            .filter(|fault| fault.hit.contains(&fault.leader))
            .count();
        let acknowledged = operations.iter().filter(|one| one.kind == Kind::Ok).count();
        let requirement = |what: &str, minimum: u64, seen: usize| Requirement {
            what: what.to_owned(),
            minimum,
            seen: seen as u64,
        };
        let mut requirements = vec![
            requirement("faults injected", 1, installed.clone().count()),
            requirement("operations acknowledged", 200, acknowledged),
            requirement("operations acknowledged during faults", 1, during),
            requirement(
                "operations per second before the first fault",
                BASELINE_RATE_MIN as u64,
                rate as usize,
            ),
        ];
        let wants_leader = installed
            .clone()
            .any(|fault| fault.role == Role::Leader && !fault.hit.is_empty());
        if wants_leader {
            requirements.push(requirement("faults hit the leader", 1, on_leader));
        }
        for class in planned {
            let seen = installed.clone().filter(|fault| fault.class == *class);
            requirements.push(requirement(
                &format!("{} injected", class.name()),
                1,
                seen.count(),
            ));
        }
        requirements.extend(seen.requirements(&self.faults));
        coverage::check(&requirements)
    }
}

fn describe(fault: &Fault, progress: &str) -> String {
    let ms = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e6;
    match &fault.outcome {
        Installation::Installed => {
            let mut text = format!(
                "[{progress}] {} for {:.1} s, recovered {:.2} s later",
                fault.description,
                ms(fault.at, fault.healed) / 1e3,
                ms(fault.healed, fault.recovered) / 1e3
            );
            for remark in &fault.remarks {
                text.push_str("; ");
                text.push_str(remark);
            }
            text
        }
        Installation::Missing(why) => {
            format!("[{progress}] {} NOT COVERED: {why}", fault.description)
        }
        Installation::Indeterminate(why) => {
            format!(
                "[{progress}] {} injection unconfirmed, not counted: {why}",
                fault.description
            )
        }
    }
}
