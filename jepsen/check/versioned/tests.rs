//! Tests the version checker on synthetic concurrent histories with injected violations.

use super::*;

/// A seeded random generator (SplitMix64) for reproducible histories.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

/// Generates a linearizable history: each operation takes effect between its call and its return.
fn linearizable(seed: u64, count: usize, clients: usize) -> Vec<Access> {
    linearizable_with(seed, count, clients, 200)
}

/// Generates a linearizable history in which one in `one_in` writes has an unknown outcome.
fn linearizable_with(seed: u64, count: usize, clients: usize, one_in: u64) -> Vec<Access> {
    let mut rng = Rng(seed);
    let mut free = vec![1_u64; clients];
    let mut effects = Vec::new();
    for number in 0..count {
        let client = rng.below(clients as u64) as usize;
        let call = free[client] + 1 + rng.below(100);
        let lasts = 10 + rng.below(1000);
        let effect = call + 1 + rng.below(lasts - 2);
        let write = rng.below(2) == 0;
        let unknown = write && rng.below(one_in) == 0;
        // A write of unknown outcome may take effect late or never.
        let effect = match (unknown, rng.below(2)) {
            (false, _) => Some(effect),
            (true, 0) => None,
            (true, _) => Some(effect + rng.below(5000)),
        };
        let ret = if unknown { u64::MAX } else { call + lasts };
        free[client] = call + lasts;
        let access = Access {
            write,
            value: format!("w{number}"),
            call,
            ret,
            version: None,
            node: client as u64 % 3 + 1,
        };
        effects.push((effect, access));
    }
    effects.sort_by_key(|(effect, _)| effect.unwrap_or(u64::MAX));
    let mut version = 1;
    let mut value = "first".to_owned();
    let mut history = vec![Access {
        write: true,
        value: value.clone(),
        call: 0,
        ret: 1,
        version: Some(version),
        node: 1,
    }];
    for (effect, mut access) in effects {
        if access.write && effect.is_some() {
            version += 1;
            value.clone_from(&access.value);
        }
        if !access.write {
            access.value.clone_from(&value);
        }
        if access.ret != u64::MAX {
            access.version = Some(version);
        }
        history.push(access);
    }
    history.sort_by_key(|access| access.call);
    history
}

#[test]
fn accepts_linearizable_histories() {
    for seed in 0..20 {
        let history = linearizable(seed, 2000, 20);
        assert!(history.iter().any(Access::is_unknown));
        assert_eq!(check(&history, Versions::Dense), Vec::<String>::new());
        assert_eq!(check(&history, Versions::Sparse), Vec::<String>::new());
    }
}

/// A long run has 200,000 operations. Even a debug build must check them in seconds.
#[test]
fn linearizability_check_of_200_000_operations_finishes_within_ten_seconds() {
    let history = linearizable(7, 200_000, 100);
    let begun = std::time::Instant::now();
    assert!(check(&history, Versions::Dense).is_empty());
    assert!(begun.elapsed() < std::time::Duration::from_secs(10));
}

/// Returns the index of a versioned read or write in the last tenth of the history.
fn late(history: &[Access], write: bool) -> usize {
    let from = history.len() * 9 / 10;
    from + history[from..]
        .iter()
        .position(|access| access.write == write && access.version.is_some())
        .expect("there are many")
}

fn assert_detects(history: &[Access], what: &str) {
    for versions in [Versions::Dense, Versions::Sparse] {
        let found = check(history, versions);
        assert!(
            found.iter().any(|found| found.contains(what)),
            "{versions:?}: {what} not in {found:?}"
        );
    }
}

#[test]
fn detects_a_stale_read() {
    let mut history = linearizable(1, 2000, 10);
    let old = history[history.len() / 2].clone();
    let at = late(&history, false);
    let version = old.version.expect("known");
    let value = old.value;
    history[at].version = Some(version);
    history[at].value = value;
    assert_detects(&history, "a stale read");
}

#[test]
fn detects_a_lost_update() {
    let mut history = linearizable(2, 2000, 10);
    // Reuse versions, as if a node had lost the tail of its log.
    let from = late(&history, true);
    for access in &mut history[from..] {
        access.version = access.version.map(|version| version - 40);
    }
    assert_detects(&history, "is lost");
}

#[test]
fn two_writes_with_the_same_register_version_are_a_violation() {
    let mut history = linearizable(3, 2000, 10);
    let one = late(&history, true);
    let other = history
        .iter()
        .position(|access| access.write && access.version.is_some_and(|version| version > 5))
        .expect("there are many");
    history[one].version = history[other].version;
    assert_detects(&history, "two writes");
}

#[test]
fn detects_a_read_of_a_value_never_written() {
    let mut history = linearizable(4, 2000, 10);
    let at = late(&history, false);
    history[at].value = "phantom".to_owned();
    assert_detects(&history, "value was never written");
}

#[test]
fn detects_a_read_whose_value_does_not_match_its_version() {
    let mut history = linearizable(5, 2000, 10);
    let at = late(&history, false);
    let old = history[at - 900..at]
        .iter()
        .find(|access| access.write && access.version.is_some())
        .expect("there are many")
        .value
        .clone();
    history[at].value = old;
    assert_detects(&history, "is the write of");
}

#[test]
fn register_version_that_no_write_created_is_a_violation() {
    let mut history = linearizable_with(6, 2000, 10, u64::MAX);
    assert!(history.iter().all(|access| !access.is_unknown()));
    let read = |value: &str| {
        let mut reads = history.iter().filter(|access| !access.write);
        reads.any(|access| access.value == value)
    };
    let at = history
        .iter()
        .position(|access| access.write && access.call > 1000 && !read(&access.value))
        .expect("most values are written over before they are read");
    history.remove(at);
    let found = check(&history, Versions::Dense);
    assert!(found[0].contains("no known write"), "{found:?}");
    assert!(check(&history, Versions::Sparse).is_empty());
}

#[test]
fn detects_a_write_applied_twice() {
    let access = |write, value: &str, call, version: Option<u64>| Access {
        write,
        value: value.to_owned(),
        call,
        ret: if version.is_some() {
            call + 5
        } else {
            u64::MAX
        },
        version,
        node: 1,
    };
    let history = [
        access(true, "a", 0, Some(1)),
        access(true, "b", 10, None),
        access(false, "b", 20, Some(2)),
        access(true, "c", 30, Some(3)),
        access(false, "b", 40, Some(4)),
    ];
    let found = check(&history, Versions::Dense);
    assert!(
        found.iter().any(|found| found.contains("applied twice")),
        "{found:?}"
    );
}

#[test]
fn reading_a_value_before_its_write_is_invoked_is_a_violation() {
    let mut history = linearizable(8, 2000, 10);
    let at = late(&history, true);
    let version = history[at].version;
    let value = history[at].value.clone();
    let early = history.len() / 3;
    let read = history[early..]
        .iter()
        .position(|access| !access.write)
        .expect("there are many")
        + early;
    history[read].version = version;
    history[read].value = value;
    assert_detects(&history, "was seen before");
}
