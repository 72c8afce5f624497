//! Checks safety invariants against the observations of nodes, writers and readers. An observation
//! that contradicts an earlier one is a violation.
//!
//! The linearizability check uses a room's metadata as a register. Each write has a unique value
//! and increments the room's version. Versions must follow real-time order and map one-to-one to
//! values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::encoding::state_hash;
use flotilla_raft::{Position, Role, Status};

use crate::trace::Trace;

/// Name prefix of the rooms whose metadata serves as a read/write register for the linearizability
/// check.
pub(crate) const REGISTER: &str = "register-";

/// A shared handle to the invariant checker. The simulation uses it from one thread.
#[derive(Clone)]
pub(crate) struct Checker {
    history: Arc<Mutex<History>>,
}

/// Event counters of one simulation run.
#[derive(Clone, Default, Debug)]
pub(crate) struct Stats {
    pub(crate) writes: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    pub(crate) reads: u64,
    pub(crate) reads_failed: u64,
    pub(crate) changes: u64,
    pub(crate) lags: u64,
    pub(crate) starts: u64,
    pub(crate) leaders: u64,
    /// Number of leaders elected in a term that already had a leader. openraft allows this, because
    /// it orders leaders by (term, node).
    pub(crate) repeat_leaders: u64,
    pub(crate) membership: u64,
    pub(crate) sessions: u64,
    pub(crate) replies: u64,
    pub(crate) faults: BTreeMap<&'static str, u64>,
}

/// The observed values and versions of one register (a test room's metadata).
#[derive(Default)]
struct Register {
    /// The room's sid, which must never change.
    sid: String,
    /// The room metadata observed at each room version.
    values: BTreeMap<u64, String>,
    /// The room version at which each metadata value was observed.
    versions: BTreeMap<String, u64>,
    /// The highest room version returned to any client. Later operations must not return a lower
    /// version.
    floor: u64,
    /// The room's version before its first metadata write.
    base: Option<u64>,
}

/// The highest state revision and room versions observed before an operation began. A linearizable
/// operation must not return older values.
#[derive(Clone, Debug)]
pub(crate) struct Floor {
    revision: u64,
    registers: BTreeMap<String, u64>,
}

pub(crate) struct History {
    pub(crate) trace: Trace,
    pub(crate) stats: Stats,
    violations: Vec<String>,
    /// Revision, state hash and first reporting node, by log index.
    states: BTreeMap<u64, (u64, u64, u64)>,
    registers: BTreeMap<String, Register>,
    /// Values whose write was reported as not applied. They must never appear in the state.
    refused: BTreeMap<String, String>,
    /// Observed leaders as (term, node). Unlike standard Raft, openraft allows several successive
    /// leaders in one term, ordered by node id.
    leaders: BTreeSet<(u64, u64)>,
    /// The term of each entry that a node reported as committed, by log index.
    committed: BTreeMap<u64, u64>,
    /// The highest revision observed on any node.
    revision: u64,
}

impl Checker {
    pub(crate) fn new(trace: Trace) -> Self {
        let history = History {
            trace,
            stats: Stats::default(),
            violations: Vec::new(),
            states: BTreeMap::new(),
            registers: BTreeMap::new(),
            refused: BTreeMap::new(),
            leaders: BTreeSet::new(),
            committed: BTreeMap::new(),
            revision: 0,
        };
        Self {
            history: Arc::new(Mutex::new(history)),
        }
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a line to the trace.
    pub(crate) fn note(&self, text: std::fmt::Arguments<'_>) {
        self.history().trace.line(now(), text);
    }

    /// Records an invariant violation.
    pub(crate) fn violation(&self, text: String) {
        self.history().violation(text);
    }

    /// Returns the violations recorded so far.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.history().violations.clone()
    }

    /// Returns the highest state revision and room versions observed so far.
    pub(crate) fn floor(&self) -> Floor {
        let history = self.history();
        let registers = history.registers.iter();
        Floor {
            revision: history.revision,
            registers: registers
                .map(|(name, register)| (name.clone(), register.floor))
                .collect(),
        }
    }

    /// Checks that a node's state at log `index` equals that of the other nodes.
    pub(crate) fn state(&self, node: u64, index: u64, state: &State) {
        let hash = state_hash(state);
        let mut history = self.history();
        let revision = state.revision.0;
        history.revision = history.revision.max(revision);
        match history.states.get(&index).copied() {
            None => {
                history.states.insert(index, (revision, hash, node));
            }
            Some((expected, same, other)) if (expected, same) != (revision, hash) => {
                history.violation(format!(
                    "node {node} has another state at index {index} than node {other}: \
                     revision {revision} hash {hash:016x}, not {expected} {same:016x}"
                ));
            }
            Some(_) => {}
        }
        history.check_registers(state);
    }

    /// Checks that a linearizable read is no older than `floor`, the versions observed before the
    /// read began.
    pub(crate) fn read(&self, node: u64, floor: &Floor, state: &State) {
        let mut history = self.history();
        history.stats.reads += 1;
        let revision = state.revision.0;
        if revision < floor.revision {
            history.violation(format!(
                "a read at node {node} gave revision {revision}, but {} had been seen before it began",
                floor.revision
            ));
        }
        history.revision = history.revision.max(revision);
        history.check_registers(state);
        for (name, version) in &floor.registers {
            let found = version_of(state, name);
            if found < *version {
                history.violation(format!(
                    "a read at node {node} gave version {found} of {name}, but {version} had been \
                     seen before it began"
                ));
            }
        }
        for room in state.rooms.values() {
            if let Some(register) = history.registers.get_mut(room.name.name()) {
                register.floor = register.floor.max(room.version.0);
            }
        }
    }

