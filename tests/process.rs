//! What the kernel has counted for a process.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// CPU time of each thread of a process, nanoseconds.
///
/// # Errors
/// The process has ended.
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

/// CPU time of all its present threads.
///
/// # Errors
/// The process has ended.
pub fn processor_time(process: u32) -> Result<Duration> {
    Ok(Duration::from_nanos(cpu_ns(process)?.values().sum()))
}
