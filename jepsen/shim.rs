//! Builds and controls the `LD_PRELOAD` shim that injects clock and disk faults into nodes.
//!
//! `shim/shim.c` is compiled once per run. Each node maps its own control page from a file, so a
//! fault persists across a restart.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// A fault setting in the memory page shared with `shim.c`. Each discriminant is an index into that
/// page and must match the C code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Field {
    /// Offset of the wall clock, in nanoseconds.
    WallOffsetNs = 0,
    /// Drift of the wall clock, in parts per million.
    WallDriftPpm = 1,
    /// Start of the drift, in monotonic nanoseconds.
    WallDriftSinceNs = 2,
    /// Rate of writes that fail with EIO, in parts per million.
    WriteEioPpm = 3,
    /// Rate of syncs that fail with EIO, in parts per million.
    SyncEioPpm = 4,
    /// Delay added to each sync, in microseconds.
    SyncDelayUs = 5,
    /// If 1, writes fail with ENOSPC.
    WriteEnospc = 7,
    /// If 1, the next multi-sector write is torn and the process is killed.
    WriteTorn = 8,
}

/// Index of the shared memory field in which the `LD_PRELOAD` shim counts injected disk faults.
const INJECTED: u64 = 9;

/// The compiled `LD_PRELOAD` fault injection library, and the directory of its per-node control
/// files.
pub(crate) struct Shim {
    library: PathBuf,
    folder: PathBuf,
}

impl Shim {
    /// Compiles the shim into `folder`.
    ///
    /// # Errors
    /// Fails if `cc` is missing or compilation fails.
    pub(crate) fn build(folder: &Path) -> Result<Self> {
        let source = folder.join("shim.c");
        let library = folder.join("shim.so");
        fs::write(&source, include_str!("shim/shim.c"))?;
        let done = Command::new("cc")
            .args(["-std=gnu23", "-shared", "-fPIC", "-O2", "-o"])
            .args([&library, &source])
            .arg("-ldl")
            .output()
            .context("cc, the C compiler")?;
        ensure!(
            done.status.success(),
            "cc: {}",
            String::from_utf8_lossy(&done.stderr)
        );
        Ok(Self {
            library,
            folder: folder.to_owned(),
        })
    }

    /// Creates the shared memory page that controls a node's clock and disk faults. No fault is
    /// set.
    pub(crate) fn page(&self, node: u64) -> Result<Page> {
        let path = self.folder.join(format!("page-{node}"));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        file.set_len(4096)?;
        Ok(Page { file, path })
    }

    /// Returns the environment variables that load the shim. Disk faults affect only files under
    /// `disk`.
    pub(crate) fn environment(&self, page: &Page, disk: &Path) -> Vec<(String, String)> {
        let text = |path: &Path| path.display().to_string();
        vec![
            ("LD_PRELOAD".to_owned(), text(&self.library)),
            ("CHAOS_PAGE".to_owned(), text(&page.path)),
            ("CHAOS_DISK".to_owned(), text(disk)),
        ]
    }
}

/// The shared memory page that controls one node's clock and disk faults.
#[derive(Debug)]
pub(crate) struct Page {
    file: File,
    path: PathBuf,
}

impl Page {
    /// Sets one fault parameter. It takes effect immediately in the running node.
    pub(crate) fn set(&self, field: Field, value: i64) -> Result<()> {
        let at = 8 * field as u64;
        self.file.write_all_at(&value.to_ne_bytes(), at)?;
        Ok(())
    }

    /// Returns the number of I/O operations affected by a fault.
    #[cfg(test)]
    pub(crate) fn injected(&self) -> Result<i64> {
        self.read(INJECTED)
    }

    /// Returns true if no fault is set.
    pub(crate) fn is_fault_free(&self) -> Result<bool> {
        for at in 0..INJECTED {
            if at != Field::WallDriftSinceNs as u64 && self.read(at)? != 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn read(&self, at: u64) -> Result<i64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, at * 8)?;
        Ok(i64::from_ne_bytes(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(shim: &Shim, page: &Page, disk: &Path, script: &str) -> Result<String> {
        let done = Command::new("sh")
            .args(["-c", script])
            .env("TZ", "UTC")
            .envs(shim.environment(page, disk))
            .current_dir(disk)
            .output()?;
        let err = String::from_utf8_lossy(&done.stderr).into_owned();
        Ok(String::from_utf8_lossy(&done.stdout).into_owned() + &err)
    }

    #[test]
    fn shim_shifts_the_wall_clock_of_a_child_process_until_the_offset_is_cleared() -> Result<()> {
        let folder = tempfile::TempDir::new()?;
        let shim = Shim::build(folder.path())?;
        let page = shim.page(1)?;
        let now = || -> Result<i64> {
            Ok(run(&shim, &page, folder.path(), "date +%s")?
                .trim()
                .parse()?)
        };
        let before = now()?;
        page.set(Field::WallOffsetNs, 86_400 * 1_000_000_000)?;
        assert!(!page.is_fault_free()?);
        assert!((86_400..86_430).contains(&(now()? - before)));
        page.set(Field::WallOffsetNs, 0)?;
        assert!(page.is_fault_free()?);
        assert!((0..30).contains(&(now()? - before)));
        Ok(())
    }

    #[test]
    fn injected_torn_write_fault_writes_only_some_sectors_and_then_kills_the_process() -> Result<()>
    {
        let folder = tempfile::TempDir::new()?;
        let shim = Shim::build(folder.path())?;
        let page = shim.page(1)?;
        let file = folder.path().join("torn");
        fs::write(&file, [0; 4096])?;
        page.set(Field::WriteTorn, 1)?;
        let script = "import os\nf = os.open('torn', os.O_RDWR)\nos.pwrite(f, b'1' * 4096, 0)\nprint('alive')";
        let done = Command::new("python3")
            .args(["-c", script])
            .envs(shim.environment(&page, folder.path()))
            .current_dir(folder.path())
            .output()?;
        assert!(!done.status.success() && done.stdout.is_empty());
        let ones = fs::read(&file)?
            .iter()
            .filter(|byte| **byte == b'1')
            .count();
        assert!(
            ones > 0 && ones < 4096 && ones.is_multiple_of(512),
            "{ones}"
        );
        assert!(page.is_fault_free()?);
        Ok(())
    }

    #[test]
    fn disk_faults_affect_only_the_configured_directory() -> Result<()> {
        let folder = tempfile::TempDir::new()?;
        let disk = folder.path().join("disk");
        fs::create_dir_all(&disk)?;
        let shim = Shim::build(folder.path())?;
        let page = shim.page(1)?;
        let script = "echo 1 | dd of=a conv=fsync; echo 1 | dd of=../b conv=fsync";
        assert!(!run(&shim, &page, &disk, script)?.contains("error"));
        page.set(Field::SyncEioPpm, 1_000_000)?;
        let output = run(&shim, &page, &disk, script)?;
        assert_eq!(output.matches("Input/output error").count(), 1, "{output}");
        assert!(page.injected()? >= 1);
        page.set(Field::SyncEioPpm, 0)?;
        page.set(Field::WriteEnospc, 1)?;
        let output = run(&shim, &page, &disk, script)?;
        assert_eq!(output.matches("No space left").count(), 1, "{output}");
        Ok(())
    }
}
