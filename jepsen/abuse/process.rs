//! Sets the scheduling priority and the open file limit of this process.

use anyhow::{Result, bail};

/// Niceness of the harness's scheduler autogroup (sched(7)). It gives the test priority over other
/// processes.
const GROUP_NICENESS: &str = "-15";

/// Gives this process and its children priority over the rest of the machine.
///
/// The kernel divides CPU time between sessions first, and by niceness only within a session
/// (sched(7), "The autogroup feature"). The run therefore starts its own session.
#[expect(unsafe_code, reason = "sessions have no safe wrapper")]
pub(super) fn raise_priority() {
    // SAFETY: the call has no arguments and touches no memory.
    let session = unsafe { libc::setsid() };
    if session > 0 {
        // Ignore errors: a kernel without this file has no autogroups, so process niceness is
        // enough.
        let _ = std::fs::write("/proc/self/autogroup", GROUP_NICENESS);
    }
}

/// Sets the soft open file limit of this process and its children, capped at the hard limit.
#[expect(unsafe_code, reason = "resource limits have no safe wrapper")]
pub(super) fn limit_files(wanted: u64) -> Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both pointers refer to `limit`, which outlives the calls.
    let failed = unsafe {
        let failed = libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = wanted.min(limit.rlim_max);
        failed | libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit)
    };
    if failed != 0 {
        bail!("cannot set the open file limit");
    }
    Ok(())
}
