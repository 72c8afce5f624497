//! Checks that random runs satisfy all invariants, are deterministic and reach a minimum coverage.

use std::time::Instant;

use sim::plan::Plan;
use sim::run::{Record, run, run_seeds, shrink};

/// Number of seeds in the test suite.
const SEEDS: u64 = 500;

#[test]
#[expect(clippy::print_stdout, reason = "prints the summary of the runs")]
fn random_runs_satisfy_all_invariants() {
    let record = run_seeds(0, SEEDS, 2, 1);
    println!("{}", record.line());
    if let Some((plan, violation)) = record.failed.first() {
        let (short, found) = shrink(plan, violation, 60);
        panic!(
            "seed {}: {violation}\nshrunk: {found}\n{short}reproduce: make sim FROM={} SEEDS=1",
            plan.seed, plan.seed
        );
    }
    let met = &record.coverage;
    for (what, count, least) in [
        ("joins", met.joins, 2000),
        ("resumes", met.resumes, 1000),
        ("takeovers", met.takeovers, 500),
        ("adoptions", met.adoptions, 500),
        ("elections", met.elections, 300),
        ("leaders hit by faults", met.leaders_hit, 300),
        ("snapshots installed", met.snapshots, 50),
        ("detours", met.detours, 100),
        ("leases expired", met.lapses, 200),
        ("drains after a lease expiry", met.sent_away, 20),
        ("messages received", met.received, 100_000),
        ("packets relayed", met.relayed, 50_000),
        ("revocations", met.revocations, 50),
        ("nodes removed", met.removed, 5),
        ("nodes added", met.added, 5),
    ] {
        assert!(
            count >= least,
            "only {count} {what}, {least} expected: coverage is too low"
        );
    }
    for cause in ["crashed", "unreachable"] {
        let count = met.nodes_lost.get(cause).copied().unwrap_or(0);
        assert!(count >= 50, "only {count} nodes were {cause}");
    }
    for (kind, name) in sim::plan::Kind::ALL {
        assert!(met.faults.contains_key(name), "no {kind:?} at all");
    }
}

#[test]
fn idle_clusters_pause_pings_and_satisfy_all_invariants() {
    let mut record = Record::default();
    for seed in 0..SEEDS / 5 {
        let plan = Plan {
            clients: 0,
            ..Plan::of_seed(seed)
        };
        record.add(&plan, run(&plan), Instant::now());
    }
    if let Some((plan, violation)) = record.failed.first() {
        panic!("{violation}\n{plan}");
    }
    let met = &record.coverage;
    let lost = met.nodes_lost.get("unreachable").copied().unwrap_or(0);
    assert!(met.rests >= 10_000 && lost >= 20, "{met:?}");
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in [1, 17, 171, 1717] {
        let plan = Plan::of_seed(seed);
        let (one, other) = (run(&plan), run(&plan));
        assert_eq!(
            one.trace, other.trace,
            "seed {seed} gives two different runs"
        );
        assert_eq!(one.coverage.received, other.coverage.received);
    }
    let traces: std::collections::BTreeSet<u64> = (0..20)
        .map(|seed| run(&Plan::of_seed(seed)).trace)
        .collect();
    assert_eq!(traces.len(), 20, "different seeds, different runs");
}
