//! CPU cache prefetch hints.
//!
//! A frame goes to hundreds of subscribers, whose connections, keys and counters are scattered in
//! memory. Fan-out prefetches two subscribers ahead to avoid a cache miss at each one.

/// Cache line size in bytes.
const CACHE_LINE_BYTES: usize = 64;
/// Maximum number of bytes prefetched per value.
const BYTES_MAX: usize = 1280;

/// Starts loading a value into the CPU cache, without blocking.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(value: &T) {
    cache_lines(value).for_each(prefetch_line);
}

/// Returns an address in each cache line of a value. An unaligned value may span an extra line.
#[inline]
fn cache_lines<T: ?Sized>(value: &T) -> impl Iterator<Item = *const u8> {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let len = size_of_val(value).min(BYTES_MAX);
    let last = if len > align_of_val(value) {
        len.checked_sub(1)
    } else {
        None
    };
    let offsets = (0..len).step_by(CACHE_LINE_BYTES).chain(last);
    offsets.map(move |offset| start.wrapping_add(offset))
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "prefetching has no safe API")]
fn prefetch_line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: a prefetch is only a hint and never faults, whatever the address.
    unsafe { _mm_prefetch(address.cast(), _MM_HINT_T0) }
}

#[cfg(target_arch = "aarch64")]
#[expect(unsafe_code, reason = "prefetching has no safe API")]
fn prefetch_line(address: *const u8) {
    // SAFETY: a prefetch is only a hint and never faults, whatever the address.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const fn prefetch_line(_: *const u8) {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn prefetch_covers_every_cache_line_of_a_value_at_any_alignment() {
        let memory = [0_u8; 4 * CACHE_LINE_BYTES];
        for (start, len) in
            (0..CACHE_LINE_BYTES).flat_map(|start| [1, 2, 28, 64, 65, 150].map(|len| (start, len)))
        {
            let value = &memory[start..start + len];
            let of_bytes = value
                .iter()
                .map(|byte| std::ptr::from_ref(byte).addr() / CACHE_LINE_BYTES);
            let covered: BTreeSet<_> = cache_lines(value)
                .map(|address| address.addr() / CACHE_LINE_BYTES)
                .collect();
            assert_eq!(covered, of_bytes.collect(), "{len} bytes from {start}");
        }
    }
}
