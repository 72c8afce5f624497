//! Compares a history with the final state to find lost and phantom values. Also measures the
//! recovery time after a fault.

use std::collections::BTreeSet;

use crate::history::{Kind, Operation};

/// Reports acknowledged writes whose values are missing from `present`. Only operations named `f`
/// count as writes.
pub(crate) fn lost(history: &[Operation], f: &str, present: &BTreeSet<String>) -> Vec<String> {
    history
        .iter()
        .filter(|operation| operation.f == f && operation.kind == Kind::Ok)
        .filter(|operation| !present.contains(&operation.value))
        .map(|operation| format!("acknowledged {f} of {} is lost", operation.value))
        .collect()
}

/// Returns the number of acknowledged operations named `f`.
pub(crate) fn acknowledged(history: &[Operation], f: &str) -> usize {
    history
        .iter()
        .filter(|operation| operation.f == f && operation.kind == Kind::Ok)
        .count()
}

/// Returns a violation for each value in the final state that no operation named `f` submitted.
pub(crate) fn phantoms(history: &[Operation], f: &str, present: &BTreeSet<String>) -> Vec<String> {
    let invoked: BTreeSet<&str> = history
        .iter()
        .filter(|operation| operation.f == f && operation.kind == Kind::Invoke)
        .map(|operation| operation.value.as_str())
        .collect();
    present
        .iter()
        .filter(|value| !invoked.contains(value.as_str()))
        .map(|value| format!("{value} is present, but no {f} submitted it"))
        .collect()
}

/// Returns the recovery time in nanoseconds: from `fault` to the first successful operation named
/// `f`. Operations invoked before the fault do not count.
pub(crate) fn recovery_ns(history: &[Operation], f: &str, fault: u64) -> Option<u64> {
    let begun: BTreeSet<(&str, &str)> = history
        .iter()
        .filter(|operation| operation.f == f && operation.kind == Kind::Invoke)
        .filter(|operation| operation.time >= fault)
        .map(|operation| (operation.process.as_str(), operation.value.as_str()))
        .collect();
    history
        .iter()
        .filter(|operation| operation.f == f && operation.kind == Kind::Ok)
        .find(|operation| begun.contains(&(operation.process.as_str(), operation.value.as_str())))
        .map(|operation| operation.time - fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(time: u64, kind: Kind, value: &str) -> Operation {
        Operation {
            index: time,
            time,
            process: "p".to_owned(),
            kind,
            f: "join".into(),
            key: String::new(),
            value: value.to_owned(),
            version: None,
            node: 1,
            error: None,
        }
    }

    #[test]
    fn reports_an_acknowledged_value_missing_from_the_final_state() {
        let history = [operation(0, Kind::Invoke, "a"), operation(1, Kind::Ok, "a")];
        assert_eq!(lost(&history, "join", &BTreeSet::new()).len(), 1);
        assert!(lost(&history, "join", &BTreeSet::from(["a".to_owned()])).is_empty());
    }

    #[test]
    fn operation_with_unknown_outcome_may_be_present_or_absent_in_the_final_state() {
        let history = [
            operation(0, Kind::Invoke, "a"),
            operation(1, Kind::Info, "a"),
        ];
        assert!(lost(&history, "join", &BTreeSet::new()).is_empty());
        assert!(phantoms(&history, "join", &BTreeSet::from(["a".to_owned()])).is_empty());
        assert_eq!(
            phantoms(&history, "join", &BTreeSet::from(["b".to_owned()])).len(),
            1
        );
    }

    #[test]
    fn recovery_time_runs_from_a_fault_until_an_operation_invoked_after_it_succeeds() {
        let history = [
            operation(0, Kind::Invoke, "early"),
            operation(10, Kind::Ok, "early"),
            operation(12, Kind::Invoke, "late"),
            operation(20, Kind::Ok, "late"),
        ];
        assert_eq!(recovery_ns(&history, "join", 5), Some(15));
        assert_eq!(recovery_ns(&history, "join", 15), None);
    }
}
