//! Floating IPs: the table of addresses that this node holds, and their assignment to the host.
//!
//! On Linux, an address is added to an interface with a short lifetime and announced by gratuitous
//! ARP. It expires if the process stops renewing it. An external command can replace this
//! mechanism. Loopback addresses need no assignment.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_media::path::{FLOATING, Local};
use tokio::process::Command;

#[cfg(target_os = "linux")]
mod interface;

/// Time after which the kernel removes a floating IP that is not renewed, in whole seconds. This
/// frees the address after a process crash.
pub const ADDRESS_LIFETIME: Duration = Duration::from_secs(3);
/// Timeout for the external command that assigns or releases a floating IP.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Maps each floating IP of this node to the number that identifies its UDP socket within a shard.
/// Cheap to clone.
#[derive(Clone, Default)]
pub struct FloatingIps {
    /// One entry per floating IP, written by the floating IP task and read by sessions. The lock is
    /// never held across an await.
    slots: Arc<Mutex<Vec<Slot>>>,
}

/// A floating IP that is or was assigned to this node.
struct Slot {
    number: Local,
    address: IpAddr,
    is_held: bool,
}

impl FloatingIps {
    fn lock(&self) -> MutexGuard<'_, Vec<Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the floating IP bound to the UDP socket `number`, or `None` if that IP is not
    /// assigned to this node.
    #[must_use]
    pub fn address(&self, number: Local) -> Option<IpAddr> {
        let slots = self.lock();
        let held = slots
            .iter()
            .find(|slot| slot.number == number && slot.is_held);
        held.map(|held| held.address)
    }

    /// Marks a floating IP as assigned to this node. Returns the number of its UDP socket, or
    /// `None` if all numbers are in use. A reacquired IP keeps its previous number, because
    /// existing client connections refer to that number.
    pub fn insert(&self, address: IpAddr) -> Option<Local> {
        let mut slots = self.lock();
        if let Some(slot) = slots.iter_mut().find(|slot| slot.address == address) {
            slot.is_held = true;
            return Some(slot.number);
        }
        if slots.len() == FLOATING.len() {
            let oldest = slots.iter().position(|slot| !slot.is_held)?;
            slots.remove(oldest);
        }
        let number = FLOATING
            .into_iter()
            .find(|number| slots.iter().all(|slot| slot.number != *number))?;
        slots.push(Slot {
            number,
            address,
            is_held: true,
        });
        Some(number)
    }

    /// Marks a floating IP as released. Returns the number of its UDP socket if the IP was assigned
    /// to this node.
    pub fn remove(&self, address: IpAddr) -> Option<Local> {
        let mut slots = self.lock();
        let held = slots
            .iter_mut()
            .find(|slot| slot.address == address && slot.is_held)?;
        held.is_held = false;
        Some(held.number)
    }
}

/// How floating IPs are assigned to this host.
#[derive(Clone, Debug)]
pub struct FloatingIpMethod {
    /// External command, called with `take` or `release` and the address.
    pub command: Option<PathBuf>,
    /// Interface name. `None` selects the interface whose subnet contains the address.
    pub interface: Option<String>,
}

impl FloatingIpMethod {
    /// Assigns an address to this host or renews its lifetime. With `announce`, also sends
    /// gratuitous ARP.
    ///
    /// A configured external command replaces both steps, and runs only with `announce`.
    ///
    /// # Errors
    /// Fails if the command fails, no interface matches, or the kernel refuses the change.
    pub async fn take(&self, address: IpAddr, announce: bool) -> anyhow::Result<()> {
        match &self.command {
            // An address assigned by the external command does not expire, so it needs no renewal.
            Some(_) if !announce => Ok(()),
            Some(program) => run(program, "take", address).await,
            None if address.is_loopback() => Ok(()),
            #[cfg(target_os = "linux")]
            None => interface::take(address, self.interface.as_deref(), announce),
            #[cfg(not(target_os = "linux"))]
            None => bail!("set rtc.floating_command: this platform needs it for floating IPs"),
        }
    }

    /// Removes an address from this host.
    ///
    /// # Errors
    /// Fails if the command fails, no interface matches, or the kernel refuses the change.
    pub async fn release(&self, address: IpAddr) -> anyhow::Result<()> {
        match &self.command {
            Some(program) => run(program, "release", address).await,
            None if address.is_loopback() => Ok(()),
            #[cfg(target_os = "linux")]
            None => interface::release(address, self.interface.as_deref()),
            #[cfg(not(target_os = "linux"))]
            None => Ok(()),
        }
    }
}

async fn run(program: &Path, action: &str, address: IpAddr) -> anyhow::Result<()> {
    let running = Command::new(program)
        .arg(action)
        .arg(address.to_string())
        .kill_on_drop(true)
        .status();
    let status = tokio::time::timeout(COMMAND_TIMEOUT, running)
        .await
        .with_context(|| format!("{} {action} timed out", program.display()))?
        .with_context(|| program.display().to_string())?;
    if !status.success() {
        bail!("{} {action} {address}: {status}", program.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floating_ip_gets_the_same_table_index_when_removed_and_added_again() {
        let table = FloatingIps::default();
        let address = |last: u8| IpAddr::from([127, 0, 0, last]);
        for number in 1..=3 {
            assert_eq!(table.insert(address(number)), Some(number.into()));
        }
        assert_eq!(table.insert(address(1)), Some(1));
        assert_eq!(table.remove(address(2)), Some(2));
        assert_eq!(table.remove(address(2)), None);
        assert_eq!(table.address(2), None, "it is not held");
        assert_eq!(
            table.insert(address(4)),
            Some(4),
            "a released number is not reused while others are free"
        );
        assert_eq!(table.insert(address(2)), Some(2));
        assert_eq!(table.address(2), Some(address(2)));
        assert_eq!(table.address(0), None);
        assert_eq!(table.remove(address(3)), Some(3));
        for number in 5..=*FLOATING.end() as u8 {
            assert_eq!(table.insert(address(number)), Some(number.into()));
        }
        let last = IpAddr::from([10, 0, 0, 1]);
        assert_eq!(table.insert(last), Some(3), "one that is not held");
        assert_eq!(table.insert([10, 0, 0, 2].into()), None);
    }

    #[tokio::test]
    async fn hook_script_runs_only_when_the_node_gains_or_releases_a_floating_ip() {
        let folder = tempfile::tempdir().expect("a folder");
        let program = folder.path().join("move");
        let calls = folder.path().join("told");
        let script = format!(
            "#!/bin/sh\necho \"$@\" >> {}\n[ \"$1\" = take ]\n",
            calls.display()
        );
        std::fs::write(&program, script).expect("written");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        std::fs::set_permissions(&program, mode).expect("set");
        let method = FloatingIpMethod {
            command: Some(program),
            interface: None,
        };
        let address = IpAddr::from([192, 0, 2, 7]);
        method.take(address, true).await.expect("taken");
        method.take(address, false).await.expect("kept");
        assert!(method.release(address).await.is_err(), "the command fails");
        let calls = std::fs::read_to_string(calls).expect("read");
        assert_eq!(calls, "take 192.0.2.7\nrelease 192.0.2.7\n");
    }
}
