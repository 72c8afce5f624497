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
}
