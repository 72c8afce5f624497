//! Runs a few multi-region seeds and the planted region bugs. `make sim-regions` runs a thousand
//! seeds.

use sim::regions::{RegionBug, run, run_seeds};

#[test]
fn resume_from_a_stale_record_does_not_restore_a_departed_participant() {
    for seed in [362, 501] {
        assert_eq!(run_seeds(seed..seed + 1, 1).1, []);
    }
}

#[test]
fn multi_region_runs_satisfy_all_invariants() {
    let (coverage, failed) = run_seeds(0..30, 2);
    assert_eq!(failed, []);
    for what in [
        "region-loss",
        "eviction",
        "rejoin",
        "resume",
        "gap refused",
        "isolated",
        "wrong clock",
    ] {
        assert!(coverage.contains_key(what), "no run covered: {what}");
    }
    assert_eq!(run(7, None), run(7, None), "a seed gives the same run");
}

#[test]
fn every_planted_region_bug_is_caught() {
    for bug in RegionBug::ALL {
        // Try seed 87 first, because it is one of the few seeds that expose `ConflictsNotRetried`.
        assert!(
            bug.catch([87].into_iter().chain(0..200)).is_some(),
            "{bug:?} was not caught"
        );
    }
}
