//! Checks that room and participant metadata are linearizable registers. All keys are checked with
//! the versions in the responses. [`crate::porcupine`] searches a sample of keys without them.

use std::collections::BTreeMap;

use super::CheckResult;
use super::versioned::{self, Access, Versions};
use crate::history::{Kind, Operation, spans};

/// Key prefix of room metadata in the operation history. A room's version increases only on writes.
pub(crate) const ROOMS: &str = "room ";
/// The value recorded for a read of a missing key.
pub(crate) const ABSENT: &str = "(absent)";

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

/// Orders each key's operations by the versions that the server reported.
pub(crate) fn check(operations: &[Operation]) -> CheckResult {
    let keys = accesses(operations);
    let mut by_version = CheckResult::new("registers by version");

    let total: usize = keys.values().map(Vec::len).sum();
    by_version.summary = format!("{total} operations on {} keys", keys.len());
    for (key, accesses) in &keys {
        let versions = if key.starts_with(ROOMS) {
            Versions::Dense
        } else {
            Versions::Sparse
        };
        let found = versioned::check(accesses, versions);
        by_version.extend(found.into_iter().map(|what| format!("{key}: {what}")));
    }
    by_version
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
    fn version_check_detects_a_stale_read() {
        let sound = [
            ("0", "write", "a", Kind::Invoke, None),
            ("0", "write", "a", Kind::Ok, Some(1)),
            ("0", "write", "b", Kind::Invoke, None),
            ("0", "write", "b", Kind::Ok, Some(2)),
            ("1", "read", "", Kind::Invoke, None),
            ("1", "read", "b", Kind::Ok, Some(2)),
        ];
        assert_eq!(check(&history(&sound)).count, 0);
        let mut stale = sound;
        stale[5] = ("1", "read", "a", Kind::Ok, Some(1));
        assert!(check(&history(&stale)).count > 0);
    }

    #[test]
    fn reading_no_value_after_an_acknowledged_write_is_a_linearizability_violation() {
        let gone = [
            ("0", "write", "a", Kind::Invoke, None),
            ("0", "write", "a", Kind::Ok, Some(1)),
            ("1", "read", "", Kind::Invoke, None),
            ("1", "read", ABSENT, Kind::Ok, Some(0)),
        ];
        assert!(check(&history(&gone)).count > 0);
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
        assert_eq!(check(&history(&lines)).count, 0);
        let mut failed = lines;
        failed[3] = ("1", "write", "b", Kind::Fail, None);
        assert!(check(&history(&failed)).count > 0);
    }
}
