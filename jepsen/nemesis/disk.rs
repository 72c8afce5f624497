//! Disk faults: power loss, torn writes, bit flips, I/O errors, and full or slow disks.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use testkit::cluster::wait;

use super::{FaultClass, Injected, Undo};
use crate::net::Host;
use crate::net::emulator::Rng;
use crate::net::impairment::{Impairment, between};
use crate::run::world::World;
use crate::shim::{Field, Page};

/// Checks that this machine can simulate power loss on a disk.
///
/// # Errors
///
/// Returns a description of the missing prerequisite.
pub(crate) fn available() -> Result<(), String> {
    testkit::disk::available()
}

/// Simulates a simultaneous power loss. Cuts the network first so that no packet escapes, then
/// drops unsynced data, then kills the processes.
pub(super) fn power(world: &mut World, hit: &[u64]) -> Result<Injected> {
    let hosts: Vec<Host> = hit.iter().map(|id| Host::node(*id)).collect();
    let all = world.hosts();
    let partition = world.control.impair(between(&hosts, &all), Impairment::CUT);
    for id in hit {
        world.cut_power(*id)?;
    }
    for id in hit {
        world.kill(*id)?;
    }
    let mut injected =
        Injected::of(hit.to_vec(), format!("{hit:?} without power")).with_guard(partition);
    injected.stopped.extend(hit);
    injected.unpowered.extend(hit);
    Ok(injected)
}

/// Injects a torn write: only some sectors of the node's next write are stored, and the node is
/// killed.
pub(super) fn torn_tail(world: &mut World, target: u64, rng: &mut Rng) -> Result<Injected> {
    let page = world.page(target)?;
    page.set(Field::WriteTorn, 1)?;
    let torn = FieldGuard(page, Field::WriteTorn);
    wait(Duration::from_secs(5), "a write is torn", || {
        Ok(!world.is_running(target))
    })?;
    world.kill(target)?;
    let _ = rng.next();
    let mut injected =
        Injected::of(vec![target], format!("{target}: the last write is torn")).with_guard(torn);
    injected.stopped.push(target);
    Ok(injected)
}

/// Kills a node and flips one bit in its data directory.
pub(super) fn flipped_bit(world: &mut World, target: u64, rng: &mut Rng) -> Result<Injected> {
    world.kill(target)?;
    let mut files = Vec::new();
    files_below(&world.data(target), &mut files)?;
    // Try random files until one has a non-zero byte to corrupt.
    for _ in 0..200 {
        let file = rng.pick(&files).clone();
        if let Some(at) = flip(&file, rng)? {
            let name = file
                .strip_prefix(world.data(target))
                .unwrap_or(&file)
                .display();
            let description = format!("{target}: a bit of {name} flipped at {at}");
            let mut injected = Injected::of(vec![target], description);
            injected.undo.push(Undo::StartOrReplace(target));
            return Ok(injected);
        }
    }
    world.start(target)?;
    bail!("node {target} has written nothing yet")
}

/// Flips a bit in a random non-zero byte and returns its offset. Zero bytes may be unused space.
fn flip(path: &Path, rng: &mut Rng) -> Result<Option<u64>> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    if length == 0 {
        return Ok(None);
    }
    for _ in 0..64 {
        let at = rng.below(length);
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        if byte[0] != 0 {
            byte[0] ^= 1 << rng.below(8);
            file.write_all_at(&byte, at)?;
            file.sync_all()?;
            return Ok(Some(at));
        }
    }
    Ok(None)
}

fn files_below(folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        // Skip the identity and lock files, which are written only at node creation and hold no
        // Raft data.
        let is_identity = path
            .file_name()
            .is_some_and(|name| name == "identity" || name == "lock");
        if path.is_dir() {
            files_below(&path, files)?;
        } else if !is_identity {
            files.push(path);
        }
    }
    Ok(())
}

/// Ends an injected disk fault on drop, by clearing its setting in the `LD_PRELOAD` shim.
struct FieldGuard(Arc<Page>, Field);

impl Drop for FieldGuard {
    fn drop(&mut self) {
        let _ = self.0.set(self.1, 0);
    }
}

/// Makes writes or syncs fail or slow down. The node must recover from I/O errors without a restart.
pub(super) fn failing(world: &World, target: u64, class: FaultClass) -> Result<Injected> {
    let page = world.page(target)?;
    let (field, value, description) = match class {
        FaultClass::WriteError => (Field::WriteEioPpm, 200_000, "a fifth of the writes fails"),
        FaultClass::SyncError => (Field::SyncEioPpm, 500_000, "half of the syncs fails"),
        FaultClass::SlowDisk => (Field::SyncDelayUs, 80_000, "80 ms more for each sync"),
        FaultClass::StalledDisk => (Field::SyncDelayUs, 600_000_000, "no sync returns"),
        other => bail!("{} is not a disk fault", other.name()),
    };
    page.set(field, value)?;
    let mut injected = Injected::of(vec![target], format!("{target}: {description}"))
        .with_guard(FieldGuard(page, field));
    if matches!(class, FaultClass::WriteError | FaultClass::SyncError) {
        injected.undo.push(Undo::ExpectRunning(target));
    }
    Ok(injected)
}

/// A file that fills the disk, deleted on drop.
struct Filler(PathBuf);

impl Drop for Filler {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Fills the node's disk.
pub(super) fn full(world: &World, target: u64) -> Result<Injected> {
    let path = world.disk(target)?.join("filler");
    let mut file = File::create(&path)?;
    let filler = Filler(path);
    // Allocate ever smaller extents until no 4 KiB block is free.
    let mut step: libc::off_t = 64 << 20;
    let mut length: libc::off_t = 0;
    while step >= 4096 {
        if allocate(&file, length, step) {
            length += step;
        } else {
            step /= 2;
        }
    }
    let _ = std::io::Write::write_all(&mut file, &[0; 4096]);
    let description = format!(
        "{target}: the disk is full ({} MiB of filler)",
        length >> 20
    );
    // Also inject ENOSPC through the `LD_PRELOAD` shim, because writes to the preallocated journal
    // succeed on a full disk.
    let page = world.page(target)?;
    page.set(Field::WriteEnospc, 1)?;
    let mut injected = Injected::of(vec![target], description)
        .with_guard(FieldGuard(page, Field::WriteEnospc))
        .with_guard(filler);
    injected.undo.push(Undo::ExpectRunning(target));
    Ok(injected)
}

#[expect(unsafe_code, reason = "fallocate has no safe wrapper")]
fn allocate(file: &File, from: libc::off_t, length: libc::off_t) -> bool {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open during the call.
    unsafe { libc::fallocate(file.as_raw_fd(), 0, from, length) == 0 }
}
