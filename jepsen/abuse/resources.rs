//! Measures resource usage: resident memory of processes and bytes received over TCP.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Interval between memory samples.
const INTERVAL: Duration = Duration::from_millis(100);

/// Samples the resident memory of processes until dropped.
pub(super) struct MemorySampler {
    stop: Arc<AtomicBool>,
    /// Initial and peak resident bytes by pid. Shared by the sampling thread and the testbed.
    seen: Arc<Mutex<BTreeMap<u32, (u64, u64)>>>,
}

impl MemorySampler {
    pub(super) fn of(pids: Vec<u32>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(Mutex::new(BTreeMap::new()));
        let stopped = stop.clone();
        let into = seen.clone();
        std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                for pid in &pids {
                    let Some(bytes) = resident(*pid) else {
                        continue;
                    };
                    let mut into = into.lock().expect("lock is not poisoned");
                    let (_, peak) = into.entry(*pid).or_insert((bytes, bytes));
                    *peak = bytes.max(*peak);
                }
                std::thread::sleep(INTERVAL);
            }
        });
        Self { stop, seen }
    }

    /// Returns the largest memory growth of any process so far, in MB.
    pub(super) fn growth_mb(&self) -> f64 {
        let seen = self.seen.lock().expect("lock is not poisoned");
        let growth = seen.values().map(|(first, peak)| peak - first);
        growth.max().unwrap_or_default() as f64 / 1e6
    }
}

impl Drop for MemorySampler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Resident memory of a process, in bytes.
fn resident(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    let kilobytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Returns the bytes received on all open TCP connections of `address`.
pub(super) fn received_by(address: Ipv4Addr) -> u64 {
    let listing = Command::new("ss")
        .args(["-tinH", "src", &address.to_string()])
        .output()
        .map(|done| String::from_utf8_lossy(&done.stdout).into_owned())
        .unwrap_or_default();
    sum_received(&listing)
}

fn sum_received(listing: &str) -> u64 {
    let counts = listing
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("bytes_received:")?.parse::<u64>().ok());
    counts.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_bytes_are_summed_over_all_tcp_connections() {
        let listing = "ESTAB 0 0 10.79.1.1:4 10.79.0.1:5\n\t cubic bytes_sent:9 bytes_received:7 x\n bytes_received:5";
        assert_eq!(sum_received(listing), 12);
    }

    #[test]
    fn resident_memory_of_this_process_is_readable() {
        assert!(resident(std::process::id()).is_some_and(|bytes| bytes > 1_000_000));
    }
}
