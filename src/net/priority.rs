//! Thread priorities. Media threads are scheduled first, as far as the OS allows.
//!
//! Forwarding a packet takes microseconds, but a woken thread may wait for other threads' time
//! slices. Under a client flood, that wait reached 100 ms.

/// Amount by which a media thread lowers its nice value. Each step gives it about 25% more CPU
/// under contention. With five steps, Raft got too little of a small CPU quota, and leases expired.
#[cfg(target_os = "linux")]
const NICENESS_BOOST: i32 = 3;
/// Time slice of a media thread, in nanoseconds; the kernel's minimum. Since Linux 6.12, threads
/// with shorter slices are scheduled first.
#[cfg(target_os = "linux")]
const TIME_SLICE_NS: u64 = 100_000;

/// The niceness of the calling thread. Linux gives each thread its own.
pub fn niceness() -> i32 {
    rustix::process::getpriority_process(None).unwrap_or(0)
}

/// Sets the niceness of the calling thread. Errors are ignored.
pub fn set_niceness(niceness: i32) {
    let _ = rustix::process::setpriority_process(None, niceness);
}

/// Raises the calling thread's priority. Lowering the niceness needs root, `CAP_SYS_NICE` or
/// `LimitNICE`. Shortening the time slice needs no privilege.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library has no call for it")]
pub fn raise_priority() {
    let niceness = niceness();
    let set = |sched_nice: i32| {
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_OTHER as u32,
            sched_flags: 0,
            sched_nice,
            sched_priority: 0,
            sched_runtime: TIME_SLICE_NS,
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: the struct outlives the call, and its `size` field is correct.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) == 0 }
    };
    if !set((niceness - NICENESS_BOOST).max(-20)) && !set(niceness) {
        tracing::debug!("cannot raise the priority of the media thread");
    }
}

/// Does nothing on this platform.
#[cfg(not(target_os = "linux"))]
pub fn raise_priority() {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn raising_priority_affects_only_the_calling_thread() {
        let others = niceness();
        let own = std::thread::spawn(|| {
            raise_priority();
            niceness()
        });
        let own = own.join().expect("no panic");
        // Also accept an unchanged nice value, because the test may lack the privilege to lower it.
        assert!(
            [others, (others - NICENESS_BOOST).max(-20)].contains(&own),
            "{own}"
        );
        assert_eq!(niceness(), others);
    }
}
