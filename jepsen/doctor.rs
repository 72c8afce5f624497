//! `chaos doctor`: tests which fault injection capabilities this machine has.
//!
//! A fault that needs a missing capability is skipped, and reports list it as not covered.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::nemesis::{self, FaultClass};
use crate::net::Host;
use crate::net::emulator::Emulator;
use crate::net::impairment::{Impairment, between};
use crate::net::tun;
use crate::shim::{Field, Shim};

/// A system feature or tool that fault injection needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Capability {
    Root,
    Namespaces,
    Tun,
    Disks,
    Shim,
    ControlGroups,
    RealTime,
    Nft,
    Tcpdump,
    Go,
}

impl Capability {
    const ALL: [Self; 10] = [
        Self::Root,
        Self::Namespaces,
        Self::Tun,
        Self::Disks,
        Self::Shim,
        Self::ControlGroups,
        Self::RealTime,
        Self::Nft,
        Self::Tcpdump,
        Self::Go,
    ];

    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Root => ("root", "everything"),
            Self::Namespaces => ("network namespaces", "everything"),
            Self::Tun => ("TUN devices and the emulator", "all faults of the network"),
            Self::Disks => ("ext4 on loop, shutdown ioctl", "power, full disks"),
            Self::Shim => (
                "LD_PRELOAD shim, cc",
                "clocks, failing, slow and torn disks",
            ),
            Self::ControlGroups => ("control groups", "starvation of CPU and memory"),
            Self::RealTime => ("real-time priority", "exact delays on a busy machine"),
            Self::Nft => ("nftables", "the failover plan"),
            Self::Tcpdump => ("tcpdump", "the failover plan's captures"),
            Self::Go => ("Go", "Porcupine, the independent checker"),
        }
    }

    fn of(class: FaultClass) -> &'static [Self] {
        match class {
            FaultClass::Kill
            | FaultClass::Pause
            | FaultClass::Replace
            | FaultClass::SnapshotCatchUp
            | FaultClass::RollingRestart
            | FaultClass::Drain
            | FaultClass::LeaderTransfer
            | FaultClass::FlippedBit => &[],
            FaultClass::ClockJump
            | FaultClass::ClockDrift
            | FaultClass::TornTail
            | FaultClass::WriteError
            | FaultClass::SyncError
            | FaultClass::SlowDisk
            | FaultClass::StalledDisk => &[Self::Shim],
            FaultClass::DiskFull => &[Self::Disks, Self::Shim],
            FaultClass::PowerOne | FaultClass::PowerQuorum | FaultClass::PowerAll => &[Self::Disks],
            FaultClass::CpuStarved | FaultClass::KillWhenFull | FaultClass::MemoryStarved => {
                &[Self::ControlGroups]
            }
            _ => &[Self::Tun],
        }
    }
}

/// Results of probing all capabilities.
pub(crate) struct Doctor {
    /// The error for each capability, or `None` if it is available.
    found: BTreeMap<Capability, Option<String>>,
}

impl Doctor {
    /// Tests which fault injection capabilities work on this machine.
    pub(crate) fn examine() -> Self {
        let found = Capability::ALL.map(|capability| {
            let missing = examine(capability)
                .err()
                .map(|failure| format!("{failure:#}"));
            (capability, missing)
        });
        Self {
            found: found.into_iter().collect(),
        }
    }

    /// Returns the reason why this machine cannot inject a fault class, or `None` if it can.
    pub(crate) fn missing(&self, class: FaultClass) -> Option<String> {
        Capability::of(class).iter().find_map(|capability| {
            let why = self.found.get(capability)?.as_ref()?;
            Some(format!("{}: {why}", capability.describe().0))
        })
    }

    /// Every fault that cannot be injected, and why.
    pub(crate) fn not_covered(&self) -> Vec<String> {
        FaultClass::all()
            .into_iter()
            .filter_map(|class| Some(format!("{}: {}", class.name(), self.missing(class)?)))
            .collect()
    }

    /// Formats the results as a table.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::from(
            "capability                         needed for                               available\n",
        );
        for (capability, missing) in &self.found {
            let (name, purpose) = capability.describe();
            let here = missing
                .as_ref()
                .map_or_else(|| "yes".to_owned(), |why| format!("MISSING: {why}"));
            text.push_str(&format!("{name:34} {purpose:40} {here}\n"));
        }
        let classes = FaultClass::all();
        let not_covered = self.not_covered();
        text.push_str(&format!(
            "\n{} of {} kinds of faults can be injected\n",
            classes.len() - not_covered.len(),
            classes.len()
        ));
        for fault in not_covered {
            text.push_str(&format!("NOT COVERED: {fault}\n"));
        }
        text
    }

    /// Returns true if all capabilities are available.
    pub(crate) fn all_available(&self) -> bool {
        self.found.values().all(Option::is_none)
    }
}

/// A temporary network namespace, deleted on drop.
struct TempNamespace(String);

