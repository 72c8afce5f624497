//! Checks that a run had enough operations and faults to be meaningful.

use super::CheckResult;

/// A minimum number of events, such as writes or faults, that a run needs to be conclusive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Requirement {
    /// Description of the counted events, such as "acknowledged writes during faults".
    pub(crate) what: String,
    pub(crate) minimum: u64,
    pub(crate) seen: u64,
}

/// Checks that each required event occurred often enough. If not, the run is inconclusive.
pub(crate) fn check(requirements: &[Requirement]) -> CheckResult {
    let mut result = CheckResult::new("coverage");
    let counts: Vec<String> = requirements
        .iter()
        .map(|requirement| format!("{} {}", requirement.seen, requirement.what))
        .collect();
    result.summary = counts.join(", ");
    for requirement in requirements
        .iter()
        .filter(|requirement| requirement.seen < requirement.minimum)
    {
        result.undecided.push(format!(
            "only {} {}, {} are needed",
            requirement.seen, requirement.what, requirement.minimum
        ));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_with_too_few_operations_is_inconclusive() {
        let requirement = |seen| Requirement {
            what: "writes".to_owned(),
            minimum: 10,
            seen,
        };
        assert!(check(&[requirement(10)]).undecided.is_empty());
        assert_eq!(
            check(&[requirement(9), requirement(0), requirement(11)])
                .undecided
                .len(),
            2
        );
    }
}
