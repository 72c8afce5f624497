//! Asks the processor for memory that will be needed soon.
//!
//! A frame goes to hundreds of subscribers, and what each has (its connection, its keys, its numbers) lies in a place
//! of its own. Fan-out names them two subscribers ahead, or it would wait for memory at each.

/// Bytes that the processor fetches at once.
const LINE: usize = 64;
/// More of a value is not fetched.
const BYTES_MAX: usize = 1280;

/// Begins to fetch a value, without waiting for it. Changes nothing.
#[inline]
pub(crate) fn fetch<T: ?Sized>(value: &T) {
    lines(value).for_each(line);
}

/// An address in each cache line of a value. A value that begins within a line may end in one more.
#[inline]
fn lines<T: ?Sized>(value: &T) -> impl Iterator<Item = *const u8> {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let len = size_of_val(value).min(BYTES_MAX);
    let last = len.checked_sub(1).filter(|_| len > align_of_val(value));
    let offsets = (0..len).step_by(LINE).chain(last);
    offsets.map(move |offset| start.wrapping_add(offset))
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_line_of_a_value_is_named_wherever_it_begins() {
        let memory = [0_u8; 4 * LINE];
        for (start, len) in
            (0..LINE).flat_map(|start| [1, 2, 28, 64, 65, 150].map(|len| (start, len)))
        {
            let value = &memory[start..start + len];
            let of_bytes = value
                .iter()
                .map(|byte| std::ptr::from_ref(byte).addr() / LINE);
            let named: BTreeSet<_> = lines(value).map(|address| address.addr() / LINE).collect();
            assert_eq!(named, of_bytes.collect(), "{len} bytes from {start}");
        }
    }
}
