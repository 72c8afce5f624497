//! The global allocator: mimalloc for small blocks, `mmap` for large ones.
//!
//! mimalloc zeroes a large block eagerly, and retains freed blocks while the process is idle. An
//! anonymous mapping uses memory only for written pages, and only until it is freed.
//!
//! With glibc's allocator, a fifth of a commit's CPU time is allocation, because runtime threads
//! free each other's blocks. jemalloc is no faster than mimalloc without tuning.
//!
//! The process disables transparent huge pages, which would more than double an idle node's memory
//! and speed up no commit. `MIMALLOC_ALLOW_THP=1` keeps them. The `runtime-stats` feature of
//! openraft stays off too, because its histogram takes 26 MB.

#![expect(unsafe_code, reason = "an allocator hands out raw memory")]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

#[cfg(target_os = "linux")]
use mimalloc::MiMalloc as SmallBlocks;
// Other systems are for development, and mimalloc would need their headers.
#[cfg(not(target_os = "linux"))]
use std::alloc::System as SmallBlocks;

/// Minimum size of an allocation that uses `mmap`, in bytes. With a lower value, large Raft log
/// entries and Raft snapshot chunks would cost extra system calls and page faults.
const MAPPED_MIN: usize = 2 << 20;
/// Alignment that `mmap` guarantees, in bytes.
const PAGE: usize = 4096;

/// Allocates small blocks with mimalloc and large blocks with `mmap`.
pub(crate) struct Allocator;

const fn is_mapped(size: usize, align: usize) -> bool {
    size >= MAPPED_MIN && align <= PAGE
}

/// Creates a zeroed anonymous mapping. Returns null on failure.
fn map(size: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel chooses the address, so no other memory changes.
    match unsafe { libc::mmap(ptr::null_mut(), size, access, kind, -1, 0) } {
        libc::MAP_FAILED => ptr::null_mut(),
        block => block.cast(),
    }
}

// SAFETY: the layout alone selects mimalloc or `mmap`, and callers free a block with the same
// layout. All other `GlobalAlloc` requirements are forwarded unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        unsafe { SmallBlocks.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_mapped(layout.size(), layout.align()) {
            return map(layout.size());
        }
        unsafe { SmallBlocks.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout.size(), layout.align()) {
            unsafe { libc::munmap(block.cast(), layout.size()) };
        } else {
            unsafe { SmallBlocks.dealloc(block, layout) };
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !is_mapped(layout.size().max(size), layout.align()) {
            return unsafe { SmallBlocks.realloc(block, layout, size) };
        }
        // SAFETY: the caller guarantees that `size` forms a valid layout. The copied length fits
        // both blocks.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn realloc_preserves_contents_across_the_mmap_threshold() {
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
    #[cfg(target_os = "linux")]
    fn transparent_huge_pages_are_off() {
        let status = std::fs::read_to_string("/proc/self/status").expect("procfs is mounted");
        assert!(status.contains("THP_enabled:\t0"), "{status}");
    }

    #[test]
    fn large_zeroed_allocation_uses_no_physical_memory() {
        let mut zeros = std::hint::black_box(vec![0_u8; MAPPED_MIN]);
        let mut resident = [0; MAPPED_MIN / PAGE];
        // SAFETY: `mincore` writes one byte per page of `zeros`, and `resident` has that length.
        let failed =
            unsafe { libc::mincore(zeros.as_mut_ptr().cast(), MAPPED_MIN, resident.as_mut_ptr()) };
        assert_eq!(failed, 0);
        assert!(resident.iter().all(|page| page & 1 == 0));
    }
}
