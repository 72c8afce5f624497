//! Reads the CPU time of a process from `/proc`, and raises the limit of open files.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Resource, getrlimit, setrlimit};

/// Returns the CPU time of each thread of a process, in nanoseconds.
///
/// # Errors
/// Fails if the process has exited.
pub fn cpu_ns(process: u32) -> Result<HashMap<String, u64>> {
    let mut threads = HashMap::new();
    for task in fs::read_dir(format!("/proc/{process}/task"))? {
        let task = task?;
        let text = fs::read_to_string(task.path().join("schedstat"))?;
        let ns = text.split(' ').next().context("schedstat")?.parse()?;
        threads.insert(task.file_name().to_string_lossy().into_owned(), ns);
    }
    Ok(threads)
}

/// Returns the total CPU time of a process's live threads.
///
/// # Errors
/// Fails if the process has exited.
pub fn cpu_time(process: u32) -> Result<Duration> {
    Ok(Duration::from_nanos(cpu_ns(process)?.values().sum()))
}

/// Raises this process's limit of open files to the hard limit, if the system allows it.
pub fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    let _ = setrlimit(Resource::Nofile, limit);
}
