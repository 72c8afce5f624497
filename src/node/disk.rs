//! Reads the size and the free space of a file system.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use flotilla_signal::api::egress::recording::Disk;

/// Returns the space at `path`, and the bytes that this process can still write. `None` if that does not exist, or its file system reports no size. Blocks.
#[expect(unsafe_code, reason = "the standard library has no call for it")]
pub(crate) fn space(path: &Path) -> Option<(Disk, u64)> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: the struct has only integers, and both pointers outlive the call.
    let disk = unsafe {
        let mut disk: libc::statvfs = std::mem::zeroed();
        (libc::statvfs(path.as_ptr(), &raw mut disk) == 0).then_some(disk)?
    };
    // Root may usually use the reserved blocks. Recordings leave them alone.
    // SAFETY: the call takes no arguments.
    let writable = if unsafe { libc::geteuid() } == 0 {
        disk.f_bfree
    } else {
        disk.f_bavail
    };
    let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(disk.f_frsize)).ok();
    let space = Disk {
        free: bytes(disk.f_bavail)?,
        size: bytes(disk.f_blocks)?,
    };
    (disk.f_blocks > 0).then_some((space, bytes(writable)?))
}
