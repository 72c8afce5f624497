//! Checks that many random runs satisfy all invariants and reach a minimum coverage.

use crate::seeds::run_checked;

/// Number of seeds in the test suite.
const SEEDS: u64 = 500;

#[test]
fn simulations_with_random_faults_satisfy_all_invariants() {
    let record = run_checked(SEEDS);
    let coverage = &record.coverage;
    for (what, count, least) in [
        ("joins", coverage.joins, 2000),
        ("resumes", coverage.resumes, 1000),
        ("ticks in which a resume waited", coverage.resume_waits, 100),
        ("takeovers", coverage.takeovers, 500),
        ("adoptions", coverage.adoptions, 500),
        ("proxied takeovers", coverage.proxied, 100),
        ("late sessions", coverage.late_sessions, 20),
        ("elections", coverage.elections, 300),
        ("leaders hit by faults", coverage.leaders_hit, 300),
        ("snapshots installed", coverage.snapshots, 50),
        ("detours", coverage.detours, 100),
        ("leases expired", coverage.lease_expiries, 200),
        ("drains after a lease expiry", coverage.fence_drains, 20),
        ("messages received", coverage.received, 100_000),
        ("packets relayed", coverage.relayed, 50_000),
        ("revocations", coverage.revocations, 50),
        ("nodes removed", coverage.removed, 5),
        ("nodes added", coverage.added, 5),
    ] {
        assert!(
            count >= least,
            "only {count} {what}, {least} expected: coverage is too low"
        );
    }
    for cause in ["crashed", "unreachable"] {
        let count = coverage.nodes_lost.get(cause).copied().unwrap_or(0);
        assert!(count >= 50, "only {count} nodes were {cause}");
    }
    for (kind, name) in sim::plan::Kind::ALL {
        assert!(coverage.faults.contains_key(name), "no {kind:?} at all");
    }
}
