//! File system access, either real or simulated in memory.
//!
//! All file I/O of the store uses this module, except sled's own. Without the `simulation` feature
//! it is a thin wrapper around `std::fs`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::fd_reserve::with_fd_reserve;
#[cfg(feature = "simulation")]
use crate::simulation::{SimulatedDisk, SimulatedFile};

/// A real or simulated file system.
#[derive(Clone, Debug)]
pub(crate) enum Disk {
    /// The operating system's file system.
    System,
    /// An in-memory file system that simulates power loss.
    #[cfg(feature = "simulation")]
    Simulated(SimulatedDisk),
}

/// An open file on the real or simulated file system.
#[derive(Debug)]
pub(crate) enum DiskFile {
    System(File),
    #[cfg(feature = "simulation")]
    Simulated(SimulatedFile),
}

impl Disk {
    /// Returns whether the disk is simulated. Simulated I/O uses virtual time and must stay on the
    /// caller's thread.
    pub(crate) fn is_simulated(&self) -> bool {
        match self {
            Self::System => false,
            #[cfg(feature = "simulation")]
            Self::Simulated(_) => true,
        }
    }

    pub(crate) fn exists(&self, path: &Path) -> bool {
        match self {
            Self::System => path.exists(),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.exists(path),
        }
    }

    /// Creates a directory and its missing parents.
    pub(crate) fn create_folder(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::System => fs::create_dir_all(path),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.create_folder(path),
        }
    }

    /// Removes a directory recursively.
    pub(crate) fn remove_folder(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::System => fs::remove_dir_all(path),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.remove(path),
        }
    }

    pub(crate) fn remove_file(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::System => fs::remove_file(path),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.remove(path),
        }
    }

    /// Renames a file or directory within its parent directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self {
            Self::System => fs::rename(from, to),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.rename(from, to),
        }
    }

    /// Returns the full paths of a directory's entries.
    pub(crate) fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        match self {
            Self::System => with_fd_reserve(|| fs::read_dir(path))?
                .map(|entry| Ok(entry?.path()))
                .collect(),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.list(path),
        }
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self {
            Self::System => with_fd_reserve(|| fs::read(path)),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.read(path),
        }
    }

    /// Creates an empty file, replacing any existing one.
    pub(crate) fn create(&self, path: &Path) -> io::Result<DiskFile> {
        match self {
            Self::System => with_fd_reserve(|| File::create(path)).map(DiskFile::System),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.create(path).map(DiskFile::Simulated),
        }
    }

    /// Opens an existing file for writing, without truncating it.
    pub(crate) fn open_to_write(&self, path: &Path) -> io::Result<DiskFile> {
        match self {
            Self::System => {
                with_fd_reserve(|| File::options().write(true).open(path)).map(DiskFile::System)
            }
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.open(path).map(DiskFile::Simulated),
        }
    }

    pub(crate) fn open_to_read(&self, path: &Path) -> io::Result<DiskFile> {
        match self {
            Self::System => with_fd_reserve(|| File::open(path)).map(DiskFile::System),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.open(path).map(DiskFile::Simulated),
        }
    }

    /// Syncs a directory, which makes its entries durable.
    pub(crate) fn sync_folder(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::System => with_fd_reserve(|| File::open(path))?.sync_all(),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.sync_folder(path),
        }
    }
}

impl DiskFile {
    pub(crate) fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Self::System(file) => file.write_all_at(bytes, offset),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.write_at(bytes, offset),
        }
    }

    pub(crate) fn set_len(&self, length: u64) -> io::Result<()> {
        match self {
            Self::System(file) => file.set_len(length),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.set_length(length),
        }
    }

    /// Syncs the file's data (fdatasync).
    pub(crate) fn sync_data(&self) -> io::Result<()> {
        match self {
            Self::System(file) => file.sync_data(),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.sync(),
        }
    }

    /// Syncs the file's data and metadata (fsync), but not its directory entry.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        match self {
            Self::System(file) => file.sync_all(),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.sync(),
        }
    }
}

impl Read for DiskFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::System(file) => file.read(buffer),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.read(buffer),
        }
    }
}

impl Write for DiskFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::System(file) => file.write(bytes),
            #[cfg(feature = "simulation")]
            Self::Simulated(file) => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
