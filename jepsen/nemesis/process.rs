//! Process faults: kill, pause, and CPU or memory starvation.

use std::fs;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use testkit::cluster::wait;
use testkit::process::cpu_time;

use super::Injected;
use crate::net::emulator::Rng;
use crate::run::world::World;

/// Sends SIGKILL to a node. Healing restarts it.
pub(super) fn kill(world: &mut World, target: u64) -> Result<Injected> {
    world.kill(target)?;
    let mut injected = Injected::of(vec![target], format!("{target} killed"));
    injected.stopped.push(target);
    Ok(injected)
}

/// Pauses a node with SIGSTOP until the fault is healed.
pub(super) fn pause(world: &World, target: u64) -> Result<Injected> {
    let pid = world.pid(target).context("the node is not running")?;
    let paused = Paused(PidFd::open(pid)?);
    paused.0.signal(libc::SIGSTOP)?;
    Ok(Injected::of(vec![target], format!("{target} paused")).with_guard(paused))
}

struct Paused(PidFd);

impl Drop for Paused {
    fn drop(&mut self) {
        // Ignore errors, because an overlapping fault may have killed the process.
        let _ = self.0.signal(libc::SIGCONT);
    }
}

/// A pidfd, which is safe against pid reuse.
struct PidFd(OwnedFd);

impl PidFd {
    #[expect(unsafe_code, reason = "pidfd_open has no safe wrapper")]
    fn open(pid: u32) -> Result<Self> {
        // SAFETY: the call takes no pointers, and its result is checked before use.
        let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
        ensure!(fd >= 0, "pidfd_open: {}", std::io::Error::last_os_error());
        // SAFETY: the descriptor was just opened and has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(i32::try_from(fd)?) }))
    }

    #[expect(unsafe_code, reason = "pidfd_send_signal has no safe wrapper")]
    fn signal(&self, signal: libc::c_int) -> Result<()> {
        let fd = self.0.as_raw_fd();
        // SAFETY: the descriptor is open, and the `siginfo_t` pointer may be null.
        let done = unsafe {
            libc::syscall(
                libc::SYS_pidfd_send_signal,
                fd,
                signal,
                std::ptr::null::<libc::siginfo_t>(),
                0,
            )
        };
        ensure!(done == 0, "signal: {}", std::io::Error::last_os_error());
        Ok(())
    }
}

/// The machine's cgroup version and mount points.
#[derive(Clone, Debug)]
pub(crate) enum Controllers {
    /// cgroup v1, with a separate mount point for each controller.
    V1 { cpu: PathBuf, memory: PathBuf },
    /// cgroup v2, with one mount point for all controllers.
    V2(PathBuf),
}

/// Locates the CPU and memory cgroup controllers.
///
/// # Errors
/// Fails if either controller is missing.
pub(crate) fn controllers() -> Result<Controllers> {
    let mut last = None;
    // `ip netns exec` mounts a /sys without cgroups, so also try the parent process's /sys.
    let parent = Path::new("/proc")
        .join(std::os::unix::process::parent_id().to_string())
        .join("root")
        .join("sys/fs/cgroup");
    for root in [Path::new("/sys/fs/cgroup"), &parent] {
        match controllers_at(root) {
            Ok(found) => return Ok(found),
            Err(failure) => last = Some(failure),
        }
    }
    Err(last.context("no cgroup mount found")?)
}

fn controllers_at(root: &Path) -> Result<Controllers> {
    let unified = root.join("cgroup.controllers");
    if let Ok(listed) = fs::read_to_string(&unified) {
        let has = |name: &str| listed.split_whitespace().any(|listed| listed == name);
        ensure!(
            has("cpu") && has("memory"),
            "cgroup v2 without cpu and memory: {listed}"
        );
        return Ok(Controllers::V2(root.to_owned()));
    }
    let cpu = root.join("cpu");
    let memory = root.join("memory");
    if cpu.join("tasks").exists() {
        ensure!(memory.join("tasks").exists(), "no memory controller");
        return Ok(Controllers::V1 { cpu, memory });
    }
    bail!("neither cgroup v1 nor v2 at {}", root.display())
}

/// A cgroup for one process. On drop, the process moves to the root cgroup.
struct Cgroup {
    folder: PathBuf,
    root_procs: PathBuf,
    pid: u32,
}

impl Cgroup {
    /// Creates an empty cgroup in the directory `controller`. `name` must be unique in this
    /// run.
    fn create(controller: &Path, name: &str, pid: u32) -> Result<Self> {
        let folder = controller.join(name);
        fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
        Ok(Self {
            folder,
            root_procs: controller.join("cgroup.procs"),
            pid,
        })
    }

