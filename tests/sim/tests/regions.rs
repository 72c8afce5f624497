//! Some seeds with regions, and their planted bugs. `make sim-regions` runs a thousand.

use sim::regions::{RegionBug, run, run_seeds};

#[test]
fn a_resume_on_an_outdated_copy_leaves_no_ghost() {
    for seed in [362, 501] {
        assert_eq!(run_seeds(seed..seed + 1, 1).1, []);
    }
}

#[test]
fn regions_keep_their_invariants() {
    let (coverage, failed) = run_seeds(0..30, 2);
    assert_eq!(failed, []);
    for what in [
        "verdict",
        "eviction",
        "rejoin",
        "resume",
        "gap refused",
        "island",
        "wrong clock",
    ] {
        assert!(coverage.contains_key(what), "no run had: {what}");
    }
    assert_eq!(run(7, None), run(7, None), "a seed gives the same run");
}

#[test]
fn each_planted_bug_of_regions_is_caught() {
    for bug in RegionBug::ALL {
        // Few seeds catch `LosersForgotten`. Seed 87 does, so it goes first.
        assert!(
            bug.catch([87].into_iter().chain(0..200)).is_some(),
            "{bug:?} was not caught"
        );
    }
}
