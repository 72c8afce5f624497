//! A disk with simulated power cuts: ext4 on a loop device.
//!
//! The ioctl `EXT4_IOC_SHUTDOWN` with the flag "no log flush" stops the file system at once. Data
//! in the page cache or in the running journal transaction never reaches the image. Needs root,
//! loop devices and `mkfs.ext4`. Dropping a disk unmounts it and removes its image.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};

/// Size of the disk image in bytes, enough for all test runs that reuse one disk.
const SIZE: u64 = 768 * 1024 * 1024;

/// The ioctl that shuts down an ext4 file system: `_IOR('X', 125, __u32)` in the kernel's header.
const EXT4_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587D;

/// Flag for `EXT4_IOC_SHUTDOWN` that flushes neither the journal nor the data.
const NO_LOG_FLUSH: u32 = 2;

/// Checks that this machine can mount ext4 loop devices.
///
/// # Errors
/// Names the missing prerequisite.
pub fn available() -> Result<(), String> {
    #[expect(unsafe_code, reason = "geteuid takes nothing and cannot fail")]
    let user = unsafe { libc::geteuid() };
    if user != 0 {
        return Err(format!("it needs root to mount (this is user {user})"));
    }
    if !Path::new("/dev/loop-control").exists() && !Path::new("/dev/loop0").exists() {
        return Err("there are no loop devices (/dev/loop-control, /dev/loop0)".into());
    }
    for program in ["mkfs.ext4", "mount", "umount"] {
        if Command::new(program).arg("-V").output().is_err() {
            return Err(format!(
                "the program `{program}` is missing (e2fsprogs, mount)"
            ));
        }
    }
    let probe = tempfile::tempdir().map_err(|error| format!("no temporary folder: {error}"))?;
    match Disk::create(probe.path()) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("an ext4 loop mount does not work: {error:#}")),
    }
}

/// A mounted disk. All I/O fails between [`Disk::cut_power`] and [`Disk::remount`].
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    point: PathBuf,
    mounted: bool,
}

impl Disk {
    /// Creates and mounts an empty disk in `folder`, replacing any previous image.
    ///
    /// # Errors
    /// Fails if the image cannot be created or mounted. Mounting requires root.
    pub fn create(folder: &Path) -> anyhow::Result<Self> {
        let image = folder.join("disk.ext4");
        let point = folder.join("mounted");
        fs::create_dir_all(&point).context("cannot make the mount point")?;
        let file = File::create(&image).context("cannot make the image")?;
        file.set_len(SIZE).context("cannot size the image")?;
        drop(file);
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .arg(&image))?;
        let mut disk = Self {
            image,
            point,
            mounted: false,
        };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the folder at which the disk is mounted.
    #[must_use]
    pub fn mount_point(&self) -> &Path {
        &self.point
    }

    /// Simulates a power cut: unsynced data is lost, and all further I/O fails.
    ///
    /// # Errors
    /// Fails if the kernel rejects the ioctl.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        let root = File::open(&self.point).context("cannot open the mounted disk")?;
        let flags = NO_LOG_FLUSH;
        #[expect(unsafe_code, reason = "an ioctl without a safe wrapper")]
        // SAFETY: the descriptor is open during the call and the kernel reads one u32.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const flags) };
        if result != 0 {
            bail!(
                "the shutdown ioctl failed: {}",
                std::io::Error::last_os_error()
            );
        }
        Ok(())
    }

    /// Unmounts and mounts the disk, as a reboot would.
    ///
    /// # Errors
    /// Fails if the disk stays busy for five seconds or cannot be mounted.
    pub fn remount(&mut self) -> anyhow::Result<()> {
        self.unmount()?;
        self.mount()
    }

    fn mount(&mut self) -> anyhow::Result<()> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(&self.image)
            .arg(&self.point))?;
        self.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> anyhow::Result<()> {
        let mut tries = 0;
        while let Err(error) = run(Command::new("umount").arg(&self.point)) {
            tries += 1;
            if tries == 100 {
                return Err(error);
            }
            // Wait and retry the unmount, because a killed process's files can stay open briefly
            // after it has been reaped.
            std::thread::sleep(Duration::from_millis(50));
        }
        self.mounted = false;
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted && self.unmount().is_err() {
            // Fall back to a lazy unmount, so that no mount outlives the test.
            run(Command::new("umount").arg("-l").arg(&self.point)).ok();
        }
    }
}

/// Disks whose remounts are visible in other mount namespaces.
///
/// `ip netns exec` gives each process its own mount namespace. Without mount propagation, the
/// process would still see the old mount after a [`Disk::remount`].
#[derive(Debug)]
pub struct DiskSet {
    disks: Vec<Disk>,
    folder: tempfile::TempDir,
}

impl DiskSet {
    /// Creates and mounts `count` disks. Call this before starting the processes that use the
    /// disks.
    ///
    /// # Errors
    /// Fails if a disk cannot be created or mounted. Mounting requires root.
    pub fn new(count: usize) -> anyhow::Result<Self> {
        let folder = tempfile::TempDir::with_prefix("flotilla-disks-")?;
        // Make the folder a shared mount, so that remounts under it propagate to the child
        // processes' mount namespaces.
        run(Command::new("mount")
            .arg("--bind")
            .args([folder.path(), folder.path()]))?;
        let mut rack = Self {
            disks: Vec::new(),
            folder,
        };
        run(Command::new("mount")
            .args(["--make-private", "--make-shared"])
            .arg(rack.folder.path()))?;
        for number in 1..=count {
            let place = rack.folder.path().join(number.to_string());
            fs::create_dir_all(&place)?;
            rack.disks.push(Disk::create(&place)?);
        }
        Ok(rack)
    }

    /// Returns the disks in creation order.
    pub fn disks(&mut self) -> &mut [Disk] {
        &mut self.disks
    }
}

impl Drop for DiskSet {
    fn drop(&mut self) {
        self.disks.clear();
        // Ignore errors: a failed unmount only leaves a temporary folder behind.
        run(Command::new("umount").arg(self.folder.path())).ok();
    }
}

/// Replaces the folder `to` with a copy of `from`. If `from` does not exist, `to` is removed and
/// nothing is copied.
///
/// # Errors
/// Fails if the removal or the copy fails.
pub fn copy_folder(from: &Path, to: &Path) -> anyhow::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to).context("cannot remove an old copy")?;
    }
    if !from.exists() {
        return Ok(());
    }
    fs::create_dir_all(to).context("cannot make the copy")?;
    run(Command::new("cp").args(["-a", "-T"]).arg(from).arg(to))
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("{command:?} failed: {}", errors.trim());
    }
    Ok(())
}
