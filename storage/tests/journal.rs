//! Journal tests: torn writes, corruption, crashes during checkpoints, backpressure and older
//! formats.
//!
//! The tests simulate a crash by copying the data directory of an open store.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::support::{copy_folder, entry, fill, identity, open_probe};
use crate::fault::Plant;
use crate::journal::FILES;
use crate::probe::{Contents, Entry, Probe};
use crate::{Corruption, OpenError, RecordError, Storage};

const BLOCK: usize = 4096;

fn crash(open: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("a temporary folder");
    copy_folder(open, copy.path());
    copy
}

/// Stalls journal checkpoints while its guard is held.
struct Gate(Arc<AtomicBool>);

struct GateGuard<'a>(&'a AtomicBool);

impl Gate {
    fn hold(&self) -> GateGuard<'_> {
        self.0.store(true, Ordering::Relaxed);
        GateGuard(&self.0)
    }
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn gated(folder: &Path) -> (Storage, Probe, Gate) {
    let gate = Gate(Arc::default());
    let plant = Plant::HoldCheckpoints(Arc::clone(&gate.0));
    let storage = Storage::open_planted(folder, identity(), plant).expect("the folder opens");
    let probe = Probe::open(&storage, "home").expect("the group opens");
    (storage, probe, gate)
}

async fn contents(folder: &Path) -> Contents {
    let (storage, mut probe) = open_probe(folder);
    let contents = probe.contents().await.expect("an intact log");
    drop(probe);
    storage.close();
    contents
}

fn read(folder: &Path) -> [Vec<u8>; 2] {
    FILES.map(|name| fs::read(folder.join("journal").join(name)).expect("a file"))
}

fn corruption(folder: &Path) -> Corruption {
    match Storage::open(folder, identity()) {
        Err(OpenError::Corrupt(corruption)) => corruption,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the damage was not noticed"),
    }
}

/// Returns the indices of the blocks that differ between two versions of a file.
fn changed(before: &[u8], after: &[u8]) -> Vec<usize> {
    let blocks = after.len().max(before.len()) / BLOCK;
    let block = |bytes: &[u8], index: usize| {
        let bytes = bytes.get(index * BLOCK..(index + 1) * BLOCK);
        bytes.map_or_else(|| vec![0; BLOCK], <[u8]>::to_vec)
    };
    (0..blocks)
        .filter(|&index| block(before, index) != block(after, index))
        .collect()
}

#[tokio::test]
async fn acknowledged_writes_are_recovered_from_the_journal_after_a_crash() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_storage, mut probe, gate) = gated(folder.path());
    let held = gate.hold();
    fill(&mut probe, 0..5).await;
    probe.vote(7).await.expect("a vote");
    fill(&mut probe, 5..9).await;
    probe.truncate_after(Some((1, 6))).await.expect("a cut");
    probe.purge(1, 1).await.expect("a purge");
    fill(&mut probe, 7..8).await;
    let copy = crash(folder.path());
    drop(held);
    // Open twice to check that replay is idempotent.
    for _ in 0..2 {
        let left = contents(copy.path()).await;
        assert_eq!((left.vote, left.purged), (Some(7), Some((1, 1))));
        assert_eq!(left.entries, (2..8).map(entry).collect::<Vec<_>>());
    }
}

/// A crash may persist any subset of the disk blocks of the last journal record.
#[tokio::test]
async fn recovery_ignores_a_torn_last_journal_record() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_storage, mut probe) = open_probe(folder.path());
    fill(&mut probe, 0..10).await;
    let before = read(folder.path());
    let text = "y".repeat(3_000);
    let more = (10..20).map(|index| Entry {
        index,
        term: 2,
        text: text.clone(),
    });
    let queued = probe.append(more.collect()).await.expect("an append");
    queued.await.expect("a working disk");
    let after = read(folder.path());
    let saved = crash(folder.path());

    let file = usize::from(before[0] == after[0]);
    let blocks = changed(&before[file], &after[file]);
    assert!(blocks.len() > 5, "a record of several blocks");
    // Simulate torn writes: persist each prefix of the record's disk blocks, then all blocks except
    // one.
    let prefixes = (0..=blocks.len()).map(|count| blocks[..count].to_vec());
    let holes = blocks.iter().map(|hole| {
        let rest = blocks.iter().filter(|block| *block != hole);
        rest.copied().collect()
    });
    for arrived in prefixes.chain(holes).collect::<Vec<Vec<usize>>>() {
        let torn = crash(saved.path());
        let mut bytes = before[file].clone();
        bytes.resize(after[file].len(), 0);
        for block in &arrived {
            let location = block * BLOCK..(block + 1) * BLOCK;
            bytes[location.clone()].copy_from_slice(&after[file][location]);
        }
        fs::write(torn.path().join("journal").join(FILES[file]), bytes).expect("a write");
        let (storage, mut probe) = open_probe(torn.path());
        let left = probe.contents().await.expect("an intact log");
        let whole = arrived.len() == blocks.len();
        let last = if whole { (2, 19) } else { (1, 9) };
        assert_eq!(left.last, Some(last), "blocks {arrived:?}");
        assert_eq!(left.entries.len() as u64, last.1 + 1);
        fill(&mut probe, last.1 + 1..last.1 + 4).await;
        let again = crash(torn.path());
        drop(probe);
        storage.close();
        for folder in [torn.path(), again.path()] {
            assert_eq!(contents(folder).await.last, Some((1, last.1 + 3)));
        }
    }
}

