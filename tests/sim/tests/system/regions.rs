//! Runs the multi-region simulation with 30 seeds and with each deliberately injected bug. `make
//! sim-regions` runs a thousand seeds.

use sim::regions::{RegionBug, run, run_seeds};

#[test]
fn multi_region_simulations_satisfy_all_invariants() {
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
        "backup gone",
        "region and backup gone",
        "backup changed",
        "room imported",
        "client passed on",
        "room out of reach",
        "token refused",
    ] {
        assert!(coverage.contains_key(what), "no run covered: {what}");
    }
    assert_eq!(run(7, None), run(7, None), "a seed gives the same run");
}

#[test]
fn multi_region_simulator_detects_every_injected_bug() {
    for bug in RegionBug::ALL {
        assert!(bug.catch(0..200).is_some(), "{bug:?} was not caught");
    }
}
