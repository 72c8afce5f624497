//! Detects machine stalls, such as a descheduled virtual machine.
//!
//! One high-priority thread per CPU sleeps briefly and records late wakeups. Nodes have a lower
//! priority, so their own load never counts as a stall.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{UnixSeconds, now};

/// Sleep interval of the stall detection threads. A late wakeup indicates a machine stall.
const SLEEP: Duration = Duration::from_millis(2);
/// A thread that wakes up more than this many seconds late indicates a machine stall.
const TOLERANCE: f64 = 0.004;

type Stalls = Arc<Mutex<Vec<(UnixSeconds, UnixSeconds)>>>;

/// Records when a CPU of the test machine stalls. Dropping the probe stops the recording.
pub(super) struct StallProbe {
    stop: Arc<AtomicBool>,
    /// The stalls detected on each CPU. That CPU's measuring thread appends them, and the testbed
    /// reads them.
    cpus: Vec<Stalls>,
}

impl StallProbe {
    pub(super) fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut cpus = Vec::new();
        for cpu in allowed_cpus() {
            let stalls = Stalls::default();
            cpus.push(stalls.clone());
            let stop = stop.clone();
            std::thread::spawn(move || {
                pin(cpu);
                let mut last = now();
                while !stop.load(Ordering::Relaxed) {
                    std::thread::sleep(SLEEP);
                    let woke = now();
                    if woke - last > SLEEP.as_secs_f64() + TOLERANCE {
                        stalls
                            .lock()
                            .expect("lock is not poisoned")
                            .push((last, woke));
                    }
                    last = woke;
                }
            });
        }
        Self { stop, cpus }
    }

    /// Returns the largest total stall time of any one CPU in `from..to`, in seconds.
    pub(super) fn within(&self, from: UnixSeconds, to: UnixSeconds) -> f64 {
        let of = |stalls: &Stalls| {
            let stalls = stalls.lock().expect("lock is not poisoned");
            overlap(&stalls, from, to)
        };
        self.cpus.iter().map(of).fold(0.0, f64::max)
    }

    /// Returns the longest stall in `from..to`, in seconds.
    pub(super) fn longest(&self, from: UnixSeconds, to: UnixSeconds) -> f64 {
        let stalls = self.cpus.iter().flat_map(|stalls| {
            let stalls = stalls.lock().expect("lock is not poisoned");
            stalls.clone()
        });
        stalls
            .filter(|(begin, end)| *begin >= from && *end <= to)
            .map(|(begin, end)| end - begin)
            .fold(0.0, f64::max)
    }
}

impl Drop for StallProbe {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn overlap(stalls: &[(UnixSeconds, UnixSeconds)], from: UnixSeconds, to: UnixSeconds) -> f64 {
    stalls
        .iter()
        .map(|(begin, end)| (end.min(to) - begin.max(from)).max(0.0))
        .sum()
}

/// Returns the CPUs in this process's affinity mask.
#[expect(unsafe_code, reason = "affinity has no safe wrapper")]
fn allowed_cpus() -> Vec<usize> {
    // SAFETY: all zeroes is an empty set, and the pointer is to a set of the size given.
    let set = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set);
        set
    };
    let bits = usize::try_from(libc::CPU_SETSIZE).unwrap_or(0);
    // SAFETY: each index is below `CPU_SETSIZE`.
    (0..bits)
        .filter(|bit| unsafe { libc::CPU_ISSET(*bit, &set) })
        .collect()
}

/// Pins the calling thread to one CPU.
#[expect(unsafe_code, reason = "affinity has no safe wrapper")]
fn pin(cpu: usize) {
    // SAFETY: all zeroes is an empty CPU set, `cpu` is below `CPU_SETSIZE`, and the size argument
    // matches the set.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const set);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_machine_pauses_count_only_where_they_overlap_the_measured_interval() {
        let stalls = [(1.0, 2.0), (3.0, 3.5), (9.0, 10.0)];
        assert!((overlap(&stalls, 1.5, 4.0) - 1.0).abs() < 1e-9);
        assert!(overlap(&stalls, 4.0, 8.0) < 1e-9);
    }
}
