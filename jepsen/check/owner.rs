//! Checks that a participant has one home per epoch and that epochs only increase. The input is
//! each node's `admin watch` stream of committed changes.

use std::collections::BTreeMap;

use super::CheckResult;

/// A participant's home and epoch, as reported by one node's `admin watch` stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HomeAssignment {
    /// The node whose `admin watch` stream reported the assignment.
    pub(crate) reporter: u64,
    /// The sid of the participant whose home was assigned.
    pub(crate) sid: String,
    pub(crate) epoch: u64,
    pub(crate) home: u64,
}

/// Checks that each participant has one home per epoch and that its epoch never decreases. `served`
/// must preserve the order in which each node reported.
pub(crate) fn check(served: &[HomeAssignment]) -> CheckResult {
    let mut result = CheckResult::new("ownership");
    let mut homes: BTreeMap<(&str, u64), &HomeAssignment> = BTreeMap::new();
    let mut newest: BTreeMap<(u64, &str), u64> = BTreeMap::new();
    let mut moves = 0;
    for one in served {
        let key = (one.sid.as_str(), one.epoch);
        let known = homes.entry(key).or_insert(one);
        if known.home != one.home {
            result.violated(format!(
                "{} belongs to node {} and to node {} in epoch {} (reported by nodes {} and {})",
                one.sid, known.home, one.home, one.epoch, known.reporter, one.reporter
            ));
        }
        let last = newest.entry((one.reporter, &one.sid)).or_insert(one.epoch);
        if one.epoch < *last {
            result.violated(format!(
                "{}'s epoch goes from {last} back to {} in node {}'s feed",
                one.sid, one.epoch, one.reporter
            ));
        }
        moves += usize::from(one.epoch > *last);
        *last = one.epoch.max(*last);
    }
    result.summary = format!("{} home assignments, {moves} moves", served.len());
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(reporter: u64, epoch: u64, home: u64) -> HomeAssignment {
        HomeAssignment {
            reporter,
            sid: "PA_a".to_owned(),
            epoch,
            home,
        }
    }

    #[test]
    fn checker_accepts_a_new_home_at_a_higher_epoch() {
        let assignments = [
            served(1, 1, 1),
            served(1, 2, 2),
            served(2, 1, 1),
            served(2, 2, 2),
        ];
        assert_eq!(check(&assignments).count, 0);
    }

    #[test]
    fn participant_with_two_homes_in_one_epoch_is_a_violation() {
        let result = check(&[served(1, 1, 1), served(2, 1, 3)]);
        assert!(result.violations[0].contains("node 1 and to node 3"));
    }

    #[test]
    fn decreasing_participant_epoch_is_a_violation() {
        assert_eq!(check(&[served(1, 2, 2), served(1, 1, 1)]).count, 1);
    }
}
