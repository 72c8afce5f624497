//! Checks that nodes have the same state at the same log index.

use super::Opinion;

/// Each node's state hash at one log index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Agreement {
    /// The phase of the run, such as "at the end".
    pub(crate) when: String,
    pub(crate) index: u64,
    pub(crate) hashes: Vec<(u64, String)>,
}

/// Checks that all nodes have the same hash in each sample.
pub(crate) fn judge(agreements: &[Agreement]) -> Opinion {
    let mut opinion = Opinion::new("convergence");
    opinion.looked_at = format!("{} log indices", agreements.len());
    for agreement in agreements {
        let first = agreement.hashes.first().map(|(_, hash)| hash);
        if agreement.hashes.iter().any(|(_, hash)| Some(hash) != first) {
            opinion.violated(format!(
                "{}: the state at log index {} differs: {:?}",
                agreement.when, agreement.index, agreement.hashes
            ));
        }
        if agreement.hashes.iter().any(|(_, hash)| hash.is_empty()) {
            let reason = format!("{}: a node reported no hash", agreement.when);
            opinion.undecided.push(reason);
        }
    }
    opinion
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_diverged_state_hash() {
        let agreement = |hashes: [&str; 3]| Agreement {
            when: "at the end".to_owned(),
            index: 7,
            hashes: (1..).zip(hashes.map(str::to_owned)).collect(),
        };
        assert_eq!(judge(&[agreement(["a", "a", "a"])]).count, 0);
        assert_eq!(
            judge(&[agreement(["a", "b", "a"]), agreement(["a"; 3])]).count,
            1
        );
        assert_eq!(judge(&[agreement([""; 3])]).undecided.len(), 1);
    }
}