    /// Checks that an acknowledged write got a higher version than any seen before the write began
    /// (`floor`).
    pub(crate) fn written(&self, name: &str, value: &str, floor: &Floor, version: u64) {
        let mut history = self.history();
        history.stats.writes += 1;
        let before = floor.registers.get(name).copied().unwrap_or_default();
        if version <= before {
            history.violation(format!(
                "the write of {value} to {name} got version {version}, but {before} had been seen \
                 before it began"
            ));
        }
        history.value(name, version, value);
        let register = history.registers.entry(name.to_owned()).or_default();
        register.floor = register.floor.max(version);
    }

    /// Records a test room's sid and checks that it never changes.
    pub(crate) fn created(&self, name: &str, sid: &str) {
        self.history().incarnation(name, sid);
    }

    /// Records that a write was reported as not applied, and checks that its value has not been
    /// observed.
    pub(crate) fn refused(&self, name: &str, value: &str) {
        let mut history = self.history();
        history.stats.refused += 1;
        let known = history.registers.get(name);
        if known.is_some_and(|register| register.versions.contains_key(value)) {
            history.violation(format!(
                "{value} was applied to {name}, but its write failed definitely"
            ));
        }
        history.refused.insert(value.to_owned(), name.to_owned());
    }

    /// Checks Raft's State Machine Safety and Leader Completeness against a node's status.
    pub(crate) fn status(&self, node: u64, status: &Status) {
        let mut history = self.history();
        if let Some(Position { term, index }) = status.committed {
            let other = *history.committed.entry(index).or_insert(term);
            if other != term {
                history.violation(format!(
                    "node {node} committed term {term} at index {index}, but another node \
                     committed term {other}"
                ));
            }
        }
        if status.role != Role::Leader || !history.leaders.insert((status.term, node)) {
            return;
        }
        history.stats.leaders += 1;
        let term = status.term;
        let others = history.leaders.range((term, 0)..=(term, u64::MAX)).count();
        if others > 1 {
            history.stats.repeat_leaders += 1;
        }
        history
            .trace
            .line(now(), format_args!("node {node} leads in term {term}"));
        let before = history.committed.iter().rev().find(|(_, of)| **of < term);
        let last = status.last_log.unwrap_or_default();
        if let Some((index, of)) = before.map(|(index, of)| (*index, *of))
            && last < index
        {
            history.violation(format!(
                "node {node} leads in term {term} with a log up to {last}, but index {index} was \
                 committed in term {of}"
            ));
        }
    }

    /// Checks that a test room's version grew by exactly `applied`, so no write was lost or applied
    /// twice.
    pub(crate) fn finish(&self, node: u64, name: &str, applied: u64, state: &State) {
        let mut history = self.history();
        let version = version_of(state, name);
        let Some(base) = history
            .registers
            .get(name)
            .and_then(|register| register.base)
        else {
            return;
        };
        if version != base + applied {
            history.violation(format!(
                "{name} has version {version} on node {node}; with {applied} writes applied once each \
                 it would have {}",
                base + applied
            ));
        }
    }
}

impl History {
    pub(crate) fn violation(&mut self, text: String) {
        self.trace.line(now(), format_args!("VIOLATION {text}"));
        self.violations.push(text);
    }

    pub(crate) fn fault(&mut self, kind: &'static str) {
        *self.stats.faults.entry(kind).or_default() += 1;
    }

    fn check_registers(&mut self, state: &State) {
        let registers = state.rooms.values();
        let registers = registers.filter(|room| room.name.name().starts_with(REGISTER));
        for room in registers {
            self.incarnation(room.name.name(), room.sid.as_str());
            let version = room.version.0;
            if room.metadata.is_empty() {
                let register = self
                    .registers
                    .entry(room.name.name().to_owned())
                    .or_default();
                register.base = Some(version);
            } else {
                self.value(room.name.name(), version, &room.metadata);
            }
        }
    }

    fn incarnation(&mut self, name: &str, sid: &str) {
        let register = self.registers.entry(name.to_owned()).or_default();
        if register.sid.is_empty() {
            sid.clone_into(&mut register.sid);
        } else if register.sid != sid {
            let text = format!("sid of {name} changed from {} to {sid}", register.sid);
            self.violation(text);
        }
    }

    /// Records a test room's metadata at `version`, and checks that values and versions map
    /// one-to-one.
    fn value(&mut self, name: &str, version: u64, value: &str) {
        if self.refused.contains_key(value) {
            self.violation(format!(
                "{value} appeared in {name} after its write failed definitely"
            ));
        }
        let register = self.registers.entry(name.to_owned()).or_default();
        let other = register
            .values
            .insert(version, value.to_owned())
            .filter(|other| other != value);
        let elsewhere = register
            .versions
            .insert(value.to_owned(), version)
            .filter(|elsewhere| *elsewhere != version);
        if let Some(other) = other {
            self.violation(format!(
                "version {version} of {name} has two values: {value} and {other}"
            ));
        }
        if let Some(elsewhere) = elsewhere {
            self.violation(format!(
                "{value} was written to {name} twice, as versions {elsewhere} and {version}"
            ));
        }
    }
}

fn version_of(state: &State, name: &str) -> u64 {
    let room = state.rooms.values().find(|room| room.name.name() == name);
    room.map_or(0, |room| room.version.0)
}

/// Returns the virtual time since the start of the simulation.
pub(crate) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}