impl TempNamespace {
    fn new(what: &str) -> Result<Self> {
        let name = format!("doctor{}-{what}", std::process::id());
        run("ip", &["netns", "add", &name])?;
        Ok(Self(name))
    }
}

impl Drop for TempNamespace {
    fn drop(&mut self) {
        let _ = run("ip", &["netns", "delete", &self.0]);
    }
}

fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let done = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| program.to_owned())?;
    let stderr = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{program}: {}", stderr.trim());
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

fn examine(capability: Capability) -> Result<()> {
    match capability {
        Capability::Root => {
            let user = run("id", &["-u"])?;
            ensure!(user.trim() == "0", "this is user {}", user.trim());
            Ok(())
        }
        Capability::Namespaces => TempNamespace::new("a").map(drop),
        Capability::Tun => emulator(),
        Capability::Disks => nemesis::disk_available().map_err(anyhow::Error::msg),
        Capability::Shim => shim(),
        Capability::ControlGroups => control_group(),
        Capability::RealTime => {
            let thread = std::thread::spawn(crate::net::tun::set_realtime_priority);
            let allowed = thread.join().unwrap_or(false);
            ensure!(allowed, "SCHED_FIFO is not allowed");
            Ok(())
        }
        Capability::Nft => run("nft", &["--version"]).map(drop),
        Capability::Tcpdump => run("tcpdump", &["--version"]).map(drop),
        Capability::Go => run("go", &["version"]).map(drop),
    }
}

/// Checks that the emulator forwards packets between two namespaces and drops them on a cut link.
fn emulator() -> Result<()> {
    let one = TempNamespace::new("b")?;
    let other = TempNamespace::new("c")?;
    let namespaces = [
        (one.0.clone(), vec![Host(1)]),
        (other.0.clone(), vec![Host(2)]),
    ];
    let emulator = Emulator::start(&namespaces, 1)?;
    let socket = |namespace: &TempNamespace, host: Host| -> Result<UdpSocket> {
        let socket = tun::inside(&namespace.0, move || UdpSocket::bind((host.address(), 9)))??;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        Ok(socket)
    };
    let from = socket(&one, Host(1))?;
    let to = socket(&other, Host(2))?;
    let mut number = 0;
    let mut ping = || {
        number += 1;
        let sent = from.send_to(&[number], (Host(2).address(), 9));
        let mut bytes = [0];
        sent.is_ok() && to.recv(&mut bytes).is_ok() && bytes == [number]
    };
    ensure!(ping(), "no packet passes the emulator");
    let control = emulator.control();
    let cut = control.impair(between(&[Host(1)], &[Host(2)]), Impairment::CUT);
    ensure!(!ping(), "a packet passes a cut link");
    drop(cut);
    ensure!(ping(), "no packet passes a healed link");
    Ok(())
}

/// Checks that the `LD_PRELOAD` shim can shift a child process's wall clock.
fn shim() -> Result<()> {
    let folder = tempfile::TempDir::new()?;
    let shim = Shim::build(folder.path())?;
    let page = shim.page(1)?;
    page.set(Field::WallOffsetNs, -86_400_000_000_000)?;
    let done = Command::new("date")
        .arg("+%s")
        .envs(shim.environment(&page, folder.path()))
        .output()?;
    let seen: u64 = String::from_utf8_lossy(&done.stdout).trim().parse()?;
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)?
        .as_secs();
    ensure!(now - seen > 86_000, "the clock did not change");
    Ok(())
}

/// Checks that a cgroup with a CPU limit can be created.
fn control_group() -> Result<()> {
    use nemesis::Controllers;
    let name = format!("flotilla-doctor-{}", std::process::id());
    let (folder, file, value) = match nemesis::controllers()? {
        Controllers::V1 { cpu, .. } => (cpu.join(&name), "cpu.cfs_quota_us", "50000"),
        Controllers::V2(root) => (root.join(&name), "cpu.max", "50000 100000"),
    };
    std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
    let limited = std::fs::write(folder.join(file), value);
    std::fs::remove_dir(&folder)?;
    limited.context(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_that_the_machine_cannot_inject_are_reported_as_not_covered() {
        let mut found: BTreeMap<Capability, Option<String>> = Capability::ALL
            .iter()
            .map(|capability| (*capability, None))
            .collect();
        let doctor = Doctor {
            found: found.clone(),
        };
        assert!(doctor.all_available() && doctor.not_covered().is_empty());
        found.insert(Capability::Disks, Some("no loop devices".to_owned()));
        let doctor = Doctor { found };
        assert!(doctor.missing(FaultClass::PowerAll).is_some());
        assert!(doctor.missing(FaultClass::Kill).is_none());
        assert_eq!(doctor.not_covered().len(), 4);
        assert!(
            doctor
                .describe()
                .contains("NOT COVERED: power-one: ext4 on loop")
        );
    }
}
