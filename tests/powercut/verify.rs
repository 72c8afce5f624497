//! Verifies the state after a power cut against the history of started and acknowledged operations.
//!
//! A Raft group's log operations are written atomically and in order. The recovered state must
//! therefore match a prefix of the history that includes every acknowledged operation. Raft
//! snapshots are verified as a separate sequence.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Context, bail};

/// A write operation on a Raft group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Operation {
    Append { first: u64, count: u64, term: u64 },
    Truncate { from: u64 },
    Purge { upto: u64, term: u64 },
    Vote { term: u64 },
}

/// The storage operations that the child process reported for one Raft group.
#[derive(Debug, Default)]
struct GroupHistory {
    operations: Vec<Operation>,
    /// Length of the prefix of `operations` that must be durable.
    durable: usize,
    snapshots: Vec<u64>,
    /// Number of Raft snapshots that the store acknowledged as durable.
    saved: usize,
    acknowledgements: u64,
}

/// The history that the child process prints, in this format:
///
/// ```text
/// ready
/// GROUP begin NUMBER append FIRST COUNT TERM | truncate FROM | purge UPTO TERM | vote TERM
/// GROUP done NUMBER
/// GROUP snapshot+ NUMBER      before it is saved
/// GROUP snapshot! NUMBER      when it is durable
/// ```
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) ready: bool,
    groups: BTreeMap<String, GroupHistory>,
}

impl History {
    /// Parses one line of the child's output.
    pub(crate) fn read(&mut self, line: &str) -> anyhow::Result<()> {
        if line == "ready" {
            self.ready = true;
            return Ok(());
        }
        let mut words = Words(line.split(' '));
        let group = self.groups.entry(words.word()?.to_owned()).or_default();
        match words.word()? {
            "begin" => {
                let number: usize = words.number()?;
                if number != group.operations.len() {
                    bail!("operation {number} began out of order");
                }
                let operation = match words.word()? {
                    "append" => Operation::Append {
                        first: words.number()?,
                        count: words.number()?,
                        term: words.number()?,
                    },
                    "truncate" => Operation::Truncate {
                        from: words.number()?,
                    },
                    "purge" => Operation::Purge {
                        upto: words.number()?,
                        term: words.number()?,
                    },
                    "vote" => Operation::Vote {
                        term: words.number()?,
                    },
                    other => bail!("unknown operation `{other}`"),
                };
                group.operations.push(operation);
            }
            "done" => {
                let number: usize = words.number()?;
                group.durable = group.durable.max(number + 1);
                group.acknowledgements += 1;
            }
            "snapshot+" => group.snapshots.push(words.number()?),
            "snapshot!" => {
                group.saved = group.snapshots.len();
                group.acknowledgements += 1;
            }
            other => bail!("unknown line `{other}`"),
        }
        Ok(())
    }

    /// Returns the number of acknowledged log operations and snapshots.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.groups
            .values()
            .map(|group| group.acknowledgements)
            .sum()
    }

    /// Counts started operations and snapshots. Excludes purges, which are never acknowledged.
    pub(crate) fn begun(&self) -> u64 {
        let purges = |operation: &&Operation| !matches!(operation, Operation::Purge { .. });
        let count = |group: &GroupHistory| {
            group.operations.iter().filter(purges).count() + group.snapshots.len()
        };
        self.groups.values().map(|group| count(group) as u64).sum()
    }
}

/// The stored state of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Group {
    vote: Option<u64>,
    purged: Option<(u64, u64)>,
    /// The term of each log entry, by log index.
    entries: BTreeMap<u64, u64>,
    snapshot: Option<u64>,
}

impl Group {
    fn apply(&mut self, operation: &Operation) {
        match *operation {
            Operation::Append { first, count, term } => {
                self.entries
                    .extend((first..first + count).map(|index| (index, term)));
            }
            Operation::Truncate { from } => {
                self.entries.split_off(&from);
            }
            Operation::Purge { upto, term } => {
                self.entries = self.entries.split_off(&(upto + 1));
                self.purged = Some((upto, term));
            }
            Operation::Vote { term } => self.vote = Some(term),
        }
    }

    /// Describes the first difference between this expected state and `found`.
    fn difference(&self, found: &Self) -> String {
        if self.vote != found.vote {
            return format!("vote {:?}, found {:?}", self.vote, found.vote);
        }
        if self.purged != found.purged {
            return format!("purged {:?}, found {:?}", self.purged, found.purged);
        }
        let end = |group: &Self| {
            group
                .entries
                .last_key_value()
                .map(|(index, term)| (*index, *term))
        };
        let expected = end(self);
        let got = end(found);
        if expected != got {
            return format!("log up to {expected:?}, found {got:?}");
        }
        format!(
            "{} entries, found {}",
            self.entries.len(),
            found.entries.len()
        )
    }
}

/// The contents of a store after recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recovered {
    groups: BTreeMap<String, Group>,
}

impl Recovered {
    /// Parses the output of `powercut inspect`.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut recovered = Self::default();
        for line in text.lines() {
            let mut words = Words(line.split(' '));
            let group = recovered
                .groups
                .entry(words.word()?.to_owned())
                .or_default();
            match words.word()? {
                "vote" => group.vote = Some(words.number()?),
                "purged" => group.purged = Some((words.number()?, words.number()?)),
                "entry" => {
                    group.entries.insert(words.number()?, words.number()?);
                }
                "snapshot" => group.snapshot = Some(words.number()?),
                other => bail!("unknown line `{other}`"),
            }
        }
        Ok(recovered)
    }
}

