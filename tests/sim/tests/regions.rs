//! Replays the seeds of the multi-region simulation that exposed past bugs.

use sim::regions::run_seeds;

#[test]
fn resume_in_a_region_with_stale_state_does_not_restore_a_departed_participant() {
    for seed in [362, 501] {
        assert_eq!(run_seeds(seed..seed + 1, 1).1, []);
    }
}
