//! Priorities of threads. Media threads run before the others, as far as the system allows.
//!
//! A packet takes microseconds to forward, but a thread that wakes for it waits until the threads that
//! run have used up their turns. With a client that floods the node, that was up to 100 ms.

/// How far a media thread's niceness is below that of the process. Each step is worth a quarter more
/// processor time when processors are scarce. Higher: consensus gets less of it.
#[cfg(target_os = "linux")]
const NICER: i32 = 5;
/// Turn that a media thread asks for, in nanoseconds: from Linux 6.12 on, threads with short turns go
/// first. The kernel's least.
#[cfg(target_os = "linux")]
const TURN_NS: u64 = 100_000;

/// The niceness of the calling thread.
#[expect(unsafe_code, reason = "priorities are not in the standard library")]
pub fn niceness() -> i32 {
    // SAFETY: the call takes numbers only. On Linux, 0 means the calling thread.
    unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
}

/// Sets the niceness of the calling thread. Where that fails, the thread works as any other.
#[expect(unsafe_code, reason = "priorities are not in the standard library")]
pub fn set_niceness(niceness: i32) {
    // SAFETY: the call takes numbers only. On Linux, 0 means the calling thread.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, niceness);
    }
}

/// Puts the calling thread before the others. A lower niceness needs root, `CAP_SYS_NICE` or
/// `LimitNICE`; a short turn needs nothing.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library has no call for it")]
pub fn put_first() {
    let niceness = niceness();
    let set = |sched_nice: i32| {
        let wanted = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_OTHER as u32,
            sched_flags: 0,
            sched_nice,
            sched_priority: 0,
            sched_runtime: TURN_NS,
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: the pointer is to a struct that lives across the call and has the size that it says.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const wanted, 0) == 0 }
    };
    if !set((niceness - NICER).max(-20)) && !set(niceness) {
        tracing::debug!("the system does not let media threads go first");
    }
}

#[cfg(not(target_os = "linux"))]
pub fn put_first() {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_the_calling_thread_goes_first() {
        let others = niceness();
        let own = std::thread::spawn(|| {
            put_first();
            niceness()
        });
        let own = own.join().expect("no panic");
        // Without the right to a lower niceness it stays as it was.
        assert!([others, (others - NICER).max(-20)].contains(&own), "{own}");
        assert_eq!(niceness(), others);
    }
}