#[tokio::test]
async fn recovery_reports_corruption_in_the_middle_of_the_journal() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_storage, mut probe, gate) = gated(folder.path());
    let held = gate.hold();
    let mut offsets = Vec::new();
    for index in 0..4 {
        let before = read(folder.path());
        fill(&mut probe, index..index + 1).await;
        let after = read(folder.path());
        let file = usize::from(before[0] == after[0]);
        offsets.push((file, changed(&before[file], &after[file])[0] * BLOCK));
    }
    let saved = crash(folder.path());
    drop(held);
    for (number, &(file, byte)) in offsets.iter().enumerate() {
        for at in [0, 1, 3, 8, 12, 40] {
            let copy = crash(saved.path());
            let path = copy.path().join("journal").join(FILES[file]);
            let mut bytes = fs::read(&path).expect("the file");
            bytes[byte + at] ^= 0x10;
            fs::write(&path, bytes).expect("a write");
            if number + 1 == offsets.len() {
                // A corrupt last journal record looks like a torn write. Recovery must drop the
                // record without an error.
                let left = contents(copy.path()).await;
                assert_eq!(left.entries, (0..3).map(entry).collect::<Vec<_>>());
                continue;
            }
            let corruption = corruption(copy.path());
            assert!(corruption.record.starts_with("record "), "{corruption}");
            assert!(
                corruption.record.ends_with(" of the journal"),
                "{corruption}"
            );
            assert!(
                matches!(corruption.problem, RecordError::Contents(_)),
                "{corruption}"
            );
        }
    }
}

#[tokio::test]
async fn missing_or_empty_journal_fails_to_open() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, mut probe) = open_probe(folder.path());
    fill(&mut probe, 0..3).await;
    drop(probe);
    storage.close();
    for name in FILES {
        let copy = crash(folder.path());
        fs::remove_file(copy.path().join("journal").join(name)).expect("a removal");
        let refused = Storage::open(copy.path(), identity()).expect_err("a file is missing");
        assert!(matches!(refused, OpenError::Lost { .. }), "{refused}");
    }
    let copy = crash(folder.path());
    for name in FILES {
        fs::write(copy.path().join("journal").join(name), []).expect("a write");
    }
    let refused = corruption(copy.path());
    assert_eq!(refused.record, "journal");
    assert_eq!(refused.problem, RecordError::Missing);
    fs::remove_dir_all(copy.path().join("journal")).expect("a removal");
    let refused = Storage::open(copy.path(), identity()).expect_err("the folder is missing");
    assert!(refused.to_string().contains("`journal`"), "{refused}");
}

/// Simulates a crash after writes reached the database, but before the journal marked them as
/// checkpointed.
#[tokio::test]
async fn replaying_journal_writes_already_in_the_database_changes_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, mut probe, gate) = gated(folder.path());
    let held = gate.hold();
    fill(&mut probe, 0..6).await;
    probe.vote(3).await.expect("a vote");
    probe.truncate_after(Some((1, 3))).await.expect("a cut");
    fill(&mut probe, 4..6).await;
    probe.vote(4).await.expect("a vote");
    probe.purge(1, 2).await.expect("a purge");
    probe.vote(5).await.expect("a vote");
    let expected = probe.contents().await.expect("an intact log");
    let saved = crash(folder.path());
    drop(held);
    drop(probe);
    storage.close();

    let newer = folder.path().join("log");
    fs::remove_dir_all(saved.path().join("log")).expect("a removal");
    copy_folder(&newer, &saved.path().join("log"));
    assert_eq!(contents(saved.path()).await, expected);
    assert_eq!(contents(saved.path()).await, expected);
    assert_eq!(contents(folder.path()).await, expected);
}

