//! Deterministic randomness and time, by overriding libc's `getrandom` and `clock_gettime`.
//!
//! Hash maps, tokio's `select!` and dependencies get randomness and time from libc, bypassing the
//! runtime. After [`begin`], the overrides use the seed and the virtual clock instead of the
//! kernel. Each process runs one simulation, so runs share no state.

#![expect(unsafe_code, reason = "overrides libc functions")]
#![cfg_attr(
    target_os = "linux",
    expect(unreachable_pub, reason = "exported to the linker")
)]
#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "the overrides need Linux")
)]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

#[cfg(not(target_os = "linux"))]
use libc::clock_gettime;

/// Wall clock at the start of every simulation: 1 January 2027.
const EPOCH_SECS: i64 = 1_798_761_600;
/// Initial monotonic time, large enough that subtracting a duration cannot underflow.
const UPTIME_SECS: i64 = 1_000_000;

static SIMULATED: AtomicBool = AtomicBool::new(false);
static RANDOM: AtomicU64 = AtomicU64::new(0);
static ELAPSED_NS: AtomicU64 = AtomicU64::new(0);

/// Switches to randomness from `seed` and to a clock that only [`set_elapsed`] advances.
pub(crate) fn begin(seed: u64) {
    RANDOM.store(seed ^ 0x5eed_0f0f_5eed_0f0f, Ordering::Relaxed);
    SIMULATED.store(true, Ordering::Relaxed);
}

/// Sets the virtual time since the start of the simulation.
pub(crate) fn set_elapsed(elapsed: Duration) {
    let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
    ELAPSED_NS.store(nanos, Ordering::Relaxed);
}

/// Kills this process when its parent exits, so that an interrupted run leaves no orphans.
pub(crate) fn end_with_parent() {
    #[cfg(target_os = "linux")]
    // SAFETY: this `prctl` call takes a signal number and accesses no memory.
    unsafe {
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL)
    };
}

/// Limits the CPU time of this process. A busy loop stops the virtual clock, so no simulated
/// timeout would end it.
pub(crate) fn limit_cpu_time(most: Duration) {
    let limit = libc::rlimit {
        rlim_cur: most.as_secs(),
        rlim_max: most.as_secs(),
    };
    // SAFETY: `limit` is a valid `rlimit` for the kernel to read.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limit) };
}

/// Returns the real CPU time of this process.
pub(crate) fn cpu_time() -> Duration {
    kernel_time(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn kernel_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is a valid `timespec` for the kernel to write.
    unsafe { clock_gettime(clock, &raw mut time) };
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), nanos)
}

/// Returns the next SplitMix64 value. The simulation has one thread, so the order is deterministic.
fn draw() -> u64 {
    let state = RANDOM.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    let mut mixed = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Overrides libc's `getrandom`.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(
    buffer: *mut libc::c_void,
    length: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    if !SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the system call has the same contract as this function.
        let written = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return libc::ssize_t::try_from(written).unwrap_or(-1);
    }
    // SAFETY: the caller guarantees that `buffer` holds `length` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&draw().to_le_bytes()[..chunk.len()]);
    }
    libc::ssize_t::try_from(length).unwrap_or(-1)
}

/// Overrides libc's `clock_gettime`.
///
/// # Safety
/// `time` must point to a writable `timespec`.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let start = match clock {
        libc::CLOCK_REALTIME => EPOCH_SECS,
        libc::CLOCK_MONOTONIC => UPTIME_SECS,
        _ => -1,
    };
    if start < 0 || !SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the system call has the same contract as this function.
        let outcome = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return libc::c_int::try_from(outcome).unwrap_or(-1);
    }
    let elapsed = ELAPSED_NS.load(Ordering::Relaxed);
    let seconds = i64::try_from(elapsed / 1_000_000_000).unwrap_or(i64::MAX);
    let nanos = i64::try_from(elapsed % 1_000_000_000).unwrap_or(0);
    // SAFETY: the caller guarantees that `time` points to a `timespec`.
    unsafe {
        (*time).tv_sec = start + seconds;
        (*time).tv_nsec = nanos;
    }
    0
}
