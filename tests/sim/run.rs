//! Runs simulations and minimizes failing fault schedules. A run injects faults while checking
//! invariants, then heals the cluster and checks its final state.

use std::time::Instant;

use crate::observer::{Coverage, Violation};
use crate::plan::Plan;
use crate::time::{Time, ms};
use crate::world::World;

/// The result of one simulation run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The first invariant that did not hold.
    pub violation: Option<Violation>,
    /// Hash of all events, for checking determinism.
    pub trace: u64,
    /// Simulated microseconds.
    pub simulated: u64,
    /// Counts of the events that the run exercised.
    pub coverage: Coverage,
}

/// Simulates `plan` to its end, or to the first invariant violation.
#[must_use]
pub fn run(plan: &Plan) -> Outcome {
    run_with_trace(plan, false)
}

/// Simulates `plan` like [`run`], and optionally prints a trace to standard error.
#[must_use]
pub fn run_with_trace(plan: &Plan, prints_trace: bool) -> Outcome {
    let end = Time(ms(plan.end_ms()));
    let mut world = World::new(plan.clone());
    world.observer.prints_trace = prints_trace;
    let violation = match world.run_until(end) {
        Err(violation) => Some(violation),
        Ok(()) => {
            let mut observer = std::mem::take(&mut world.observer);
            let violation = observer.end(&world);
            world.observer = observer;
            violation
        }
    };
    for node in world.nodes.values() {
        let hash = flotilla_model::encoding::state_hash(node.replica.full_state());
        let place = node.replica.applied();
        world_mark(&mut world.trace_end, hash ^ place);
    }
    Outcome {
        violation,
        trace: world.trace() ^ world.trace_end,
        simulated: world.now.0,
        coverage: world.observer.coverage,
    }
}

const fn world_mark(trace: &mut u64, value: u64) {
    *trace = (*trace ^ value)
        .wrapping_mul(0x0000_0100_0000_01b3)
        .rotate_left(5);
}

/// Finds a smaller simulation plan that still violates the same invariant. Stops when no reduction
/// works or after `tries` runs.
#[must_use]
pub fn shrink(plan: &Plan, violation: &Violation, tries: u32) -> (Plan, Violation) {
    let mut best = (plan.clone(), violation.clone());
    let mut left = tries;
    loop {
        let before = best.0.clone();
        for candidate in smaller(&best.0) {
            if left == 0 {
                return best;
            }
            left -= 1;
            if let Some(found) = run(&candidate).violation
                && found.invariant == violation.invariant
            {
                best = (candidate, found);
                break;
            }
        }
        if best.0 == before {
            return best;
        }
    }
}

fn smaller(plan: &Plan) -> Vec<Plan> {
    let mut candidates = Vec::new();
    let with = |change: &dyn Fn(&mut Plan)| {
        let mut candidate = plan.clone();
        change(&mut candidate);
        candidate
    };
    let count = plan.faults.len();
    if count > 1 {
        candidates.push(with(&|plan| {
            plan.faults.truncate(count / 2);
        }));
        candidates.push(with(&|plan| {
            plan.faults.drain(..count / 2);
        }));
    }
    for number in 0..count {
        candidates.push(with(&|plan| {
            plan.faults.remove(number);
        }));
    }
    if plan.clients > 2 {
        candidates.push(with(&|plan| plan.clients -= 1));
    }
    if plan.nodes > 3 {
        candidates.push(with(&|plan| plan.nodes -= 1));
    }
    for number in 0..count {
        if plan.faults[number].for_ms > 200 {
            candidates.push(with(&|plan| plan.faults[number].for_ms /= 2));
        }
    }
    candidates
}

/// The combined results of several runs.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Number of runs.
    pub runs: u64,
    /// Simulated microseconds.
    pub simulated: u64,
    /// Real run time in seconds, summed over all threads.
    pub seconds: f64,
    /// Runs that broke an invariant.
    pub failed: Vec<(Plan, Violation)>,
    /// Counts of the events that the runs exercised.
    pub coverage: Coverage,
}

impl Record {
    /// Adds the outcome of one run.
    pub fn add(&mut self, plan: &Plan, outcome: Outcome, began: Instant) {
        self.runs += 1;
        self.simulated += outcome.simulated;
        self.seconds += began.elapsed().as_secs_f64();
        self.coverage.add(&outcome.coverage);
        if let Some(violation) = outcome.violation {
            self.failed.push((plan.clone(), violation));
        }
    }

    /// Adds the results in `other`.
    pub fn merge(&mut self, other: Self) {
        self.runs += other.runs;
        self.simulated += other.simulated;
        self.seconds += other.seconds;
        self.failed.extend(other.failed);
        self.coverage.add(&other.coverage);
    }

    /// Formats a one-line summary.
    #[must_use]
    pub fn line(&self) -> String {
        let simulated = self.simulated as f64 / 1e6;
        format!(
            "{} runs, {:.2} simulated cluster-hours, {:.0} simulated seconds per second of a thread, {} violations",
            self.runs,
            simulated / 3600.0,
            simulated / self.seconds.max(1e-9),
            self.failed.len(),
        )
    }
}

/// Runs `count` seeds in parallel. Each thread stops after `most` failures.
#[must_use]
pub fn run_seeds(from: u64, count: u64, threads: u64, most: usize) -> Record {
    let threads = threads.max(1);
    let work = |thread: u64| {
        let mut record = Record::default();
        let mut seed = from + thread;
        while seed < from + count && record.failed.len() < most {
            let plan = Plan::of_seed(seed);
            let began = Instant::now();
            let outcome = run(&plan);
            record.add(&plan, outcome, began);
            seed += threads;
        }
        record
    };
    let mut record = Record::default();
    std::thread::scope(|scope| {
        let in_flight: Vec<_> = (0..threads)
            .map(|thread| scope.spawn(move || work(thread)))
            .collect();
        for thread in in_flight {
            match thread.join() {
                Ok(part) => record.merge(part),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
    });
    record.failed.sort_by_key(|(plan, _)| plan.seed);
    record
}