/// Rotates the journal several times, then crashes repeatedly while writes exist only in the
/// journal.
#[tokio::test]
async fn log_survives_repeated_crashes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, mut probe) = open_probe(folder.path());
    for index in 0..120 {
        fill(&mut probe, index..index + 1).await;
        if index % 30 == 29 {
            probe.purge(1, index - 20).await.expect("a purge");
            probe.vote(index).await.expect("a vote");
        }
    }
    drop(probe);
    storage.close();
    let mut next = 120;
    let mut from = crash(folder.path());
    for round in 0..6 {
        let (storage, mut probe, gate) = gated(from.path());
        let held = gate.hold();
        for _ in 0..5 + round * 3 {
            fill(&mut probe, next..next + 1).await;
            next += 1;
        }
        let left = crash(from.path());
        drop(held);
        drop(probe);
        storage.close();
        if round % 2 == 0 {
            // In every second iteration, open and close the store cleanly between the crashes.
            assert_eq!(contents(left.path()).await.last, Some((1, next - 1)));
        }
        from = left;
    }
    let left = contents(from.path()).await;
    assert_eq!((left.last, left.vote), (Some((1, next - 1)), Some(119)));
}

#[tokio::test]
async fn full_journal_blocks_appends_until_it_is_flushed_to_the_database() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, mut probe, gate) = gated(folder.path());
    let held = gate.hold();
    let mut queued = Vec::new();
    let mut acknowledged = 0;
    let stuck = loop {
        let next = probe.append(vec![entry(acknowledged)]);
        let next = tokio::spawn(next.await.expect("an append"));
        match tokio::time::timeout(Duration::from_secs(2), next).await {
            Ok(done) => done.expect("no panic").expect("a working disk"),
            Err(_) => break acknowledged,
        }
        acknowledged += 1;
        assert!(
            acknowledged < 200,
            "the journal takes more than it can hold"
        );
    };
    assert!(
        stuck >= 16,
        "only {stuck} records, so not even one file was full"
    );
    assert!(storage.health().pending.is_some(), "the writer waits");
    for index in stuck + 1..200 {
        queued.push(probe.append(vec![entry(index)]).await.expect("an append"));
    }
    // Check that reads succeed while appends are blocked, and include the entries that are not
    // durable yet.
    assert_eq!(probe.read(0, 200).await.expect("a read").len(), 200);
    let copy = crash(folder.path());
    drop(held);
    for queued in queued {
        queued.await.expect("a working disk");
    }
    assert_eq!(
        probe.contents().await.expect("an intact log").last,
        Some((1, 199))
    );
    let last = contents(copy.path()).await.last.expect("entries").1;
    assert_eq!(last + 1, stuck, "what was acknowledged, and nothing else");
}

#[tokio::test]
async fn batch_larger_than_a_journal_file_is_durable() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_storage, mut probe) = open_probe(folder.path());
    for round in 0..4 {
        let long = Entry {
            index: round,
            term: 1,
            text: "x".repeat(300_000 + round as usize),
        };
        let queued = probe.append(vec![long]).await.expect("an append");
        queued.await.expect("a working disk");
        let left = contents(crash(folder.path()).path()).await;
        assert_eq!(left.last, Some((1, round)));
        assert_eq!(
            left.entries[round as usize].text.len() as u64,
            300_000 + round
        );
    }
}

#[tokio::test]
async fn store_writes_its_data_again_after_a_failed_fdatasync() {
    for plant in [Plant::FailFdatasync(4), Plant::FailCheckpoint(2)] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        drop(open_probe(folder.path()));
        let is_journal = matches!(plant, Plant::FailFdatasync(_));
        let storage = Storage::open_planted(folder.path(), identity(), plant).expect("it opens");
        let mut probe = Probe::open(&storage, "home").expect("the group opens");
        // Few entries stay in the journal, where recovery would notice a lost record.
        let entries: Vec<_> = (0..if is_journal { 8 } else { 200 }).map(entry).collect();
        for entry in &entries {
            let queued = probe.append(vec![entry.clone()]).await.expect("an append");
            queued.await.expect("a commit");
        }
        assert_eq!(probe.contents().await.expect("a log").entries, entries);
        if is_journal {
            assert_eq!(contents(crash(folder.path()).path()).await.entries, entries);
        }
        let health = storage.health();
        assert_eq!((health.failure, health.error), (None, None));
        drop(probe);
        storage.close();
        assert_eq!(contents(folder.path()).await.entries, entries);
    }
}

