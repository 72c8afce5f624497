//! Checks that room and participant metadata are linearizable registers. All keys are checked with
//! the versions in the responses. A sample of keys also gets a linearizability search.

use std::collections::BTreeMap;

use super::CheckResult;
use super::versioned::{self, Access, Versions};
use super::wgl::{self, Validity};
use crate::history::{Kind, Operation, spans};

/// Key prefix of room metadata in the operation history. A room's version increases only on writes.
pub(crate) const ROOMS: &str = "room ";
/// The value recorded for a read of a missing key.
pub(crate) const ABSENT: &str = "(absent)";
/// Maximum number of operations on a key for the linearizability search. Keys with more get only
/// the version check.
const SEARCHED_MAX: usize = 400;
/// Maximum number of steps in the linearizability search of one key. Reaching it takes a few tenths
/// of a second.
const STEPS_MAX: u64 = 400_000;

/// Groups the history's `read` and `write` operations by key.
pub(crate) fn accesses(operations: &[Operation]) -> BTreeMap<String, Vec<Access>> {
    let mut keys: BTreeMap<String, Vec<Access>> = BTreeMap::new();
    for span in spans(operations) {
        let write = match &*span.invoke.f {
            "write" => true,
            "read" => false,
            _ => continue,
        };
        let kind = span.kind();
        // Skip failed operations and unanswered reads, because they do not constrain the
        // linearization.
        if kind == Kind::Fail || (!write && kind != Kind::Ok) {
            continue;
        }
        let end = span.end.filter(|end| end.kind == Kind::Ok);
        let value = if write {
            span.invoke
        } else {
            end.unwrap_or(span.invoke)
        };
        keys.entry(span.invoke.key.clone())
            .or_default()
            .push(Access {
                write,
                value: value.value.clone(),
                call: span.invoke.time,
                ret: span.returned(),
                version: end.and_then(|end| end.version),
                node: span.invoke.node,
            });
    }
    keys
}

/// Runs two linearizability checks. The first orders each key's operations by the versions that the
/// server reported. The second searches for a valid order, on a sample of about `searched` keys.
pub(crate) fn check(operations: &[Operation], searched: usize) -> [CheckResult; 2] {
    let keys = accesses(operations);
    let mut by_version = CheckResult::new("registers by version");
    let mut by_search = CheckResult::new("registers by search");
    let total: usize = keys.values().map(Vec::len).sum();
    by_version.summary = format!("{total} operations on {} keys", keys.len());
    let step = keys.len().div_ceil(searched.max(1)).max(1);
    let (mut tried, mut tried_operations) = (0, 0);
    for (number, (key, accesses)) in keys.iter().enumerate() {
        let versions = if key.starts_with(ROOMS) {
            Versions::Dense
        } else {
            Versions::Sparse
        };
        let found = versioned::check(accesses, versions);
        let is_bad = !found.is_empty();
        by_version.extend(found.into_iter().map(|what| format!("{key}: {what}")));
        if accesses.len() > SEARCHED_MAX || (!number.is_multiple_of(step) && !is_bad) {
            continue;
        }
        tried += 1;
        tried_operations += accesses.len();
        match wgl::check(accesses, STEPS_MAX) {
            Validity::Linearizable => {}
            Validity::Violated(what) => by_search.violated(format!("{key}: {what}")),
            Validity::Undecided => by_search
                .undecided
                .push(format!("{key}: the search reached its step limit")),
        }
    }
    by_search.summary = format!("{tried_operations} operations on {tried} keys");
    [by_version, by_search]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, History};

    fn history(lines: &[(&str, &'static str, &str, Kind, Option<u64>)]) -> Vec<Operation> {
        let history = History::new();
        for (process, f, value, kind, version) in lines {
            let action = Action {
                process: (*process).to_owned(),
                f,
                key: format!("{ROOMS}a"),
                value: (*value).to_owned(),
                node: 1,
            };
            history.add(&action, *kind, *version, None);
        }
        history.operations()
    }

    #[test]
    fn both_linearizability_checkers_detect_a_stale_read() {
        let sound = [
            ("0", "write", "a", Kind::Invoke, None),
            ("0", "write", "a", Kind::Ok, Some(1)),
            ("0", "write", "b", Kind::Invoke, None),
            ("0", "write", "b", Kind::Ok, Some(2)),
            ("1", "read", "", Kind::Invoke, None),
            ("1", "read", "b", Kind::Ok, Some(2)),
        ];
        assert!(check(&history(&sound), 10).iter().all(|one| one.count == 0));
        let mut stale = sound;
        stale[5] = ("1", "read", "a", Kind::Ok, Some(1));
        for result in check(&history(&stale), 10) {
            assert!(result.count > 0, "{}", result.checker);
        }
    }

    #[test]
    fn reading_no_value_after_an_acknowledged_write_is_a_linearizability_violation() {
        let gone = [
            ("0", "write", "a", Kind::Invoke, None),
            ("0", "write", "a", Kind::Ok, Some(1)),
            ("1", "read", "", Kind::Invoke, None),
            ("1", "read", ABSENT, Kind::Ok, Some(0)),
        ];
        for result in check(&history(&gone), 10) {
            assert!(result.count > 0, "{}", result.checker);
        }
    }

    #[test]
    fn read_may_return_an_indeterminate_write_but_not_a_failed_one() {
        let lines = [
            ("0", "write", "a", Kind::Invoke, None),
            ("0", "write", "a", Kind::Ok, Some(1)),
            ("1", "write", "b", Kind::Invoke, None),
            ("1", "write", "b", Kind::Info, None),
            ("2", "read", "", Kind::Invoke, None),
            ("2", "read", "b", Kind::Ok, Some(2)),
        ];
        assert!(check(&history(&lines), 10).iter().all(|one| one.count == 0));
        let mut failed = lines;
        failed[3] = ("1", "write", "b", Kind::Fail, None);
        for result in check(&history(&failed), 10) {
            assert!(result.count > 0, "{}", result.checker);
        }
    }
}