    fn set(&self, file: &str, value: &str) -> Result<()> {
        let path = self.folder.join(file);
        fs::write(&path, value).with_context(|| format!("{}: {value}", path.display()))
    }

    fn enter(&self) -> Result<()> {
        self.set("cgroup.procs", &self.pid.to_string())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::write(&self.root_procs, self.pid.to_string());
        for _ in 0..50 {
            if fs::remove_dir(&self.folder).is_ok() {
                return;
            }
            // Retry the removal, because a killed process stays in its cgroup briefly after it is
            // reaped.
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Limits a node to a few percent of a CPU until the fault is healed.
pub(super) fn starve_cpu(world: &World, target: u64, rng: &mut Rng) -> Result<Injected> {
    /// CPU quotas to choose from, in microseconds per 50 ms period.
    const QUOTAS_US: [u64; 3] = [1000, 2000, 4000];
    let quota = *rng.pick(&QUOTAS_US);
    let description = format!("{target}: {} % of a core", quota / 500);
    Ok(Injected::of(vec![target], description).with_guard(limit_cpu(world, target, quota)?))
}

/// Leaves the other nodes the spare CPU time of half a core at 60 % load, and kills `target`. Healing restarts it.
pub(super) fn kill_when_full(world: &mut World, target: u64) -> Result<Injected> {
    /// The measurement takes 20 periods of the quota.
    const PERIODS: u32 = 20;
    const SPARE: Duration = Duration::from_millis(10);
    let others: Vec<u64> = world.ids().filter(|id| *id != target).collect();
    let times = || -> Result<Vec<Duration>> {
        others
            .iter()
            .map(|id| cpu_time(world.pid(*id).context("a node is not running")?))
            .collect()
    };
    let before = times()?;
    std::thread::sleep(PERIODS * Duration::from_millis(50));
    let mut groups = Vec::new();
    for ((id, before), after) in others.iter().zip(before).zip(times()?) {
        let quota = (after.saturating_sub(before) / PERIODS + SPARE).as_micros();
        groups.push(limit_cpu(world, *id, u64::try_from(quota)?)?);
    }
    Ok(kill(world, target)?.with_guard(groups))
}

/// Gives a node `quota` microseconds of CPU time in each 50 ms, until the cgroup is dropped.
fn limit_cpu(world: &World, target: u64, quota: u64) -> Result<Cgroup> {
    let pid = world.pid(target).context("the node is not running")?;
    let name = world.group_name(target, "cpu");
    let group = match controllers()? {
        Controllers::V1 { cpu, .. } => {
            let group = Cgroup::create(&cpu, &name, pid)?;
            group.set("cpu.cfs_period_us", "50000")?;
            group.set("cpu.cfs_quota_us", &quota.to_string())?;
            group
        }
        Controllers::V2(root) => {
            let _ = fs::write(root.join("cgroup.subtree_control"), "+cpu");
            let group = Cgroup::create(&root, &name, pid)?;
            group.set("cpu.max", &format!("{quota} 50000"))?;
            group
        }
    };
    group.enter()?;
    Ok(group)
}

/// Exhausts the memory of the node's cgroup, so that the OOM killer kills the node. Healing
/// restarts it.
pub(super) fn starve_memory(world: &mut World, target: u64) -> Result<Injected> {
    const LIMIT: &str = "16777216";
    let pid = world.pid(target).context("the node is not running")?;
    let name = world.group_name(target, "memory");
    let group = match controllers()? {
        Controllers::V1 { memory, .. } => {
            let group = Cgroup::create(&memory, &name, pid)?;
            group.set("memory.limit_in_bytes", LIMIT)?;
            group
        }
        Controllers::V2(root) => {
            let _ = fs::write(root.join("cgroup.subtree_control"), "+memory");
            let group = Cgroup::create(&root, &name, pid)?;
            group.set("memory.max", LIMIT)?;
            group
        }
    };
    group.enter()?;
    // Make the OOM killer choose the node.
    fs::write(format!("/proc/{pid}/oom_score_adj"), "1000")?;
    let script = r#"echo $$ > "$1/cgroup.procs" && exec tail /dev/zero"#;
    let hog = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(&group.folder)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let hog = MemoryHog(hog);
    wait(Duration::from_secs(5), "the kernel kills the node", || {
        Ok(!world.is_running(target))
    })?;
    world.kill(target)?;
    drop(hog);
    let description = format!("{target}: killed by the OOM killer");
    let mut injected = Injected::of(vec![target], description).with_guard(group);
    injected.stopped.push(target);
    Ok(injected)
}

/// A process that consumes memory, killed on drop.
struct MemoryHog(Child);

impl Drop for MemoryHog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
