//! Loads and verifies all records of a Raft group when it is opened.
//!
//! Loading happens on the caller's thread. The writer receives an index of the stored entry batches
//! (runs), and the [`LogStore`] receives the log's metadata. Corrupt or missing records cause an
//! error and are never repaired. The writer also deletes purged batches that the previous process
//! left behind.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use openraft::RaftTypeConfig;
use openraft::entry::RaftEntry;
use openraft::type_config::alias::{LogIdOf, VoteOf};
use serde::de::DeserializeOwned;
use sled::IVec;

use crate::database::{self, sled_failed};
use crate::fault::{OpenError, RecordError, corruption, describe};
use crate::keys::{GroupId, Key, Slot};
use crate::log::{GroupGuard, LogStore, Shared, State};
use crate::queue::{Op, Progress, Run};
use crate::record::{self, Kind};
use crate::run::{decode, encode, read_run};
use crate::snapshot::{Pointer, SnapshotStore, open_error};
use crate::tree::Tree;
use crate::{Inner, lock};

/// Longest Raft group name, in bytes.
const NAME_MAX: usize = 64;

pub(crate) fn group<C: RaftTypeConfig>(
    inner: &Arc<Inner>,
    name: &str,
) -> Result<(LogStore<C>, SnapshotStore), OpenError> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(fits) {
        return Err(OpenError::GroupName {
            name: name.to_owned(),
        });
    }
    let mut groups = lock(&inner.groups);
    let tree = inner.reader()?;
    let group = number(inner, &tree, name)?;
    if !groups.insert(group) {
        return Err(OpenError::GroupOpen {
            name: name.to_owned(),
        });
    }
    drop(groups);
    // Dropping the guard releases the Raft group, also on an early return.
    let guard = Arc::new(GroupGuard {
        inner: Arc::clone(inner),
        group,
        name: name.to_owned(),
    });
    // Flush the journal to the database before reading. If this Raft group was open before, some of
    // its writes may exist only in the journal.
    inner.run(Op::Checkpoint)?;

    let vote: Option<VoteOf<C>> = slot(&tree, group, Slot::Vote, Kind::Vote)?;
    let committed: Option<Option<LogIdOf<C>>> =
        slot(&tree, group, Slot::Committed, Kind::Committed)?;
    let purged: Option<LogIdOf<C>> = slot(&tree, group, Slot::Purged, Kind::Purged)?;
    let pointer: Option<Pointer> = slot(&tree, group, Slot::Snapshot, Kind::Snapshot)?;
    let scan = scan::<C>(&tree, &guard, purged.as_ref())?;

    let progress = Arc::new(Progress::default());
    let runs = scan.runs;
    let first = match (&purged, runs.first_key_value()) {
        (Some(purged), _) => purged.index + 1,
        (None, Some((&first, _))) => first,
        (None, None) => 0,
    };
    let last = scan.last.or_else(|| purged.clone());
    let register = Op::Register {
        group,
        progress: Arc::clone(&progress),
        runs,
        garbage: scan.garbage,
    };
    inner.run(register)?;
    let snapshots = SnapshotStore::open(Arc::clone(&guard), pointer)?;
    let state = Mutex::new(State::new(vote, committed.flatten(), purged, last, first));
    Ok((
        LogStore {
            shared: Arc::new(Shared {
                guard,
                progress,
                state,
            }),
        },
        snapshots,
    ))
}

/// Returns the Raft group's id, and durably assigns one if the name is new.
fn number(inner: &Inner, tree: &Tree, name: &str) -> Result<GroupId, OpenError> {
    let mut next = 1;
    for found in tree.scan_prefix(Key::groups_prefix()) {
        let (bytes, value) = found.map_err(|error| sled_failed("read", &error))?;
        let corrupt = |key: &Key, problem| OpenError::Corrupt(describe(key, &bytes, problem));
        let Some(key @ Key::Group(_)) = Key::decode(&bytes) else {
            let why = RecordError::Contents("its name is not text".into());
            return Err(corrupt(&Key::Group("?".into()), why));
        };
        let body = record::verify(Kind::Group, &bytes, &value)
            .map_err(|problem| corrupt(&key, problem))?;
        let number: u32 = decode(&key, body).map_err(open_error)?;
        if key == Key::Group(name.to_owned()) {
            return Ok(GroupId(number));
        }
        next = next.max(number + 1);
    }
    let key = Key::Group(name.to_owned()).encode();
    let mut record = record::begin(Kind::Group, 5);
    encode(&next, &mut record)?;
    record::finish(&mut record, &key);
    inner.run(Op::Put { key, record })?;
    // Flush the new Raft group id to the database now. Otherwise the next call would not see the id
    // and would assign it again.
    inner.run(Op::Checkpoint)?;
    Ok(GroupId(next))
}

