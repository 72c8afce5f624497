//! Checks that nodes have the same state at the same log index.

use super::CheckResult;

/// Each node's state hash at one log index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HashSample {
    /// The phase of the run, such as "at the end".
    pub(crate) when: String,
    pub(crate) index: u64,
    pub(crate) hashes: Vec<(u64, String)>,
}

/// Checks that all nodes have the same hash in each sample.
pub(crate) fn check(samples: &[HashSample]) -> CheckResult {
    let mut result = CheckResult::new("convergence");
    result.summary = format!("{} log indices", samples.len());
    for sample in samples {
        let first = sample.hashes.first().map(|(_, hash)| hash);
        if sample.hashes.iter().any(|(_, hash)| Some(hash) != first) {
            result.violated(format!(
                "{}: the state at log index {} differs: {:?}",
                sample.when, sample.index, sample.hashes
            ));
        }
        if sample.hashes.iter().any(|(_, hash)| hash.is_empty()) {
            let reason = format!("{}: a node reported no hash", sample.when);
            result.undecided.push(reason);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_state_hashes_at_one_log_index_are_a_violation() {
        let sample = |hashes: [&str; 3]| HashSample {
            when: "at the end".to_owned(),
            index: 7,
            hashes: (1..).zip(hashes.map(str::to_owned)).collect(),
        };
        assert_eq!(check(&[sample(["a", "a", "a"])]).count, 0);
        assert_eq!(check(&[sample(["a", "b", "a"]), sample(["a"; 3])]).count, 1);
        assert_eq!(check(&[sample([""; 3])]).undecided.len(), 1);
    }
}
