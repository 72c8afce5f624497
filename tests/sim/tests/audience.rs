//! Runs a small audience simulation, which checks counts, relays and recovery itself.

use std::time::Duration;

use sim::audience::{Size, run};

#[test]
fn viewers_regain_media_and_the_log_does_not_grow_with_their_number() {
    let phases = [10_000, 100_000].map(|viewers| {
        let size = Size {
            regions: 3,
            nodes_per_region: 6,
            viewers,
            ramp: Duration::from_secs(5),
        };
        run(size).expect("no violation")
    });
    for (few, many) in phases[0].iter().zip(&phases[1]) {
        assert_eq!(few.commands, many.commands, "{}", few.name);
    }
}