/// Checks that the recovered state `after` can result from applying `history` to the state
/// `before`.
pub(crate) fn check(
    before: &Recovered,
    history: &History,
    after: &Recovered,
) -> Result<(), String> {
    let nothing = GroupHistory::default();
    let mut names: Vec<&String> = before.groups.keys().chain(history.groups.keys()).collect();
    names.extend(after.groups.keys());
    names.sort_unstable();
    names.dedup();
    for name in names {
        let start = before.groups.get(name).cloned().unwrap_or_default();
        let reported = history.groups.get(name).unwrap_or(&nothing);
        let found = after.groups.get(name).cloned().unwrap_or_default();
        check_log(start.clone(), reported, &found)
            .map_err(|what| format!("group {name}: {what}"))?;
        check_snapshot(&start, reported, &found).map_err(|what| format!("group {name}: {what}"))?;
    }
    Ok(())
}

fn check_log(start: Group, reported: &GroupHistory, found: &Group) -> Result<(), String> {
    let mut state = start;
    state.snapshot = found.snapshot;
    let mut acknowledged = state.clone();
    let mut matching = (state == *found).then_some(0);
    for (number, operation) in (1..).zip(&reported.operations) {
        state.apply(operation);
        if number == reported.durable {
            acknowledged = state.clone();
        }
        if state == *found {
            matching = Some(number);
        }
    }
    match matching {
        Some(number) if number >= reported.durable => Ok(()),
        Some(number) => Err(format!(
            "the state matches {number} operations, but {} were acknowledged: {}",
            reported.durable,
            acknowledged.difference(found)
        )),
        None => Err(format!(
            "the state matches no prefix of the history; after {} acknowledged operations, expected {}",
            reported.durable,
            acknowledged.difference(found)
        )),
    }
}

fn check_snapshot(start: &Group, reported: &GroupHistory, found: &Group) -> Result<(), String> {
    let (must, may) = reported.snapshots.split_at(reported.saved);
    let newest = must.last().copied().or(start.snapshot);
    if found.snapshot == newest || found.snapshot.is_some_and(|number| may.contains(&number)) {
        return Ok(());
    }
    Err(format!(
        "expected snapshot {newest:?} or one of {may:?}, found {:?}",
        found.snapshot
    ))
}

/// A parser for the space-separated words of a line.
struct Words<'a>(std::str::Split<'a, char>);

impl<'a> Words<'a> {
    fn word(&mut self) -> anyhow::Result<&'a str> {
        self.0.next().context("a line ends too early")
    }

    fn number<T: FromStr>(&mut self) -> anyhow::Result<T>
    where
        T::Err: std::error::Error + Send + Sync + 'static,
    {
        let word = self.word()?;
        word.parse()
            .with_context(|| format!("`{word}` is not a number"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(lines: &[&str]) -> History {
        let mut history = History::default();
        for line in lines {
            history.read(line).expect("a line of the child");
        }
        history
    }

    fn recovered(text: &str) -> Recovered {
        Recovered::parse(text).expect("lines of an inspection")
    }

    const HISTORY: &[&str] = &[
        "ready",
        "east begin 0 append 0 3 1",
        "east begin 1 vote 2",
        "east done 0",
        "east done 1",
        "east begin 2 truncate 2",
        "east begin 3 append 2 1 3",
        "east snapshot+ 7",
        "east snapshot! 7",
        "east snapshot+ 8",
    ];

    #[test]
    fn verifier_accepts_the_loss_of_trailing_unacknowledged_operations() {
        let before = Recovered::default();
        for text in [
            "east vote 2\neast entry 0 1\neast entry 1 1\neast entry 2 1\neast snapshot 7",
            "east vote 2\neast entry 0 1\neast entry 1 1\neast snapshot 7",
            "east vote 2\neast entry 0 1\neast entry 1 1\neast entry 2 3\neast snapshot 8",
        ] {
            assert_eq!(
                check(&before, &history(HISTORY), &recovered(text)),
                Ok(()),
                "{text}"
            );
        }
    }

    #[test]
    fn power_cut_check_fails_if_recovered_raft_data_is_incomplete_or_was_never_written() {
        let before = Recovered::default();
        for text in [
            "",
            "east entry 0 1\neast entry 1 1\neast entry 2 1\neast snapshot 7",
            "east vote 2\neast entry 0 1\neast snapshot 7",
            "east vote 2\neast entry 0 1\neast entry 1 1\neast entry 2 1",
            "east vote 2\neast entry 0 1\neast entry 2 3\neast snapshot 7",
            "east vote 2\neast entry 0 1\neast entry 1 1\neast entry 2 1\neast snapshot 9",
        ] {
            assert!(
                check(&before, &history(HISTORY), &recovered(text)).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn power_cut_check_fails_if_a_raft_vote_that_survived_the_previous_cut_is_missing() {
        let before = recovered("west vote 4\nwest purged 9 3\nwest entry 10 3");
        let reported = history(&["west begin 0 purge 10 3"]);
        assert_eq!(check(&before, &reported, &before), Ok(()));
        assert_eq!(
            check(
                &before,
                &reported,
                &recovered("west vote 4\nwest purged 10 3")
            ),
            Ok(())
        );
        assert!(check(&before, &reported, &recovered("west purged 10 3")).is_err());
    }
}
