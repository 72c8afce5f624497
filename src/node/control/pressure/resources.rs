//! Reads the limits of this process's cgroups, in version 1 or 2, and the free space of a disk.
//!
//! A limit may be on any ancestor, such as a pod or a systemd slice, and may change at any time.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_control::pressure::Resources;

/// Version 1 shows a limit above this when there is none.
const UNLIMITED: u64 = 1 << 60;

/// Returns what can be read. Blocks.
pub(super) fn read(data_dir: &Path) -> Resources {
    let membership = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let (cores, memory) = read_cgroups(Path::new("/sys/fs/cgroup"), &membership);
    Resources {
        cores,
        memory,
        disk_free: crate::disk::space(data_dir).map(|(_, writable)| writable),
    }
}

/// Returns the lowest CPU quota, and [`Resources::memory`].
///
/// `membership` has lines of the form `id:controllers:path`. The line of version 2 has no controllers.
fn read_cgroups(root: &Path, membership: &str) -> (Option<f64>, Option<(u64, u64)>) {
    let path_of = |controller: &str| {
        membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let is_member = controllers.split(',').any(|one| one == controller);
            is_member.then(|| Path::new(path.trim_start_matches('/')))
        })
    };
    // A container may see its own cgroup as the root, while `membership` has the host's path.
    let ancestors = |controller| {
        let (mount, path) = match path_of(controller) {
            Some(path) => (controller, Some(path)),
            None => ("", path_of("")),
        };
        let paths = path.into_iter().flat_map(Path::ancestors);
        paths.map(move |path| root.join(mount).join(path))
    };
    let quotas = ancestors("cpu").filter_map(|folder| cpu_quota(&folder));
    let memory = ancestors("memory").filter_map(|folder| memory(&folder));
    (
        quotas.reduce(f64::min),
        memory.min_by_key(|(used, limit)| limit.saturating_sub(*used)),
    )
}

/// Returns the CPU time that this process has used.
pub(super) fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.try_into().unwrap_or_default()
}

/// Returns the machine's memory in bytes.
#[expect(unsafe_code, reason = "the standard library has no call for it")]
pub(super) fn physical_memory() -> Option<u64> {
    // SAFETY: the call takes a number.
    let read = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    read(libc::_SC_PHYS_PAGES)?.checked_mul(read(libc::_SC_PAGESIZE)?)
}

/// Returns the quota in cores.
fn cpu_quota(folder: &Path) -> Option<f64> {
    let (quota, period) = match read_to_string(folder.join("cpu.max")) {
        Ok(text) => {
            let (quota, period) = text.trim().split_once(' ')?;
            (quota.parse().ok()?, period.parse().ok()?)
        }
        Err(_) => (
            number(folder.join("cpu.cfs_quota_us"))?,
            number(folder.join("cpu.cfs_period_us"))?,
        ),
    };
    Some(quota as f64 / period as f64)
}

/// Returns the used bytes and the limit. The kernel reclaims cached files and their metadata before it kills.
fn memory(folder: &Path) -> Option<(u64, u64)> {
    let v2 = ["memory.max", "memory.high"]
        .into_iter()
        .filter_map(|name| number(folder.join(name)));
    let (limit, unreclaimable) = match v2.min() {
        Some(limit) => (
            limit,
            &[
                "anon",
                "shmem",
                "sock",
                "kernel_stack",
                "pagetables",
                "slab_unreclaimable",
            ][..],
        ),
        None => (
            number(folder.join("memory.limit_in_bytes"))?,
            &["total_rss", "total_shmem"][..],
        ),
    };
    let limit = Some(limit).filter(|limit| *limit < UNLIMITED)?;
    let statistics = read_to_string(folder.join("memory.stat")).ok()?;
    Some((
        unreclaimable
            .iter()
            .filter_map(|name| field(&statistics, name))
            .sum(),
        limit,
    ))
}

/// Returns `None` for a missing file, and for `max` or -1, which mean no limit.
fn number(path: PathBuf) -> Option<u64> {
    read_to_string(path).ok()?.trim().parse().ok()
}

fn field(statistics: &str, name: &str) -> Option<u64> {
    let mut lines = statistics.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_any_ancestor_counts_in_both_versions() {
        let v1 = [
            ("cpu/pod/box/cpu.cfs_quota_us", "-1\n"),
            ("cpu/pod/cpu.cfs_quota_us", "50000\n"),
            ("cpu/pod/cpu.cfs_period_us", "100000\n"),
            (
                "memory/pod/box/memory.limit_in_bytes",
                "9223372036854771712\n",
            ),
            ("memory/memory.limit_in_bytes", "1000\n"),
            (
                "memory/memory.stat",
                "rss 1\ntotal_cache 500\ntotal_rss 290\ntotal_rss_huge 7\ntotal_shmem 10\n",
            ),
        ];
        let v2 = [
            ("pod/box/cpu.max", "max 100000\n"),
            ("pod/cpu.max", "50000 100000\n"),
            ("cpu.max", "400000 100000\n"),
            ("pod/box/memory.max", "1000\n"),
            ("pod/box/memory.high", "max\n"),
            (
                "pod/box/memory.stat",
                "anon 280\nfile 500\nsock 10\nshmem 10\nanon_thp 7\n",
            ),
            ("pod/memory.max", "5000\n"),
            ("pod/memory.stat", "anon 900\n"),
        ];
        for (membership, files) in [
            ("4:memory:/pod/box\n2:cpu,cpuacct:/pod/box\n0::/\n", &v1[..]),
            ("0::/pod/box\n", &v2),
        ] {
            let root = tempfile::tempdir().expect("a folder");
            assert_eq!(read_cgroups(root.path(), membership), (None, None));
            for (name, text) in files {
                let path = root.path().join(name);
                std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
                std::fs::write(path, text).expect("a file");
            }
            assert_eq!(
                read_cgroups(root.path(), membership),
                (Some(0.5), Some((300, 1000))),
                "{membership}"
            );
        }
    }
}
