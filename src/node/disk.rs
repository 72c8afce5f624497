//! Reads the size and the free space of a file system.

use std::path::Path;

use flotilla_signal::api::egress::recording::Disk;

/// Returns the space of the disk that has `path`, or would have it. Blocks.
pub(crate) fn space_for(path: &Path) -> Option<Disk> {
    Some(space(path.ancestors().find(|path| path.exists())?)?.0)
}

/// Returns the space at `path`, and the bytes that this process can still write. `None` if that does not exist, or its file system reports no size. Blocks.
pub(crate) fn space(path: &Path) -> Option<(Disk, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    // Root may usually use the reserved blocks. Recordings leave them alone.
    let writable = if rustix::process::geteuid().is_root() {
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
