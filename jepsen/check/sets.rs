//! Checks room membership as a set. Participants that joined and stayed must be present.
//! Participants that left or never joined must be absent.

use std::collections::BTreeSet;

use super::CheckResult;
use crate::history::{Kind, Operation, spans};

/// The room's participants, as listed by one node at the end of the run.
#[derive(Clone, Default, Debug)]
pub(crate) struct Scan {
    pub(crate) node: u64,
    /// Identities in the room.
    pub(crate) present: BTreeSet<String>,
    /// Identities that publish a track.
    pub(crate) publishing: BTreeSet<String>,
}

/// Compares the recorded joins, track publications and leaves with each node's final participant
/// list. `stayed` contains the identities that were connected until the end.
pub(crate) fn check(
    operations: &[Operation],
    stayed: &BTreeSet<String>,
    scans: &[Scan],
) -> CheckResult {
    let mut result = CheckResult::new("membership");
    let (mut invoked, mut joined, mut left, mut published) = Default::default();
    type Set<'a> = BTreeSet<&'a str>;
    let sets: [&mut Set<'_>; 4] = [&mut invoked, &mut joined, &mut left, &mut published];
    let [invoked, joined, left, published] = sets;
    for span in spans(operations) {
        let value = span.invoke.value.as_str();
        let is_done = span.kind() == Kind::Ok;
        match (&*span.invoke.f, is_done) {
            ("join", done) => {
                invoked.insert(value);
                if done {
                    joined.insert(value);
                }
            }
            ("leave", true) => {
                left.insert(value);
            }
            ("announce", true) => {
                published.insert(value);
            }
            _ => {}
        }
    }
    for scan in scans {
        let node = scan.node;
        for identity in stayed {
            let identity = identity.as_str();
            if joined.contains(identity) && !scan.present.contains(identity) {
                result.violated(format!(
                    "{identity} joined and did not leave, but node {node} does not list it"
                ));
            }
            if published.contains(identity) && !scan.publishing.contains(identity) {
                result.violated(format!(
                    "{identity} publishes, but node {node} does not list it"
                ));
            }
        }
        for identity in &scan.present {
            if left.contains(identity.as_str()) {
                result.violated(format!("{identity} left, but node {node} lists it"));
            }
            if !invoked.contains(identity.as_str()) {
                result.violated(format!(
                    "{identity} is listed by node {node}, but never joined"
                ));
            }
        }
    }
    result.summary = format!(
        "{} joins, {} leaves, {} stayed, {} scans",
        joined.len(),
        left.len(),
        stayed.len(),
        scans.len()
    );
    if scans.is_empty() {
        result.undecided.push("no node was queried".to_owned());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, History};

    fn history(lines: &[(&'static str, &str, Kind)]) -> Vec<Operation> {
        let history = History::new();
        for (f, value, kind) in lines {
            let action = Action {
                process: (*value).to_owned(),
                f,
                key: String::new(),
                value: (*value).to_owned(),
                node: 1,
            };
            history.invoke(&action);
            history.add(&action, *kind, None, None);
        }
        history.operations()
    }

    fn scan(present: &[&str]) -> Scan {
        Scan {
            node: 1,
            present: present.iter().map(|one| (*one).to_owned()).collect(),
            publishing: BTreeSet::new(),
        }
    }

    fn stayed(identities: &[&str]) -> BTreeSet<String> {
        identities.iter().map(|one| (*one).to_owned()).collect()
    }

    #[test]
    fn final_participant_list_must_match_joins_and_leaves() {
        let operations = history(&[
            ("join", "a", Kind::Ok),
            ("join", "b", Kind::Ok),
            ("leave", "b", Kind::Ok),
            ("join", "c", Kind::Info),
        ]);
        let violations =
            |present: &[&str]| check(&operations, &stayed(&["a"]), &[scan(present)]).count;
        assert_eq!(violations(&["a"]), 0);
        assert_eq!(violations(&["a", "c"]), 0);
        assert_eq!(violations(&[]), 1);
        assert_eq!(violations(&["a", "b"]), 1);
        assert_eq!(violations(&["a", "phantom"]), 1);
    }

    #[test]
    fn published_track_missing_from_the_final_state_is_a_violation() {
        let operations = history(&[("join", "a", Kind::Ok), ("announce", "a", Kind::Ok)]);
        assert_eq!(
            check(&operations, &stayed(&["a"]), &[scan(&["a"])]).count,
            1
        );
        assert_eq!(check(&operations, &stayed(&[]), &[]).undecided.len(), 1);
    }
}
