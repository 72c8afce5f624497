//! The operation history, as JSON lines with Jepsen's fields (`process`, `type`, `f`, `key`,
//! `value`, `time`, `index`). [`edn`] converts it for Clojure checkers.
//!
//! An operation with an unknown outcome, such as a timeout, is `info` and never `fail`. Its worker
//! then continues under a new process name.

pub(crate) mod edn;

use std::borrow::Cow;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The type of a history entry, as in Jepsen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// The operation started.
    Invoke,
    /// The operation was acknowledged.
    Ok,
    /// The operation definitely had no effect.
    Fail,
    /// The outcome is unknown, or the entry is a nemesis event.
    Info,
}

/// One history entry: an invocation or a completion.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Operation {
    pub(crate) index: u64,
    /// Monotonic nanoseconds since the history began.
    pub(crate) time: u64,
    pub(crate) process: String,
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    pub(crate) f: Cow<'static, str>,
    /// The register that the operation accesses, such as a room's metadata.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) key: String,
    pub(crate) value: String,
    /// The key's version in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<u64>,
    pub(crate) node: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

/// The fields shared by an operation's invocation and completion.
#[derive(Clone, Debug)]
pub(crate) struct Action {
    pub(crate) process: String,
    pub(crate) f: &'static str,
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) node: u64,
}

/// Records the operations of all workers of a run. A shared lock gives them a total order.
#[derive(Clone)]
pub(crate) struct History {
    start: Instant,
    operations: Arc<Mutex<Vec<Operation>>>,
}

impl History {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            operations: Arc::default(),
        }
    }

    /// Appends an entry without key and version.
    pub(crate) fn record(
        &self,
        process: &str,
        kind: Kind,
        f: &'static str,
        value: &str,
        node: u64,
        error: Option<String>,
    ) {
        let action = Action {
            process: process.to_owned(),
            f,
            key: String::new(),
            value: value.to_owned(),
            node,
        };
        self.add(&action, kind, None, error);
    }

    /// Appends an invocation.
    pub(crate) fn invoke(&self, action: &Action) {
        self.add(action, Kind::Invoke, None, None);
    }

    /// Appends an entry with the current time.
    pub(crate) fn add(
        &self,
        action: &Action,
        kind: Kind,
        version: Option<u64>,
        error: Option<String>,
    ) {
        let mut operations = self.operations.lock().expect("lock is not poisoned");
        let time = u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let index = operations.len() as u64;
        operations.push(Operation {
            index,
            time,
            process: action.process.clone(),
            kind,
            f: Cow::Borrowed(action.f),
            key: action.key.clone(),
            value: action.value.clone(),
            version,
            node: action.node,
            error,
        });
    }

    /// Returns the nanoseconds since the history began.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.operations.lock().expect("lock is not poisoned").len()
    }

    /// Returns the entries from index `from` on.
    pub(crate) fn since(&self, from: usize) -> Vec<Operation> {
        let operations = self.operations.lock().expect("lock is not poisoned");
        operations.get(from..).unwrap_or_default().to_vec()
    }

    /// Returns a copy of all entries.
    pub(crate) fn operations(&self) -> Vec<Operation> {
        self.operations
            .lock()
            .expect("lock is not poisoned")
            .clone()
    }

    /// Writes the history as JSON lines.
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        write(path, &self.operations())
    }
}

/// Writes operations as JSON lines.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn write(path: &Path, operations: &[Operation]) -> Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    for operation in operations {
        serde_json::to_writer(&mut out, operation)?;
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}

/// Reads a history from JSON lines.
///
/// # Errors
/// Fails if the file cannot be read or a line is invalid.
pub(crate) fn read(path: &Path) -> Result<Vec<Operation>> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    let mut operations = Vec::new();
    for (number, line) in (1..).zip(BufReader::new(file).lines()) {
        let operation = serde_json::from_str(&line?)
            .with_context(|| format!("{}, line {number}", path.display()))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// Merges histories that share a clock, sorts them by time and renumbers them. Entries with equal
/// times keep their input order.
pub(crate) fn merge(histories: Vec<Vec<Operation>>) -> Vec<Operation> {
    let mut all: Vec<Operation> = histories.into_iter().flatten().collect();
    all.sort_by_key(|operation| operation.time);
    for (index, operation) in (0..).zip(&mut all) {
        operation.index = index;
    }
    all
}

/// An invocation paired with its completion.
#[derive(Clone, Debug)]
pub(crate) struct Span<'a> {
    pub(crate) invoke: &'a Operation,
    /// The completion. `None` if the history ended first, so that the outcome is unknown.
    pub(crate) end: Option<&'a Operation>,
}

impl Span<'_> {
    /// Returns the operation's outcome.
    pub(crate) fn kind(&self) -> Kind {
        self.end.map_or(Kind::Info, |end| end.kind)
    }

    /// Returns the completion time, or `u64::MAX` for an unknown outcome.
    pub(crate) fn returned(&self) -> u64 {
        match self.end {
            Some(end) if end.kind != Kind::Info => end.time,
            _ => u64::MAX,
        }
    }
}

/// Pairs each invocation with its process's next completion. Skips nemesis events.
pub(crate) fn spans(operations: &[Operation]) -> Vec<Span<'_>> {
    let mut open: std::collections::HashMap<&str, usize> = std::collections::HashMap::new();
    let mut spans: Vec<Span<'_>> = Vec::new();
    for operation in operations {
        if operation.kind == Kind::Invoke {
            open.insert(&operation.process, spans.len());
            spans.push(Span {
                invoke: operation,
                end: None,
            });
        } else if let Some(at) = open.remove(operation.process.as_str()) {
            spans[at].end = Some(operation);
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded() -> History {
        let history = History::new();
        let mut action = Action {
            process: "0".to_owned(),
            f: "write",
            key: "room".to_owned(),
            value: "a".to_owned(),
            node: 1,
        };
        history.invoke(&action);
        history.add(&action, Kind::Ok, Some(3), None);
        action.process = "1".to_owned();
        history.invoke(&action);
        history.add(&action, Kind::Info, None, Some("timeout".to_owned()));
        history
    }

    #[test]
    fn history_round_trips_through_json_lines() -> Result<()> {
        let folder = tempfile::TempDir::new()?;
        let file = folder.path().join("history.jsonl");
        let history = recorded();
        history.write(&file)?;
        assert_eq!(read(&file)?, history.operations());
        let text = std::fs::read_to_string(&file)?;
        assert!(text.lines().count() == 4 && text.contains("\"type\":\"invoke\""));
        Ok(())
    }

    #[test]
    fn indeterminate_operation_has_no_completion_time() {
        let operations = recorded().operations();
        let spans = spans(&operations);
        assert_eq!(spans.len(), 2);
        assert_eq!(spans[0].returned(), operations[1].time);
        assert_eq!(spans[1].returned(), u64::MAX);
    }

    #[test]
    fn merged_histories_are_sorted_by_time() {
        let operations = recorded().operations();
        let (one, other) = operations.split_at(2);
        let merged = merge(vec![other.to_vec(), one.to_vec()]);
        assert_eq!(merged, operations);
    }
}
