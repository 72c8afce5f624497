//! Checks that a few random runs satisfy all invariants and are deterministic.

use sim::plan::Plan;
use sim::run::{Record, run, run_seeds, shrink};

/// Runs the first `seeds` seeds. Panics with a shrunk plan if one violates an invariant.
#[expect(clippy::print_stdout, reason = "prints the summary of the runs")]
pub(crate) fn run_checked(seeds: u64) -> Record {
    let record = run_seeds(0, seeds, 2, 1);
    println!("{}", record.line());
    if let Some((plan, violation)) = record.failed.first() {
        let (short, found) = shrink(plan, violation, 60);
        panic!(
            "seed {}: {violation}\nshrunk: {found}\n{short}reproduce: make sim FROM={} SEEDS=1",
            plan.seed, plan.seed
        );
    }
    record
}

#[test]
fn first_random_simulations_satisfy_all_invariants() {
    assert!(run_checked(10).coverage.proxied > 0);
}

#[test]
fn simulation_is_deterministic_for_the_same_seed() {
    for seed in [1, 17] {
        let plan = Plan::of_seed(seed);
        let one = run(&plan);
        let other = run(&plan);
        assert_eq!(
            one.trace, other.trace,
            "seed {seed} gives two different runs"
        );
        assert_eq!(one.coverage.received, other.coverage.received);
    }
    let traces: std::collections::BTreeSet<u64> =
        (0..4).map(|seed| run(&Plan::of_seed(seed)).trace).collect();
    assert_eq!(traces.len(), 4, "different seeds, different runs");
}
