//! Linearizability checker for registers whose responses carry a version. It sorts instead of
//! searching, and checks hundreds of thousands of operations in under a second.
//!
//! The rules for one key (`jepsen/README.md` names their sources):
//!
//! - Each version belongs to one write.
//! - A read returns the last write at or below its version.
//! - An operation invoked after a response has at least that version; a write has a greater one.
//! - No value is read before its write is invoked.
//! - If only writes create versions, each gap needs a write of unknown outcome. Otherwise a write
//!   was lost or applied twice.
//!
//! Consistently wrong versions pass this checker. [`crate::porcupine`] ignores versions.

use std::collections::{BTreeMap, HashMap};

use super::seconds;

/// One read or write of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Access {
    pub(crate) write: bool,
    /// The value written or read. Written values are unique.
    pub(crate) value: String,
    /// Invocation time.
    pub(crate) call: u64,
    /// Completion time, or [`u64::MAX`] for an unknown outcome.
    pub(crate) ret: u64,
    /// The key's version in the response. `None` without a response, or if the response already
    /// showed a later write.
    pub(crate) version: Option<u64>,
    /// The node that received the request.
    pub(crate) node: u64,
}

impl Access {
    fn is_unknown(&self) -> bool {
        self.ret == u64::MAX
    }

    fn describe(&self) -> String {
        let what = if self.write { "write" } else { "read" };
        let version = self
            .version
            .map_or_else(String::new, |version| format!(" at version {version}"));
        let end = if self.is_unknown() {
            "never".to_owned()
        } else {
            seconds(self.ret)
        };
        format!(
            "{what} of {:?}{version} at node {} ({} to {end})",
            self.value,
            self.node,
            seconds(self.call)
        )
    }
}

/// How a key's version increases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Versions {
    /// Only writes increase the version.
    Dense,
    /// Changes other than writes also increase the version, so writes may skip version numbers.
    Sparse,
}

/// Returns the violations among the accesses of one key.
pub(crate) fn check(accesses: &[Access], versions: Versions) -> Vec<String> {
    let mut violations = Vec::new();
    let writes = by_version(accesses, versions, &mut violations);
    values(accesses, &writes, &mut violations);
    real_time(accesses, &mut violations);
    if versions == Versions::Dense {
        gaps(accesses, &writes, &mut violations);
    }
    violations
}

type Writes<'a> = BTreeMap<u64, &'a Access>;

/// Maps each version to its write. If a write's outcome is unknown, a read that returned its value
/// supplies the version.
fn by_version<'a>(
    accesses: &'a [Access],
    versions: Versions,
    violations: &mut Vec<String>,
) -> Writes<'a> {
    let mut writes = Writes::new();
    let mut unknown: HashMap<&str, &Access> = HashMap::new();
    for access in accesses.iter().filter(|access| access.write) {
        let Some(version) = access.version else {
            unknown.insert(&access.value, access);
            continue;
        };
        if let Some(other) = writes.insert(version, access) {
            violations.push(format!(
                "version {version} was acknowledged for two writes: {} and {}",
                other.describe(),
                access.describe()
            ));
        }
    }
    let mut seen: HashMap<&str, u64> = HashMap::new();
    let mut reads: Vec<(u64, &Access)> = accesses
        .iter()
        .filter(|access| !access.write)
        .filter_map(|access| Some((access.version?, access)))
        .collect();
    reads.sort_by_key(|(version, _)| *version);
    for (version, read) in reads {
        let Some(write) = unknown.get(read.value.as_str()) else {
            continue;
        };
        match seen.get(read.value.as_str()) {
            None => {
                seen.insert(&read.value, version);
                if versions == Versions::Dense
                    && let Some(other) = writes.insert(version, write)
                {
                    violations.push(format!(
                        "version {version} belongs to both {} and {}",
                        other.describe(),
                        read.describe()
                    ));
                }
            }
            Some(first) if versions == Versions::Dense && *first != version => {
                violations.push(format!(
                    "{} was applied twice: seen at versions {first} and {version}",
                    write.describe()
                ));
            }
            Some(_) => {}
        }
    }
    writes
}

/// Checks that each read returns the value that the register had at the reported version. A read
/// must not finish before the write of its value starts.
fn values(accesses: &[Access], writes: &Writes<'_>, violations: &mut Vec<String>) {
    let mut by_value: HashMap<&str, &Access> = HashMap::new();
    for write in accesses.iter().filter(|access| access.write) {
        by_value.insert(&write.value, write);
    }
    for read in accesses.iter().filter(|access| !access.write) {
        let Some(version) = read.version else {
            continue;
        };
        let Some(write) = by_value.get(read.value.as_str()) else {
            violations.push(format!("{}: value was never written", read.describe()));
            continue;
        };
        if read.ret < write.call {
            violations.push(format!(
                "{} was seen before its {}",
                read.describe(),
                write.describe()
            ));
        }
        let Some((at, last)) = writes.range(..=version).next_back() else {
            continue;
        };
        let is_older = write.version.is_some_and(|own| own < *at);
        let is_newer = write.version.is_some_and(|own| own > version);
        if last.value != read.value && (is_older || is_newer) {
            violations.push(format!(
                "{}, but version {at} is the {}",
                read.describe(),
                last.describe()
            ));
        }
    }
}

/// Checks real-time order: an operation invoked after another completed must not have a lower
/// version.
fn real_time(accesses: &[Access], violations: &mut Vec<String>) {
    let mut called: Vec<(u64, &Access)> = accesses
        .iter()
        .filter_map(|access| Some((access.version?, access)))
        .collect();
    let mut returned = called.clone();
    called.sort_by_key(|(_, access)| access.call);
    returned.sort_by_key(|(_, access)| access.ret);
    let mut before = returned.into_iter().peekable();
    let mut newest: Option<(u64, &Access)> = None;
    for (version, access) in called {
        while let Some((other, earlier)) = before.next_if(|(_, other)| other.ret < access.call) {
            if newest.is_none_or(|(highest, _)| other > highest) {
                newest = Some((other, earlier));
            }
        }
        let Some((highest, earlier)) = newest else {
            continue;
        };
        if version < highest || (access.write && version == highest) {
            let what = if access.write {
                "an acknowledged change is lost"
            } else {
                "a stale read"
            };
            violations.push(format!(
                "{what}: {} was invoked after {} had returned",
                access.describe(),
                earlier.describe()
            ));
        }
    }
}

/// Checks the gaps in the observed version numbers. Each missing version needs a write that could
/// have produced it: one whose version is unknown.
fn gaps(accesses: &[Access], writes: &Writes<'_>, violations: &mut Vec<String>) {
    let (Some((first, _)), Some(last)) = (
        writes.first_key_value(),
        accesses.iter().filter_map(|access| access.version).max(),
    ) else {
        return;
    };
    let versions = usize::try_from(last - first + 1).unwrap_or(usize::MAX);
    let gaps = versions.saturating_sub(writes.len());
    let known: std::collections::HashSet<&str> =
        writes.values().map(|write| write.value.as_str()).collect();
    let open = accesses
        .iter()
        .filter(|access| access.write && !known.contains(access.value.as_str()))
        .count();
    if gaps > open {
        violations.push(format!(
            "{gaps} of the versions {first} to {last} match no known write, but only {open} writes have \
             an unknown outcome"
        ));
    }
}

#[cfg(test)]
mod tests;
