//! Tests of snapshot retries when file descriptors are exhausted or the directory is missing.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use super::support::open_probe;
use crate::Storage;
use crate::fd_reserve::with_fd_reserve;

/// Environment variable that marks the child process with the low descriptor limit.
const IS_CHILD: &str = "FLOTILLA_FEW_HANDLES";

fn open_null() -> std::io::Result<File> {
    File::open("/dev/null")
}

/// Runs in a child process, because the descriptor limit applies to the whole process.
#[test]
fn raft_snapshot_is_saved_even_when_the_process_is_at_its_file_descriptor_limit() {
    if std::env::var_os(IS_CHILD).is_some() {
        return save_without_descriptors();
    }
    let program = std::env::current_exe().expect("this program");
    let ended = Command::new("sh")
        .args(["-c", "ulimit -n 64 && exec \"$0\" \"$@\""])
        .arg(program)
        .args(["--exact", "--test-threads", "1"])
        .arg("tests::fd_reserve::raft_snapshot_is_saved_even_when_the_process_is_at_its_file_descriptor_limit")
        .env(IS_CHILD, "1")
        .output()
        .expect("it runs");
    let output = String::from_utf8_lossy(&ended.stdout);
    assert!(
        ended.status.success() && output.contains("1 passed"),
        "{output}"
    );
}

fn save_without_descriptors() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, probe) = open_probe(folder.path());
    let mut held = Vec::new();
    while let Ok(file) = open_null() {
        held.push(file);
    }
    let saved = probe.snapshots().save(b"one", b"with the reserve");
    saved.expect("the reserve suffices");
    assert_eq!(storage.health().retries, 0);

    // Exhaust the reserved descriptors too.
    while let Ok(file) = with_fd_reserve(open_null) {
        held.push(file);
    }
    let snapshots = probe.snapshots().clone();
    let saving = std::thread::spawn(move || snapshots.save(b"two", b"later"));
    until_retried(&storage);
    assert!(!saving.is_finished(), "there are no handles");
    drop(held);
    let saved = saving.join().expect("no panic");
    saved.expect("there are handles again");
    let current = probe.snapshots().load().expect("readable");
    assert_eq!(current.expect("a snapshot").meta, b"two");
    assert_eq!(storage.health().failure, None);
}

/// Waits until a Raft snapshot save has failed at least once.
fn until_retried(storage: &Storage) {
    while storage.health().retries == 0 {
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn snapshot_save_retries_after_an_io_error() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, probe) = open_probe(folder.path());
    let there = folder.path().join("snapshots");
    let away = folder.path().join("away");
    std::fs::rename(&there, &away).expect("a new name");
    let snapshots = probe.snapshots().clone();
    let saving = std::thread::spawn(move || snapshots.save(b"one", b"later"));
    until_retried(&storage);
    std::fs::rename(&away, &there).expect("its old name");
    saving.join().expect("no panic").expect("saved");
    assert_eq!(storage.health().failure, None);
}

#[test]
fn raft_snapshot_write_that_is_being_retried_fails_when_the_store_is_closed() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (storage, probe) = open_probe(folder.path());
    std::fs::remove_dir(folder.path().join("snapshots")).expect("an empty folder");
    let snapshots = probe.snapshots().clone();
    let saving = std::thread::spawn(move || snapshots.save(b"one", b"never"));
    until_retried(&storage);
    storage.close();
    assert!(saving.join().expect("no panic").is_err());
}
