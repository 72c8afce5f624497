//! Asks the processor for memory that will be needed soon.
//!
//! A frame goes to hundreds of subscribers, and what each has (its connection, its keys, its numbers) lies in a place
//! of its own. Fan-out names several at a time, or it would wait for memory at each.

/// Bytes that the processor fetches at once.
const LINE: usize = 64;
/// More of a value is not fetched.
const BYTES_MAX: usize = 1024;

/// Begins to fetch a value, without waiting for it. Changes nothing.
#[inline]
pub(crate) fn fetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    for offset in (0..size_of_val(value).min(BYTES_MAX)).step_by(LINE) {
        line(start.wrapping_add(offset));
    }
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "there is no safe way to name an address")]
fn line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: a hint; it reads nothing and is allowed for any address.
    unsafe { _mm_prefetch(address.cast(), _MM_HINT_T0) }
}

#[cfg(target_arch = "aarch64")]
#[expect(unsafe_code, reason = "there is no safe way to name an address")]
fn line(address: *const u8) {
    // SAFETY: a hint; it reads nothing and is allowed for any address.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const fn line(_: *const u8) {}