#[tokio::test]
async fn commit_waits_for_a_failed_disk_until_it_recovers_or_the_store_closes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let fails = Arc::new(AtomicBool::new(false));
    let plant = Plant::FailWhile(Arc::clone(&fails));
    let storage = Storage::open_planted(folder.path(), identity(), plant).expect("it opens");
    let mut probe = Probe::open(&storage, "home").expect("the group opens");
    for (index, recovers) in [(0, true), (1, false)] {
        fails.store(true, Ordering::Relaxed);
        let mut queued = Box::pin(probe.append(vec![entry(index)]).await.expect("an append"));
        while storage.health().error.is_none() {
            let waited = tokio::time::timeout(Duration::from_millis(50), &mut queued).await;
            assert!(waited.is_err(), "{waited:?}");
        }
        if recovers {
            fails.store(false, Ordering::Relaxed);
        } else {
            storage.clone().close();
        }
        assert_eq!(queued.await.is_ok(), recovers);
        assert_eq!(storage.health().error, None);
    }
}

#[tokio::test]
async fn database_flush_error_ends_a_stopping_store_without_losing_log_entries() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    drop(open_probe(folder.path()));
    let plant = Plant::FailCheckpoint(2);
    let storage = Storage::open_planted(folder.path(), identity(), plant).expect("it opens");
    let mut probe = Probe::open(&storage, "home").expect("the group opens");
    storage.stop_retries();
    let mut acknowledged = 0;
    loop {
        let Ok(queued) = probe.append(vec![entry(acknowledged)]).await else {
            break;
        };
        if queued.await.is_err() {
            break;
        }
        acknowledged += 1;
        assert!(acknowledged < 1_000, "the planted failure did not happen");
    }
    let failure = storage.health().failure.expect("the store is down");
    assert!(failure.to_string().contains("planted error"), "{failure}");
    drop(probe);
    storage.close();
    let left = contents(folder.path()).await;
    assert!(left.entries.len() as u64 >= acknowledged, "{acknowledged}");
}

#[test]
fn data_directory_of_an_older_format_is_rejected_before_any_write() {
    for format in 1..crate::FORMAT {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("identity");
        let text = crate::identity::append_checksum(format!("flotilla-storage {format}\nnode 1\n"));
        fs::write(&file, &text).expect("a write");
        let error = Storage::open(folder.path(), identity()).expect_err("an older format");
        assert!(matches!(error, OpenError::Format { found, .. } if found == format));
        assert_eq!(fs::read_dir(folder.path()).expect("the folder").count(), 1);
        assert_eq!(fs::read_to_string(&file).expect("the file"), text);
    }
}

#[tokio::test]
async fn data_directory_with_a_journal_but_no_identity_file_is_refused() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_storage, mut probe, gate) = gated(folder.path());
    let _held = gate.hold();
    fill(&mut probe, 0..3).await;
    let copy = crash(folder.path());
    fs::remove_file(copy.path().join("identity")).expect("a removal");
    let refused = Storage::open(copy.path(), identity()).expect_err("it holds a log");
    assert!(matches!(refused, OpenError::Lost { .. }), "{refused}");
}

fn has_text(folder: &Path, text: &str) -> bool {
    fs::read_dir(folder).expect("a folder").any(|entry| {
        let path = entry.expect("an entry").path();
        match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).contains(text),
            Err(_) => has_text(&path, text),
        }
    })
}

#[tokio::test]
async fn a_scrub_removes_the_bytes_of_purged_entries_and_keeps_the_others() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, mut probe) = open_probe(folder.path());
    probe.vote(1).await.expect("a vote");
    for first in [0, 100, 200] {
        // Both of the journal's files fill up, and the database gets the entries.
        for index in first..first + 100 {
            fill(&mut probe, index..index + 1).await;
        }
        probe.purge(1, first + 89).await.expect("a purge");
        let purged = format!("entry {}", first + 89);
        assert!(has_text(folder.path(), &purged));
        storage.scrub().expect("a working disk");
        assert!(!has_text(folder.path(), &purged));
        let expected = probe.contents().await.expect("an intact log");
        assert_eq!(
            expected.entries,
            Vec::from_iter((first + 90..first + 100).map(entry))
        );
        assert_eq!(contents(crash(folder.path()).path()).await, expected);
    }
    fill(&mut probe, 300..301).await;
    assert_eq!(
        contents(crash(folder.path()).path()).await.last,
        Some((1, 300))
    );
}
