//! Two network namespaces joined by a veth pair.
//!
//! By default, veth runs the receive path on the sender's core, where it makes up a third of the
//! send cost. GRO and threaded NAPI move that work to the clients' core, as if they were on another
//! machine.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

pub(crate) const SERVER_ADDRESS: &str = "10.77.0.1";
pub(crate) const CLIENT_ADDRESS: &str = "10.77.0.2";
/// Soft limit on open files. Each client needs three descriptors, and the server needs up to three
/// per client.
const FILES_MAX: u32 = 16_384;
/// The CPU core that runs the clients.
pub(crate) const CLIENT_CORE: &str = "1";
pub(crate) const SERVER_CORE: &str = "0";
/// The `tc` queueing discipline of the server's interface. Without a queue, veth drops packets
/// while the clients are busy.
const QUEUE: &str = "root pfifo limit 10000";

/// The server and client namespaces, deleted on drop.
pub(crate) struct Network {
    server: String,
    client: String,
    realtime: bool,
}

/// One end of the veth pair.
#[derive(Clone, Copy)]
pub(crate) enum End {
    Server,
    Client,
}

impl Network {
    /// Creates the namespaces. `number` makes their names unique within this process.
    pub(crate) fn new(number: usize, realtime: bool) -> Result<Self> {
        let id = format!("{}{number}", std::process::id());
        let network = Self {
            server: format!("fl-srv-{id}"),
            client: format!("fl-cli-{id}"),
            realtime,
        };
        for name in [&network.server, &network.client] {
            ip(&format!("netns add {name}"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }
        let here = format!("fs{id}");
        let there = format!("fc{id}");
        ip(&format!(
            "link add {here} netns {} type veth peer name {there} netns {}",
            network.server, network.client
        ))?;
        for (name, link, address) in [
            (&network.server, &here, SERVER_ADDRESS),
            (&network.client, &there, CLIENT_ADDRESS),
        ] {
            ip(&format!("-n {name} address add {address}/24 dev {link}"))?;
            ip(&format!("-n {name} link set {link} up"))?;
        }
        run(&format!(
            "tc -n {} qdisc replace dev {here} {QUEUE}",
            network.server
        ))?;
        // Disable TCP segmentation offload at the sender. Otherwise veth bypasses GRO and NAPI, and
        // receives packets on the sender's core.
        network.set_offload(End::Server, &here, "tso off")?;
        network.set_offload(End::Client, &there, "gro on")?;
        network.poll_in_a_thread(&there)?;
        Ok(network)
    }

    fn set_offload(&self, end: End, link: &str, what: &str) -> Result<()> {
        let namespace = self.namespace(end);
        run(&format!(
            "ip netns exec {namespace} ethtool -K {link} {what}"
        ))
    }

    /// Enables threaded NAPI on `link` and pins its thread to the clients' core.
    fn poll_in_a_thread(&self, link: &str) -> Result<()> {
        let threaded = format!("/sys/class/net/{link}/threaded");
        let namespace = self.namespace(End::Client);
        let done = Command::new("ip")
            .args(["netns", "exec", namespace, "sh", "-c"])
            .arg(format!("echo 1 >{threaded}"))
            .status()?;
        ensure!(done.success(), "{threaded} cannot be set");
        let thread = find_thread(&format!("napi/{link}-"))?;
        run(&format!("taskset -p -c {CLIENT_CORE} {thread}"))?;
        if self.realtime {
            // The NAPI thread needs a higher priority than the clients, or they would starve it.
            run(&format!("chrt --rr -p 2 {thread}"))?;
        }
        Ok(())
    }

    fn namespace(&self, end: End) -> &str {
        match end {
            End::Server => &self.server,
            End::Client => &self.client,
        }
    }

    /// Builds a command that runs in one end's namespace, pinned to that end's core.
    pub(crate) fn command(&self, end: End, program: &Path) -> Command {
        let core = match end {
            End::Server => SERVER_CORE,
            End::Client => CLIENT_CORE,
        };
        let namespace = self.namespace(end);
        let mut command = Command::new("ip");
        // Each wrapper command execs the next, so the spawned child's pid is the pid of `program`.
        command
            .args(["netns", "exec", namespace])
            .args(["prlimit", &format!("--nofile={FILES_MAX}:")])
            .args(["taskset", "-c", core]);
        if self.realtime {
            command.args(["chrt", "--rr", "1"]);
        }
        command.arg(program);
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in [&self.server, &self.client] {
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}

/// Waits for a kernel thread whose name starts with `name`, and returns its pid.
fn find_thread(name: &str) -> Result<u32> {
    let deadline = Instant::now() + Duration::from_secs(5);
    while Instant::now() < deadline {
        for process in fs::read_dir("/proc")? {
            let path = process?.path();
            let is_it =
                fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.starts_with(name));
            let id = path.file_name().and_then(|id| id.to_str()?.parse().ok());
            if let Some(id) = id
                && is_it
            {
                return Ok(id);
            }
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    bail!("the kernel has no thread {name}")
}

fn ip(arguments: &str) -> Result<()> {
    run(&format!("ip {arguments}"))
}

/// Runs a command line, split at spaces.
fn run(command: &str) -> Result<()> {
    let mut words = command.split(' ');
    let program = words.next().context("a command")?;
    let done = Command::new(program)
        .args(words)
        .output()
        .with_context(|| {
            format!("{program}: packages iproute2, ethtool and util-linux have what is needed")
        })?;
    ensure!(
        done.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}
