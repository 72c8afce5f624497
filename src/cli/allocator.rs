//! Where the program's memory comes from: small blocks from mimalloc, large ones from the kernel.
//!
//! mimalloc writes the zeros of a large block itself, and an idle process keeps the blocks that it
//! has freed. A mapping of the kernel takes memory only where it is written, and until it is freed.
//! See `docs/adr/2026-12-25-mmap-for-large-allocations.md`.

#![expect(unsafe_code, reason = "an allocator hands out raw memory")]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

use mimalloc::MiMalloc;

/// Bytes from which a block is a mapping of its own. Lower: large changes and snapshot chunks
/// would cost system calls and page faults.
const MAPPED_MIN: usize = 2 << 20;
/// Every mapping is aligned to this at least.
const PAGE: usize = 4096;

/// See the module's documentation.
pub(crate) struct Allocator;

const fn is_mapped(size: usize, align: usize) -> bool {
    size >= MAPPED_MIN && align <= PAGE
}

/// A new mapping, all zeros; null if the kernel has none.
fn map(size: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel chooses the address, so no other memory changes.
    match unsafe { libc::mmap(ptr::null_mut(), size, access, kind, -1, 0) } {
        libc::MAP_FAILED => ptr::null_mut(),
        block => block.cast(),
    }
}

// SAFETY: the layout alone decides where a block comes from, and callers name the same layout to
// free it. All other duties of the caller pass on unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout.size(), layout.align()) {
            unsafe { libc::munmap(block.cast(), layout.size()) };
        } else {
            unsafe { MiMalloc.dealloc(block, layout) };
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !is_mapped(layout.size().max(size), layout.align()) {
            return unsafe { MiMalloc.realloc(block, layout, size) };
        }
        // SAFETY: the caller promises that `size` makes a layout. Both blocks hold what is copied.
        unsafe {
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, layout.size().min(size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

/// mimalloc asks for pages of 2 MB, which count in full from their first byte on. Most of an idle
/// node's memory was unused parts of them. mimalloc's own switch keeps them.
pub(crate) fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        let (yes, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
        // SAFETY: takes plain numbers and changes nothing but how the kernel maps memory.
        unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, yes, unused, unused, unused) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_bytes_when_it_changes_its_source() {
        let mut block = b"flotilla".to_vec();
        for size in [
            MAPPED_MIN - 1,
            MAPPED_MIN,
            3 * MAPPED_MIN + 1,
            MAPPED_MIN,
            9,
        ] {
            block.reserve_exact(size.saturating_sub(block.len()));
            block.resize(size, 7);
            block.shrink_to_fit();
            assert_eq!(&block[..8], b"flotilla");
            assert!(block[8..].iter().all(|byte| *byte == 7));
        }
    }

    #[test]
    fn large_zeros_take_no_memory() {
        use_small_pages();
        let mut zeros = std::hint::black_box(vec![0_u8; MAPPED_MIN]);
        let mut resident = [0; MAPPED_MIN / PAGE];
        // SAFETY: the kernel writes one byte for each page of `zeros`, and there is room for them.
        let failed =
            unsafe { libc::mincore(zeros.as_mut_ptr().cast(), MAPPED_MIN, resident.as_mut_ptr()) };
        assert_eq!(failed, 0);
        assert!(resident.iter().all(|page| page & 1 == 0));
    }
}
