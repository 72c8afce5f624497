//! A reserve of file descriptors for the store.
//!
//! Client connections can exhaust the process's descriptors. The store then closes a reserved one
//! to open its file, and refills the reserve later.

use std::fs::File;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Number of reserved file descriptors. Saving a Raft snapshot needs two at once: one for the file
/// and one for its directory.
const RESERVED: usize = 8;

/// The errno values on Linux and BSD for the system-wide and per-process descriptor limits.
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;

/// Open files that reserve file descriptors for the store. The list is global, because the
/// descriptor limit applies to the whole process.
static RESERVE: Mutex<Vec<File>> = Mutex::new(Vec::new());

fn lock() -> MutexGuard<'static, Vec<File>> {
    RESERVE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether an error reports that file descriptors are exhausted.
pub(crate) fn are_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Opens placeholder files until `RESERVED` file descriptors are reserved or no more are available.
pub(crate) fn reserve() {
    let mut reserve = lock();
    while reserve.len() < RESERVED {
        match File::open("/dev/null") {
            Ok(file) => reserve.push(file),
            Err(_) => return,
        }
    }
}

/// Calls `open`. If descriptors are exhausted, releases a reserved one and retries.
pub(crate) fn with_fd_reserve<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match open() {
            Err(error) if are_exhausted(&error) => {
                // Another thread may take the released descriptor, so several attempts may be
                // needed.
                if lock().pop().is_none() {
                    return Err(error);
                }
            }
            opened => return opened,
        }
    }
}