fn slot<T: DeserializeOwned>(
    tree: &Tree,
    group: GroupId,
    slot: Slot,
    kind: Kind,
) -> Result<Option<T>, OpenError> {
    let key = Key::Slot(group, slot);
    let bytes = key.encode();
    let Some(record) = database::read(tree, &bytes)? else {
        return Ok(None);
    };
    let body = record::verify(kind, &bytes, &record)
        .map_err(|problem| OpenError::Corrupt(describe(&key, &bytes, problem)))?;
    decode(&key, body).map(Some).map_err(open_error)
}

struct Scan<C: RaftTypeConfig> {
    runs: BTreeMap<u64, Run>,
    garbage: Vec<IVec>,
    last: Option<LogIdOf<C>>,
}

/// Verifies all stored entries of a log, and checks that their indices have no gap.
fn scan<C: RaftTypeConfig>(
    tree: &Tree,
    guard: &GroupGuard,
    purged: Option<&LogIdOf<C>>,
) -> Result<Scan<C>, OpenError> {
    let group = guard.group;
    let live = purged.map_or(0, |purged| purged.index + 1);
    let mut scan = Scan {
        runs: BTreeMap::new(),
        garbage: Vec::new(),
        last: None,
    };
    // The expected index of the next log entry. It starts as `None` if the log was never purged.
    let mut expected = purged.map(|_| live);
    let failed = |error: sled::Error| sled_failed("read", &error);
    let mut records = tree.scan_prefix(Key::runs_prefix(group)).peekable();
    while let Some(found) = records.next() {
        let (bytes, value) = found.map_err(failed)?;
        if let Some(Key::Run { first, part, .. }) = Key::decode(&bytes)
            && part > 0
            && first < live
        {
            // An oversized log entry is stored in several parts. This part remains from a purged
            // entry, so schedule it for deletion.
            scan.garbage.push(bytes);
            continue;
        }
        let further = || records.next_if(is_part).transpose().map_err(failed);
        let run = read_run(&bytes, &value, further).map_err(open_error)?;
        let mut count = 0;
        let mut last = None;
        for entry in run.entries() {
            let entry =
                entry.map_err(|problem| OpenError::Corrupt(describe(&run.key, &bytes, problem)))?;
            last = Some(entry);
            count += 1;
        }
        let end = run.first + count;
        if end <= live {
            let keys = (0..run.parts).map(|part| {
                Key::Run {
                    group,
                    first: run.first,
                    part,
                }
                .encode()
            });
            scan.garbage.extend(keys);
            continue;
        }
        if let Some(expected) = expected
            && run.first != expected
            && (run.first > expected || !scan.runs.is_empty())
        {
            return Err(OpenError::Gap {
                group: guard.name.clone(),
                after: expected.saturating_sub(1),
                found: run.first,
            });
        }
        if let Some(entry) = last {
            scan.last = Some(last_log_id::<C>(&run.key, entry, end - 1)?);
        }
        scan.runs.insert(
            run.first,
            Run {
                count,
                parts: run.parts,
            },
        );
        expected = Some(end);
    }
    Ok(scan)
}

fn is_part(found: &Result<(IVec, IVec), sled::Error>) -> bool {
    match found {
        Ok((bytes, _)) => matches!(Key::decode(bytes), Some(Key::Run { part: 1.., .. })),
        Err(_) => true,
    }
}

/// Decodes the log id of `entry`, the last entry of a stored batch, and checks that it has the
/// expected `index`.
fn last_log_id<C: RaftTypeConfig>(
    key: &Key,
    entry: &[u8],
    index: u64,
) -> Result<LogIdOf<C>, OpenError> {
    let entry: C::Entry = decode(key, entry).map_err(open_error)?;
    let found = entry.index();
    if found != index {
        let why = format!("the entry at index {index} says it is at index {found}");
        let fault = corruption(key, RecordError::Contents(why));
        return Err(open_error(fault));
    }
    Ok(entry.log_id())
}
